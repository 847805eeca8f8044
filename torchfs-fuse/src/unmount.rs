//! Unmounts TorchFS by path, as umount(8) does: mounts of this process, of other processes, and of killed processes.
//!
//! The mount names its own process, in extended attributes of its root directory that listxattr(2) does not return.

use crate::UNMOUNT_TIMEOUT;
use crate::fs::special::{
    CACHE_ATTRIBUTE, COMMIT_ATTRIBUTE, KEEPER_ATTRIBUTE, PID_ATTRIBUTE, PID_NAMESPACE_ATTRIBUTE, QUEUE_ATTRIBUTE,
    RECORDED_ATTRIBUTE, UNLISTED_QUEUE,
};
use crate::mount_process::{MountHolder, Process, holders_of};
use rustix::fs::{getxattr, syncfs};
use rustix::io::Errno;
use rustix::mount::UnmountFlags;
use rustix::process::geteuid;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc;
use std::time::Duration;
use tokio::time::Instant;
use torchfs_core::config::mount_table::{MountInfo, mountpoints, topmost_mount};
use torchfs_core::{Error, ErrorKind, IoContext, Result};
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::text::shell_quoted;
use xxhash_rust::xxh3::xxh3_64;

/// The subtype in the file system type `fuse.torchfs`.
pub const SUBTYPE: &str = "torchfs";

/// A mount hangs if its process does not answer within this time.
const ANSWER_DEADLINE: Duration = Duration::from_secs(5);

/// How long a program that records the trace may take to close it after the recording has ended.
const RECORDER_DEADLINE: Duration = Duration::from_secs(2);

/// How long the process of a mount may run after the unmount. It stores written data, or saves it for `torchfs
/// recover`.
const END_DEADLINE: Duration = UNMOUNT_TIMEOUT.saturating_add(Duration::from_secs(30));

/// How long the process of a mount usually takes to notice the unmount. Only later are other mounts of it searched.
const DISCONNECT_QUIET: Duration = Duration::from_millis(200);

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Maximum length of an attribute value: that of a path.
const ATTRIBUTE_BYTES_MAX: usize = 4096;

/// Maximum number of symbolic links followed to a mountpoint, as in Linux.
const LINKS_MAX: usize = 40;

/// What [`unmount`] does with a mount that is in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BusyPolicy {
    /// Fail, and leave it mounted.
    Refuse,
    /// Detach it: new users cannot reach it, and it ends when its last user closes it.
    Detach,
}

/// The former process of a mount that was unmounted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unmounted {
    /// Id of the process, in its own pid namespace. `None` if unknown. It has ended, unless the file system is
    /// [mounted elsewhere](UnmountReport::holders).
    pub pid: Option<u32>,
    /// Its cache directory, which holds writes that could not be committed. It may be known without the process, if that
    /// was killed.
    pub cache_dir: Option<PathBuf>,
}

/// The result of [`unmount_with_report`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct UnmountReport {
    /// The process of the mount.
    pub unmounted: Unmounted,
    /// Set if the file system is still mounted elsewhere, so that its process continues. Lacks the places that /proc
    /// does not show.
    pub holders: Option<Vec<MountHolder>>,
    /// Whether files that are open there may have uncommitted writes, because this process could not reach the mount.
    pub may_have_open_writes: bool,
    /// The ids of the [queues](torchfs_core::WriteBackStats::unsettled) that were neither replayed nor discarded before
    /// the unmount.
    pub unsettled: Vec<String>,
    /// Those of them that earlier processes have left.
    pub inherited: Vec<String>,
}

/// Unmounts the TorchFS on a directory. Waits until all writes are committed or have failed, and the `torchfs` process
/// that served the mount has ended. Also removes mounts whose process was killed. Recording the trace of the mount does
/// not keep it in use: the recording ends.
///
/// If a bind mount or another mount namespace still has the file system, the process continues to serve it there.
/// Fails with `NotFound` if nothing is mounted there, `InvalidInput` if it is not TorchFS, `Conflict` if it is in use,
/// `Unavailable` if its process hangs, `Timeout` if its process does not end, `NotPermitted` if it belongs to another
/// user, and `Io` if it has lost queued changes that `torchfs recover` cannot list.
pub async fn unmount(mountpoint: PathBuf, in_use: BusyPolicy) -> Result<Unmounted> {
    Ok(unmount_with_report(mountpoint, in_use).await?.unmounted)
}

