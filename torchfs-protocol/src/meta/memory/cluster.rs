//! Storage nodes, allocation of stripes, and the state of the cluster.

use super::{DELETE_MAX, NamespaceModel, StripeState, fail};
use crate::error::{ErrorKind, Result};
use crate::ids::{InodeId, MapVersion, MetaId, NodeId, NodeUuid, ShardId, StripeId};
use crate::layout::Profile;
use crate::meta::{
    Allocate, Allocation, Attr, ClusterMap, FileKind, FsStat, Health, Heartbeat, HeartbeatReply, MetaStatus,
    NodeRecord, NodeState, OpReply, Redundancy, Status, StorageHealth, StoreStatus, StripeCondition, taken_over,
};
use crate::placement::FailureDomain;
use crate::settings::GARBAGE_GRACE;

impl NamespaceModel {
    pub(super) fn register(
        &mut self,
        uuid: NodeUuid,
        addr: &str,
        domain: &FailureDomain,
        capacity_bytes: u64,
    ) -> Result<OpReply> {
        if addr.is_empty() || addr.len() > 260 {
            return fail(ErrorKind::InvalidInput, format!("an address of {} bytes; give host:port", addr.len()));
        }
        if domain.to_string().parse::<FailureDomain>()? != *domain {
            return fail(ErrorKind::InvalidInput, format!("'{domain}' is not a failure domain"));
        }
        if self.removed_nodes.contains(&uuid) {
            return fail(ErrorKind::Exists, "the node was removed");
        }
        let known = self.nodes.iter().find(|record| record.uuid == uuid).cloned();
        let id = known.as_ref().map_or(NodeId(self.next_node), |record| record.id);
        self.next_node = self.next_node.max(id.0 + 1);
        let draining =
            self.draining.contains(&id) || known.as_ref().is_some_and(|record| record.state == NodeState::Draining);
        let state = if draining { NodeState::Draining } else { NodeState::Up };
        let record = NodeRecord { id, uuid, addr: addr.to_owned(), domain: domain.clone(), capacity_bytes, state };
        for other in &mut self.nodes {
            if other.uuid != uuid && other.addr == addr && other.state != NodeState::Down {
                other.state = NodeState::Down;
                self.map_version += 1;
            }
        }
        if known.as_ref() != Some(&record) {
            self.nodes.retain(|other| other.id != id);
            self.nodes.push(record);
            self.nodes.sort_by_key(|record| record.id);
            self.map_version += 1;
        }
        Ok(OpReply::Registered { node: id, cluster: self.cluster })
    }

    pub(super) fn set_draining(&mut self, node: NodeId, is_draining: bool) -> Result<()> {
        let Some(record) = self.nodes.iter_mut().find(|record| record.id == node) else {
            return fail(ErrorKind::NotFound, format!("there is no storage node {node}"));
        };
        let state = if is_draining { NodeState::Draining } else { NodeState::Up };
        if record.state != NodeState::Down && record.state != state {
            record.state = state;
            self.map_version += 1;
        }
        if is_draining {
            self.draining.insert(node);
        } else {
            self.draining.remove(&node);
        }
        Ok(())
    }

    pub(super) fn set_removal(&mut self, node: NodeId, has_begun: bool) -> Result<()> {
        let Some(record) = self.nodes.iter().find(|record| record.id == node) else {
            return fail(ErrorKind::NotFound, format!("there is no storage node {node}"));
        };
        if record.state != NodeState::Down {
            return fail(ErrorKind::InvalidInput, format!("storage node {node} is up"));
        }
        if has_begun {
            self.removed_nodes.insert(record.uuid);
        } else {
            self.removed_nodes.remove(&record.uuid);
        }
        Ok(())
    }

    pub(super) fn remove_node(&mut self, node: NodeId) -> Result<()> {
        let uuid = self.forget_node(node)?;
        self.removed_nodes.insert(uuid);
        Ok(())
    }

    pub(super) fn forget_node(&mut self, node: NodeId) -> Result<NodeUuid> {
        let Some(at) = self.nodes.iter().position(|record| record.id == node) else {
            return fail(ErrorKind::NotFound, format!("there is no storage node {node}"));
        };
        if self.nodes[at].state != NodeState::Down {
            return fail(ErrorKind::InvalidInput, format!("storage node {node} is up"));
        }
        if self.stripes.values().any(|known| known.stripe.nodes.contains(&Some(node))) {
            return fail(ErrorKind::Conflict, format!("storage node {node} has shards"));
        }
        self.map_version += 1;
        self.draining.remove(&node);
        Ok(self.nodes.remove(at).uuid)
    }

