//! A disk of a few megabytes that a test can fill, make fail and make hang.

use crate::cluster::run;
use crate::waiting::wait_until;
use rustix::fs::FallocateFlags;
use std::io::{Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

/// An ext4 file system of `megabytes` in a file, mounted with the loop driver. Without a loop device, a tmpfs.
#[derive(Debug)]
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Mounts the disk in a new directory. Without permission to mount, prints that the test is skipped and returns
    /// `None`.
    ///
    /// # Panics
    /// If there is no space for the image.
    pub fn mount(dir: &Path, megabytes: u64) -> Option<SmallDisk> {
        if !rustix::process::geteuid().is_root() {
            torchfs_skip::skip("mounting a small disk needs root");
            return None;
        }
        let image = dir.with_extension("img");
        std::fs::create_dir_all(dir).expect("a mountpoint");
        std::fs::File::create(&image).and_then(|file| file.set_len(megabytes << 20)).expect("an image");
        let ok = |command: &mut Command| run(command).code == Some(0);
        let mounted = ok(Command::new("mkfs.ext4").args(["-q", "-m", "0"]).arg(&image)) && mount_image(dir);
        if mounted
            || ok(Command::new("mount").args(["-t", "tmpfs", "-o", &format!("size={megabytes}m"), "tmpfs"]).arg(dir))
        {
            // A node takes only an empty directory for a new one.
            let _ = std::fs::remove_dir(dir.join("lost+found"));
            return Some(SmallDisk(dir.to_owned()));
        }
        torchfs_skip::skip("no small disk can be mounted");
        None
    }

    /// Mounts the disk again after [`SmallDisk::fail`], like a machine that starts after a power failure. Data that was
    /// not synced is lost. All processes that used the disk must have ended.
    ///
    /// # Panics
    /// If a process uses the disk.
    pub fn restart(&self) {
        wait_until("no process uses the disk", || run(Command::new("umount").arg(&self.0)).code == Some(0));
        assert!(mount_image(&self.0), "the disk can be mounted again");
    }

    /// Takes all free space, like another program on the disk. Most of it is taken at once: a slow program would also
    /// take the reserve that a metadata node releases in the meantime.
    ///
    /// # Panics
    /// If that fails for any reason except a full disk.
    pub fn fill(&self) {
        let mut file = std::fs::File::create(self.filler()).expect("creates");
        let (mut len, mut step) = (0, 64 << 20);
        while step >= 1 << 20 {
            match rustix::fs::fallocate(&file, FallocateFlags::empty(), len, step) {
                Ok(()) => len += step,
                Err(_) => step /= 2,
            }
        }
        file.seek(SeekFrom::End(0)).expect("seeks");
        for block in [vec![7; 1 << 16], vec![7; 512]] {
            let full = loop {
                if let Err(error) = file.write_all(&block) {
                    break error;
                }
            };
            assert_eq!(full.kind(), std::io::ErrorKind::StorageFull, "{full}");
        }
    }

    /// Frees the space taken by [`SmallDisk::fill`].
    ///
    /// # Panics
    /// If no space was taken.
    pub fn free(&self) {
        std::fs::remove_file(self.filler()).expect("removes");
    }

    /// Makes every read and write fail with EIO. Returns false if that is not possible here; then the test is skipped.
    pub fn fail(&self) -> bool {
        let is_done = run(Command::new("xfs_io").args(["-x", "-c", "shutdown"]).arg(&self.0)).code == Some(0);
        if !is_done {
            torchfs_skip::skip("xfs_io cannot shut this file system down");
        }
        is_done
    }

    /// Makes every write hang until the returned value is dropped; `None` if that is not possible here. Drop it before
    /// killing processes that use the disk, because they cannot end while they hang.
    pub fn hang(&self) -> Option<HangingDisk> {
        let is_done = run(Command::new("fsfreeze").arg("--freeze").arg(&self.0)).code == Some(0);
        if !is_done {
            torchfs_skip::skip("fsfreeze cannot stop this file system");
        }
        is_done.then(|| HangingDisk(self.0.clone()))
    }

    /// Returns free and total bytes.
    ///
    /// # Panics
    /// If statvfs(3) fails.
    pub fn free_and_total(&self) -> (u64, u64) {
        let found = rustix::fs::statvfs(&self.0).expect("the disk is mounted");
        (found.f_bavail * found.f_frsize, found.f_blocks * found.f_frsize)
    }

    fn filler(&self) -> PathBuf {
        self.0.join("filler")
    }
}

fn mount_image(dir: &Path) -> bool {
    run(Command::new("mount").args(["-o", "loop"]).arg(dir.with_extension("img")).arg(dir)).code == Some(0)
}

/// A disk on which every write hangs.
#[derive(Debug)]
pub struct HangingDisk(PathBuf);

impl Drop for HangingDisk {
    fn drop(&mut self) {
        let _ = Command::new("fsfreeze").arg("--unfreeze").arg(&self.0).status();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}
