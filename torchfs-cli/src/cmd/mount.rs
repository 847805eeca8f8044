//! `torchfs mount`: mounts in the foreground until it is unmounted or stopped, or in the background.

mod background;
mod log_file;

pub use log_file::LogFile;

use super::compact::run_daily;
use super::unsaved::check_own_writes;
use super::{CLEANUP_DEADLINE, blocking, cannot_connect, disk_bytes, endpoint, make_files_private, metas, metrics};
use crate::args::{GlobalArgs, MemorySize, MountArgs, MountOption};
use crate::exit::{CommandError, CommandResult, Exit};
use crate::output::{printable, shell_quoted};
use crate::signal::StopSignals;
use futures::TryFutureExt;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;
use torchfs_core::cache::{Cache, check_entries};
use torchfs_core::private_dir::make_private;
use torchfs_core::rpc::PeerKind;
use torchfs_core::security::{ClientAccess, Role};
use torchfs_core::{Client, Context, ErrorKind, IoContext, config};
use torchfs_fuse::{MountOptions, MountSession, RemountOptions, clear_mountpoint, mount, mount_ahead, remount};

/// After this time without an answer of the cluster, the file system is mounted without it.
const CONNECT_PATIENCE: Duration = Duration::from_secs(5);

/// The message for a mount without a cluster.
const WAITING: &str = "the cluster does not answer yet: programs that use the mount wait for it";

pub async fn run(global: &GlobalArgs, mut args: MountArgs, stop: &mut StopSignals) -> CommandResult {
    args.group().check()?;
    if args.fake {
        return Ok(());
    }
    if args.is_remount() {
        let change = RemountOptions { read_only: args.read_only(), no_exec: args.no_exec() };
        return blocking(move || Ok(remount(&args.mountpoint, change)?)).await;
    }
    make_files_private();
    if args.serve_background {
        return background::serve(global, &args, stop).await;
    }
    let Some(is_reader) = stop.before(has_read_only_access(global)).await else { return Ok(()) };
    if is_reader && !is_for_binds() && args.read_only() != Some(true) {
        // Otherwise writes would fail only after write(2), which many programs do not notice.
        args.options.push(MountOption::ReadOnly(true));
        remark!(global, "this user has read-only access to the cluster, so the mount is read-only");
    }
    if args.background {
        return stop.or_interrupted(background::start(global, &args)).await;
    }
    let Some(started) = stop.before(Box::pin(start(global, &args))).await else { return Ok(()) };
    let served = started?;
    let (shown, quoted) = (args.mountpoint.display(), shell_quoted(args.mountpoint.as_os_str().as_bytes()));
    remark!(global, "mounted on {shown}; Ctrl-C or `torchfs umount {quoted}` stops it");
    if served.mounted.client().is_none() {
        remark!(global, "{WAITING}");
    }
    served.until_stopped(stop).await
}

/// The CSI driver binds a mount read-only itself. `-o ro` would put `.torchfs` out of the reach of its pods.
fn is_for_binds() -> bool {
    std::env::var_os("TORCHFS_MOUNT_FOR_BINDS").is_some()
}

async fn has_read_only_access(global: &GlobalArgs) -> bool {
    // Mounting reports the error.
    endpoint(global).await.is_ok_and(|endpoint| endpoint.role() == Some(Role::Client(ClientAccess::ReadOnly)))
}

/// After this time, a message explains why unmounting takes long.
const UNMOUNT_QUIET: Duration = Duration::from_secs(2);

/// A running mount and its cache directory.
pub struct RunningMount {
    pub mounted: MountSession,
    pub cache_dir: PathBuf,
    pub read_only: bool,
}

impl RunningMount {
    /// Waits until the mount is unmounted, or unmounts it at the first signal. A second signal ends the process at
    /// once. Then deletes uncommitted data in the cluster and reports writes that could not be stored.
    pub async fn until_stopped(&self, stop: &mut StopSignals) -> CommandResult {
        let ended = tokio::select! {
            ended = self.mounted.wait() => ended.map_err(CommandError::from),
            () = stop.next() => stop.or_interrupted(self.unmount()).await,
            never = Box::pin(run_daily(|| self.mounted.client().filter(|_| !self.read_only).cloned())) => match never {},
        };
        metrics::set_waiting_for(Some("stopping".to_owned()));
        let Some(client) = self.mounted.client() else { return ended };
        stop.before(super::finish_filling(client, super::FILL_DEADLINE)).await;
        client.release_uncommitted(CLEANUP_DEADLINE).await;
        let cache_dir = client.cache_dir().unwrap_or(&self.cache_dir);
        ended?;
        check_own_writes(cache_dir, client)?;
        // This reports a queue that has no entry there.
        stop.or_interrupted(async { Ok(client.sync_all_jobs().await?) }).await
    }

    async fn unmount(&self) -> CommandResult {
        let mut unmounting = pin!(self.mounted.unmount());
        if let Ok(unmounted) = tokio::time::timeout(UNMOUNT_QUIET, &mut unmounting).await {
            return Ok(unmounted?);
        }
        note!("programs still use the mount: it ends when they do, or at once with another Ctrl-C");
        Ok(unmounting.await?)
    }
}

