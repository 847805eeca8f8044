//! Learns the addresses of metadata nodes that are added while a process runs, and saves them for its next start.
//!
//! The process finds the cluster as long as it knows one member. It asks once a minute, and after a failure. One that
//! sends watches or heartbeats anyway asks more often than a script can replace members.

use super::{MetaClient, NodeConnection, PROBE_DEADLINE};
use crate::blocking::blocking;
use crate::error::Result;
use crate::meta::{MembersReply, MembersRequest, MetaMember, MetaStore};
use crate::rpc::{Introduction, Service};
use crate::security::SavedAddrs;
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

/// Minimum time between two requests of a process that follows the members.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);

/// How long the start of a process waits for the members.
const FIRST_DEADLINE: Duration = Duration::from_secs(1);

/// Maximum time between two requests, and between two attempts to save unchanged members.
const INTERVAL_MAX: Duration = Duration::from_secs(60);

/// A request is due after this many watches or heartbeats.
const PERIODIC_REQUESTS_MAX: u32 = 2;

/// What a client knows about its requests for the members.
#[derive(Debug, Default)]
pub(super) struct MemberQuery {
    last: Mutex<Option<Instant>>,
    /// Watches and heartbeats since the last request.
    periodic_requests: AtomicU32,
    has_failed: AtomicBool,
}

impl MemberQuery {
    pub(super) fn note_periodic_request(&self) {
        self.periodic_requests.fetch_add(1, Relaxed);
    }

    /// A node has not answered, or leads no longer.
    pub(super) fn note_failure(&self) {
        self.has_failed.store(true, Relaxed);
    }

    fn is_outdated(&self) -> bool {
        self.last.lock().is_none_or(|at| at.elapsed() >= INTERVAL_MAX)
    }

    fn is_due(&self) -> bool {
        self.is_outdated()
            || self.has_failed.load(Relaxed)
            || self.periodic_requests.load(Relaxed) >= PERIODIC_REQUESTS_MAX
    }

    fn note_sent(&self) {
        *self.last.lock() = Some(Instant::now());
        self.periodic_requests.store(0, Relaxed);
        self.has_failed.store(false, Relaxed);
    }
}

/// Saves the members when they change.
#[derive(Debug)]
struct MemberFollower {
    client: Arc<MetaClient>,
    saved: SavedAddrs,
    /// The address and the state of each member at the last attempt to save them.
    members: Vec<(String, String)>,
    /// When the attempt is repeated, and the pause before that. `None` if the saved addresses are the members.
    retry: Option<(Instant, Duration)>,
}

impl MetaClient {
    /// Learns the metadata nodes and saves their addresses: now, and from time to time until the result is dropped.
    pub async fn follow_members(self: &Arc<Self>, saved: SavedAddrs) -> AbortOnDropHandle<()> {
        let mut follower = MemberFollower { client: self.clone(), saved, members: Vec::new(), retry: None };
        if let Ok(Some(members)) = timeout(FIRST_DEADLINE, self.learn_members()).await {
            follower.note(members).await;
        } else {
            self.member_query.note_failure();
        }
        AbortOnDropHandle::new(tokio::spawn(async move {
            loop {
                sleep(FOLLOW_INTERVAL).await;
                if !follower.client.member_query.is_due() {
                    continue;
                }
                match follower.client.learn_members().await {
                    Some(members) => follower.note(members).await,
                    None => {
                        follower.client.member_query.note_failure();
                        follower.use_saved().await;
                    }
                }
            }
        }))
    }

    /// The addresses at which this client looks for metadata nodes, the last one that answered first.
    pub fn addrs(&self) -> Vec<String> {
        let nodes = self.nodes.lock();
        let (before, from) = nodes.all.split_at(nodes.next);
        from.iter().chain(before).map(|node| node.addr().to_owned()).collect()
    }

    /// Asks for the metadata nodes once a minute, unless [`MetaClient::follow_members`] does.
    pub(super) async fn update_addrs(&self) {
        if self.member_query.is_outdated() {
            timeout(PROBE_DEADLINE, self.learn_members()).await.ok();
        }
    }

    /// Asks the leader for the metadata nodes. Known addresses stay, because they may be other names of the same nodes.
    fn learn_members(&self) -> BoxFuture<'_, Option<Vec<MetaMember>>> {
        Box::pin(async move {
            self.member_query.note_sent();
            let Ok(MembersReply::Members { members, .. }) = self.change_members(MembersRequest::List).await else {
                return None;
            };
            members.iter().for_each(|member| drop(self.node_at(member.status.addr.clone())));
            Some(members)
        })
    }

    /// Whether a metadata node of this cluster answers at an address.
    async fn answers_at(&self, addr: &str) -> bool {
        let endpoint = self.endpoint().introducing(None::<Introduction>);
        let node = NodeConnection::new(addr.to_owned(), Service::Meta, endpoint);
        matches!(timeout(PROBE_DEADLINE, node.connect()).await, Ok(Ok(Some(_))))
    }
}

impl MemberFollower {
    fn note(&mut self, members: Vec<MetaMember>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let members: Vec<_> = members.into_iter().map(|member| (member.status.addr, member.status.state)).collect();
            let pause = match self.retry {
                _ if members != self.members => FOLLOW_INTERVAL,
                Some((at, pause)) if at <= Instant::now() => (pause * 2).min(INTERVAL_MAX),
                _ => return,
            };
            self.members = members;
            let is_done = self.save().await.unwrap_or_else(|error| {
                // Commands do not show this, because their credentials may be read-only on purpose.
                tracing::info!("cannot save the addresses of the metadata nodes: {error}");
                false
            });
            self.retry = (!is_done).then(|| (Instant::now() + pause, pause));
        })
    }

    /// Returns whether the saved addresses were those of the members already.
    async fn save(&self) -> Result<bool> {
        let members: Vec<String> = self.members.iter().map(|(addr, _)| addr.clone()).collect();
        let (saved, expected) = (self.saved.clone(), members.clone());
        let Some(doubtful) = blocking(move || saved.differences(&expected)).await? else { return Ok(true) };
        let probes = doubtful.into_iter().map(|addr| async { self.client.answers_at(&addr).await.then_some(addr) });
        let answering: BTreeSet<String> = join_all(probes).await.into_iter().flatten().collect();
        let saved = self.saved.clone();
        blocking(move || saved.revise(&members, &answering)).await.map(|()| false)
    }

    /// Tries the addresses that other processes have saved, such as `torchfs connect` after a restore.
    async fn use_saved(&self) {
        let saved = self.saved.clone();
        let addrs = blocking(move || saved.present()).await.unwrap_or_default();
        addrs.into_iter().for_each(|addr| drop(self.client.node_at(addr)));
    }
}
