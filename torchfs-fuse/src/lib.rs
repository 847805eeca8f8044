//! Mounts TorchFS: a thin adapter from FUSE to [`torchfs_core::Client`].
//!
//! Caching, staging, consistency and failure handling are in `torchfs-core`. This crate handles file handles, errno and
//! the kernel's caches. No other crate uses fuser.
//!
//! `fs` is the file system, without types of the kernel interface. `adapter` turns the kernel's requests into calls of
//! `fs::volume`, and their results into replies. `journal` has what the next server needs if this process dies.
//!
//! ```no_run
//! # async fn run() -> torchfs_core::Result<()> {
//! use torchfs_core::Client;
//! use torchfs_fuse::MountOptions;
//!
//! let client = Client::connect(["127.0.0.1:7100"]).await?;
//! let mounted = torchfs_fuse::mount(client, "/mnt/data".as_ref(), MountOptions::default())?;
//! mounted.wait().await
//! # }
//! ```

mod adapter;
mod attach;
mod control_mount;
mod credentials;
mod fs;
mod journal;
mod kept;
mod mount_process;
mod unmount;

pub use adapter::MESSAGE_BYTES_MAX;
pub use attach::{RemountOptions, remount};
pub use credentials::reload_credentials;
pub use journal::{JOURNAL_FORMATS, MountJournal};
pub use kept::{KeptDevices, KeptMount};
pub use mount_process::MountHolder;
pub use torchfs_core::config::mount_table::{MountedDirectory, mount_of, mounted_directories, mountpoints};
pub use torchfs_core::control;
pub use unmount::{
    BusyPolicy, UnmountReport, Unmounted, cache_dirs, clear_mountpoint, keeper_address, runtime_dir, unmount,
    unmount_with_report,
};

use adapter::{Adapter, AdapterMode, FuseNotifier};
use control_mount::ControlMount;
use fs::kernel_release::KernelRelease;
use fs::volume::{Volume, VolumeSettings};
use fs::{read_only_watcher, watcher};
use futures::TryFutureExt;
use kept::ConnectionRole;
use rustix::io::Errno;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use torchfs_core::client::Outage;
use torchfs_core::{Client, Error, ErrorKind, IoContext, Result};
use torchfs_protocol::blocking::blocking;

/// How long operations in flight may take after the unmount, if the cluster answers.
const DRAIN_DEADLINE: Duration = Duration::from_secs(600);

/// Time between two checks whether the cluster answers, after the unmount.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// How long saving each unstored file for `torchfs recover` may take.
const SAVE_DEADLINE: Duration = Duration::from_secs(20);

/// By this time after a restart, the kernel has resent all requests.
const RESEND_TIME: Duration = Duration::from_secs(60);

/// Directives for a log filter that hide irrelevant messages of fuser.
///
/// The module `fuser::reply` logs an error when the kernel no longer waits for a reply. This happens at an unmount,
/// which drops the releases of files that were just closed, and when a waiting program is killed. Both are harmless.
pub const LOG_FILTER: &str = "fuser=error,fuser::reply=off";

/// Default of [`MountOptions::unmount_patience`].
pub const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(60);

/// Options of a mount.
#[derive(Clone, Debug)]
pub struct MountOptions {
    /// Source in /proc/mounts, usually the cluster. With a URL, the kernel reads less ahead.
    pub source: String,
    /// Read-only for as long as the mount lasts. The kernel then caches names, attributes and pages until another
    /// client changes them.
    pub read_only: bool,
    /// Programs on the mount cannot be executed.
    pub no_exec: bool,
    /// Other users may use the mount, within the permission bits. Default: true if root mounts.
    pub allow_other: bool,
    /// Threads that receive requests from the kernel. They answer those that need no waiting, and the others run on the
    /// tokio runtime. Default: one for two cores, from 2 to 16.
    pub threads: usize,
    /// How long the kernel may cache names and attributes. The mount invalidates them earlier if another client changes
    /// them. docs/mount/posix.md promises one second.
    pub kernel_ttl: Duration,
    /// Interval between commits of data that is appended to files that stay open. Zero: only close(2) and fsync(2)
    /// commit.
    pub commit_interval: Duration,
    /// Locks (flock, fcntl) apply to this machine only, and cost no requests.
    pub local_locks: bool,
    /// How long an unmount waits for a cluster that does not answer. Writes that are not stored by then are saved for
    /// `torchfs recover`.
    pub unmount_patience: Duration,
}

