//! Reads and changes the mounts of this process. Nothing here sends a request to a file system, which could hang.

use crate::error::{FileContext, Result, if_present};
use rustix::io::Errno;
use rustix::mount::{self, MountFlags, MountPropagationFlags, UnmountFlags};
use std::path::{Path, PathBuf};

/// The kernel writes these in octal.
const ESCAPED: [char; 4] = ['\\', ' ', '\t', '\n'];

/// The text of proc_pid_mountinfo(5) at one moment.
pub struct MountInfoText(String);

impl MountInfoText {
    pub fn read() -> Result<Self> {
        let path = Path::new("/proc/self/mountinfo");
        Ok(MountInfoText(String::from_utf8_lossy(&std::fs::read(path).on("read", path)?).into_owned()))
    }

    /// The device number of the topmost mount on a directory.
    pub fn device(&self, point: &Path) -> Option<&str> {
        self.top(point).map(|fields| fields[2])
    }

    /// The directories below `parent` that have a mount.
    pub fn points_below(&self, parent: &Path) -> Vec<PathBuf> {
        let unescape = |text: String, c: &char| text.replace(&octal(*c), &c.to_string());
        let points = self.0.lines().filter_map(|line| line.split(' ').nth(4));
        let points = points.map(|point| PathBuf::from(ESCAPED.iter().rev().fold(point.to_owned(), unescape)));
        points.filter(|point| point.starts_with(parent)).collect()
    }

    fn top(&self, point: &Path) -> Option<Vec<&str>> {
        let escape = |text: String, c: char| text.replace(c, &octal(c));
        let point = ESCAPED.into_iter().fold(point.to_string_lossy().into_owned(), escape);
        let lines = self.0.lines().filter(|line| line.split(' ').nth(4) == Some(&point));
        let stack: Vec<Vec<&str>> = lines.map(|line| line.split(' ').collect()).collect();
        stack.iter().find(|mount| !stack.iter().any(|other| other[1] == mount[0])).cloned()
    }
}

fn octal(c: char) -> String {
    format!("\\{:03o}", c as u32)
}

/// Whether pods may write through a bind mount.
#[derive(Clone, Copy, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub enum BindAccess {
    ReadOnly,
    ReadWrite,
}

/// Binds `source` with its submounts on top of whatever is on `target`. Submounts stay writable.
///
/// A change of flags does not propagate to the node, and peers of `source` would lose their submounts together. So the
/// tree is prepared on `scratch`, a directory that only this container has.
pub fn bind(source: &Path, scratch: &Path, target: &Path, access: BindAccess) -> Result<()> {
    std::fs::create_dir_all(scratch).on("create", scratch)?;
    mount::mount_bind_recursive(source, scratch).on("bind", source)?;
    let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
    mount::mount_change(scratch, private).on("isolate", scratch)?;
    let attach = || {
        if access == BindAccess::ReadOnly {
            let table = MountInfoText::read()?;
            let options = table.top(scratch).and_then(|fields| fields.get(5).copied()).unwrap_or_default();
            let mut flags = MountFlags::BIND | MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV;
            flags.set(MountFlags::NOEXEC, options.split(',').any(|option| option == "noexec"));
            mount::mount_remount(scratch, flags, "").on("forbid writes to", target)?;
        }
        mount::mount_bind_recursive(scratch, target).on("mount on", target)
    };
    let attached = attach();
    attached.and(remove_mountpoint(scratch))
}

/// Detaches all mounts on a directory. Open files keep working.
pub fn detach(point: &Path) -> Result<()> {
    loop {
        match mount::unmount(point, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
            Ok(()) => {}
            Err(Errno::INVAL | Errno::NOENT) => return Ok(()),
            // The kernel checks the right before it looks for a mount.
            Err(Errno::PERM) if MountInfoText::read()?.device(point).is_none() => return Ok(()),
            Err(error) => return Err(error).on("unmount", point),
        }
    }
}

/// Detaches all mounts on a directory and removes it. That also ends their copies in other mount namespaces.
pub fn remove_mountpoint(point: &Path) -> Result<()> {
    detach(point)?;
    if_present(std::fs::remove_dir(point)).on("remove", point).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_topmost_mount_counts_in_any_order() {
        let table = MountInfoText("9 8 0:52 / /a\\040b rw - fuse\n8 1 0:51 / /a\\040b rw - fuse\n".to_owned());
        assert_eq!(table.device(Path::new("/a b")), Some("0:52"));
        assert_eq!(table.device(Path::new("/a")), None);
        assert_eq!(table.points_below(Path::new("/")), [Path::new("/a b"); 2]);
    }
}
