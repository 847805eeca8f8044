//! `torchfs mount`: mounts in the foreground until it is unmounted or stopped, or in the background.
//!
//! The process is a *keeper*, and starts itself again as the *server* of the mount (docs/mount/restarts.md).

mod background;
mod bucket;
pub mod holder;
mod keeper;
mod keeper_link;
mod link;
mod log_file;
mod server_process;
mod start;
mod upgrade;

pub use log_file::LogFile;

use super::compact::run_daily;
use super::unsaved::{check_entries as check_unsaved, is_own_write};
use super::{CLEANUP_DEADLINE, blocking, endpoint, make_files_private, metrics, service_manager, unless_disk_fails};
use crate::args::{GlobalArgs, MountArgs, MountOption};
use crate::exit::{CommandError, CommandResult, Exit};
use crate::output::{printable, shell_quoted};
use crate::signal::StopSignals;
use bucket::BucketSlot;
use keeper_link::{KeeperLink, abandon, is_server};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;
use torchfs_core::cache::check_entries;
use torchfs_core::config::mount_table::require_cluster;
use torchfs_core::{Context, ErrorKind, IoContext, config};
use torchfs_fuse::{MountSession, RemountOptions, clear_mountpoint, remount};
use torchfs_protocol::private_dir::make_private;
use torchfs_protocol::security::{ClientAccess, Role};

/// The message for a mount without a cluster.
const WAITING: &str = "the cluster does not respond yet: programs that use the mount wait for it";

pub async fn run(global: &GlobalArgs, mut args: MountArgs, stop: &mut StopSignals) -> CommandResult {
    if args.upgrade {
        return stop.or_interrupted(upgrade::run(global, args.mountpoint().to_owned())).await;
    }
    args.group().check()?;
    bucket::check_args(global, &args)?;
    if args.fake {
        return Ok(());
    }
    if args.url().is_some() {
        // mount(8) passes `rw` by default.
        args.options.push(MountOption::ReadOnly(true));
    }
    if args.is_remount() {
        if args.read_only() == Some(false) {
            require_cluster(&std::path::absolute(args.mountpoint())?)?;
        }
        let change = RemountOptions { read_only: args.read_only(), no_exec: args.no_exec() };
        return blocking(move || Ok(remount(args.mountpoint(), change)?)).await;
    }
    make_files_private();
    if args.serve_background && !is_server() {
        // This fails only if the process already leads its group, which is fine.
        let _ = rustix::process::setsid();
    }
    if is_keeper(&args) {
        return Box::pin(keeper::run(&args, stop)).await;
    } else if !is_server() {
        return Box::pin(serve(global, args, None, stop)).await;
    }
    let (keeper, inheritance) = KeeperLink::open(stop).await?;
    let outcome = match inheritance.map(|inheritance| start::resume(global, &args, &keeper, inheritance)) {
        Some(Ok(served)) => Box::pin(serve_kept(&served, Some(&keeper), stop)).await,
        Some(Err(failure)) => abandon(&failure.message, false),
        None => Box::pin(serve(global, args, Some(&keeper), stop)).await,
    };
    keeper.end().await;
    outcome
}

/// Whether this process only starts the servers of a mount.
pub fn is_keeper(args: &MountArgs) -> bool {
    let mounts = !args.upgrade && !args.is_remount() && !args.background;
    mounts && args.restarts_max() > 0 && !is_server()
}

