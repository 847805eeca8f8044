//! `torchfs agent`: starts, runs, lists and stops the agents of this user (docs/python/agent.md).

mod identity;
mod launch;
mod saved_epochs;
mod status;

pub use identity::absolute_paths;
pub use saved_epochs::SavedEpochs;

use super::unsaved::{check_own_writes, check_unsaved_writes};
use super::{cannot_connect, make_files_private, metas, metrics};
use crate::args::{
    AgentAction, AgentArgs, AgentOptions, GROUP_LISTEN_VARIABLE, GROUP_SIZE_VARIABLE, GROUP_VARIABLE, GlobalArgs,
    METRICS_VARIABLE, group_of_job,
};
use crate::exit::{BatchResult, CommandError, CommandResult, Exit};
use crate::output::{self, json, shell_quoted};
use crate::signal::{StopSignals, ignore_warning_signals};
use futures::future::join_all;
use saved_epochs::EpochSaver;
use serde::Serialize;
use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;
use torchfs_agent::{AgentConnection, AgentDirectory, AgentFiles, AgentInfo, AgentSettings};
use torchfs_core::config::job::{CACHE_DIR_VARIABLE, CACHE_SIZE_VARIABLE, MEMORY_VARIABLE, TIMEOUT_VARIABLE};
use torchfs_core::control::MountReport;
use torchfs_core::{Client, ClusterId, Context, IoContext};
use torchfs_protocol::private_dir;
use torchfs_protocol::rpc::{ClientCredentials, PeerKind};
use torchfs_protocol::security::{ClusterContext, Keyring, Role};
use torchfs_protocol::settings::META_DEADLINE;

/// How long `torchfs connect` waits for agents.
const GREETING_DEADLINE: Duration = Duration::from_secs(5);

/// How long an agent may take to end, once it takes no more requests.
const END_DEADLINE: Duration = Duration::from_secs(30);

/// The name of an agent's cache directory is this and the id of its cluster.
const CACHE_DIR_PREFIX: &str = "agent-";

/// Shown for a setting that was not chosen.
const DEFAULT: &str = "the default";

/// Shown for the address of metrics if another process has its port.
const PORT_TAKEN: &str = "none, because the port was taken";

pub async fn run(global: &GlobalArgs, args: AgentArgs, stop: &mut StopSignals) -> CommandResult {
    make_files_private();
    match args.action.unwrap_or(AgentAction::Status { json: false }) {
        AgentAction::Start { options, json } => stop.or_interrupted(start(global, &options, json)).await,
        AgentAction::Status { json } => stop.or_interrupted(status::status(json)).await,
        AgentAction::Stop { all, cache_group } => {
            let group = cache_group.or_else(group_of_job).unwrap_or_default();
            stop.or_interrupted(stop_agents(global, all, &group)).await
        }
        AgentAction::Run { options, background_log } => {
            ignore_warning_signals()?;
            if background_log.is_some() {
                // This fails only if the process already leads its group.
                let _ = rustix::process::setsid();
            }
            let mut shown = shown_settings(&options);
            if let Some(addr) = &options.metrics {
                match metrics::serve(addr).await {
                    // Jobs of one machine may inherit the same address. That must not end the second job.
                    Err(failure) if failure.exit == Exit::Exists && background_log.is_some() => {
                        tracing::warn!("this agent serves no metrics: {}", failure.message);
                        shown.insert(METRICS_VARIABLE.to_owned(), PORT_TAKEN.to_owned());
                    }
                    served => served?,
                }
            }
            Box::pin(serve(global, &options, shown, stop)).await
        }
    }
}

/// Asks the cluster for its id, which names the agent however the addresses were written. Waits `retry_timeout` for slow
/// nodes.
async fn locate(
    global: &GlobalArgs,
    group: Option<&str>,
    retry_timeout: Duration,
) -> CommandResult<(ClusterId, AgentFiles)> {
    let metas = metas(global)?;
    let credentials = ClientCredentials::new(metas.clone(), Keyring::of_user()?, global.encryption);
    let connected =
        credentials.connect_within(retry_timeout, None).await.context(|| format!("connect to {}", metas.join(", ")));
    let meta = connected.map_err(|error| cannot_connect(global, error))?;
    Ok((meta.cluster(), files_of(global, meta.cluster(), meta.endpoint().role(), group)?))
}