impl Default for MountOptions {
    fn default() -> Self {
        MountOptions {
            source: "torchfs".to_owned(),
            read_only: false,
            no_exec: false,
            allow_other: rustix::process::geteuid().is_root(),
            threads: std::thread::available_parallelism().map_or(2, |cores| (cores.get() / 2).clamp(2, 16)),
            kernel_ttl: Duration::from_secs(1),
            commit_interval: Duration::from_secs(5),
            local_locks: false,
            unmount_patience: UNMOUNT_TIMEOUT,
        }
    }
}

/// A mounted file system. Dropping it unmounts.
#[derive(Debug)]
pub struct MountSession {
    mountpoint: PathBuf,
    device: Option<String>,
    ended: watch::Receiver<Option<Result<()>>>,
    tasks: TaskTracker,
    volume: Arc<Volume>,
    unmount_timeout: Duration,
    /// The error of a failed connection to the cluster.
    failure: Arc<OnceLock<Error>>,
    /// Cancelled when the background tasks have ended.
    is_served: CancellationToken,
}

/// Mounts the file system of `client` on the directory `mountpoint`. When this returns, the mount is usable. First
/// removes mounts there whose processes were killed.
/// Fails with `NotFound` or `NotDirectory` for the mountpoint, `Exists` if a TorchFS is mounted there, and
/// `Unavailable` if that mount hangs. Without /dev/fuse or the right to mount, the error is `NotPermitted`.
///
/// # Panics
/// Outside a tokio runtime.
pub fn mount(client: Client, mountpoint: &Path, options: MountOptions) -> Result<MountSession> {
    let mounted = mount_ahead(std::future::ready(Ok(client.clone())), mountpoint, options)?;
    mounted.volume.client.connect(client);
    Ok(mounted)
}

/// [`mount`] for a cluster that may not answer yet. Programs that use the mount wait until `connecting` returns the
/// client. A signal interrupts them. If `connecting` fails, the file system is unmounted, and [`MountSession::wait`] returns
/// the error.
///
/// # Panics
/// Outside a tokio runtime.
pub fn mount_ahead(
    connecting: impl Future<Output = Result<Client>> + Send + 'static,
    mountpoint: &Path,
    options: MountOptions,
) -> Result<MountSession> {
    start(connecting, mountpoint, options, None)
}