    pub(super) fn drop_shards(&mut self, shards: &[ShardId]) {
        for shard in shards {
            let index = usize::from(shard.index);
            let Some(known) = self.stripes.get_mut(&shard.stripe) else { continue };
            let is_placed = known.stripe.nodes.get(index).is_some_and(Option::is_some);
            let is_good = |index: usize| !known.bad.contains(&index);
            if is_placed && known.garbage_since.is_none() && !Redundancy::is_lost_without(&known.stripe, index, is_good)
            {
                known.stripe.nodes[index] = None;
                known.bad.remove(&index);
            }
        }
    }

    pub(super) fn set_node_state(&mut self, node: NodeId, state: NodeState) -> Result<()> {
        let Some(record) = self.nodes.iter_mut().find(|record| record.id == node) else {
            return fail(ErrorKind::NotFound, format!("there is no storage node {node}"));
        };
        if state != NodeState::Down && self.removed_nodes.contains(&record.uuid) {
            return fail(ErrorKind::Exists, format!("storage node {node} was removed"));
        }
        let is_kept_out = state == NodeState::Up && self.draining.contains(&node);
        let state = if is_kept_out { NodeState::Draining } else { state };
        if record.state != state {
            record.state = state;
            self.map_version += 1;
        }
        Ok(())
    }

    pub(super) fn reserve(&mut self, count: u32) -> Result<StripeId> {
        let first = StripeId(self.next_stripe);
        self.next_stripe += u64::from(count);
        Ok(first)
    }

    pub(super) fn allocate(&mut self, request: &Allocate) -> Result<Vec<Allocation>> {
        request.profile.checked()?;
        let up = self.nodes.iter().filter(|record| record.state == NodeState::Up).map(|record| record.id);
        // Nodes that recently failed the writer come last.
        let (avoid, mut good): (Vec<_>, Vec<_>) = up.partition(|node| request.avoid.contains(node));
        if good.is_empty() && avoid.is_empty() {
            return fail(ErrorKind::Unavailable, "no storage node is up");
        }
        let first = self.reserve(request.stripes)?.0;
        let stripes = (first..self.next_stripe).map(|stripe| {
            let turn = (stripe % good.len().max(1) as u64) as usize;
            good.sort_unstable();
            good.rotate_left(turn);
            Allocation { stripe: StripeId(stripe), nodes: good.iter().chain(&avoid).copied().collect() }
        });
        Ok(stripes.collect())
    }

    pub(super) fn heartbeat(&mut self, beat: &Heartbeat) -> Result<HeartbeatReply> {
        let registered = self.nodes.iter().find(|record| record.id == beat.node && record.uuid == beat.uuid);
        let Some(record) = registered else {
            return fail(ErrorKind::NotFound, format!("storage node {} is not registered", beat.node));
        };
        if record.addr != beat.addr {
            return Err(taken_over(record, &beat.addr));
        }
        if record.state == NodeState::Down {
            self.set_node_state(beat.node, NodeState::Up)?;
        }
        self.loads.insert(beat.node, beat.load);
        self.deleted(&beat.deleted)?;
        self.mark_bad(&beat.damaged)?;
        let (map, delete) = (MapVersion(self.map_version), self.garbage_on(beat.node));
        Ok(HeartbeatReply { map, delete, low_watermark: self.low_watermark })
    }

    /// Shards on a node whose stripes have been garbage for the grace period.
    fn garbage_on(&self, node: NodeId) -> Vec<ShardId> {
        let before = self.now.minus(GARBAGE_GRACE);
        let old = self.stripes.values().filter(|known| known.garbage_since.is_some_and(|since| since < before));
        let shards = old.flat_map(|known| {
            let on_node = move |index: &usize| known.stripe.nodes[*index] == Some(node);
            (0..known.stripe.nodes.len()).filter(on_node).map(|index| known.stripe.shard(index))
        });
        shards.take(DELETE_MAX).collect()
    }

