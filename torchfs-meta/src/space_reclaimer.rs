//! [`SpaceReclaimer`]: frees disk space while the disk of a metadata node is full. Until then, deleted records still
//! take space in the Raft log, in journals and in tables. It also runs the [`LogCompactor`].

use crate::kv::KvStore;
use crate::log_compactor::LogCompactor;
use crate::raft::Consensus;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::sleep;
use torchfs_protocol::Result;
use torchfs_protocol::blocking::blocking;
use tracing::{info, warn};

/// Time between two checks of the disk.
const LOOK_INTERVAL: Duration = Duration::from_secs(3);

/// The pause after a reclamation, as a multiple of its duration.
const PAUSE_FACTOR: u32 = 10;

/// Number of attempts to drop the journals while the state is being read, and the pause between them.
const JOURNAL_TRIES: (u32, Duration) = (50, Duration::from_millis(20));

/// Reclaims disk space of one node.
#[derive(Debug)]
pub struct SpaceReclaimer {
    consensus: Consensus,
    stores: [Arc<dyn KvStore>; 2],
}

impl SpaceReclaimer {
    /// Creates the reclaimer for the two stores of a node: the log, then the state.
    pub fn new(consensus: Consensus, stores: [Arc<dyn KvStore>; 2]) -> Self {
        SpaceReclaimer { consensus, stores }
    }

    /// Runs until dropped.
    pub async fn run(self) {
        let (mut pause, mut reclaimed) = (LOOK_INTERVAL, None);
        let mut log = LogCompactor::new(self.stores[0].clone());
        loop {
            sleep(pause).await;
            pause = LOOK_INTERVAL;
            let applied = self.consensus.applied();
            if applied == reclaimed {
                continue;
            }
            let Some(available_bytes) = self.available_bytes().await else { continue };
            if available_bytes > 0 {
                if let Err(error) = log.compact_if_due(available_bytes).await {
                    warn!(%error, "cannot free the space of purged log entries");
                }
                continue;
            }
            let begin = Instant::now();
            match self.reclaim().await {
                Ok(()) => {
                    info!("the disk is full: the Raft log and the state were compacted in {:?}", begin.elapsed());
                    reclaimed = applied;
                }
                Err(error) => warn!(%error, "the disk is full, and no space could be reclaimed"),
            }
            pause = pause.max(begin.elapsed() * PAUSE_FACTOR);
        }
    }

    async fn available_bytes(&self) -> Option<u64> {
        let consensus = self.consensus.clone();
        let usage = blocking(move || consensus.reports().disk().usage()).await;
        usage.ok().map(|disk| disk.available_bytes)
    }

    async fn reclaim(&self) -> Result<()> {
        // Compaction needs free space, which the reserve provides.
        let consensus = self.consensus.clone();
        blocking(move || consensus.reports().disk().release()).await?;
        self.drop_journals().await?;
        self.consensus.purge_log().await?;
        for store in self.stores.clone() {
            blocking(move || store.compact()).await?;
        }
        self.drop_journals().await
    }

    async fn drop_journals(&self) -> Result<()> {
        for store in &self.stores {
            for _ in 0..JOURNAL_TRIES.0 {
                let store = store.clone();
                if blocking(move || store.drop_journals()).await? {
                    break;
                }
                sleep(JOURNAL_TRIES.1).await;
            }
        }
        Ok(())
    }
}
