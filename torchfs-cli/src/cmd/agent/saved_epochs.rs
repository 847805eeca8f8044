//! [`SavedEpochs`]: the epochs of an agent in a file beside its cache, for `torchfs stats --epochs` after its end.

use super::locate;
use crate::args::GlobalArgs;
use crate::cmd::metas;
use crate::exit::CommandResult;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use torchfs_agent::AgentDirectory;
use torchfs_core::cache::{EpochRow, EpochStats};
use torchfs_core::{Client, ClusterId, config};
use torchfs_protocol::meta::Timestamp;

/// Schedulers kill the agent with its job, so it also saves while it runs.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);

/// A disk that hangs must not keep the agent from ending.
const SAVE_DEADLINE: Duration = Duration::from_secs(2);

const NAME_PREFIX: &str = "epochs-";

#[derive(Debug, Serialize, Deserialize)]
pub struct SavedEpochs {
    cluster: String,
    metadata_addrs: Vec<String>,
    pub saved: Timestamp,
    pub epochs: Vec<EpochRow>,
}

pub(super) struct EpochSaver {
    path: PathBuf,
    cluster: ClusterId,
    metadata_addrs: Vec<String>,
    /// Those of the last save.
    saved: Vec<EpochStats>,
}

impl SavedEpochs {
    /// The latest ones of the command's cluster, in all places where this user's agents put their caches.
    pub async fn find(global: &GlobalArgs) -> CommandResult<Option<SavedEpochs>> {
        let given = std::env::var_os("TORCHFS_CACHE_DIR").map(PathBuf::from);
        let places = [given, config::cache_root().ok(), Some(AgentDirectory::of_user()?.path().to_owned())];
        let files = places.into_iter().flatten().flat_map(std::fs::read_dir).flatten().flatten();
        let files = files.filter(|file| file.file_name().to_string_lossy().starts_with(NAME_PREFIX));
        let (mut all, metas): (Vec<_>, _) =
            (files.filter_map(|file| SavedEpochs::read(&file.path())).collect(), metas(global)?);
        if !all.is_empty() {
            match Box::pin(locate(global, None, Duration::ZERO)).await {
                Ok((cluster, _)) => all.retain(|saved| saved.cluster == cluster.to_string()),
                Err(_) => all.retain(|saved| saved.metadata_addrs.iter().any(|addr| metas.contains(addr))),
            }
        }
        Ok(all.into_iter().max_by_key(|saved| saved.saved))
    }

    fn read(path: &Path) -> Option<SavedEpochs> {
        serde_json::from_slice(&std::fs::read(path).ok()?).ok()
    }

    /// A look at some files does not replace the epochs of a training.
    fn write(&self, path: &Path) -> std::io::Result<()> {
        if !has_order(&self.epochs) && SavedEpochs::read(path).is_some_and(|earlier| has_order(&earlier.epochs)) {
            return Ok(());
        }
        let unfinished = path.with_extension(std::process::id().to_string());
        let written =
            std::fs::write(&unfinished, serde_json::to_vec(self)?).and_then(|()| std::fs::rename(&unfinished, path));
        written.inspect_err(|_| drop(std::fs::remove_file(&unfinished)))
    }
}

fn has_order(epochs: &[EpochRow]) -> bool {
    epochs.iter().any(|row| row.stats.epoch.is_some())
}

impl EpochSaver {
    pub fn beside(cache_dir: &Path, cluster: ClusterId, metadata_addrs: Vec<String>) -> Self {
        EpochSaver {
            path: cache_dir.with_file_name(format!("{NAME_PREFIX}{cluster}.json")),
            cluster,
            metadata_addrs,
            saved: Vec::new(),
        }
    }

    pub async fn run(&mut self, client: &Client) -> ! {
        loop {
            sleep(SAVE_INTERVAL).await;
            self.write(client).await;
        }
    }

    pub async fn finish(mut self, client: &Client) {
        timeout(SAVE_DEADLINE, self.write(client)).await.ok();
    }

    async fn write(&mut self, client: &Client) {
        let epochs = client.epoch_rows().unwrap_or_default();
        let stats: Vec<_> = epochs.iter().map(|row| row.stats).collect();
        if stats == self.saved {
            return;
        }
        let (path, cluster, metadata_addrs) =
            (self.path.clone(), self.cluster.to_string(), self.metadata_addrs.clone());
        let saved = SavedEpochs { cluster, metadata_addrs, saved: SystemTime::now().into(), epochs };
        if let Ok(Err(error)) = spawn_blocking(move || saved.write(&path)).await {
            tracing::info!("the epochs are not saved in {}: {error}", self.path.display());
        }
        self.saved = stats;
    }
}
