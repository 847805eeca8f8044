//! [`VolumePublisher`]: gives each target a mount, and ends mounts that have no target.
//!
//! The records of targets on the disk say what should exist. Every step can be interrupted and repeated.

use super::mount_pods::MountPods;
use super::request::PublishRequest;
use super::state::NodePluginState;
use super::workloads::{KubeletPath, Workloads};
use crate::api::{elements, text};
use crate::error::{FileContext, Result, StatusContext};
use crate::mount_directory::{BindTarget, MountDirectory, MountPhase};
use crate::mount_table::{BindAccess, MountInfoText, bind, detach, remove_mountpoint};
use crate::program::cluster_path;
use parking_lot::Mutex;
use rustix::fs::StatVfs;
use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

/// After this time, the pod gets an event with the state of its mount pod. The kubelet then calls again.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// Longer than a mount waits for the cluster at its end, and shorter than the kubelet waits for a call.
const STOP_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(400);
const REPAIR_INTERVAL: Duration = Duration::from_secs(1);
const USAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// When running pods first hear that their mount is away, and how often after that.
const FIRST_WARNING_DELAY: Duration = Duration::from_secs(5);
const WARNING_INTERVAL: Duration = Duration::from_secs(300);

pub struct VolumePublisher {
    pods: MountPods,
    workloads: Workloads,
    meta: String,
    state: NodePluginState,
    /// By the key of a mount. Its holder may change the mount.
    turns: Mutex<BTreeMap<String, Weak<tokio::sync::Mutex<()>>>>,
    /// By the key of a mount that is away: when its pods get the next event.
    warnings_due: Mutex<BTreeMap<String, Instant>>,
}

impl VolumePublisher {
    pub fn new(pods: MountPods, workloads: Workloads, meta: String, state: NodePluginState) -> Self {
        VolumePublisher { pods, workloads, meta, state, turns: Mutex::default(), warnings_due: Mutex::default() }
    }

    pub async fn publish(&self, request: PublishRequest) -> Result<()> {
        let target = &request.path;
        check_shared(target)?;
        let earlier = self.owner(target)?;
        // A running pod keeps its mount, also if its Secret or the defaults have changed.
        if let Some((directory, record)) = &earlier
            && MountInfoText::read()?.device(target).is_some()
        {
            check_repeat(record, &request)?;
            return self.start(directory).await;
        }
        if request.is_exclusive {
            self.check_only_target(&request)?;
        }
        let directory = self.choose_mount(&request.key()).await?;
        if earlier.is_some_and(|(earlier, _)| earlier != directory) {
            self.unpublish(target).await?;
        }
        {
            let _turn = self.turn(directory.key()).lock_owned().await;
            // The pod of a mount without targets may have begun to end.
            self.stop_if_unused(&directory, None).await?;
            self.state.admit(&directory, &request.settings)?;
            if let Err(error) = self.add_target(&directory, &request).await {
                // A refused volume must not take the place of another one.
                if let Err(failure) = self.stop_if_unused(&directory, None).await {
                    tracing::warn!("{}", failure.message());
                }
                return Err(error);
            }
        }
        self.start(&directory).await
    }

    pub async fn unpublish(&self, target: &Path) -> Result<()> {
        let Some((directory, _)) = self.owner(target)? else { return remove_mountpoint(target) };
        let _turn = self.turn(directory.key()).lock_owned().await;
        remove_mountpoint(target)?;
        directory.remove_target(target)?;
        self.stop_if_unused(&directory, Some(target)).await
    }

    /// The only request that the driver sends to a mount. One that hangs blocks at most one thread.
    pub async fn usage(&self, volume_id: &str, target: &Path) -> Result<StatVfs> {
        let is_volume = |record: &BindTarget| record.request.volume_id == volume_id;
        let Some((directory, _)) = self.owner(target)?.filter(|(_, record)| is_volume(record)) else {
            return Err(Status::not_found(format!("{volume_id} is not published at {}", target.display())));
        };
        if !is_serving(&directory, &MountInfoText::read()?)? {
            return Err(Status::unavailable(format!("{} is not ready", self.pods.title(&directory))));
        }
        let ask = async {
            let turn = self.turn(format!("{}/usage", directory.key())).lock_owned().await;
            let point = directory.mountpoint();
            let asked = tokio::task::spawn_blocking(move || (rustix::fs::statvfs(&point).on("examine", &point), turn));
            asked.await.map_err(|error| Status::internal(error.to_string()))?.0
        };
        let late = |_| Status::unavailable(format!("{} does not respond", self.pods.title(&directory)));
        timeout(USAGE_TIMEOUT, ask).await.map_err(late)?
    }

