//! `torchfs agent`: starts, runs, lists and stops the agents of this user (docs/agent.md).

mod launch;

use super::unsaved::check_unsaved_writes;
use super::{cannot_connect, disk_bytes, make_files_private, metas};
use crate::args::{AgentAction, AgentArgs, AgentOptions, GlobalArgs};
use crate::exit::{BatchResult, CommandError, CommandResult, Exit};
use crate::output::{self, counted, json, size_text};
use crate::signal::StopSignals;
use serde::Serialize;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;
use torchfs_agent::{AgentConnection, AgentDirectory, AgentFiles, AgentInfo, AgentSettings};
use torchfs_core::cache::Cache;
use torchfs_core::private_dir::{self, make_private};
use torchfs_core::rpc::{ClientCredentials, PeerKind};
use torchfs_core::security::Keyring;
use torchfs_core::{Client, ClusterId, Context, IoContext, config};

/// How long an agent may take to end.
const END_DEADLINE: Duration = Duration::from_secs(30);

/// The name of an agent's cache directory is this and the id of its cluster.
const CACHE_DIR_PREFIX: &str = "agent-";

/// The magic numbers of statfs(2) for NFS, SMB, CIFS, Lustre, GPFS, Ceph, BeeGFS, PanFS, AFS, Weka and FUSE.
const NETWORK_FILE_SYSTEMS: [u32; 11] = [
    0x6969,
    0xfe53_4d42,
    0xff53_4d42,
    0x0bd0_0bd0,
    0x4750_4653,
    0x00c3_6400,
    0x1983_0326,
    0xaad7_aaea,
    0x5346_414f,
    0x1803_1977,
    0x6573_5546,
];

pub async fn run(global: &GlobalArgs, args: AgentArgs, stop: &mut StopSignals) -> CommandResult {
    make_files_private();
    match args.action.unwrap_or(AgentAction::Status { json: false }) {
        AgentAction::Start { options, json } => stop.or_interrupted(Box::pin(start(global, &options, json))).await,
        AgentAction::Status { json } => stop.or_interrupted(status(json)).await,
        AgentAction::Stop { all } => stop.or_interrupted(stop_agents(global, all)).await,
        AgentAction::Run { options, background_log } => {
            if background_log.is_some() {
                // This fails only if the process already leads its group.
                let _ = rustix::process::setsid();
            }
            Box::pin(serve(global, &options, stop)).await
        }
    }
}

/// Asks the cluster for its id, which names the agent however the addresses were written.
async fn locate(global: &GlobalArgs) -> CommandResult<(ClusterId, AgentFiles)> {
    let metas = metas(global)?;
    let credentials = ClientCredentials::new(metas.clone(), Keyring::of_user()?, global.encryption);
    let connected = credentials.connect(None).await.context(|| format!("connect to {}", metas.join(", ")));
    let meta = connected.map_err(|error| cannot_connect(global, error))?;
    // A job with read-only credentials, or one that insists on encryption, must not use an agent with other ones.
    let role = meta.endpoint().role().map(|role| role.to_string()).unwrap_or_default();
    let identity = format!("{} {role} {:?}", meta.cluster(), global.encryption);
    Ok((meta.cluster(), AgentDirectory::of_user()?.files(&identity)?))
}

/// An agent that runs.
pub struct RunningAgent {
    pub files: AgentFiles,
    pub connection: AgentConnection,
}

impl RunningAgent {
    async fn at(files: &AgentFiles) -> CommandResult<Option<RunningAgent>> {
        let connection = AgentConnection::open(files.socket()).await?;
        Ok(connection.map(|connection| RunningAgent { files: files.clone(), connection }))
    }

    async fn all() -> CommandResult<Vec<RunningAgent>> {
        let mut agents = Vec::new();
        for files in AgentDirectory::of_user()?.all_files()? {
            agents.extend(RunningAgent::at(&files).await?);
        }
        Ok(agents)
    }

