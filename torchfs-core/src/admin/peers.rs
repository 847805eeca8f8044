//! [`PeerVersions`]: which release each node and client runs, and which clients are connected.
//!
//! Clients and storage nodes introduce themselves when they connect to a metadata node. This module queries each
//! metadata node for its own release, and takes the list of peers from the leader.

use crate::ids::{MetaId, NodeUuid};
use futures::future::join_all;
use std::collections::BTreeMap;
use torchfs_protocol::meta::Status;
use torchfs_protocol::meta::maintenance::PeerLoad;
use torchfs_protocol::rpc::{ClientAccount, ConnectedClient, Endpoint, PeerList, PeerReport, VERSION, peer_report_of};
use torchfs_protocol::security::{TokenDescription, TokenId};
use torchfs_protocol::text::printable;

/// A client that is connected to the metadata leader, with its token and user.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ListedClient {
    /// Its address, and what it says about itself.
    pub client: ConnectedClient,
    /// The token in its certificate. `None` if it has neither.
    pub token: Option<TokenId>,
    /// The name of that token, if it has one.
    pub token_name: Option<String>,
    /// The name or number of its user, as the client tells it.
    pub user: Option<String>,
}

/// Names a peer in a sentence.
pub(super) fn peer_text(peer: &PeerLoad) -> String {
    printable(format!("{} on {}", peer.program.as_deref().unwrap_or("a storage node"), peer.host).as_bytes())
}

/// What the metadata nodes say about themselves and their peers.
#[derive(Clone, Debug, Default)]
pub(super) struct PeerVersions {
    leader: Option<PeerReport>,
    descriptions: BTreeMap<TokenId, TokenDescription>,
    /// The releases of the metadata nodes that can tell.
    metas: BTreeMap<MetaId, String>,
    stores: BTreeMap<NodeUuid, String>,
}

impl PeerVersions {
    /// Asks all metadata nodes.
    pub async fn find(status: &Status, endpoint: &Endpoint) -> Self {
        let asked = status.metas.iter().filter(|meta| meta.state != "down");
        let asked = asked.map(|meta| async move { (meta.id, peer_report_of(&meta.addr, endpoint).await.ok()) });
        let mut found = Self::default();
        for (id, report) in join_all(asked).await {
            let Some(report) = report else { continue };
            found.metas.insert(id, report.list.version.clone());
            if id == status.leader {
                found.stores = report.list.stores.iter().cloned().collect();
                found.leader = Some(report);
            }
        }
        found
    }

    /// The peers of the leader.
    pub fn clients(&self) -> Option<&PeerList> {
        self.leader.as_ref().map(|report| &report.list)
    }

    /// Whether a client has a token, which may have a name.
    pub fn has_tokens(&self) -> bool {
        self.leader.iter().flat_map(|report| &report.accounts).any(|account| account.token.is_some())
    }

    /// Sets the names of tokens.
    pub fn set_descriptions(&mut self, descriptions: BTreeMap<TokenId, TokenDescription>) {
        self.descriptions = descriptions;
    }

    pub fn token_name(&self, token: Option<TokenId>) -> Option<String> {
        self.descriptions.get(&token?)?.name.clone()
    }

    /// The clients of the leader with their tokens and users.
    pub fn listed_clients(&self) -> Vec<ListedClient> {
        let listed = |(client, account): (&ConnectedClient, &ClientAccount)| ListedClient {
            client: client.clone(),
            token: account.token,
            token_name: self.token_name(account.token),
            user: account.user.clone(),
        };
        self.leader.iter().flat_map(|report| report.list.clients.iter().zip(&report.accounts)).map(listed).collect()
    }

    /// The release of a metadata node.
    pub fn meta_version(&self, id: MetaId) -> Option<&str> {
        self.metas.get(&id).map(String::as_str)
    }

    /// The release of a storage node.
    pub fn store_version(&self, uuid: NodeUuid) -> Option<&str> {
        self.stores.get(&uuid).map(String::as_str)
    }

    /// A warning if nodes or clients run different releases.
    pub fn warning(&self) -> Option<String> {
        let clients = self.clients().into_iter().flat_map(|list| &list.clients).map(|client| &client.info.version);
        let all = self.metas.values().chain(self.stores.values()).chain(clients);
        let mut counts = BTreeMap::<&str, u64>::from([(VERSION, 0)]);
        all.for_each(|version| *counts.entry(version).or_default() += 1);
        counts.retain(|_, count| *count > 0);
        let each: Vec<String> =
            counts.iter().map(|(version, count)| format!("{} ({count})", printable(version.as_bytes()))).collect();
        (counts.len() > 1).then(|| format!("different releases run: {}", each.join(", ")))
    }
}