fn files_of(
    global: &GlobalArgs,
    cluster: ClusterId,
    role: Option<Role>,
    group: Option<&str>,
) -> CommandResult<AgentFiles> {
    // A job must not use an agent with other credentials, or with less encryption. The id of the cluster salts the hash.
    let role = role.map(|role| role.to_string()).unwrap_or_default();
    // Nor one of another cache group: a job without a group wants no open port, and one with a group counts on it.
    let group = group.map(|name| format!("{GROUP_VARIABLE}={name}")).unwrap_or_default();
    let identity = format!("{cluster} {role} {:?} {}{group}", global.encryption, identity::of_job()?);
    Ok(AgentDirectory::of_user()?.files(&identity)?)
}

/// Greets the agents below this job's `TORCHFS_AGENT_DIR`, which makes them read their keyring.
pub async fn reload_credentials() -> CommandResult {
    // An agent that hangs reads it when it continues.
    tokio::time::timeout(GREETING_DEADLINE, RunningAgent::all()).await.map_or(Ok(()), |agents| agents.map(drop))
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

    /// The agents in all directories, those of this job's first, or why they do not answer.
    async fn of_machine() -> CommandResult<Vec<(AgentFiles, CommandResult<RunningAgent>)>> {
        let mut all = AgentDirectory::of_user()?.all_files()?;
        for files in AgentFiles::of_processes() {
            let real = |files: &AgentFiles| files.socket().canonicalize().ok();
            if !all.iter().any(|known| real(known) == real(&files)) {
                all.push(files);
            }
        }
        let found = join_all(all.iter().map(RunningAgent::at)).await;
        Ok(all.into_iter().zip(found).filter_map(|(files, found)| Some((files, found.transpose()?))).collect())
    }

    /// The agents below this job's `TORCHFS_AGENT_DIR`.
    async fn all() -> CommandResult<Vec<RunningAgent>> {
        let mut agents = Vec::new();
        for files in AgentDirectory::of_user()?.all_files()? {
            agents.extend(RunningAgent::at(&files).await?);
        }
        Ok(agents)
    }

    /// The agents of the command's cluster. Those of its cache group come last, and last of them the one with its
    /// credentials.
    pub async fn of_cluster(global: &GlobalArgs) -> CommandResult<Vec<RunningAgent>> {
        let mut agents = RunningAgent::with_any_credentials(global).await?;
        let group = group_of_job();
        if agents.len() > 1
            && let Ok((_, own)) = Box::pin(locate(global, group.as_deref(), Duration::ZERO)).await
        {
            agents.sort_by_key(|agent| agent.files == own);
        }
        agents.sort_by_key(RunningAgent::is_in_group_of_job);
        Ok(agents)
    }

    /// The agents of the command's cluster. The cluster need not answer if they were started with the same address.
    async fn with_any_credentials(global: &GlobalArgs) -> CommandResult<Vec<RunningAgent>> {
        let agents = RunningAgent::all().await?;
        if agents.is_empty() {
            return Ok(agents);
        }
        let metas = metas(global)?;
        let is_named = |agent: &RunningAgent| agent.info().metadata_addrs.iter().any(|addr| metas.contains(addr));
        if agents.iter().any(is_named) {
            return Ok(agents.into_iter().filter(is_named).collect());
        }
        let cluster = Box::pin(locate(global, None, META_DEADLINE)).await?.0.to_string();
        Ok(agents.into_iter().filter(|agent| agent.info().cluster == cluster).collect())
    }

    /// The cache directories of the agents below this job's `TORCHFS_AGENT_DIR`.
    pub async fn cache_dirs() -> CommandResult<Vec<PathBuf>> {
        let agents = RunningAgent::all().await?;
        Ok(agents.iter().filter_map(|agent| agent.info().cache_dir.as_deref()).map(PathBuf::from).collect())
    }

    /// The agent that Python would use, started with the settings of the environment if necessary.
    pub async fn ensure(global: &GlobalArgs) -> CommandResult<RunningAgent> {
        RunningAgent::find_or_start(global, group_of_job().as_deref(), None).await
    }

    async fn find_or_start(
        global: &GlobalArgs,
        group: Option<&str>,
        options: Option<&AgentOptions>,
    ) -> CommandResult<RunningAgent> {
        if let Some(agent) = RunningAgent::by_keyring(global, group).await? {
            return Ok(agent);
        }
        let retry_timeout = options.unwrap_or(&AgentOptions::default()).timeout.0;
        launch::ensure_running(global, &locate(global, group, retry_timeout).await?.1, options, retry_timeout).await
    }

    /// Finds the job's agent without a connection to the cluster: the credentials name it. A cluster without TLS must be
    /// asked, because nothing else shows that another one has taken its addresses.
    async fn by_keyring(global: &GlobalArgs, group: Option<&str>) -> CommandResult<Option<RunningAgent>> {
        let (metas, mut contexts) = (metas(global)?, Keyring::of_user()?.contexts()?);
        let is_named = |addrs: &[String]| addrs.iter().any(|addr| metas.contains(addr));
        let is_known = contexts.iter().any(|context| is_named(&context.metadata_addrs));
        contexts.retain(|context| {
            context.role.is_some() && !context.is_stopped && is_named(&context.metadata_addrs) == is_known
        });
        for ClusterContext { cluster, role, .. } in contexts {
            match RunningAgent::at(&files_of(global, cluster, role, group)?).await {
                found if is_known => return found,
                Ok(Some(agent)) if is_named(&agent.info().metadata_addrs) => return Ok(Some(agent)),
                // It may be the agent of another cluster.
                _ => {}
            }
        }
        Ok(None)
    }

    /// The name of its cache group; empty without one.
    fn group(&self) -> &str {
        self.info().settings.get(GROUP_VARIABLE).map_or("", String::as_str)
    }

    /// Whether it has the cache group of this command's environment, or neither has one.
    pub fn is_in_group_of_job(&self) -> bool {
        self.group() == group_of_job().unwrap_or_default()
    }

    /// The assignment that selects its cache group in a shell.
    pub fn group_setting(&self) -> String {
        format!("{GROUP_VARIABLE}={}", shell_quoted(self.group().as_bytes()))
    }

    fn info(&self) -> &AgentInfo {
        self.connection.info()
    }

    fn json(&self) -> impl Serialize {
        let (socket, log) = (self.files.socket().display().to_string(), self.files.log().display().to_string());
        let mut info = self.info().clone();
        info.pid = self.connection.pid();
        json::object! { socket: socket, log: log, #[serde(flatten)] info: info }
    }
}

async fn start(global: &GlobalArgs, options: &AgentOptions, as_json: bool) -> CommandResult {
    options.group.check()?;
    let group = options.group.name();
    let mut agent = RunningAgent::find_or_start(global, group, Some(options)).await?;
    // The job's first request reports an agent that has ended meanwhile.
    let disk = agent.connection.stats::<MountReport>().await.ok().and_then(|report| report.cache_disk?.set_aside);
    let mut out = output::stdout();
    let mut warnings = unapplied_settings(options, &agent);
    warnings.extend(disk.map(|cause| format!("the cache disk is disabled, so nothing new is cached: {cause}")));
    if as_json {
        let started = json::object! { #[serde(flatten)] agent: agent.json(), warnings: warnings };
        writeln!(out, "{}", serde_json::json!(started))?;
    } else {
        warnings.iter().for_each(|warning| note!("torchfs: warning: {warning}"));
        if group != group_of_job().as_deref() {
            let name = shell_quoted(group.unwrap_or_default().as_bytes());
            remark!(global, "programs and commands use this agent only with {GROUP_VARIABLE}={name}");
        }
        writeln!(out, "{}", agent.files.socket().display())?;
    }
    Ok(out.flush()?)
}

/// The settings that count only when an agent starts, by the names of their variables.
fn shown_settings(options: &AgentOptions) -> BTreeMap<String, String> {
    let AgentOptions { cache_dir, cache_size, memory, group, idle, timeout, metrics } = options;
    let cache_dir = cache_dir.as_ref().and_then(|dir| std::path::absolute(dir).ok());
    let cache_dir = cache_dir.map(|dir| dir.components().collect::<PathBuf>().display().to_string());
    let settings = [
        (CACHE_DIR_VARIABLE, cache_dir.unwrap_or_else(|| DEFAULT.to_owned())),
        (CACHE_SIZE_VARIABLE, cache_size.to_string()),
        (MEMORY_VARIABLE, memory.map_or_else(|| DEFAULT.to_owned(), |size| size.to_string())),
        ("TORCHFS_AGENT_IDLE", format!("{}s", idle.0.as_secs())),
        (TIMEOUT_VARIABLE, format!("{}s", timeout.0.as_secs())),
        (METRICS_VARIABLE, metrics.clone().unwrap_or_else(|| DEFAULT.to_owned())),
    ];
    let of_group = group.name().map(|name| {
        [
            (GROUP_VARIABLE, name.to_owned()),
            (GROUP_SIZE_VARIABLE, group.group_size.map_or_else(|| DEFAULT.to_owned(), |size| size.to_string())),
            (GROUP_LISTEN_VARIABLE, group.group_listen.clone().unwrap_or_else(|| DEFAULT.to_owned())),
        ]
    });
    settings.into_iter().chain(of_group.into_iter().flatten()).map(|(name, value)| (name.to_owned(), value)).collect()
}

/// A warning for each setting that the caller has chosen, and that the agent does not have.
fn unapplied_settings(options: &AgentOptions, agent: &RunningAgent) -> Vec<String> {
    let defaults = shown_settings(&AgentOptions::default());
    let warning = |(name, wanted): (String, String)| {
        let is_default = wanted == defaults.get(&name).map_or(DEFAULT, String::as_str);
        let is_chosen = std::env::var_os(&name).is_some_and(|value| !value.is_empty()) || !is_default;
        let used = agent.info().settings.get(&name).filter(|used| is_chosen && **used != wanted)?;
        if used == PORT_TAKEN {
            return Some(format!(
                "{name}={wanted} does not apply: the port was taken when the agent in process {} started, so it \
                 serves no metrics. Give each agent its own port",
                agent.connection.pid()
            ));
        }
        Some(format!(
            "{name}={wanted} does not apply: the agent in process {} already runs with {used}. Give this job a \
             TORCHFS_AGENT_DIR of its own, or run `torchfs agent stop` first",
            agent.connection.pid()
        ))
    };
    shown_settings(options).into_iter().filter_map(warning).collect()
}

/// `group` is empty for the agents without a cache group.
async fn stop_agents(global: &GlobalArgs, all: bool, group: &str) -> CommandResult {
    let mut spared: Vec<String> = Vec::new();
    let agents: Vec<_> = if all {
        RunningAgent::of_machine().await?.into_iter().map(|(_, found)| found).collect()
    } else {
        let mut found = RunningAgent::with_any_credentials(global).await?;
        spared.extend(found.iter().filter(|agent| agent.group() != group).map(RunningAgent::group_setting));
        found.retain(|agent| agent.group() == group);
        found.into_iter().map(Ok).collect()
    };
    if agents.is_empty() && spared.is_empty() && !global.quiet {
        note!("no agent runs");
    }
    for setting in spared {
        remark!(global, "the agent with {setting} keeps running");
    }
    let mut results = BatchResult::new("agent");
    for agent in agents {
        results.note(async { stop_agent(global, agent?).await }.await)?;
    }
    results.finish()
}

async fn stop_agent(global: &GlobalArgs, RunningAgent { files, connection }: RunningAgent) -> CommandResult {
    let (pid, info) = (connection.pid(), connection.info().clone());
    // Programs that still use the agent start the next one only after this one has ended.
    let _starting = files.lock_starting(launch::START_DEADLINE).await?;
    connection.stop_with(|uploads| remark!(global, "the agent in process {pid} waits for {uploads}")).await?;
    let ended = files.lock_running(END_DEADLINE).await;
    // A directory that only the agent's own mount namespace has is gone with it.
    if files.socket().parent().is_some_and(Path::exists) {
        ended.context(|| format!("process {pid} does not end"))?;
    }
    remark!(global, "stopped the agent in process {pid}");
    info.cache_dir.map_or(Ok(()), |dir| check_unsaved_writes(Path::new(&dir), info.pid))
}

async fn serve(
    global: &GlobalArgs,
    options: &AgentOptions,
    shown: BTreeMap<String, String>,
    stop: &mut StopSignals,
) -> CommandResult {
    options.group.check()?;
    let connect = async {
        let (cluster, files) = locate(global, options.group.name(), options.timeout.0).await?;
        if let Some(other) = RunningAgent::at(&files).await? {
            let message = format!("the agent of this cluster already runs, as process {}", other.info().pid);
            return Err(CommandError::new(Exit::Exists, message).hint("`torchfs agent stop` ends it"));
        }
        let running = files.lock_running(END_DEADLINE).await?;
        let job = options.job();
        let beside_socket = || Ok(AgentDirectory::of_user()?.path().to_owned());
        let dir = job.make_cache_dir(&format!("{CACHE_DIR_PREFIX}{cluster}"), beside_socket)?;
        let client = super::filling_as_chosen(Client::builder())?
            .metadata_addrs(metas(global)?)
            .encryption(global.encryption)
            .origin_access(global.origin_access.clone())
            .listed_as(PeerKind::Program("torchfs agent".to_owned()))
            .memory(options.memory_budget())
            .for_job(&job, Some(dir.clone()))?;
        let saver = EpochSaver::beside(&dir, cluster, metas(global)?);
        Ok((client.connect().await.map_err(|error| cannot_connect(global, error))?, files, running, saver))
    };
    let Some(connected) = stop.before(Box::pin(connect)).await else { return Ok(()) };
    let (client, files, running, mut saver) = connected?;
    let mut settings = AgentSettings::default();
    (settings.idle, settings.metadata_addrs) = (options.idle.0, metas(global)?);
    settings.shown = shown;
    metrics::set_waiting_for(None);
    let served = tokio::select! {
        served = torchfs_agent::serve(client.clone(), (&files, &running), settings, stop.next()) => served,
        never = saver.run(&client) => match never {},
    };
    saver.finish(&client).await;
    metrics::set_waiting_for(Some("stopping".to_owned()));
    stop.before(super::finish_filling(&client, super::FILL_DEADLINE)).await;
    // The next agent must not begin before this process has left the cache directory.
    std::mem::forget(running);
    // For a saved queue, this names the place.
    client.cache_dir().map_or(Ok(()), |dir| check_own_writes(dir, &client))?;
    Ok(served?)
}

/// The cache directories of agents outside of the usual place, also for agents that have ended.
pub fn unusual_cache_dirs() -> CommandResult<Vec<PathBuf>> {
    let mut dirs = private_dir::list(AgentDirectory::of_user()?.path())?;
    if let Some(given) = std::env::var_os(CACHE_DIR_VARIABLE).filter(|given| !given.is_empty()) {
        dirs.extend(private_dir::list(&std::path::absolute(given).io(|| "find TORCHFS_CACHE_DIR")?)?);
    }
    dirs.retain(|dir| dir.file_name().is_some_and(|name| name.to_string_lossy().starts_with(CACHE_DIR_PREFIX)));
    Ok(dirs)
}
