//! The commands, one file each, and what they share: runtime, logging, connecting to the cluster, and target paths as
//! in cp(1).

mod agent;
mod cache_owner;
mod cat;
mod clusters;
mod compact;
mod completions;
mod connect;
mod control;
mod cp;
mod demo;
mod df;
mod du;
mod fsck;
mod get;
mod get_objects;
mod http;
mod import;
mod listen;
mod ln;
mod ls;
mod meta;
mod metrics;
mod mkdir;
mod mount;
mod mv;
mod node;
mod objects;
mod paths;
mod permissions;
mod pin;
mod policy;
mod put;
mod quota;
mod read_table;
mod readiness;
mod rebalance;
mod recover;
mod repair;
mod rm;
mod s3;
mod scrub;
mod service_manager;
mod sim;
mod snapshot;
mod snapshot_paths;
mod stat;
mod stats;
mod status;
mod store;
mod summary;
mod sync;
mod tls;
mod token;
mod trace;
mod umount;
mod undelete;
mod unpack;
mod unsaved;
mod up;
mod versions;
mod warm;
mod web;

use crate::args::{Cli, CliCommand, GlobalArgs, RemotePath};
use crate::exit::{CommandError, CommandResult, Exit};
use crate::log::WithoutCacheAdvice;
use crate::log::{self, StderrLog};
use crate::signal::StopSignals;
use clusters::{metas, program, unreachable_hint};
use futures::future::{LocalBoxFuture, ready};
use mount::LogFile;
use rustix::fs::{FileType, Mode, OFlags, major, minor};
use std::io::IsTerminal;
use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use torchfs_core::cache::disk_bytes;
use torchfs_core::{CacheGroupOptions, Client, ClientBuilder, Error, ErrorKind, IoContext};
use torchfs_protocol::meta::{Attr, FileKind};
use torchfs_protocol::rpc::{Endpoint, PeerKind};
use torchfs_protocol::security::{JoinSecret, Keyring};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::prelude::*;

/// Deadline for deleting uncommitted data at the end, so that Ctrl-C stays quick.
const CLEANUP_DEADLINE: Duration = Duration::from_secs(2);

/// Deadline for storing what was read from the origins of lazy files, at the end.
const FILL_DEADLINE: Duration = Duration::from_secs(10);

/// Deadline for cancelled work at the end of the process.
const END_DEADLINE: Duration = Duration::from_secs(2);

/// Major and minor number of /dev/null on every Linux.
const NULL_DEVICE: (u32, u32) = (1, 3);

