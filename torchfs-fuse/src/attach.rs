//! Mounts in the kernel, with type `fuse.torchfs` and the cluster as source, as mount(8) and findmnt(8) expect.

use crate::MountOptions;
use crate::adapter::Adapter;
use crate::kept::{ConnectionRole, KeptConnection, KeptDevices};
use crate::unmount::{device, torchfs_mount_on};
use fuser::{BackgroundSession, Config, MountOption, Session, SessionACL};
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags, mount, mount_remount, unmount};
use rustix::process::{getgid, getuid};
use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use torchfs_core::{Error, ErrorKind, IoContext, Result};
use torchfs_protocol::text::shell_quoted;

/// Mounts with type `fuse.SUBTYPE`, or continues a connection of `kept`, and serves requests in the background. Also
/// returns the number of the device.
pub fn attach(
    adapter: &Adapter,
    mountpoint: &Path,
    options: &MountOptions,
    (subtype, role): (&str, ConnectionRole),
    mut kept: Option<&mut KeptDevices>,
) -> io::Result<(BackgroundSession, Option<String>)> {
    let config = config(options, subtype);
    let KeptConnection { device: earlier, clone } = kept.as_mut().map(|kept| kept.take(role)).unwrap_or_default();
    let (session, number) = match (&earlier, &kept) {
        (Some(earlier), Some(kept)) => {
            (adapter.resume(earlier.as_fd(), clone, config), kept.numbers[role as usize].clone())
        }
        _ => match mount_device(mountpoint, options, subtype) {
            // Non-root users mount through fusermount3, which fuser runs.
            Err(error) if error.raw_os_error() == Some(Errno::PERM.raw_os_error()) => {
                (Ok(Session::new(adapter.clone(), mountpoint, &config)?), device(mountpoint))
            }
            mounted => (Session::from_fd(adapter.clone(), mounted?, config.acl, config), device(mountpoint)),
        },
    };
    let session = session.and_then(|session| {
        if let Some(kept) = kept {
            kept.put(role, adapter.keep(&session)?);
            kept.numbers[role as usize].clone_from(&number);
        }
        session.spawn()
    });
    if session.is_err() && earlier.is_none() {
        let _ = unmount(mountpoint, UnmountFlags::DETACH);
    }
    Ok((session?, number))
}

/// Mounts a new connection to the kernel. Unlike a mount of fuser, it stays when the session ends.
fn mount_device(mountpoint: &Path, options: &MountOptions, subtype: &str) -> io::Result<OwnedFd> {
    let device = File::options().read(true).write(true).open("/dev/fuse")?;
    let mode = std::fs::metadata(mountpoint)?.mode();
    let allow_other = if options.allow_other { ",allow_other" } else { "" };
    let data = format!(
        "fd={},rootmode={mode:o},user_id={},group_id={},default_permissions{allow_other}",
        device.as_raw_fd(),
        getuid().as_raw(),
        getgid().as_raw()
    );
    let flags = flags(options.read_only, options.no_exec);
    mount(options.source.as_str(), mountpoint, format!("fuse.{subtype}"), flags, CString::new(data)?.as_c_str())?;
    Ok(device.into())
}

fn flags(read_only: bool, no_exec: bool) -> MountFlags {
    let mut flags = MountFlags::NODEV | MountFlags::NOSUID | MountFlags::NOATIME;
    flags.set(MountFlags::RDONLY, read_only);
    flags.set(MountFlags::NOEXEC, no_exec);
    flags
}

/// The options for fuser and fusermount3.
fn config(options: &MountOptions, subtype: &str) -> Config {
    let mut config = Config::default();
    config.mount_options = vec![
        MountOption::FSName(options.source.clone()),
        MountOption::Subtype(subtype.to_owned()),
        MountOption::DefaultPermissions,
        MountOption::NoAtime,
        if options.read_only { MountOption::RO } else { MountOption::RW },
        if options.no_exec { MountOption::NoExec } else { MountOption::Exec },
    ];
    config.acl = if options.allow_other { SessionACL::All } else { SessionACL::Owner };
    config.n_threads = Some(options.threads.max(1));
    config
}

/// Options that `mount -o remount` changes. `None` leaves an option unchanged.
#[derive(Clone, Copy, Debug, Default)]
pub struct RemountOptions {
    /// Read-only.
    pub read_only: Option<bool>,
    /// Programs on the mount cannot be executed.
    pub no_exec: Option<bool>,
}

/// Changes the options of a mount of this or another process. Blocks the thread while the kernel writes pages back.
/// Fails with `NotFound` if nothing is mounted there, `InvalidInput` if it is not TorchFS, `Conflict` if it cannot
/// become read-only because files are open for writing, `NotPermitted` if the caller is not root, and `ReadOnly` if it
/// was mounted read-only and cannot become writable.
pub fn remount(mountpoint: &Path, change: RemountOptions) -> Result<()> {
    let mount = torchfs_mount_on(mountpoint)?;
    let read_only = change.read_only.unwrap_or_else(|| mount.has_option("ro"));
    let no_exec = change.no_exec.unwrap_or_else(|| mount.has_option("noexec"));
    let at = mountpoint.display();
    if !read_only && mount.has_option("ro") && mount.point.join(".torchfs").is_symlink() {
        let message =
            format!("{at} was mounted read-only and cannot take writes: unmount it, and mount it without `ro`");
        return Err(Error::new(ErrorKind::ReadOnly, message));
    }
    match mount_remount(&mount.point, flags(read_only, no_exec), "") {
        Err(Errno::BUSY) => {
            let quoted = shell_quoted(mountpoint);
            let message =
                format!("{at} cannot become read-only while files are open for writing (`fuser -vm {quoted}`)");
            Err(Error::new(ErrorKind::Conflict, message))
        }
        Err(Errno::PERM) => Err(Error::new(ErrorKind::NotPermitted, format!("only root can remount {at}"))),
        done => done.io(|| format!("remount {at}")),
    }
}
