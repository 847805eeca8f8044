//! [`DamageMonitor`]: detects when a running node reads damaged data. It records the damage for the next start, which
//! quarantines the data and copies everything from the peers.

use crate::disk_reserve::DiskReserve;
use crate::identity::Incarnations;
use crate::kv::KvStore;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::watch;
use torchfs_protocol::blocking::spawn_blocking;
use torchfs_protocol::{Error, ErrorKind};

/// Watches the stores of a node for damage found by reads.
#[derive(Debug)]
pub struct DamageMonitor {
    stores: [watch::Receiver<Option<Error>>; 2],
    incarnations: Arc<Incarnations>,
    directory: PathBuf,
}

impl DamageMonitor {
    /// Monitors the two stores in `directory`.
    pub fn new(stores: &[Arc<dyn KvStore>; 2], incarnations: Arc<Incarnations>, directory: PathBuf) -> Self {
        DamageMonitor { stores: stores.each_ref().map(|store| store.damage()), incarnations, directory }
    }

    /// Returns when a read finds damage.
    pub async fn found(&self) {
        let [mut log, mut state] = self.stores.clone();
        let is_found = tokio::select! {
            found = log.wait_for(Option::is_some) => found.is_ok(),
            found = state.wait_for(Option::is_some) => found.is_ok(),
        };
        if !is_found {
            // A closed store can find no more damage.
            std::future::pending::<()>().await;
        }
    }

    /// Returns the reason why the node ends. That is `error`, unless damage or a full disk caused it.
    pub async fn explain(&self, error: Error) -> Error {
        let Some(damage) = self.stores.iter().find_map(|store| store.borrow().clone()) else {
            let reserve = DiskReserve::new(&self.directory);
            let usage = spawn_blocking(move || reserve.usage()).await;
            let is_full = matches!(usage, Ok(Ok(disk)) if disk.available_bytes == 0);
            return if is_full { error.with_kind(ErrorKind::NoSpace) } else { error };
        };
        let (incarnations, description) = (self.incarnations.clone(), damage.to_string());
        let written = spawn_blocking(move || incarnations.renew_damaged(description)).await;
        if let Ok(Err(error)) = written {
            return error.context(format!("record damage ({damage})"));
        }
        damage.context(format!(
            "data directory {} is damaged; start the node again, and it will copy everything from its peers",
            self.directory.display()
        ))
    }
}
