//! [`PeerLevels`]: excludes metadata nodes from Raft if their release does not support the active format level.
//!
//! Such a node was downgraded after the level was raised. It would apply entries differently from its peers, and cannot
//! know this. Therefore the peers refuse its messages and send it no entries.

use super::StateStore;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::Notify;
use torchfs_protocol::{Error, ErrorKind, MetaId, Result};

/// The format level that a peer reported.
#[derive(Clone, Copy, Debug)]
struct ReportedLevel {
    /// The start id of the process that reported it. The next process may run another release.
    start: u128,
    /// The highest format level that its release supports.
    level: u32,
}

/// The format levels that the peers support.
#[derive(Debug)]
pub(super) struct PeerLevels {
    state: Arc<StateStore>,
    reported: Mutex<BTreeMap<MetaId, ReportedLevel>>,
    missing: Notify,
}

impl PeerLevels {
    /// Creates an empty table. `state` has the active level.
    pub(super) fn new(state: Arc<StateStore>) -> Self {
        PeerLevels { state, reported: Mutex::default(), missing: Notify::new() }
    }

    /// Records the reported level of a peer's process.
    pub(super) fn note(&self, peer: MetaId, start: u128, level: u32) {
        let mut reported = self.reported.lock();
        reported.insert(peer, ReportedLevel { start, level });
    }

    /// Returns when a message was refused because its peer has not reported a sufficient level.
    pub(super) async fn missing(&self) {
        self.missing.notified().await;
    }

    /// Checks that a process of a peer supports the active level. A new node has level 1, which needs no report.
    /// Fails with [`ErrorKind::Unavailable`] until the peer reports a sufficient level.
    pub(super) fn check(&self, peer: MetaId, start: u128) -> Result<()> {
        let active = self.state.format_level();
        let reported = self.reported.lock().get(&peer).copied();
        if active == 1 || reported.is_some_and(|reported| reported.start == start && reported.level >= active) {
            return Ok(());
        }
        self.missing.notify_one();
        let message = format!(
            "metadata node {peer} has not reported that it supports format level {active}: it needs torchfs {} or \
             later, without a lower --format-level",
            env!("CARGO_PKG_VERSION")
        );
        Err(Error::new(ErrorKind::Unavailable, message))
    }
}