/// [`unmount`], which also says where the file system is still mounted.
pub async fn unmount_with_report(mountpoint: PathBuf, in_use: BusyPolicy) -> Result<UnmountReport> {
    // A blocking thread: the kernel writes pages back through the mount's process before a call returns.
    let (mount, server) = blocking(move || start_unmount(&mountpoint, in_use)).await?;
    let report = wait_for_end(mount, server).await?;
    if report.unsettled.iter().any(|id| id == UNLISTED_QUEUE) {
        let message =
            "unmounted, but queued changes (write-back) may be lost, and the cache's disk has no record of them";
        return Err(Error::new(ErrorKind::Io, message));
    }
    Ok(report)
}

async fn wait_for_end(mount: MountInfo, server: MountServer) -> Result<UnmountReport> {
    let unmounted = Unmounted { pid: server.pid, cache_dir: server.cache_dir };
    let (unsettled, inherited) = (server.unsettled, server.inherited);
    let report = UnmountReport { unmounted, unsettled, inherited, ..UnmountReport::default() };
    let Some(pid) = server.pid else { return Ok(report) };
    let (began, process) = (Instant::now(), server.process.as_ref());
    let is_served = || process.is_some_and(Process::is_serving);
    wait_while(is_served, began + DISCONNECT_QUIET).await;
    if process.is_none() || is_served() {
        let holders = blocking(move || Ok(holders_of(&mount))).await?;
        if holders.is_empty() {
            wait_while(is_served, began + ANSWER_DEADLINE).await;
        }
        if is_served() || (process.is_none() && !holders.is_empty()) {
            let paths = holders.iter().map(MountHolder::path).collect();
            let may_have_open_writes = !blocking(move || commit_through(paths, pid)).await?;
            // The last holder may have gone meanwhile.
            if process.is_none() || is_served() {
                return Ok(UnmountReport { holders: Some(holders), may_have_open_writes, ..report });
            }
        }
    }
    let Some(process) = process else { return Ok(UnmountReport { unmounted: Unmounted::default(), ..report }) };
    // The keeper ends after its last server.
    let process = server.keeper.as_ref().filter(|keeper| keeper.is_running()).unwrap_or(process);
    wait_while(|| process.is_running(), began + END_DEADLINE).await;
    if process.is_running() {
        let (pid, seconds) = (process.pid, END_DEADLINE.as_secs());
        let message = format!("unmounted, but its process {pid} is still running after {seconds} s");
        return Err(Error::new(ErrorKind::Timeout, message));
    }
    Ok(report)
}

