//! Clients without write-back race for the last room of a quota. No committed state may pass it.

use super::{CountedEvent, ScenarioState, connect_client};
use futures::future::join_all;
use rand::RngExt;
use std::ops::Range;
use std::time::Duration;
use tokio::time::sleep;
use torchfs_core::{Client, Result};
use torchfs_protocol::IfFound;
use torchfs_protocol::meta::Quota;

/// The directory with the quota.
pub const LIMITED: &str = "/limited";

/// Files of average size reach both limits together.
const LIMIT_FILES: u64 = 5;
const LIMIT_BYTES: u64 = 5_000;
const FILE_BYTES: Range<usize> = 1..2_000;

/// Number of names for files. Some writes replace a file.
const FILE_NAMES: u32 = 12;

const RACERS: usize = 3;

/// Pause after a race.
const PAUSE_MS: Range<u64> = 0..600;

/// Creates the directory. Fails until the cluster has its format level and its totals.
pub async fn prepare(state: &ScenarioState, client: &Client) -> Result<()> {
    let directory = client.mkdir_all(LIMITED).await?;
    client.set_quota(LIMITED, Quota::new(Some(LIMIT_BYTES), Some(LIMIT_FILES))).await?;
    state.limited.set(Some(directory.ino));
    Ok(())
}

/// Lets all clients write at once, and removes a file, until the rounds are over.
/// Fails with the first error that neither the quota nor an outage explains.
pub async fn race(state: &ScenarioState) -> Result<()> {
    let (clients, mut rng) = (join_all((0..RACERS).map(|_| connect_client())).await, state.rng(2));
    while !state.are_rounds_over.get() {
        let mut writes = Vec::new();
        for client in &clients {
            let path = format!("{LIMITED}/{}", rng.random_range(0..FILE_NAMES));
            writes.push(Box::pin(client.write_file(path, vec![1_u8; rng.random_range(FILE_BYTES)])));
        }
        for error in join_all(writes).await.into_iter().filter_map(Result::err) {
            if error.is_over_quota() {
                state.count(CountedEvent::QuotaRefusal);
            } else if !error.kind().is_transient() {
                return Err(error);
            }
        }
        Box::pin(clients[0].unlink(format!("{LIMITED}/{}", rng.random_range(0..FILE_NAMES)))).await.if_found()?;
        sleep(Duration::from_millis(rng.random_range(PAUSE_MS))).await;
    }
    state.limited.set(None);
    Ok(())
}

/// Adds up the committed files. It does not trust the totals of the directory.
pub fn check(state: &ScenarioState) {
    let Some(directory) = state.limited.get() else { return };
    let entries = state.machines.committed.entries(directory);
    let bytes: u64 = entries.iter().map(|entry| entry.attr.size).sum();
    if entries.len() as u64 > LIMIT_FILES || bytes > LIMIT_BYTES {
        state.machines.violation(format!("{} files with {bytes} bytes have passed the quota", entries.len()));
        state.limited.set(None);
    }
}
