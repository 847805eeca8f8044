//! [`VolumePublisher`]: gives each target a mount, and ends mounts that have no target.
//!
//! The records of targets on the disk say what should exist. Every step can be interrupted and repeated.

use super::mount_pods::MountPods;
use super::request::PublishRequest;
use super::state::NodeState;
use crate::api::{elements, text};
use crate::error::{FileContext, Result, StatusContext};
use crate::mount_directory::{BindTarget, MountDirectory, MountPhase};
use crate::mount_table::{BindAccess, MountInfo, bind, remove_mountpoint};
use crate::program::cluster_path;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fs;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tonic::Status;

/// After this time, the pod gets an event with the state of its mount pod. The kubelet then calls again.
const START_PATIENCE: Duration = Duration::from_secs(20);
/// Longer than a mount waits for the cluster at its end, and shorter than the kubelet waits for a call.
const STOP_PATIENCE: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(400);
const REPAIR_INTERVAL: Duration = Duration::from_secs(1);

pub struct VolumePublisher {
    pods: MountPods,
    meta: String,
    state: NodeState,
    /// By the key of a mount. Its holder may change the mount.
    turns: Mutex<BTreeMap<String, Weak<tokio::sync::Mutex<()>>>>,
}

impl VolumePublisher {
    pub fn new(pods: MountPods, meta: String, state: NodeState) -> Self {
        VolumePublisher { pods, meta, state, turns: Mutex::default() }
    }

    pub async fn publish(&self, request: PublishRequest) -> Result<()> {
        let directory = self.state.mount(&request.key());
        let target = &request.target.path;
        if let Some(earlier) = self.owner(target)? {
            // A running pod keeps its mount, also if its Secret or the defaults have changed.
            if MountInfo::read()?.device(target).is_some() {
                return self.start(&earlier).await;
            }
            if earlier != directory {
                self.unpublish(target).await?;
            }
        }
        {
            let _turn = self.turn(&directory).lock_owned().await;
            // The pod of a mount without targets may have begun to end.
            self.stop_if_unused(&directory).await?;
            self.state.admit(&directory, &request.settings)?;
            self.check(&directory, &request).await?;
            // Otherwise writes would fail only after write(2), which many programs do not notice.
            let is_reader = directory.program(&self.meta).has_read_only_access().await?;
            let access = if is_reader { BindAccess::ReadOnly } else { request.target.access };
            if access == BindAccess::ReadWrite {
                self.state.check_unsaved(&directory).await?;
            }
            fs::create_dir_all(target).on("create", target)?;
            directory.add_target(&BindTarget { path: target.clone(), access })?;
        }
        self.start(&directory).await
    }

    pub async fn unpublish(&self, target: &Path) -> Result<()> {
        let Some(directory) = self.owner(target)? else { return remove_mountpoint(target) };
        let _turn = self.turn(&directory).lock_owned().await;
        remove_mountpoint(target)?;
        directory.remove_target(target)?;
        self.stop_if_unused(&directory).await
    }

    /// Brings back mounts that were killed, and finishes what interrupted calls have begun.
    pub async fn repair_forever(&self) -> Infallible {
        repeat(|| self.repair_all()).await
    }

    pub async fn empty_trash_forever(&self) -> Infallible {
        repeat(|| self.state.empty_trash()).await
    }

    async fn repair_all(&self) -> Result<()> {
        let repairs = self.state.mounts()?.into_iter().map(|directory| async move {
            let Ok(_turn) = self.turn(&directory).try_lock_owned() else { return Ok(()) };
            self.repair(&directory).await.context(directory.0.display())
        });
        futures::future::join_all(repairs).await.into_iter().collect()
    }

    async fn repair(&self, directory: &MountDirectory) -> Result<()> {
        let table = MountInfo::read()?;
        for target in directory.targets()? {
            // The kubelet removes it without a call if it has given up, or if the pod went while the node was down.
            if table.device(&target.path).is_none() && !target.path.try_exists().on("find", &target.path)? {
                directory.remove_target(&target.path)?;
            }
        }
        match directory.is_used()? {
            true => self.advance_start(directory).await.map(drop),
            false => self.advance_stop(directory).await.map(drop),
        }
    }