/// Runs a command.
pub fn run(cli: Cli) -> CommandResult {
    if cli.command.is_server() || matches!(cli.command, CliCommand::Mount(_) | CliCommand::MountKeeper { .. }) {
        log::never_wait_for_readers();
    }
    start_logging(&cli)?;
    let mut runtime = match &cli.command {
        // These only wait.
        CliCommand::MountKeeper { .. } => tokio::runtime::Builder::new_current_thread(),
        CliCommand::Mount(args) if mount::is_keeper(args) => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    let runtime = runtime.enable_all().build().io(|| "start the runtime")?;
    let outcome = runtime.block_on(Box::pin(run_to_end(cli)));
    runtime.shutdown_timeout(END_DEADLINE);
    outcome
}

async fn run_to_end(cli: Cli) -> CommandResult {
    // With a handler, a write beyond `ulimit -f` fails instead of ending the process. The handler outlives its stream.
    drop(signal(SignalKind::from_raw(libc::SIGXFSZ)).io(|| "install a handler for SIGXFSZ")?);
    let (mut stop, connected) = (StopSignals::listen()?, cli.global.connected.clone());
    // The commands that upload do this themselves, before their summary.
    let frees_stripes = matches!(cli.command, CliCommand::Cp(_) | CliCommand::Compact(_));
    let outcome = dispatch(cli.command, &cli.global, &mut stop).await;
    let client = connected.lock().take();
    if let Some(client) = client {
        let is_interrupted = outcome.as_ref().is_err_and(|failure| failure.exit == Exit::Interrupted);
        stop.before(finish_filling(&client, if is_interrupted { CLEANUP_DEADLINE } else { FILL_DEADLINE })).await;
        if frees_stripes {
            client.release_uncommitted(CLEANUP_DEADLINE).await;
        }
    }
    outcome
}

/// Stores what a client has read from the origins of lazy files.
async fn finish_filling(client: &Client, deadline: Duration) {
    if !client.finish_filling(deadline).await {
        tracing::warn!(
            "some files that were read from their origin are not stored; the next reader fetches them again"
        );
    }
}

/// Boxed, because one function with the code of all commands takes very long to compile.
fn dispatch<'a>(
    command: CliCommand,
    global: &'a GlobalArgs,
    stop: &'a mut StopSignals,
) -> LocalBoxFuture<'a, CommandResult> {
    match command {
        // These handle signals themselves.
        CliCommand::Up(args) => Box::pin(up::run(global, args, stop)),
        CliCommand::Meta(args) => Box::pin(meta::run(global, args, stop)),
        CliCommand::Store(args) => Box::pin(store::run(global, args, stop)),
        CliCommand::Mount(args) => Box::pin(mount::run(global, args, stop)),
        CliCommand::MountKeeper { socket } => Box::pin(async move { mount::holder::run(&socket, stop).await }),
        CliCommand::Agent(args) => Box::pin(agent::run(global, args, stop)),
        CliCommand::S3(args) => Box::pin(s3::run(global, args, stop)),
        CliCommand::Demo(args) => Box::pin(demo::run(global, args, stop)),
        CliCommand::Put(args) => Box::pin(put::run(global, args, stop)),
        CliCommand::Get(args) => Box::pin(async move {
            let read_group = args.cache_group.clone().filter(|name| !name.is_empty());
            let global = &GlobalArgs { read_group, ..global.clone() };
            match get::target_url(&args)? {
                Some(url) => get_objects::run(global, &args, &url, stop).await,
                None => get::run(global, args, stop).await,
            }
        }),
        CliCommand::Cp(args) => Box::pin(cp::run(global, args, stop)),
        CliCommand::Sync(args) => Box::pin(sync::run(global, args, stop)),
        CliCommand::Unpack(args) => Box::pin(unpack::run(global, args, stop)),
        CliCommand::Import(args) => Box::pin(import::run(global, args, stop)),
        CliCommand::Rm(args) => Box::pin(rm::run(global, args, stop)),
        CliCommand::Snapshot(args) => Box::pin(snapshot::run(global, args, stop)),
        CliCommand::Warm(args) => Box::pin(warm::run(global, args, stop)),
        CliCommand::Web(args) => Box::pin(web::run(global, args, stop)),
        CliCommand::Trace(args) => Box::pin(trace::run(global, args, stop)),
        CliCommand::Completions(args) => Box::pin(ready(completions::run(args))),
        // A signal drops these.
        CliCommand::Umount(args) => stop.or_interrupted(umount::run(args)),
        CliCommand::Sim(args) => stop.or_interrupted(sim::run(global, *args)),
        CliCommand::Recover(args) => stop.or_interrupted(recover::run(global, args)),
        CliCommand::Stats(args) => stop.or_interrupted(stats::run(global, args)),
        CliCommand::Pin(args) => stop.or_interrupted(pin::run(global, args)),
        CliCommand::Unpin(args) => stop.or_interrupted(pin::unpin(global, args)),
        CliCommand::Ls(args) => stop.or_interrupted(ls::run(global, args)),
        CliCommand::ReadTable => stop.or_interrupted(read_table::run(global)),
        CliCommand::Cat(args) => stop.or_interrupted(cat::run(global, args)),
        CliCommand::Stat(args) => stop.or_interrupted(stat::run(global, args)),
        CliCommand::Chmod(args) => stop.or_interrupted(permissions::chmod(global, args)),
        CliCommand::Chown(args) => stop.or_interrupted(permissions::chown(global, args)),
        CliCommand::Mkdir(args) => stop.or_interrupted(mkdir::run(global, args)),
        CliCommand::Mv(args) => stop.or_interrupted(mv::run(global, args)),
        CliCommand::Versions(args) => stop.or_interrupted(versions::run(global, args)),
        CliCommand::Undelete(args) => stop.or_interrupted(undelete::run(global, args)),
        CliCommand::Du(args) => stop.or_interrupted(du::run(global, args)),
        CliCommand::Df(args) => stop.or_interrupted(df::run(global, args)),
        CliCommand::Ln(args) => stop.or_interrupted(ln::run(global, args)),
        CliCommand::Status(args) => stop.or_interrupted(status::run(global, args)),
        CliCommand::Node(args) => stop.or_interrupted(node::run(global, args)),
        CliCommand::Repair(args) => stop.or_interrupted(repair::run(global, args)),
        CliCommand::Fsck(args) => stop.or_interrupted(fsck::run(global, args)),
        CliCommand::Scrub(args) => stop.or_interrupted(scrub::run(global, args)),
        CliCommand::Rebalance(args) => stop.or_interrupted(rebalance::run(global, args)),
        CliCommand::Compact(args) => stop.or_interrupted(compact::run(global, args)),
        CliCommand::Token(args) => stop.or_interrupted(token::run(global, args)),
        CliCommand::Connect(args) => stop.or_interrupted(connect::run(global, args)),
        CliCommand::Tls(args) => stop.or_interrupted(tls::run(global, args)),
        CliCommand::Policy(args) => stop.or_interrupted(policy::run(global, args)),
        CliCommand::Quota(args) => stop.or_interrupted(quota::run(global, args)),
    }
}