async fn wait_while(condition: impl Fn() -> bool, end: Instant) {
    while condition() && Instant::now() < end {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Makes the process `pid` commit all writes, through the first of these paths that leads to its mount. Returns false
/// if none does, or if the process is of a release that cannot.
fn commit_through(paths: Vec<PathBuf>, pid: u32) -> Result<bool> {
    let (answer, answered) = mpsc::channel();
    // A separate thread, because the mount waits for a cluster that does not answer.
    std::thread::spawn(move || {
        let is_its_mount = |path: &&PathBuf| read_attribute(path, PID_ATTRIBUTE) == Ok(pid.to_string().into_bytes());
        let committed = paths.iter().find(is_its_mount).map(|path| {
            // Passes on what shared mappings have written. A page that is refused makes the commit fail.
            let _ = std::fs::File::open(path).map(syncfs);
            read_attribute(path, COMMIT_ATTRIBUTE)
        });
        drop(answer.send(committed));
    });
    match answered.recv_timeout(END_DEADLINE) {
        Ok(Some(Ok(_))) => Ok(true),
        Ok(Some(Err(error @ (Errno::IO | Errno::NOSPC | Errno::STALE)))) => Err(error).io(
            || "unmounted, but queued changes or files that are open elsewhere were not stored: see `torchfs recover`",
        ),
        Ok(None | Some(Err(_))) => Ok(false),
        Err(_) => {
            let seconds = END_DEADLINE.as_secs();
            let message = format!("unmounted, but its process {pid} is still storing written data after {seconds} s");
            Err(Error::new(ErrorKind::Timeout, message))
        }
    }
}

/// Unmounts. Returns the former mount, and the process that must end now.
fn start_unmount(mountpoint: &Path, in_use: BusyPolicy) -> Result<(MountInfo, MountServer)> {
    let mount = torchfs_mount_on(mountpoint)?;
    let (point, at) = (&mount.point, mountpoint.display());
    let server = match (mount_status(point), in_use) {
        (MountStatus::Dead, _) | (MountStatus::Hung, BusyPolicy::Detach) => {
            detach_control(&control_dir(point));
            unmount_lazily(point).map(|()| MountServer { cache_dir: take_cache_link(point), ..MountServer::default() })
        }
        (MountStatus::Hung, BusyPolicy::Refuse) => {
            let message = format!("the process of the mount on {at} does not respond: use --lazy to detach it");
            Err(Error::new(ErrorKind::Unavailable, message))
        }
        (MountStatus::Served(server), BusyPolicy::Refuse) => stop_recording_and_unmount(point).map(|()| server),
        (MountStatus::Served(server), BusyPolicy::Detach) => match stop_recording_and_unmount(point) {
            Ok(()) => Ok(server),
            Err(_) if server.has_queued_changes || server.has_own_refusal() => {
                sync_and_detach(point).map(|()| MountServer::default())
            }
            Err(_) => unmount_lazily(point).map(|()| MountServer::default()),
        },
    };
    Ok((mount, server?))
}

/// Commits the write-back queue of a mount that is in use, and detaches it. Its process continues.
fn sync_and_detach(point: &Path) -> Result<()> {
    let (answer, answered) = mpsc::channel();
    let path = point.to_owned();
    // A separate thread, because the mount waits for a cluster that does not answer.
    std::thread::spawn(move || drop(answer.send(std::fs::File::open(path).and_then(|root| root.sync_all()))));
    let synced = answered.recv_timeout(ANSWER_DEADLINE);
    // That sync reports only the refusals of this process's job.
    let is_refused = synced.is_ok() && matches!(mount_status(point), MountStatus::Served(it) if it.has_own_refusal());
    unmount_lazily(point)?;
    match synced {
        Ok(Ok(())) if is_refused => {
            Err(Error::new(ErrorKind::Io, "detached, but queued changes were not stored: see `torchfs recover`"))
        }
        Ok(synced) => synced.io(|| "detached, but queued changes were not stored: see `torchfs recover`"),
        Err(_) => {
            let message = "detached, but its queued changes are not stored yet: its process waits for the cluster";
            Err(Error::new(ErrorKind::Timeout, message))
        }
    }
}

/// The TorchFS that is mounted on a directory.
/// Fails with `NotFound` if nothing is mounted there, and `InvalidInput` if it is not TorchFS.
pub fn torchfs_mount_on(mountpoint: &Path) -> Result<MountInfo> {
    let at = mountpoint.display();
    match topmost_mount(&real_path(mountpoint)?)? {
        None => Err(Error::new(ErrorKind::NotFound, format!("nothing is mounted on {at}"))),
        Some(mount) if mount.is_torchfs() => Ok(mount),
        Some(MountInfo { kind, .. }) => {
            let message = format!("the mount on {at} is of type {kind}, not TorchFS: use mount(8) and umount(8)");
            Err(Error::new(ErrorKind::InvalidInput, message))
        }
    }
}

/// Device number of the topmost mount on a directory. Two TorchFS mounts never have the same one at the same time.
pub fn device(mountpoint: &Path) -> Option<String> {
    topmost_mount(&real_path(mountpoint).ok()?).ok()?.map(|mount| mount.device)
}

/// Unmounts a device, even if it is in use. Does nothing if another device is mounted there by now: this one was
/// detached before.
pub fn release_device(mountpoint: &Path, device: Option<&str>) -> Result<()> {
    let point = real_path(mountpoint)?;
    match topmost_mount(&point)? {
        Some(mount) if device.is_none_or(|device| device == mount.device) => {
            unmount_idle(&point).or_else(|_| unmount_lazily(&point))
        }
        _ => Ok(()),
    }
}

/// Removes dead mounts from a directory: those whose processes were killed. Returns whether there was one. Blocks the
/// thread, for seconds if a mount hangs.
/// Fails with `Exists` if a TorchFS is mounted there, `Unavailable` if it hangs, and `NotPermitted` if it is dead and
/// belongs to another user.
pub fn clear_mountpoint(mountpoint: &Path) -> Result<bool> {
    let point = real_path(mountpoint)?;
    let (at, quoted) = (mountpoint.display(), shell_quoted(mountpoint));
    let mut found = false;
    // stat(2) does not show a dead mount: the kernel answers it from its cache for a second.
    while topmost_mount(&point)?.is_some_and(|mount| mount.is_torchfs()) {
        match mount_status(&point) {
            MountStatus::Dead => unmount_lazily(&point)?,
            MountStatus::Served(_) => {
                let message = format!("TorchFS is mounted on {at} already: `torchfs umount {quoted}` unmounts it");
                return Err(Error::new(ErrorKind::Exists, message));
            }
            MountStatus::Hung => {
                let message = format!(
                    "the process of the TorchFS mounted on {at} does not respond: use `torchfs umount --lazy {quoted}`"
                );
                return Err(Error::new(ErrorKind::Unavailable, message));
            }
        }
        found = true;
    }
    Ok(found)
}

/// The directory for `.torchfs` of a read-only mount on `mountpoint`. It is the same each time, so that the next mount
/// finds what a killed process left mounted.
pub fn control_dir(mountpoint: &Path) -> PathBuf {
    runtime_dir().join(format!("torchfs-{:016x}", xxh3_64(mountpoint.as_os_str().as_bytes())))
}

/// Where the mounts of this user have their files while they run.
pub fn runtime_dir() -> PathBuf {
    let of_user = || std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from).filter(|dir| dir.is_dir());
    if geteuid().is_root() { "/run".into() } else { of_user().unwrap_or_else(std::env::temp_dir) }
}

/// Leaves a link to the cache directory of a mount, because a killed mount cannot be asked for it.
pub fn link_cache_dir(mountpoint: &Path, cache_dir: &Path) {
    let link = control_dir(mountpoint).with_extension("cache");
    let _ = std::fs::remove_file(&link);
    if let Err(error) = symlink(cache_dir, &link) {
        tracing::debug!("`torchfs umount` will not find a lost queue: link {}: {error}", link.display());
    }
}

/// Removes that link unless something is mounted there again. Returns the cache directory, if this user can list it.
pub fn take_cache_link(mountpoint: &Path) -> Option<PathBuf> {
    let link = control_dir(mountpoint).with_extension("cache");
    link.symlink_metadata().ok().filter(|found| found.uid() == geteuid().as_raw())?;
    let cache_dir = std::fs::read_link(&link).ok();
    if !topmost_mount(mountpoint).ok()?.is_some_and(|mount| mount.is_torchfs()) {
        let _ = std::fs::remove_file(&link);
    }
    cache_dir.filter(|dir| std::fs::read_dir(dir).is_ok())
}

/// Unmounts everything on the directory and removes it.
pub fn detach_control(dir: &Path) {
    while device(dir).is_some() && unmount_lazily(dir).is_ok() {}
    let _ = std::fs::remove_dir(dir);
}

/// The path as it appears in mountinfo. The mountpoint itself is not accessed, since that fails on a dead mount.
fn real_path(mountpoint: &Path) -> Result<PathBuf> {
    let what = || mountpoint.display().to_string();
    let mut path = std::path::absolute(mountpoint).io(what)?;
    for _ in 0..LINKS_MAX {
        match (std::fs::read_link(&path), path.parent()) {
            (Ok(target), Some(parent)) => path = parent.join(target),
            _ => break,
        }
    }
    match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) => Ok(parent.canonicalize().io(what)?.join(name)),
        _ => path.canonicalize().io(what),
    }
}