    /// The agents of the command's cluster. The cluster need not answer if they were started with the same address.
    pub async fn of_cluster(global: &GlobalArgs) -> CommandResult<Vec<RunningAgent>> {
        let agents = RunningAgent::all().await?;
        if agents.is_empty() {
            return Ok(agents);
        }
        let metas = metas(global)?;
        let is_named = |agent: &RunningAgent| agent.info().metadata_addrs.iter().any(|addr| metas.contains(addr));
        if agents.iter().any(is_named) {
            return Ok(agents.into_iter().filter(is_named).collect());
        }
        let cluster = Box::pin(locate(global)).await?.0.to_string();
        Ok(agents.into_iter().filter(|agent| agent.info().cluster == cluster).collect())
    }

    /// The cache directories of all agents of this user.
    pub async fn cache_dirs() -> CommandResult<Vec<PathBuf>> {
        let agents = RunningAgent::all().await?;
        Ok(agents.iter().filter_map(|agent| agent.info().cache_dir.as_deref()).map(PathBuf::from).collect())
    }

    /// The agent that Python would use, started with the settings of the environment if necessary.
    pub async fn ensure(global: &GlobalArgs) -> CommandResult<RunningAgent> {
        launch::ensure_running(global, &locate(global).await?.1, None).await
    }

    fn info(&self) -> &AgentInfo {
        self.connection.info()
    }