    /// Brings back mounts that were killed, and finishes what interrupted calls have begun.
    pub async fn repair_forever(&self) -> ! {
        repeat(|| self.repair_all()).await
    }

    pub async fn empty_trash_forever(&self) -> ! {
        repeat(|| self.state.empty_trash()).await
    }

    async fn repair_all(&self) -> Result<()> {
        let repairs = self.state.mounts()?.into_iter().map(|directory| async move {
            let Ok(_turn) = self.turn(directory.key()).try_lock_owned() else { return Ok(()) };
            self.repair(&directory).await.context(directory.0.display())
        });
        futures::future::join_all(repairs).await.into_iter().collect()
    }

    async fn repair(&self, directory: &MountDirectory) -> Result<()> {
        let table = MountInfoText::read()?;
        for target in directory.targets()? {
            // The kubelet removes it without a call if it has given up, or if the pod went while the node was down.
            if table.device(&target.path).is_none() && !target.path.try_exists().on("find", &target.path)? {
                directory.remove_target(&target.path)?;
            }
        }
        if !directory.is_used()? {
            return self.advance_stop(directory, None).await.map(drop);
        }
        let (obstacle, mut targets) = (self.advance_start(directory).await?, directory.targets()?);
        for (reason, message) in directory.take_notices()? {
            self.workloads.warn(&targets, &reason, &format!("{}: {message}", self.pods.title(directory))).await;
        }
        // The kubelet gives events to the pods that have not started.
        targets.retain(|target| table.device(&target.path).is_some());
        match obstacle.filter(|_| !targets.is_empty()) {
            Some(obstacle) if self.is_warning_due(directory) => {
                self.workloads.warn(&targets, "MountNotReady", &obstacle).await
            }
            Some(_) => {}
            None => drop(self.warnings_due.lock().remove(&directory.key())),
        }
        Ok(())
    }

    fn is_warning_due(&self, directory: &MountDirectory) -> bool {
        let (mut warnings_due, now) = (self.warnings_due.lock(), Instant::now());
        let due = warnings_due.entry(directory.key()).or_insert(now + FIRST_WARNING_DELAY);
        let is_due = *due <= now;
        if is_due {
            *due = now + WARNING_INTERVAL;
        }
        is_due
    }

    /// The running mount of a volume, or else a free directory for one. A mount whose pod was deleted takes no targets.
    async fn choose_mount(&self, key: &str) -> Result<MountDirectory> {
        for directory in self.state.mounts()? {
            if directory.volume_key() == key && directory.is_used()? && !self.pods.is_ending(&directory).await? {
                return Ok(directory);
            }
        }
        let (mut directory, mut number) = (self.state.mount(key), 0);
        while directory.is_used()? {
            number += 1;
            directory = self.state.mount(&format!("{key}.{number}"));
        }
        Ok(directory)
    }

    fn check_only_target(&self, request: &PublishRequest) -> Result<()> {
        for directory in self.state.mounts()? {
            for BindTarget { path, request: asked, .. } in directory.targets()? {
                if path != request.path && asked.volume_id == request.target.volume_id {
                    let message =
                        format!("the access mode permits only one pod, and {} has the volume", path.display());
                    return Err(Status::failed_precondition(message));
                }
            }
        }
        Ok(())
    }