    /// Finds the mistakes of a volume's author, before a pod is created for them.
    async fn check(&self, directory: &MountDirectory, request: &PublishRequest) -> Result<()> {
        let (torchfs, path) = (directory.program(&self.meta), &request.settings.path);
        let flags = request.settings.flags();
        let arguments: Vec<&str> =
            ["mount", "--fake", "/"].into_iter().chain(flags.iter().map(String::as_str)).collect();
        torchfs.run(&arguments).await.context("the volume's mount options are wrong")?;
        if !directory.has_credentials()? {
            torchfs.connect(&request.token).await.context("cannot use the token in the volume's Secret")?;
        }
        let found = torchfs.json(&["stat", &cluster_path(path)]).await;
        match text(&found.context(format!("cannot reach {path} with the volume's token"))?[0]["type"]) {
            "directory" => Ok(()),
            other => Err(Status::invalid_argument(format!("{path} is a {other}, and a volume needs a directory"))),
        }
    }

    async fn start(&self, directory: &MountDirectory) -> Result<()> {
        let deadline = Instant::now() + START_PATIENCE;
        loop {
            let turn = self.turn(directory).lock_owned().await;
            match self.advance_start(directory).await? {
                None => return Ok(()),
                Some(obstacle) if Instant::now() >= deadline => return Err(Status::unavailable(obstacle)),
                Some(_) => drop(turn),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Binds the mount on all targets that lack it. If it is not ready, starts it and returns what it waits for.
    async fn advance_start(&self, directory: &MountDirectory) -> Result<Option<String>> {
        let (table, mountpoint) = (MountInfo::read()?, directory.mountpoint());
        let device = table.device(&mountpoint);
        if device.is_none() || !directory.is_in(MountPhase::Ready)? {
            return self.pods.ensure(directory).await.map(Some);
        }
        // A dead mount stays below the new one: only a mount on top of it propagates into running containers.
        for target in directory.targets()?.iter().filter(|target| table.device(&target.path) != device) {
            bind(&mountpoint, &std::env::temp_dir().join(directory.key()), &target.path, target.access)?;
            tracing::info!("bound {} on {}", directory.key(), target.path.display());
        }
        Ok(None)
    }

    async fn stop_if_unused(&self, directory: &MountDirectory) -> Result<()> {
        let deadline = Instant::now() + STOP_PATIENCE;
        while directory.0.exists() && !directory.is_used()? && !self.advance_stop(directory).await? {
            if Instant::now() >= deadline {
                return Err(Status::unavailable("the previous mount of the volume is still storing its writes"));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Ends a mount without targets. Returns whether it is gone.
    async fn advance_stop(&self, directory: &MountDirectory) -> Result<bool> {
        if self.pods.delete(directory).await? || directory.is_in(MountPhase::Running)? {
            return Ok(false);
        }
        // This must succeed first, or emptying the trash would enter the file system.
        remove_mountpoint(&directory.mountpoint())?;
        let cache = directory.cache();
        let list = ["recover", "--cache-dir", &cache.to_string_lossy(), "list"];
        let is_stored = !cache.exists()
            || directory.program(&self.meta).json(&list).await.is_ok_and(|writes| elements(&writes).is_empty());
        if is_stored {
            self.state.discard(directory, &directory.0)?;
        } else {
            let (path, kept) = (directory.settings()?.path, self.state.keep_unsaved(directory)?);
            let message =
                format!("writes to {path} were not stored; `torchfs recover` finds them in {}", kept.display());
            self.pods.warn("UnsavedWrites", &message).await;
        }
        Ok(true)
    }

    fn owner(&self, target: &Path) -> Result<Option<MountDirectory>> {
        Ok(self.state.mounts()?.into_iter().find(|directory| directory.has_target(target)))
    }

    fn turn(&self, directory: &MountDirectory) -> Arc<tokio::sync::Mutex<()>> {
        let mut turns = self.turns.lock();
        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = turns.get(&directory.key()).and_then(Weak::upgrade).unwrap_or_default();
        turns.insert(directory.key(), Arc::downgrade(&turn));
        turn
    }
}

async fn repeat<F: Future<Output = Result<()>>>(step: impl Fn() -> F) -> Infallible {
    loop {
        if let Err(error) = step().await {
            tracing::warn!("{}", error.message());
        }
        sleep(REPAIR_INTERVAL).await;
    }
}