/// Mounts, or starts the process that does.
async fn serve(
    global: &GlobalArgs,
    mut args: MountArgs,
    keeper: Option<&KeeperLink>,
    stop: &mut StopSignals,
) -> CommandResult {
    if args.url().is_none() && !args.serve_background {
        let Some(is_reader) = stop.before(has_read_only_access(global)).await else { return Ok(()) };
        if is_reader && !is_for_binds() && args.read_only() != Some(true) {
            // Otherwise writes would fail only after write(2), which many programs do not notice.
            args.options.push(MountOption::ReadOnly(true));
            remark!(global, "this user has read-only access to the cluster, so the mount is read-only");
        }
    }
    if args.background {
        return stop.or_interrupted(background::start(global, &args)).await;
    }
    let Some(started) = stop.before(Box::pin(start::first(global, &args, keeper))).await else { return Ok(()) };
    if args.serve_background {
        return serve_kept(&background::report(started)?, keeper, stop).await;
    }
    let served = started?;
    if keeper.is_none() {
        service_manager::notify_ready();
    }
    let shown = args.mountpoint().display();
    let quoted = shell_quoted(args.mountpoint().as_os_str().as_bytes());
    remark!(global, "mounted on {shown}; Ctrl-C or `torchfs umount {quoted}` stops it");
    if served.mounted.client().is_none() {
        remark!(global, "{WAITING}");
    }
    serve_kept(&served, keeper, stop).await
}

async fn serve_kept(served: &RunningMount, keeper: Option<&KeeperLink>, stop: &mut StopSignals) -> CommandResult {
    let upgrades = async {
        let Some(keeper) = keeper else { return std::future::pending().await };
        keeper.serve(&served.mounted).await
    };
    let bucket_failure = async {
        served.mounted.serves().await;
        served.bucket.wait_for_failure().await
    };
    let ended = tokio::select! {
        biased;
        never = Box::pin(upgrades) => match never {},
        ended = Box::pin(served.until_stopped(stop)) => ended,
        error = Box::pin(bucket_failure) => match keeper {
            Some(_) => abandon(&error, false),
            None => Err(error.into()),
        },
    };
    ended.and(stop.before(Box::pin(served.bucket.shutdown())).await.unwrap_or(Ok(())))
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
    pub bucket: BucketSlot,
}

impl RunningMount {
    /// Waits until the mount is unmounted, or unmounts it at the first signal. A second signal ends the process at
    /// once. Then deletes uncommitted data in the cluster and reports writes that could not be stored.
    pub async fn until_stopped(&self, stop: &mut StopSignals) -> CommandResult {
        let ended = tokio::select! {
            ended = self.mounted.wait() => ended.map_err(CommandError::from),
            () = stop.next() => stop.or_interrupted(self.unmount()).await,
            never = Box::pin(run_daily(async || self.mounted.client().filter(|_| !self.read_only).cloned())) => match never {},
        };
        metrics::set_waiting_for(Some("stopping".to_owned()));
        let Some(client) = self.mounted.client() else {
            ended?;
            let earlier = self.mounted.entries_of_all_servers();
            return check_unsaved(&self.cache_dir, |entry| earlier.iter().any(|id| id == entry.id()));
        };
        stop.before(super::finish_filling(client, super::FILL_DEADLINE)).await;
        client.release_uncommitted(CLEANUP_DEADLINE).await;
        let cache_dir = client.cache_dir().unwrap_or(&self.cache_dir);
        ended?;
        let (is_own, earlier) = (is_own_write(client), self.mounted.entries_of_all_servers());
        check_unsaved(cache_dir, |entry| is_own(entry) || earlier.iter().any(|id| id == entry.id()))?;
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

/// The mountpoint, cleaned up after a killed mount.
async fn mountpoint(global: &GlobalArgs, args: &MountArgs) -> CommandResult<PathBuf> {
    let shown = printable(args.mountpoint().as_os_str().as_bytes());
    let path = args.mountpoint().to_owned();
    let cleaned = tokio::task::spawn_blocking(move || clear_mountpoint(&path)).await.unwrap_or(Ok(false));
    let cleaned = cleaned.map_err(|error| no_mountpoint(args, error))?;
    if cleaned && !global.quiet {
        note!("cleaned up {shown} after a mount that was killed");
    }
    args.mountpoint().canonicalize().io(|| shown).map_err(|error| no_mountpoint(args, error))
}

fn no_mountpoint(args: &MountArgs, error: torchfs_core::Error) -> CommandError {
    let path = args.mountpoint().as_os_str().as_bytes();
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
    // Checked before the log file is created there.
    unless_disk_fails(&dir, make_private(&dir).and_then(|_| check_entries(&dir))).context(|| "cache directory")?;
    Ok(dir)
}