    pub(super) fn map(&self) -> ClusterMap {
        ClusterMap { cluster: self.cluster, version: MapVersion(self.map_version), nodes: self.nodes.clone() }
    }

    fn named(&self) -> impl Iterator<Item = Attr> + '_ {
        self.inodes.keys().filter_map(|ino| self.attr(*ino).ok()).filter(|attr| attr.nlink > 0)
    }

    pub(super) fn fs_stat(&self) -> FsStat {
        let usable = || self.nodes.iter().filter(|record| record.state != NodeState::Down);
        let load = |record: &NodeRecord| self.loads.get(&record.id);
        let capacity = |record: &NodeRecord| load(record).map_or(record.capacity_bytes, |load| load.capacity_bytes);
        let used = |record: &NodeRecord| load(record).map_or(0, |load| load.used_bytes);
        FsStat {
            capacity_bytes: usable().fold(0, |sum: u64, record| sum.saturating_add(capacity(record))),
            used_bytes: usable().fold(0, |sum: u64, record| sum.saturating_add(used(record))),
            inodes: self.named().count() as u64,
            profile: self.inodes.get(&InodeId::ROOT).and_then(|root| root.profile),
        }
    }

    pub(super) fn status(&self) -> Status {
        let files = || self.named().filter(|attr| attr.kind == FileKind::File);
        let in_use = self.in_use();
        let live = || self.stripes.values().filter(|known| in_use.contains(&known.stripe.id));
        let deleted = self.stripes.values().filter(|known| !in_use.contains(&known.stripe.id));
        let bytes: u128 = files().map(|attr| u128::from(attr.size)).sum();
        let load = |id| self.loads.get(&id).copied();
        let store = |record: &NodeRecord| StoreStatus { record: record.clone(), load: load(record.id) };
        Status {
            cluster: self.cluster,
            leader: MetaId(1),
            metas: vec![MetaStatus { id: MetaId(1), addr: String::new(), state: "leader".to_owned() }],
            stores: self.nodes.iter().map(store).collect(),
            files: files().count() as u64,
            bytes: u64::try_from(bytes).unwrap_or(u64::MAX),
            stored_bytes: live().map(stored_bytes).sum(),
            stripes: live().count() as u64,
            degraded_stripes: live().filter(|known| self.redundancy(known).condition != StripeCondition::Whole).count()
                as u64,
            bad_shards: live().map(|known| known.bad.len() as u64).sum(),
            map: MapVersion(self.map_version),
            deleted_bytes: deleted.map(stored_bytes).sum(),
        }
    }

    pub(super) fn is_up(&self, node: NodeId) -> bool {
        self.nodes.iter().any(|record| record.id == node && record.state != NodeState::Down)
    }

    fn redundancy(&self, known: &StripeState) -> Redundancy {
        let is_replaced = |node| self.nodes.iter().any(|record| record.id == node && record.is_replaced(&self.nodes));
        let is_good = |index: usize| !known.bad.contains(&index) && !known.stripe.nodes[index].is_some_and(is_replaced);
        Redundancy::of(&known.stripe, is_good, |node| self.is_up(node))
    }

    pub(super) fn condition(&self, stripe: StripeId) -> StripeCondition {
        match self.stripes.get(&stripe) {
            Some(StripeState { garbage_since: Some(_), .. }) => StripeCondition::Deleted,
            Some(known) => self.redundancy(known).condition,
            None if stripe < self.low_watermark || self.forgotten.contains(&stripe) => StripeCondition::Deleted,
            None => StripeCondition::Uncommitted,
        }
    }

    pub(super) fn health(&self) -> Health {
        let profile = self.inodes.get(&InodeId::ROOT).and_then(|root| root.profile).unwrap_or(Profile::DEFAULT);
        let in_use = self.in_use();
        let mut storage = StorageHealth::whole(profile.parity);
        let live = self.stripes.values().filter(|known| in_use.contains(&known.stripe.id));
        live.for_each(|known| storage.add(self.redundancy(known)));
        Health { status: self.status(), profile, storage, metas: Vec::new() }
    }
}

fn stored_bytes(known: &StripeState) -> u64 {
    let placed = (0..known.stripe.nodes.len()).filter(|&index| known.stripe.nodes[index].is_some());
    placed.map(|index| known.stripe.shape.shard_len(index) as u64).sum()
}
