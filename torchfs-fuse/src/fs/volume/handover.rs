//! Finds the moment at which the end of this server loses nothing, for an upgrade.

use super::Volume;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use torchfs_core::{Error, ErrorKind, InodeId, Result};

/// How long an upgrade waits for large files and copies to be committed.
const HANDOVER_DEADLINE: Duration = Duration::from_secs(600);

/// How long new changes wait for those in progress, and the time that programs get before the next attempt.
const PAUSE_MAX: Duration = Duration::from_secs(5);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Volume {
    /// Returns when the cluster or the journal has all changes. Later ones wait for the next server. `waits` is told
    /// what takes long. Fails if no such moment comes. The mount then continues.
    pub async fn hand_over(&self, mut waits: impl FnMut(&str)) -> Result<()> {
        let Some(journal) = self.journal.filter(|_| self.resends_requests()) else {
            return Err(Error::new(ErrorKind::Unsupported, "an upgrade needs Linux 6.9 or later: mount again instead"));
        };
        let (began, mut told) = (Instant::now(), String::new());
        while began.elapsed() < HANDOVER_DEADLINE {
            let (obstacle, pause) = match (journal.logs.at_risk().first(), self.outage()) {
                (_, Some(_)) => ("the cluster".to_owned(), POLL_INTERVAL),
                (Some(ino), _) => (format!("a program to close or sync the file with inode {ino}"), POLL_INTERVAL),
                (None, None) if !self.reaches_metadata(journal.logs.inodes()).await? => {
                    ("the cluster".to_owned(), POLL_INTERVAL)
                }
                (None, None) => {
                    let stop_changes = async {
                        let turn = self.changes.write().await;
                        self.client.sync_all_jobs().await.map(|()| turn)
                    };
                    match timeout(PAUSE_MAX, stop_changes).await.ok().transpose()? {
                        Some(turn) if journal.logs.at_risk().is_empty() => {
                            std::mem::forget(turn);
                            return Ok(());
                        }
                        Some(_) => continue,
                        None => ("changes in progress".to_owned(), PAUSE_MAX),
                    }
                }
            };
            if obstacle != told {
                waits(&obstacle);
                told = obstacle;
            }
            sleep(pause).await;
        }
        let minutes = HANDOVER_DEADLINE.as_secs() / 60;
        Err(Error::new(ErrorKind::Timeout, format!("waited {minutes} minutes for {told}")))
    }

    /// The next server answers nothing before it has connected. This one may have missed an outage, or use credentials
    /// that have left the keyring.
    async fn reaches_metadata(&self, changed: Vec<InodeId>) -> Result<bool> {
        match timeout(PAUSE_MAX, self.client.check_reconnect(changed)).await {
            Ok(Err(error)) if !error.kind().is_transient() => Err(error.context("a new server could not connect")),
            answer => Ok(matches!(answer, Ok(Ok(())))),
        }
    }
}
