//! Learns the addresses of metadata nodes that are added while a process runs, and saves them for its next start.
//!
//! The process finds the cluster as long as it knows one member. So it asks more often than members can be replaced.

use super::{MetaClient, NodeConnection, PROBE_DEADLINE};
use crate::blocking::blocking;
use crate::error::Result;
use crate::meta::{FORMAT_LEVEL_MEMBERS, MembersReply, MembersRequest, MetaMember, MetaStore};
use crate::rpc::{Introduction, Service};
use crate::security::SavedAddrs;
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

/// Time between two requests of a process that follows the members.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);

/// How long the start of a process waits for the members.
const FIRST_DEADLINE: Duration = Duration::from_secs(1);

/// Maximum time between two requests of a storage node, and between two attempts to save unchanged members.
const INTERVAL_MAX: Duration = Duration::from_secs(60);

/// What a client knows about its requests for the members.
#[derive(Debug, Default)]
pub(super) struct MemberQuery {
    last: Mutex<Option<Instant>>,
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
    /// Learns the metadata nodes and saves their addresses: now, and every second until the result is dropped.
    pub async fn follow_members(self: &Arc<Self>, saved: SavedAddrs) -> AbortOnDropHandle<()> {
        let mut follower = MemberFollower { client: self.clone(), saved, members: Vec::new(), retry: None };
        if let Ok(Some(members)) = timeout(FIRST_DEADLINE, self.learn_members()).await {
            follower.note(members).await;
        }
        AbortOnDropHandle::new(tokio::spawn(async move {
            loop {
                sleep(FOLLOW_INTERVAL).await;
                match follower.client.learn_members().await {
                    Some(members) => follower.note(members).await,
                    None => follower.use_saved().await,
                }
            }
        }))
    }

    /// The addresses at which this client looks for metadata nodes, the last one that answered first.
    #[must_use]
    pub fn addrs(&self) -> Vec<String> {
        let nodes = self.nodes.lock();
        let (before, from) = nodes.all.split_at(nodes.next);
        from.iter().chain(before).map(|node| node.addr().to_owned()).collect()
    }

    /// Asks for the metadata nodes once a minute, unless [`MetaClient::follow_members`] does.
    pub(super) async fn update_addrs(&self) {
        let is_due = self.member_query.last.lock().is_none_or(|at| at.elapsed() >= INTERVAL_MAX);
        if is_due {
            timeout(PROBE_DEADLINE, self.learn_members()).await.ok();
        }
    }

    /// Asks the leader for the metadata nodes. Known addresses stay, because they may be other names of the same nodes.
    fn learn_members(&self) -> BoxFuture<'_, Option<Vec<MetaMember>>> {
        Box::pin(async move {
            *self.member_query.last.lock() = Some(Instant::now());
            if !self.supports_members().await {
                return None;
            }
            let Ok(MembersReply::Members { members, .. }) = self.change_members(MembersRequest::List).await else {
                return None;
            };
            members.iter().for_each(|member| drop(self.node_at(member.status.addr.clone())));
            Some(members)
        })
    }

    /// Nodes of earlier releases close the connection after a request that they do not know.
    async fn supports_members(&self) -> bool {
        self.knows_format_level(FORMAT_LEVEL_MEMBERS)
            || matches!(self.probe_format_level(&self.target(), PROBE_DEADLINE).await, Ok(FORMAT_LEVEL_MEMBERS..))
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