/// Logs to stderr with the filter of `--log`, else RUST_LOG, else the default of the command.
fn start_logging(cli: &Cli) -> CommandResult {
    let level = default_log(cli);
    let filter = match &cli.global.log {
        // fuser warns about every kind of request that a mount does not support.
        Some(filter) => EnvFilter::try_new(format!("{},{filter}", torchfs_fuse::LOG_FILTER))
            .map_err(|error| CommandError::usage(format!("'{filter}' is not a log level or filter: {error}")))?,
        None => EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(level)),
    };
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_ansi(std::io::stderr().is_terminal());
    // It reports its own errors with `eprintln!`, which panics if stderr fails too.
    let log = log.log_internal_errors(false);
    let file = match &cli.command {
        CliCommand::Mount(args) if args.serve_background => args.cache_dir().map(LogFile::new),
        CliCommand::Agent(args) => args.background_log().cloned().map(LogFile::at),
        _ => None,
    };
    match file {
        Some(file) => {
            log.with_writer(Mutex::new(file.start().io(|| "start the log")?)).finish().with(WithoutCacheAdvice).init()
        }
        None => log.with_writer(|| StderrLog).finish().with(WithoutCacheAdvice).init(),
    }
    Ok(())
}

/// The default filter. openraft, tarpc and fuser are limited to errors: they log every refused connection of a node
/// that is down, several times a second. The TorchFS crates and `status` report what matters.
fn default_log(cli: &Cli) -> String {
    let level = match &cli.command {
        _ if cli.global.quiet => "error",
        // The demo stops nodes on purpose, and openraft logs heartbeats during a shutdown as errors.
        CliCommand::Demo(_) => "error,openraft=off",
        // All nodes of a cluster on one machine start together, so their certificates and elections are no news.
        CliCommand::Up(args) if args.listen.is_none() => {
            "warn,torchfs=info,openraft=error,tarpc=error,torchfs_store=warn,torchfs_meta::certificates=warn,\
             torchfs_meta::leader_tasks=warn,torchfs_meta::migration=warn,torchfs_meta::raft::joining=warn"
        }
        command if command.is_server() => "warn,torchfs=info,openraft=error,tarpc=error",
        _ => "warn,openraft=error,tarpc=error",
    };
    format!("{level},{}", torchfs_fuse::LOG_FILTER)
}

