//! [`CacheOwner`]: the mount or agent whose cache `stats`, `warm` and `pin` mean.
//!
//! A `torchfs://` URL means the agent. So does a path in TorchFS on a machine that has an agent and no mount of a cluster.

use super::agent::RunningAgent;
use super::paths::{MountPath, RemotePaths, cluster_mounts, only_mount, refuse_mounted_bucket};
use crate::args::{GlobalArgs, RemotePath};
use crate::exit::{BatchResult, CommandError, CommandResult, Exit};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use torchfs_agent::AgentConnection;
use torchfs_core::config::mount_table::bucket_url_of;
use torchfs_core::config::{MountedDirectory, mounted_directories, url_path};
use torchfs_core::namespace::may_be_pattern;

/// A process on this machine that has a cache.
#[derive(Clone, Debug)]
pub enum CacheOwner {
    /// With its mountpoint.
    Mount(PathBuf),
    /// With its socket.
    Agent(PathBuf),
}

/// A file or directory, and the cache that is meant.
#[derive(Clone, Debug)]
pub struct CachePath {
    pub owner: CacheOwner,
    /// From the root of the mount, or of the cluster.
    pub path: String,
}

impl CacheOwner {
    /// The only mount, or the running agent if there is no mount.
    pub async fn only(global: &GlobalArgs) -> CommandResult<CacheOwner> {
        match agent_without_mount(global, &mounted_directories()?).await? {
            Some(agent) => Ok(agent),
            None => Ok(CacheOwner::Mount(only_mount()?.point)),
        }
    }

    /// The agent of the command's cluster and cache group, if it runs.
    pub async fn running_agent(global: &GlobalArgs) -> CommandResult<CacheOwner> {
        let agent = Box::pin(RunningAgent::of_cluster(global)).await?.pop().ok_or_else(|| {
            CommandError::new(Exit::NotFound, "no agent of this cluster runs")
                .hint("Python starts one when it opens a torchfs:// URL, and it ends when it is idle")
        })?;
        if !agent.is_in_group_of_job() {
            let failure = CommandError::new(Exit::NotFound, "the agent of this cluster has another cache group");
            return Err(failure.hint(format!("select it with {}", agent.group_setting())));
        }
        Ok(CacheOwner::Agent(agent.files.socket().to_owned()))
    }

    /// The URL, if it is the mount of a bucket.
    pub fn bucket_url(&self) -> Option<String> {
        let CacheOwner::Mount(mountpoint) = self else { return None };
        bucket_url_of(&mountpoint.canonicalize().ok()?).ok()?
    }

    /// A path as programs use it.
    pub fn shown(&self, path: &str) -> PathBuf {
        match self {
            CacheOwner::Mount(mountpoint) => mountpoint.join(path.trim_start_matches('/')),
            CacheOwner::Agent(_) => format!("torchfs:///{}", path.trim_start_matches('/')).into(),
        }
    }

    /// The next step if the disk of the cache is full.
    pub fn full_disk_hint(&self) -> String {
        let setting = match self {
            CacheOwner::Mount(_) => "`torchfs mount --cache-dir DIR` or -o cache_dir=DIR",
            CacheOwner::Agent(_) => "TORCHFS_CACHE_DIR=DIR, after `torchfs agent stop`",
        };
        format!("the cache disk is full, or its quota is: free space there, or choose another disk with {setting}")
    }

    /// How the size of the cache is set.
    pub fn size_setting(&self) -> &'static str {
        match self {
            CacheOwner::Mount(_) => "`torchfs mount --cache-size SIZE` or -o cache_size=SIZE",
            CacheOwner::Agent(_) => "TORCHFS_CACHE_SIZE=SIZE, after `torchfs agent stop`",
        }
    }
}

/// Connects to the agent of a [`CacheOwner`].
pub async fn connect_agent(socket: &Path) -> CommandResult<AgentConnection> {
    AgentConnection::open(socket).await?.ok_or_else(|| CommandError::new(Exit::Unavailable, "the agent has ended"))
}

async fn agent_without_mount(global: &GlobalArgs, mounts: &[MountedDirectory]) -> CommandResult<Option<CacheOwner>> {
    if !mounts.is_empty() {
        return Ok(None);
    }
    // The caller's error about mounts fits a user without an agent or a cluster.
    let Some(agent) = Box::pin(RunningAgent::of_cluster(global)).await.unwrap_or_default().pop() else {
        return Ok(None);
    };
    if !agent.is_in_group_of_job() {
        remark!(global, "this is the agent with {}", agent.group_setting());
    }
    Ok(Some(CacheOwner::Agent(agent.files.socket().to_owned())))
}

impl CachePath {
    /// The path in the agent's cache, if that is what an argument means. A URL starts the agent.
    pub async fn in_agent(global: &GlobalArgs, arg: &Path) -> CommandResult<Option<CachePath>> {
        let (owner, path) = match (url_path(arg.as_os_str()), RemotePath::parse(arg.as_os_str())) {
            (Some(path), _) => {
                let agent = Box::pin(RunningAgent::ensure(global)).await?;
                (Some(CacheOwner::Agent(agent.files.socket().to_owned())), path)
            }
            (None, Ok(path)) => {
                let mounts = cluster_mounts()?;
                if mounts.is_empty() && refuse_mounted_bucket(arg.as_os_str()).await.is_err() {
                    return Ok(None);
                }
                (agent_without_mount(global, &mounts).await?, path)
            }
            (None, Err(_)) => return Ok(None),
        };
        owner.map(|owner| CachePath::new(owner, &path)).transpose()
    }

    fn new(owner: CacheOwner, path: &RemotePath) -> CommandResult<CachePath> {
        let invalid = |_| CommandError::usage("the path is not valid UTF-8").hint("use its parent directory");
        Ok(CachePath { owner, path: String::from_utf8(path.bytes().to_vec()).map_err(invalid)? })
    }

    /// As [`MountPath::find_all`], for mounts and agents.
    pub async fn find_all(
        global: &GlobalArgs,
        args: &[PathBuf],
        results: &mut BatchResult,
    ) -> CommandResult<Vec<(String, CachePath)>> {
        let mut found = Vec::new();
        for arg in args {
            let Some(place) = CachePath::in_agent(global, arg).await? else {
                let mounted = MountPath::find_all(global, std::slice::from_ref(arg), results).await?;
                found.extend(mounted.into_iter().map(|(shown, place)| (shown, place.into())));
                continue;
            };
            let places = if may_be_pattern(place.path.as_bytes()) {
                let matching = RemotePaths::expand(global, &[format!("/{}", place.path)], results).await?.paths;
                matching.iter().map(|path| CachePath::new(place.owner.clone(), path)).collect::<CommandResult<_>>()?
            } else {
                vec![place]
            };
            let shown =
                |place: &CachePath| crate::output::printable(place.owner.shown(&place.path).as_os_str().as_bytes());
            found.extend(places.into_iter().map(|place| (shown(&place), place)));
        }
        Ok(found)
    }
}

impl From<MountPath> for CachePath {
    fn from(place: MountPath) -> Self {
        CachePath { owner: CacheOwner::Mount(place.mountpoint), path: place.path }
    }
}