    async fn add_target(&self, directory: &MountDirectory, request: &PublishRequest) -> Result<()> {
        self.check(directory, request).await?;
        // Otherwise writes would fail only after write(2), which many programs do not notice.
        let is_reader = directory.program(&self.meta).has_read_only_access().await?;
        let access = if is_reader { BindAccess::ReadOnly } else { request.target.access };
        if access == BindAccess::ReadWrite {
            self.state.check_unsaved(directory).await?;
        }
        match fs::create_dir(&request.path) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            created => created.on("create", &request.path)?,
        }
        directory.add_target(&BindTarget { path: request.path.clone(), access, request: request.target.clone() })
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
        let kind = if path.contains('@') { "snapshot" } else { "directory" };
        match text(&found.context(format!("cannot reach the {kind} {path} with the volume's token"))?[0]["type"]) {
            "directory" => Ok(()),
            other => Err(Status::invalid_argument(format!("{path} is a {other}, and a volume needs a directory"))),
        }
    }

    async fn start(&self, directory: &MountDirectory) -> Result<()> {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            let turn = self.turn(directory.key()).lock_owned().await;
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
        let (table, mountpoint) = (MountInfoText::read()?, directory.mountpoint());
        if !is_serving(directory, &table)? {
            return self.pods.ensure(directory).await.map(Some);
        }
        for target in directory.targets()? {
            match table.device(&target.path) {
                None => bind_target(directory, &target.path, target.access)?,
                Some(device) if Some(device) == table.device(&mountpoint) => {}
                Some(dead) => self.cover(directory, &target, (&table, dead)).await?,
            }
        }
        Ok(None)
    }

    /// Binds the mount on a dead one, which stays: only a mount on top of it propagates into running containers.
    async fn cover(
        &self,
        directory: &MountDirectory,
        target: &BindTarget,
        (table, dead): (&MountInfoText, &str),
    ) -> Result<()> {
        let access = self.workloads.access_after_recovery(target).await?;
        // The kubelet cannot start a container whose subPath is dead, and binds a missing one again.
        let subpaths =
            KubeletPath::parse(&target.path).map(|path| table.points_below(&path.pod_dir.join("volume-subpaths")));
        subpaths
            .iter()
            .flatten()
            .filter(|point| table.device(point) == Some(dead))
            .try_for_each(|point| detach(point))?;
        bind_target(directory, &target.path, access)?;
        let mut message = format!(
            "{} has lost its mount, and made a new one. Open files are lost. Containers without mountPropagation, or \
             with a subPath, need a restart",
            self.pods.title(directory)
        );
        if access != target.access {
            message += ". The volume is now read-only in the whole pod, because a readOnly container would get it too";
        }
        self.workloads.warn(std::slice::from_ref(target), "MountReplaced", &message).await;
        Ok(())
    }

    /// `last` is the target that has just gone.
    async fn stop_if_unused(&self, directory: &MountDirectory, last: Option<&Path>) -> Result<()> {
        let deadline = Instant::now() + STOP_TIMEOUT;
        while directory.0.exists() && !directory.is_used()? && !self.advance_stop(directory, last).await? {
            if Instant::now() >= deadline {
                return Err(Status::unavailable("the previous mount of the volume is still storing its writes"));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Ends a mount without targets. Returns whether it is gone.
    async fn advance_stop(&self, directory: &MountDirectory, last: Option<&Path>) -> Result<bool> {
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
            if let Some(target) = last {
                self.workloads
                    .warn_with_claim(target, "UnsavedWrites", &format!("on {}, {message}", self.workloads.node))
                    .await;
            }
        }
        self.warnings_due.lock().remove(&directory.key());
        Ok(true)
    }

    fn owner(&self, target: &Path) -> Result<Option<(MountDirectory, BindTarget)>> {
        for directory in self.state.mounts()? {
            if let Some(record) = directory.target(target)? {
                return Ok(Some((directory, record)));
            }
        }
        Ok(None)
    }

    fn turn(&self, key: String) -> Arc<tokio::sync::Mutex<()>> {
        let mut turns = self.turns.lock();
        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = turns.get(&key).and_then(Weak::upgrade).unwrap_or_default();
        turns.insert(key, Arc::downgrade(&turn));
        turn
    }
}

/// The kubelet has created the parent of a target. If it is missing here, a bind would stay inside this container.
fn check_shared(target: &Path) -> Result<()> {
    if target.parent().is_some_and(Path::is_dir) {
        return Ok(());
    }
    let directory = KubeletPath::parse(target).map_or(Path::new("KUBELET_ROOT_DIR"), |path| path.kubelet_dir);
    Err(Status::failed_precondition(format!(
        "the driver cannot see {}: upgrade the release with driver.kubeletDir={}",
        target.display(),
        directory.display()
    )))
}

fn check_repeat(record: &BindTarget, request: &PublishRequest) -> Result<()> {
    let difference = match &record.request {
        earlier if earlier.volume_id != request.target.volume_id => "another volume".to_owned(),
        earlier if earlier.access != request.target.access => format!("the volume as {:?}", earlier.access),
        _ => return Ok(()),
    };
    Err(Status::already_exists(format!("{} already has {difference}", record.path.display())))
}

fn is_serving(directory: &MountDirectory, table: &MountInfoText) -> Result<bool> {
    let is_mounted = table.device(&directory.mountpoint()).is_some();
    Ok(is_mounted && directory.is_in(MountPhase::Ready)? && directory.is_in(MountPhase::Running)?)
}

fn bind_target(directory: &MountDirectory, target: &Path, access: BindAccess) -> Result<()> {
    bind(&directory.mountpoint(), &std::env::temp_dir().join(directory.key()), target, access)?;
    tracing::info!("bound {} on {}", directory.key(), target.display());
    Ok(())
}

async fn repeat<F: Future<Output = Result<()>>>(step: impl Fn() -> F) -> ! {
    loop {
        if let Err(error) = step().await {
            tracing::warn!("{}", error.message());
        }
        sleep(REPAIR_INTERVAL).await;
    }
}