/// The cache directories of the running mounts on this machine. Blocks the thread, for seconds if a mount hangs.
pub fn cache_dirs() -> Result<Vec<PathBuf>> {
    let cache_dir = |point: PathBuf| match mount_status(&point) {
        MountStatus::Served(server) => server.cache_dir,
        MountStatus::Dead | MountStatus::Hung => None,
    };
    let dirs: BTreeSet<PathBuf> = mountpoints()?.into_iter().filter_map(cache_dir).collect();
    Ok(dirs.into_iter().collect())
}

/// The socket at which the keeper of a mount takes upgrades, and the device of the mount. Blocks the thread,
/// for seconds if the mount hangs.
/// Fails with `NotFound` if nothing is mounted there, `Unsupported` without a keeper, and `Unavailable` if the mount
/// does not answer.
pub fn keeper_address(mountpoint: &Path) -> Result<(String, String)> {
    let (mount, at) = (torchfs_mount_on(mountpoint)?, mountpoint.display());
    let (kind, state) = match mount_status(&mount.point) {
        MountStatus::Served(MountServer { keeper_address: Some(address), .. }) => return Ok((address, mount.device)),
        MountStatus::Served(MountServer { pid: None, .. }) => (ErrorKind::PermissionDenied, "belongs to another user"),
        MountStatus::Served(_) => (
            ErrorKind::Unsupported,
            "has no keeper: it is of another command, has `-o restarts=0`, or its log says why",
        ),
        MountStatus::Hung => (ErrorKind::Unavailable, "does not respond"),
        MountStatus::Dead => (ErrorKind::Io, "was killed: mount it again"),
    };
    Err(Error::new(kind, format!("the mount on {at} {state}")))
}

