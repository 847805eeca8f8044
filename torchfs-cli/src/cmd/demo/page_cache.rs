//! Takes files out of the kernel's memory, so that TorchFS and its baseline both begin on the disk.

use crate::exit::CommandResult;
use rustix::fs::{Advice, FsWord};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use torchfs_core::IoContext;
use torchfs_protocol::blocking::blocking;
use walkdir::{DirEntry, WalkDir};

const TMPFS_MAGIC: FsWord = 0x0102_1994;

/// Drops the pages of all files below a directory. Their content does not change.
pub async fn drop_pages(root: PathBuf) -> CommandResult {
    let work = move || {
        let drop_all = || {
            // Only pages that are on the disk can be dropped.
            rustix::fs::syncfs(File::open(&root)?)?;
            drop_below(&root)
        };
        drop_all().io(|| format!("take {} out of memory", root.display()))
    };
    Ok(blocking(work).await?)
}

/// Whether the files of a directory have no disk, so that their pages stay.
pub fn is_in_memory(directory: &Path) -> bool {
    rustix::fs::statfs(directory).is_ok_and(|about| about.f_type == TMPFS_MAGIC)
}

fn drop_below(root: &Path) -> io::Result<()> {
    let drop_file = |entry: DirEntry| Ok(rustix::fs::fadvise(File::open(entry.path())?, 0, None, Advice::DontNeed)?);
    for entry in
        WalkDir::new(root).into_iter().filter(|entry| entry.as_ref().map_or(true, |entry| entry.file_type().is_file()))
    {
        match entry.map_err(io::Error::from).and_then(drop_file) {
            // Running nodes delete files.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            visited => visited?,
        }
    }
    Ok(())
}