/// Connects and mounts. Mounts also if the cluster does not answer.
///
/// This process never opens or reads a path on its own mount. SIGKILL does not end a thread whose request to the mount
/// was received, and that request keeps `/dev/fuse` open: the process would wait for its own reply.
async fn start(global: &GlobalArgs, args: &MountArgs) -> CommandResult<RunningMount> {
    let mountpoint = mountpoint(global, args).await?;
    let metas = metas(global)?;
    if let Some(addr) = args.metrics() {
        metrics::serve(addr).await?;
    }
    // The same source as in fstab(5), so that `mount -a` recognizes the mount.
    let source = match &args.subdir {
        Some(subdir) => format!("{}:{}", metas.join(","), String::from_utf8_lossy(subdir.bytes())),
        None => metas.join(","),
    };
    let cache_dir = cache_dir(args, &mountpoint)?;
    let cache_bytes = args.cache_size().of(disk_bytes(&cache_dir)?);
    let cache = Cache::builder(&cache_dir).max_bytes(cache_bytes).eviction(args.eviction()).prefetch(args.prefetch());
    let listed_as = PeerKind::Mount(mountpoint.display().to_string());
    let mut client = Client::builder().metadata_addrs(metas).cache(cache).listed_as(listed_as);
    client = client.memory(MemorySize::budget(args.memory()));
    if let Some(group) = args.group().options(cache_bytes) {
        client = client.cache_group(group);
    }
    if let Some(bytes) = args.read_buffer_bytes() {
        client = client.read_buffer_bytes(bytes);
    }
    client = client.patience(args.patience()).encryption(global.encryption);
    let mut access = global.origin_access.clone();
    access.instance_credentials |= args.has_instance_credentials();
    client = client.origin_access(access);
    if let Some(subdir) = &args.subdir {
        client = client.directory(subdir.bytes());
    }
    let mut connecting = Box::pin(client.connect());
    let connected = tokio::time::timeout(CONNECT_PATIENCE, &mut connecting).await;
    let mut options = mount_options(args, source);
    // Only then does access(2) deny writes: the kernel answers it from the mode, and for root not even from that.
    if let (Ok(Ok(client)), Some(_), None) = (&connected, &args.subdir, args.read_only())
        && !is_for_binds()
    {
        options.read_only = client.stat("/").await.map_err(|error| cannot_connect(global, error))?.is_frozen();
    }
    let read_only = options.read_only;
    let mounted = match connected {
        Ok(client) => {
            let mounted = mount(client.map_err(|error| cannot_connect(global, error))?, &mountpoint, options)?;
            metrics::set_waiting_for(None);
            mounted
        }
        Err(_) => {
            metrics::set_waiting_for(Some(WAITING.to_owned()));
            mount_ahead(connecting.inspect_ok(|_| metrics::set_waiting_for(None)), &mountpoint, options)?
        }
    };
    if args.hides_snapshots() {
        mounted.hide_snapshots();
    }
    Ok(RunningMount { mounted, cache_dir, read_only })
}

fn mount_options(args: &MountArgs, source: String) -> MountOptions {
    let default = MountOptions::default();
    MountOptions {
        source,
        read_only: args.read_only().unwrap_or(default.read_only),
        no_exec: args.no_exec().unwrap_or(default.no_exec),
        allow_other: args.allow_other().unwrap_or(default.allow_other),
        commit_interval: args.commit_interval().unwrap_or(default.commit_interval),
        local_locks: args.has_local_locks(),
        unmount_patience: args.unmount_patience(),
        ..default
    }
}

/// The mountpoint, cleaned up after a killed mount.
async fn mountpoint(global: &GlobalArgs, args: &MountArgs) -> CommandResult<PathBuf> {
    let shown = printable(args.mountpoint.as_os_str().as_bytes());
    let path = args.mountpoint.clone();
    let cleaned = tokio::task::spawn_blocking(move || clear_mountpoint(&path)).await.unwrap_or(Ok(false));
    let cleaned = cleaned.map_err(|error| no_mountpoint(args, error))?;
    if cleaned && !global.quiet {
        note!("cleaned up {shown} after a mount that was killed");
    }
    args.mountpoint.canonicalize().io(|| shown).map_err(|error| no_mountpoint(args, error))
}

fn no_mountpoint(args: &MountArgs, error: torchfs_core::Error) -> CommandError {
    let path = args.mountpoint.as_os_str().as_bytes();
    match error.kind() {
        ErrorKind::NotFound => CommandError::new(Exit::NotFound, format!("no directory {}", printable(path)))
            .hint(format!("create it first: mkdir -p {}", shell_quoted(path))),
        _ => error.into(),
    }
}

/// The absolute path of the cache directory: as given, or one per mountpoint. A background mount changes its working
/// directory, so a relative path would not work.
fn cache_dir(args: &MountArgs, mountpoint: &Path) -> CommandResult<PathBuf> {
    let dir = match args.cache_dir() {
        Some(dir) => std::path::absolute(dir).io(|| dir.display().to_string())?,
        None => config::cache_dir(mountpoint)?,
    };
    // On its own mount, the process would wait for itself.
    let existing = dir.ancestors().find_map(|parent| parent.canonicalize().ok());
    if mountpoint != Path::new("/") && existing.is_some_and(|parent| parent.starts_with(mountpoint)) {
        let message = format!("the cache directory {} is inside the mountpoint", dir.display());
        return Err(CommandError::usage(message).hint("choose another one with --cache-dir"));
    }
    make_private(&dir).context(|| "cache directory")?;
    // Checked before the log file is created there.
    check_entries(&dir).context(|| "cache directory")?;
    Ok(dir)
}
