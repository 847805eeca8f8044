//! The releases of all nodes, and the connected clients.

use crate::ids::{MetaId, NodeUuid};
use crate::meta::Status;
use crate::rpc::{Endpoint, PeerList, VERSION, peers_of};
use crate::text::printable;
use futures::future::join_all;
use std::collections::BTreeMap;

/// What the metadata nodes say about themselves and their peers.
#[derive(Clone, Debug, Default)]
pub(super) struct PeerVersions {
    leader: Option<PeerList>,
    /// The releases of the metadata nodes that can tell.
    metas: BTreeMap<MetaId, String>,
    stores: BTreeMap<NodeUuid, String>,
}

impl PeerVersions {
    /// Asks all metadata nodes.
    pub async fn find(status: &Status, endpoint: &Endpoint) -> Self {
        let asked = status.metas.iter().filter(|meta| meta.state != "down");
        let asked = asked.map(|meta| async move { (meta.id, peers_of(&meta.addr, endpoint).await.ok().flatten()) });
        let mut found = Self::default();
        for (id, list) in join_all(asked).await {
            let Some(list) = list else { continue };
            found.metas.insert(id, list.version.clone());
            if id == status.leader {
                found.stores = list.stores.iter().cloned().collect();
                found.leader = Some(list);
            }
        }
        found
    }

    /// The peers of the leader.
    pub fn clients(&self) -> Option<&PeerList> {
        self.leader.as_ref()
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
        let clients = self.leader.iter().flat_map(|list| &list.clients).map(|client| &client.info.version);
        let all = self.metas.values().chain(self.stores.values()).chain(clients);
        let mut counts = BTreeMap::<&str, u64>::from([(VERSION, 0)]);
        all.for_each(|version| *counts.entry(version).or_default() += 1);
        counts.retain(|_, count| *count > 0);
        let each: Vec<String> =
            counts.iter().map(|(version, count)| format!("{} ({count})", printable(version.as_bytes()))).collect();
        (counts.len() > 1).then(|| format!("different releases run: {}", each.join(", ")))
    }
}