/// Refuses a stdin that was closed before the program started, because reading it would create an empty file.
/// Fails with `Usage` if stdin was closed.
fn check_stdin() -> CommandResult {
    let stdin = std::io::stdin();
    let found = rustix::fs::fstat(&stdin).io(|| "check stdin")?;
    let flags = rustix::fs::fcntl_getfl(&stdin).io(|| "check stdin")?;
    // For a closed stdin, the Rust runtime opens /dev/null for reading and writing. `< /dev/null` opens it for reading
    // only.
    let is_device = FileType::from_raw_mode(found.st_mode) == FileType::CharacterDevice;
    let is_null = is_device && (major(found.st_rdev), minor(found.st_rdev)) == NULL_DEVICE;
    if is_null && flags.contains(OFlags::RDWR) {
        let hint = "to create an empty file, use /dev/null instead of -";
        return Err(CommandError::usage("stdin is closed").hint(hint));
    }
    Ok(())
}

/// Runs blocking work on a thread of its own.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> CommandResult<T> + Send + 'static) -> CommandResult<T> {
    let done = torchfs_protocol::blocking::spawn_blocking(work).await;
    done.unwrap_or_else(|error| Err(CommandError::from(std::io::Error::other(error))))
}

/// Connects to the cluster.
async fn connect(global: &GlobalArgs) -> CommandResult<Client> {
    let metas = metas(global)?;
    let client = Client::builder().metadata_addrs(metas).umask(umask()).encryption(global.encryption);
    let mut client = match global.command.as_str() {
        "status" | "web" => client.unlisted(),
        command => client.listed_as(PeerKind::Program(format!("torchfs {command}"))),
    };
    if let Some(name) = &global.read_group {
        let mut options = CacheGroupOptions::new(name.as_str());
        options.serves = false;
        client = client.cache_group(options);
    }
    let client = filling_as_chosen(client)?.origin_access(global.origin_access.clone()).connect().await;
    let client = client.map_err(|error| cannot_connect(global, error))?;
    if let Some(group) = client.cache_group_stats().filter(|group| group.nodes == 0) {
        remark!(global, "torchfs: warning: the cache group {} has no nodes, so this reads from storage", group.name);
    }
    *global.connected.lock() = Some(client.clone());
    Ok(client)
}

/// With `TORCHFS_FILL=0`, reads store no lazy files in the cluster.
fn filling_as_chosen(client: ClientBuilder) -> CommandResult<ClientBuilder> {
    match std::env::var_os("TORCHFS_FILL").unwrap_or_default().as_encoded_bytes() {
        b"" | b"1" => Ok(client),
        b"0" => Ok(client.without_filling()),
        _ => Err(CommandError::usage("TORCHFS_FILL must be 0 or 1")),
    }
}

/// The settings of connections to nodes of the cluster.
async fn endpoint(global: &GlobalArgs) -> CommandResult<Endpoint> {
    Ok(Endpoint::of_client(&metas(global)?, &Keyring::of_user()?, global.encryption).await?)
}

/// Reads the file of a flag. An argument that names no file may be the secret itself, so no error shows it.
fn load_secret(flag: &str, file: &Path) -> CommandResult<JoinSecret> {
    JoinSecret::load(file).map_err(|error| {
        if file.exists() {
            return CommandError::from(error);
        }
        CommandError::new(Exit::from(error.kind()), format!("{flag} expects a file, and this one cannot be opened"))
            .hint("pass the path of the file with the secret, not its content")
    })
}

/// Passes over the error of a cache directory on a full or failed disk. The client finds it too, and disables the disk.
fn unless_disk_fails<T>(cache_dir: &Path, result: torchfs_core::Result<T>) -> torchfs_core::Result<Option<T>> {
    match result {
        Err(error) if torchfs_core::cache::is_full_or_failed(cache_dir, &error) => Ok(None),
        result => result.map(Some),
    }
}

/// The umask of this process.
fn umask() -> u32 {
    // The umask can only be read by setting it. Files created in between are private.
    let umask = rustix::process::umask(PRIVATE);
    rustix::process::umask(umask);
    umask.as_raw_mode()
}

/// Permissions of group and others.
const PRIVATE: Mode = Mode::RWXG.union(Mode::RWXO);

/// Makes all files that this process creates from now on private: shards, metadata, cached files and logs.
fn make_files_private() {
    rustix::process::umask(PRIVATE);
}