/// Whether the process of a mount answers.
#[derive(Debug)]
enum MountStatus {
    Served(MountServer),
    Hung,
    Dead,
}

#[derive(Debug, Default)]
struct MountServer {
    /// The id of the process in its own pid namespace.
    pid: Option<u32>,
    /// `None` if the process is unknown, or does not end with its mount.
    process: Option<Process>,
    keeper: Option<Process>,
    keeper_address: Option<String>,
    cache_dir: Option<PathBuf>,
    has_queued_changes: bool,
    unsettled: Vec<String>,
    inherited: Vec<String>,
}

impl MountServer {
    fn has_own_refusal(&self) -> bool {
        self.unsettled.iter().any(|id| !self.inherited.contains(id))
    }
}

fn mount_status(point: &Path) -> MountStatus {
    let (answer, answered) = mpsc::channel();
    let path = point.to_owned();
    // A separate thread, because a request to a mount that hangs cannot be cancelled.
    std::thread::spawn(move || {
        let found = read_attribute(&path, PID_ATTRIBUTE).map(|pid| {
            let pid = String::from_utf8_lossy(&pid).parse().ok();
            let path_in = |name| {
                let value = read_attribute(&path, name).ok().filter(|value| !value.is_empty());
                value.map(|value| PathBuf::from(OsString::from_vec(value)))
            };
            let find = |pid| Process::find(pid, path_in(PID_NAMESPACE_ATTRIBUTE).as_deref());
            let kept =
                String::from_utf8(read_attribute(&path, KEEPER_ATTRIBUTE).unwrap_or_default()).unwrap_or_default();
            let (keeper, keeper_address) = kept.split_once(' ').unzip();
            let (process, keeper) = (pid.and_then(find), keeper.and_then(|pid| find(pid.parse().ok()?)));
            let keeper_address = keeper_address.map(str::to_owned);
            let queue =
                String::from_utf8(read_attribute(&path, QUEUE_ATTRIBUTE).unwrap_or_default()).unwrap_or_default();
            let (queue, inherited) = queue.split_once('\n').unwrap_or((&queue, ""));
            let inherited = inherited.split_whitespace().map(str::to_owned).collect();
            let mut words = queue.split_whitespace();
            let has_queued_changes = words.next().is_some_and(|count| count != "0");
            let unsettled = words.map(str::to_owned).collect();
            MountServer {
                pid,
                process,
                keeper,
                keeper_address,
                cache_dir: path_in(CACHE_ATTRIBUTE),
                has_queued_changes,
                unsettled,
                inherited,
            }
        });
        drop(answer.send(found));
    });
    match answered.recv_timeout(ANSWER_DEADLINE) {
        Ok(Ok(server)) => MountStatus::Served(server),
        Ok(Err(error)) if is_dead(error) => MountStatus::Dead,
        Ok(Err(_)) => MountStatus::Served(MountServer::default()),
        Err(_) => MountStatus::Hung,
    }
}