/// [`mount_ahead`] with a journal. If that is inherited, this continues the mount on `devices`, and `mountpoint` must
/// be canonical. Afterwards, `devices` has what the next server needs. A `client` is the result of `connecting`.
pub fn mount_kept(
    (connecting, client): (impl Future<Output = Result<Client>> + Send + 'static, Option<Client>),
    mountpoint: &Path,
    options: MountOptions,
    (kept, devices): (KeptMount, &mut KeptDevices),
) -> Result<MountSession> {
    let journal = kept.journal;
    fs::job::KEPT_MOUNT.get_or_init(|| journal.identity().client.0.to_string());
    client.iter().for_each(|client| journal.attach(client));
    let mounted = start(connecting, mountpoint, options, Some((kept, devices)))?;
    client.into_iter().for_each(|client| mounted.volume.client.connect(client));
    Ok(mounted)
}

fn start(
    connecting: impl Future<Output = Result<Client>> + Send + 'static,
    mountpoint: &Path,
    options: MountOptions,
    kept: Option<(KeptMount, &mut KeptDevices)>,
) -> Result<MountSession> {
    let (kept, mut devices) = kept.unzip();
    let abandon = kept.as_ref().filter(|kept| kept.journal.is_inherited()).map(|kept| kept.abandon);
    // Nobody would answer a request for the mountpoint of an earlier server.
    let mountpoint_path = match abandon {
        Some(_) => mountpoint.to_owned(),
        None => check_mountpoint(mountpoint).map(|()| canonical_path(mountpoint))?,
    };
    let tasks = TaskTracker::new();
    let volume = Arc::new(Volume::new(VolumeSettings {
        control_dir: options.read_only.then(|| unmount::control_dir(&mountpoint_path)),
        mountpoint: mountpoint_path.clone(),
        kernel_ttl: options.kernel_ttl,
        kernel_release: KernelRelease::current()?,
        has_local_locks: options.local_locks,
        kept,
    }));
    if torchfs_core::config::mount_table::is_bucket_source(&options.source) {
        volume.kernel.readahead.limit_for_bucket();
    }
    let start_control = |dir| ControlMount::start(dir, volume.clone(), tasks.clone(), &options, devices.as_deref_mut());
    let control = volume.control_dir.as_deref().map(start_control).transpose()?;
    let mode = if options.read_only { AdapterMode::FilesWithoutOpen } else { AdapterMode::Files };
    let adapter = Adapter::new(volume.clone(), mode, tasks.clone());
    let attached = attach::attach(&adapter, mountpoint, &options, (unmount::SUBTYPE, ConnectionRole::Files), devices);
    let (session, device) = attached.map_err(|error| {
        let error = mount_error(mountpoint, error);
        // Dropping `control` would unmount it.
        abandon.map_or_else(|| error.clone(), |abandon| abandon(&error))
    })?;
    if let Some(device) = &device {
        volume.kernel.readahead.start(format!("/sys/class/bdi/{device}/read_ahead_kb").into());
    }
    let (end_sender, ended) = watch::channel(None);
    let _ = volume
        .kernel
        .notifier
        .set(Box::new(FuseNotifier { notifier: session.notifier(), release: volume.kernel_release }));
    // The thread ends when the file system is unmounted. `MountSession` unmounts it when dropped.
    std::thread::Builder::new()
        .name(mount_process::SESSION_THREAD.to_owned())
        .spawn({
            let volume = volume.clone();
            move || {
                let ended = connection_result(session.join());
                volume.stop_sessions();
                drop(control);
                end_sender.send_replace(Some(ended));
            }
        })
        .io(|| format!("cannot start the mount of {}", mountpoint.display()))?;
    let mounted = MountSession {
        mountpoint: mountpoint.to_owned(),
        device,
        ended,
        tasks,
        volume,
        unmount_timeout: options.unmount_patience,
        failure: Arc::default(),
        is_served: CancellationToken::new(),
    };
    mounted.tasks.spawn(mounted.serve(connecting, mountpoint_path, options.commit_interval));
    Ok(mounted)
}

impl MountSession {
    /// Connects, then runs the background tasks of the mount until it is unmounted.
    fn serve<C>(
        &self,
        connecting: C,
        real_path: PathBuf,
        commit_interval: Duration,
    ) -> impl Future<Output = ()> + Send + use<C>
    where
        C: Future<Output = Result<Client>> + Send + 'static,
    {
        let (volume, failure, mut ended) = (self.volume.clone(), self.failure.clone(), self.ended.clone());
        let (mountpoint, device) = (self.mountpoint.clone(), self.device.clone());
        let (served, unmount_timeout) = (self.is_served.clone().drop_guard(), self.unmount_timeout);
        async move {
            let _served = served;
            let work = async {
                let take_over = |client: Client| async { Box::pin(volume.take_over(&client)).await.map(|()| client) };
                match connecting.and_then(take_over).await {
                    Ok(client) => {
                        if volume.control_dir.is_none() {
                            client.vfs().start_queue();
                            client.cache_dir().inspect(|dir| unmount::link_cache_dir(&real_path, dir));
                        }
                        volume.client.connect(client);
                    }
                    Err(error) => {
                        if let Some(kept) = volume.kept.as_ref().filter(|kept| kept.journal.is_inherited()) {
                            (kept.abandon)(&error);
                        }
                        let _ = failure.set(error);
                        let release = move || unmount::release_device(&mountpoint, device.as_deref());
                        if let Ok(Err(error)) = tokio::task::spawn_blocking(release).await {
                            tracing::warn!("{error}");
                        }
                        return;
                    }
                }
                if volume.control_dir.is_some() {
                    return read_only_watcher::run(&volume).await;
                }
                let _commits = (!commit_interval.is_zero()).then(|| volume.commit_appended_every(commit_interval));
                let forget_requests = async {
                    tokio::time::sleep(RESEND_TIME).await;
                    volume.journal.inspect(|journal| journal.requests.forget_inherited());
                };
                tokio::join!(watcher::run(&volume), forget_requests);
            };
            let end = async {
                let _ = ended.wait_for(Option::is_some).await;
                if let Err(error) = volume.commit_inherited(unmount_timeout).await {
                    let _ = failure.set(error);
                }
            };
            tokio::select! {
                () = end => (),
                () = work => (),
            }
            if let Some(client) = volume.client.connected() {
                tokio::join!(client.namespace().leave(), client.close_cache());
                unmount::take_cache_link(&real_path);
            }
        }
    }

    /// Leaves snapshots out of directory listings, so that programs that walk a tree do not enter them. Their paths still
    /// work. Call it before programs use the mount.
    pub fn hide_snapshots(&self) {
        self.volume.hides_snapshots.store(true, std::sync::atomic::Ordering::Relaxed);
    }

    /// Returns when requests are answered.
    pub async fn serves(&self) {
        self.volume.client.wait().await;
    }

    /// Returns when the end of this process loses nothing. All later changes wait for the next server. `waits` is told
    /// what takes long.
    pub async fn hand_over(&self, waits: impl FnMut(&str)) -> Result<()> {
        self.volume.hand_over(waits).await
    }

    /// The ids of the entries that all its servers have left for `torchfs recover`, if the mount was restarted.
    pub fn entries_of_all_servers(&self) -> Vec<String> {
        self.volume.entries_of_all_servers()
    }

    /// The client, once it is connected.
    pub fn client(&self) -> Option<&Client> {
        self.volume.client.connected()
    }

    /// The directory on which the file system is mounted.
    pub fn mountpoint(&self) -> &Path {
        &self.mountpoint
    }

    /// Returns after the file system is unmounted and all operations in flight are done. If the cluster does not answer
    /// in [time](MountOptions::unmount_patience), writes that are not stored are saved for `torchfs recover`.
    /// Fails if the connection to the kernel or to the cluster has failed.
    pub async fn wait(&self) -> Result<()> {
        let mut ended = self.ended.clone();
        let result = match ended.wait_for(Option::is_some).await {
            Ok(result) => result.clone().unwrap_or(Ok(())),
            Err(_) => Err(Error::new(ErrorKind::Io, "the mount's thread failed")),
        };
        if self.volume.inherited_journal().is_some() {
            self.is_served.run_until_cancelled(self.serves()).await;
        }
        if let Some(failure) = self.failure.get() {
            return Err(failure.clone());
        }
        // Requests that wait for a client to connect have done nothing yet.
        let Some(client) = self.client() else { return result };
        self.tasks.close();
        self.drain(client).await.and(result)
    }

    /// Waits for the operations in flight. If the cluster does not answer within `unmount_timeout`, writes that are
    /// not stored are saved for `torchfs recover`.
    async fn drain(&self, client: &Client) -> Result<()> {
        let (began, mut answered) = (Instant::now(), Instant::now());
        while timeout(PROBE_INTERVAL, self.tasks.wait()).await.is_err() {
            let has_storage = !matches!(client.outage(), Some(Outage::StorageNodes(_)));
            if has_storage && timeout(PROBE_INTERVAL, client.fs_stat()).await.is_ok_and(|stat| stat.is_ok()) {
                answered = Instant::now();
            }
            if answered.elapsed() >= self.unmount_timeout || began.elapsed() >= DRAIN_DEADLINE {
                tracing::warn!("the cluster does not respond: saving unstored writes for `torchfs recover`");
                client.stop_waiting();
                break;
            }
        }
        let mut left = usize::MAX;
        while timeout(SAVE_DEADLINE, self.tasks.wait()).await.is_err() {
            if self.tasks.len() >= left {
                return Err(Error::new(ErrorKind::Timeout, "operations were still in flight after the unmount"));
            }
            left = self.tasks.len();
        }
        Ok(())
    }

    /// Unmounts and waits. A mount that is in use is detached at once, and ends when its last user closes it.
    pub async fn unmount(&self) -> Result<()> {
        if self.ended.borrow().is_none() {
            self.volume.stop_sessions();
            let (mountpoint, device) = (self.mountpoint.clone(), self.device.clone());
            // A blocking thread, because the kernel writes pages back through this file system before the call returns.
            blocking(move || unmount::release_device(&mountpoint, device.as_deref())).await?;
        }
        self.wait().await
    }
}

impl Drop for MountSession {
    fn drop(&mut self) {
        // If the mount was detached, this does nothing: it lasts until its users close it.
        if self.ended.borrow().is_none()
            && let Err(error) = unmount::release_device(&self.mountpoint, self.device.as_deref())
        {
            tracing::warn!("{error}");
        }
    }
}

/// Converts the result of fuser's session. A connection that was shut down is no error.
///
/// It returns ENODEV, which fuser takes for the end. A thread that receives one of the requests still queued gets
/// ECONNABORTED. These are mostly closed files, which need no reply (`fuse_abort_conn` and `fuse_dev_do_read` in
/// fs/fuse/dev.c of Linux).
fn connection_result(result: std::io::Result<()>) -> Result<()> {
    match result {
        Err(error) if error.raw_os_error() == Some(Errno::CONNABORTED.raw_os_error()) => Ok(()),
        other => other.io(|| "the connection to the kernel failed"),
    }
}

/// The mountpoint without symbolic links, if it can be resolved.
fn canonical_path(mountpoint: &Path) -> PathBuf {
    mountpoint.canonicalize().unwrap_or_else(|_| mountpoint.to_owned())
}

fn check_mountpoint(mountpoint: &Path) -> Result<()> {
    clear_mountpoint(mountpoint)?;
    let found = match std::fs::metadata(mountpoint) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            let message = format!("mountpoint {} does not exist: create the directory first", mountpoint.display());
            return Err(Error::new(ErrorKind::NotFound, message));
        }
        found => found.io(|| format!("mountpoint {}", mountpoint.display()))?,
    };
    if !found.is_dir() {
        return Err(Error::new(
            ErrorKind::NotDirectory,
            format!("mountpoint {} is not a directory", mountpoint.display()),
        ));
    }
    if canonical_path(mountpoint) == Path::new("/") {
        let message = "a mount on / would hide all files of this machine: choose an empty directory";
        return Err(Error::new(ErrorKind::InvalidInput, message));
    }
    Ok(())
}

fn mount_error(mountpoint: &Path, error: std::io::Error) -> Error {
    let at = mountpoint.display();
    let page = concat!(env!("CARGO_PKG_REPOSITORY"), "/blob/main/docs/operations/in-containers.md");
    let refused =
        |reason: &str| format!("mount {at}: {reason} (Python reads torchfs:///PATH without a mount: see {page})");
    let is_denied = error.kind() == std::io::ErrorKind::PermissionDenied;
    if !Path::new("/dev/fuse").exists() {
        return Error::caused(ErrorKind::NotPermitted, refused("this machine has no /dev/fuse"), error);
    }
    if is_denied && !rustix::process::geteuid().is_root() {
        let message = refused("non-root users need fusermount3 (package fuse3) and a /dev/fuse with mode 0666");
        return Error::caused(ErrorKind::NotPermitted, message, error);
    }
    // After EPERM, fuser tries fusermount3. Only the text tells that it is missing or was refused, too.
    if is_denied || error.to_string().contains("fusermount") {
        return Error::io(refused("mounting needs /dev/fuse, and CAP_SYS_ADMIN or fusermount3"), error);
    }
    Error::io(format!("mount {at}"), error)
}