    fn json(&self) -> impl Serialize {
        let (socket, log) = (self.files.socket().display().to_string(), self.files.log().display().to_string());
        json::object! { socket: socket, log: log, #[serde(flatten)] info: self.info() }
    }
}

async fn start(global: &GlobalArgs, options: &AgentOptions, as_json: bool) -> CommandResult {
    let agent = launch::ensure_running(global, &locate(global).await?.1, Some(options)).await?;
    let mut out = output::stdout();
    if as_json {
        writeln!(out, "{}", serde_json::json!(agent.json()))?;
    } else {
        writeln!(out, "{}", agent.files.socket().display())?;
    }
    Ok(out.flush()?)
}

async fn status(as_json: bool) -> CommandResult {
    let (mut agents, mut out) = (RunningAgent::all().await?, output::stdout());
    if as_json {
        json::write(&mut out, &agents.iter().map(RunningAgent::json).collect::<Vec<_>>())?;
        return Ok(out.flush()?);
    }
    if agents.is_empty() {
        writeln!(out, "no agent of this user runs on this machine; Python starts one when it needs it")?;
    }
    for agent in &mut agents {
        let stats: serde_json::Value = agent.connection.stats().await?;
        let number = |part: &str, field: &str| stats[part][field].as_u64().unwrap_or(0);
        let (socket, log, info) = (agent.files.socket().display(), agent.files.log(), agent.info());
        let others = counted(number("agent", "connections").saturating_sub(1), "connection", "connections");
        writeln!(out, "process {} (torchfs {}) has {others}", info.pid, info.version)?;
        writeln!(out, "  cluster  {} at {}", info.cluster, info.metadata_addrs.join(","))?;
        let (used, limit) = (size_text(number("cache", "used_bytes")), size_text(number("cache", "limit_bytes")));
        writeln!(out, "  cache    {used} of {limit} in {}", info.cache_dir.as_deref().unwrap_or_default())?;
        writeln!(out, "  socket   {socket}\n  log      {}", log.display())?;
    }
    Ok(out.flush()?)
}

async fn stop_agents(global: &GlobalArgs, all: bool) -> CommandResult {
    let agents = if all { RunningAgent::all().await? } else { RunningAgent::of_cluster(global).await? };
    if agents.is_empty() && !global.quiet {
        note!("no agent runs");
    }
    let mut results = BatchResult::new("agent");
    for RunningAgent { files, connection } in agents {
        let (pid, cache_dir) = (connection.info().pid, connection.info().cache_dir.clone());
        // Programs that still use the agent start the next one only after this one has ended.
        let _starting = files.lock_starting(launch::START_DEADLINE).await?;
        connection.stop().await?;
        files.lock_running(END_DEADLINE).await.context(|| format!("process {pid} does not end"))?;
        remark!(global, "stopped the agent in process {pid}");
        results.note(cache_dir.map_or(Ok(()), |dir| check_unsaved_writes(Path::new(&dir), pid)))?;
    }
    results.finish()
}

async fn serve(global: &GlobalArgs, options: &AgentOptions, stop: &mut StopSignals) -> CommandResult {
    let connect = async {
        let (cluster, files) = locate(global).await?;
        if let Some(other) = RunningAgent::at(&files).await? {
            let message = format!("the agent of this cluster already runs, as process {}", other.info().pid);
            return Err(CommandError::new(Exit::Exists, message).hint("`torchfs agent stop` ends it"));
        }
        let running = files.lock_running(END_DEADLINE).await?;
        let dir = cache_dir(options, cluster)?;
        let cache = Cache::builder(&dir).max_bytes(options.cache_size.of(disk_bytes(&dir)?));
        let client = Client::builder().metadata_addrs(metas(global)?).encryption(global.encryption).cache(cache);
        let client = client.origin_access(global.origin_access.clone());
        let client = client.patience(options.timeout.0).listed_as(PeerKind::Program("torchfs agent".to_owned()));
        Ok((client.connect().await.map_err(|error| cannot_connect(global, error))?, files, running))
    };
    let Some(connected) = stop.before(Box::pin(connect)).await else { return Ok(()) };
    let (client, files, running) = connected?;
    let mut settings = AgentSettings::default();
    (settings.idle, settings.metadata_addrs) = (options.idle.0, metas(global)?);
    let served = torchfs_agent::serve(client.clone(), (&files, &running), settings, stop.next()).await;
    stop.before(super::finish_filling(&client, super::FILL_DEADLINE)).await;
    // The next agent must not begin before this process has left the cache directory.
    std::mem::forget(running);
    // For a saved queue, this names the place.
    client.cache_dir().map_or(Ok(()), |dir| check_unsaved_writes(dir, std::process::id()))?;
    Ok(served?)
}

/// Creates the directory of the cache. A home directory that machines share would make a slow cache, and fill a quota.
fn cache_dir(options: &AgentOptions, cluster: ClusterId) -> CommandResult<PathBuf> {
    let name = format!("{CACHE_DIR_PREFIX}{cluster}");
    let dir = match &options.cache_dir {
        Some(given) => std::path::absolute(given).io(|| given.display().to_string())?.join(name),
        None => match config::cache_root().ok().filter(|root| is_local(root)).map(|root| root.join(&name)) {
            Some(usual) if make_private(&usual).is_ok() => usual,
            _ => {
                tracing::warn!("the usual cache directory is not writable or not local; TORCHFS_CACHE_DIR chooses one");
                AgentDirectory::of_user()?.path().join(name)
            }
        },
    };
    make_private(&dir).context(|| "cache directory")?;
    tracing::info!("the cache is in {}", dir.display());
    Ok(dir)
}

/// The directories that [`cache_dir`] has created outside of the usual place, also for agents that have ended.
pub fn unusual_cache_dirs() -> CommandResult<Vec<PathBuf>> {
    let mut dirs = private_dir::list(AgentDirectory::of_user()?.path())?;
    if let Some(given) = std::env::var_os("TORCHFS_CACHE_DIR").filter(|given| !given.is_empty()) {
        dirs.extend(private_dir::list(&std::path::absolute(given).io(|| "find TORCHFS_CACHE_DIR")?)?);
    }
    dirs.retain(|dir| dir.file_name().is_some_and(|name| name.to_string_lossy().starts_with(CACHE_DIR_PREFIX)));
    Ok(dirs)
}

fn is_local(path: &Path) -> bool {
    let found = path.ancestors().find_map(|parent| rustix::fs::statfs(parent).ok());
    found.is_some_and(|found| !NETWORK_FILE_SYSTEMS.contains(&(found.f_type as u32)))
}