fn read_attribute(path: &Path, name: &str) -> rustix::io::Result<Vec<u8>> {
    let mut value = vec![0; ATTRIBUTE_BYTES_MAX];
    let bytes = getxattr(path, name, &mut value[..])?;
    value.truncate(bytes);
    Ok(value)
}

fn is_dead(error: Errno) -> bool {
    // ECONNABORTED: the process was killed during the request.
    [Errno::NOTCONN, Errno::CONNABORTED].contains(&error)
}

/// Unmounts if nothing uses the mount except a recording of its trace, which this ends.
#[expect(clippy::disallowed_methods, reason = "runs on a blocking thread, not on a thread of the runtime")]
fn stop_recording_and_unmount(point: &Path) -> Result<()> {
    let mut unmounted = unmount_idle(point);
    let is_busy = |result: &Result<()>| result.as_ref().is_err_and(|error| error.kind() == ErrorKind::Conflict);
    if is_busy(&unmounted) && read_attribute(point, RECORDED_ATTRIBUTE).is_ok_and(|recorded| recorded == b"yes") {
        let end = Instant::now() + RECORDER_DEADLINE;
        while is_busy(&unmounted) && Instant::now() < end {
            std::thread::sleep(POLL_INTERVAL);
            unmounted = unmount_idle(point);
        }
    }
    unmounted
}

/// Unmounts if the mount is not in use. Non-root users need fusermount3, as for mounting.
fn unmount_idle(point: &Path) -> Result<()> {
    match rustix::mount::unmount(point, UnmountFlags::empty()) {
        Err(Errno::PERM) => run_fusermount(point, &["-u"]),
        Err(Errno::BUSY) => Err(busy_error(point)),
        done => done.io(|| format!("unmount {}", point.display())),
    }
}

fn unmount_lazily(point: &Path) -> Result<()> {
    match rustix::mount::unmount(point, UnmountFlags::DETACH) {
        Err(Errno::PERM) => run_fusermount(point, &["-u", "-z"]),
        done => done.io(|| format!("detach {}", point.display())),
    }
}

fn run_fusermount(point: &Path, flags: &[&str]) -> Result<()> {
    let helper = Command::new("fusermount3").args(flags).arg("--").arg(point).output();
    let done = helper.io(|| format!("run fusermount3 to unmount {}", point.display()))?;
    if done.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&done.stderr).trim().to_owned();
    if said.ends_with("busy") {
        return Err(busy_error(point));
    }
    Err(Error::new(ErrorKind::NotPermitted, format!("cannot unmount {}: {said}", point.display())))
}

fn busy_error(point: &Path) -> Error {
    let (at, quoted) = (point.display(), shell_quoted(point));
    let message = format!("{at} is in use: close its files (`fuser -vm {quoted}` lists the processes), or use --lazy");
    Error::new(ErrorKind::Conflict, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_file_systems_are_not_unmounted() {
        let directory = tempfile::tempdir().expect("a directory");
        assert_eq!(
            start_unmount(directory.path(), BusyPolicy::Refuse).expect_err("nothing").kind(),
            ErrorKind::NotFound
        );
        let error = start_unmount(Path::new("/proc"), BusyPolicy::Detach).expect_err("not ours");
        assert_eq!(error.kind(), ErrorKind::InvalidInput);
        assert!(error.to_string().contains("type proc"), "{error}");
        assert!(!clear_mountpoint(directory.path()).expect("nothing to clean"));
        symlink("/proc", directory.path().join("link")).expect("link");
        assert_eq!(real_path(&directory.path().join("link")).expect("found"), Path::new("/proc"));
    }
}