fn cannot_connect(global: &GlobalArgs, error: Error) -> CommandError {
    let (kind, os_error) = (error.kind(), error.os_error());
    let failure = CommandError::from(error);
    match kind {
        // The port for a cache group is the only one that a client opens.
        ErrorKind::Io if os_error == Some(libc::EADDRINUSE) => {
            let failure = CommandError { exit: Exit::Exists, ..failure };
            failure.hint("another process uses the port: choose another with --group-listen")
        }
        ErrorKind::Unavailable | ErrorKind::Timeout => failure.hint(unreachable_hint(global)),
        ErrorKind::Protocol => failure.hint("check the addresses in --meta or TORCHFS_META"),
        ErrorKind::PermissionDenied => match Keyring::of_user() {
            Ok(keyring) => failure.hint(format!(
                "this command searches credentials in {}; TORCHFS_CREDENTIALS names another directory",
                keyring.directory().display()
            )),
            Err(error) => failure.hint(error.to_string()),
        },
        _ => failure,
    }
}

/// The attributes of a path, following links; `None` if it does not exist.
async fn stat_if_exists(client: &Client, path: &RemotePath) -> CommandResult<Option<Attr>> {
    match client.stat(path.bytes()).await {
        Ok(attr) => Ok(Some(attr)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(CommandError::from(error).context(path)),
    }
}

/// The target of put, cp, mv and ln, interpreted as by cp(1).
#[derive(Debug)]
enum TargetPath {
    /// An existing directory: each source keeps its name.
    Into(RemotePath),
    /// The new path itself.
    As(RemotePath),
}

impl TargetPath {
    /// Chooses by the type of `path` and the number of sources.
    async fn find(client: &Client, path: RemotePath, sources: usize) -> CommandResult<TargetPath> {
        let there = stat_if_exists(client, &path).await?;
        match there.map(|attr| attr.kind) {
            Some(FileKind::Directory) => Ok(TargetPath::Into(path)),
            None if sources == 1 && !path.has_trailing_slash() => {
                paths::check_parent(client, &path).await?;
                Ok(TargetPath::As(path))
            }
            Some(_) if sources == 1 && !path.has_trailing_slash() => Ok(TargetPath::As(path)),
            None => Err(paths::no_directory(&path)),
            Some(_) => Err(CommandError::new(Exit::WrongType, format!("{path} is not a directory"))),
        }
    }

    /// Refuses a link at the target path of a source, unless the user has named that path.
    async fn check_unnamed(&self, client: &Client, path: &RemotePath) -> CommandResult {
        match self {
            TargetPath::Into(directory) if directory != path => paths::check_no_link(client, path).await,
            _ => Ok(()),
        }
    }

    /// The target path of a source with this name.
    fn path(&self, name: Option<&std::ffi::OsStr>) -> CommandResult<RemotePath> {
        match (self, name) {
            (TargetPath::As(path), _) => Ok(path.clone()),
            (TargetPath::Into(directory), Some(name)) => Ok(directory.join(name.as_encoded_bytes())),
            (TargetPath::Into(directory), None) => Err(CommandError::usage(format!(
                "a source without a name cannot be copied into {directory}: give the complete target path"
            ))),
        }
    }
}

/// Splits the arguments of put, get, cp and mv into sources and target.
fn sources_and_target<T: Clone>(paths: &[T]) -> CommandResult<(&[T], T)> {
    match paths.split_last() {
        Some((target, sources)) if !sources.is_empty() => Ok((sources, target.clone())),
        _ => Err(CommandError::usage("a source and a target are needed")),
    }
}

/// How put and get treat a source that is a symbolic link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ArgumentLinks {
    /// Copy the file that the link leads to.
    Follow,
    /// Copy the link itself, and directories with all their content.
    Copy,
}

impl ArgumentLinks {
    /// As cp(1) with and without `-r`.
    fn for_recursive(recursive: bool) -> Self {
        if recursive { ArgumentLinks::Copy } else { ArgumentLinks::Follow }
    }
}

/// The failure for a directory without `-r`.
fn needs_recursive() -> CommandError {
    CommandError::new(Exit::WrongType, "is a directory").hint("add -r to copy it with all its content")
}
