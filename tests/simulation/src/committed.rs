//! [`CommittedState`]: the newest state that a metadata node has applied. Checks compare the disks with it.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use torchfs_core::layout::Stripe;
use torchfs_core::{InodeId, StripeId};
use torchfs_meta::kv::{END, KeyValue, KvRead};
use torchfs_meta::raft::StateStore;
use torchfs_meta::state;
use torchfs_protocol::meta::{
    DirEntry, FeatureAnswer, FeatureQuery, MetaQuery, QueryReply, SnapshotAnswer, SnapshotInfo, SnapshotQuery,
    Timestamp,
};
use torchfs_protocol::settings::{GET_MANY_MAX, LIST_ENTRIES_MAX};

/// The states of the metadata nodes. An entry that one of them has applied is committed.
#[derive(Debug, Default)]
pub struct CommittedState {
    running: Mutex<BTreeMap<usize, Weak<StateStore>>>,
    /// The newest state of a node that was stopped since, with the index of its last entry.
    saved: Mutex<Option<(u64, Arc<dyn KvRead>)>>,
}

impl CommittedState {
    /// Reads from this state from now on.
    pub fn follow(&self, node: usize, state: &Arc<StateStore>) {
        self.running.lock().insert(node, Arc::downgrade(state));
    }

    /// Saves the present state, because a node will lose some of it.
    pub fn save(&self) {
        let newest = self.newest();
        *self.saved.lock() = newest;
    }

    /// The newest state, with the index of its last entry.
    pub fn newest(&self) -> Option<(u64, Arc<dyn KvRead>)> {
        self.running().into_iter().chain(self.saved.lock().clone()).max_by_key(|(applied, _)| *applied)
    }

    /// The states of running nodes, each with the index of its last entry.
    fn running(&self) -> Vec<(u64, Arc<dyn KvRead>)> {
        let running: Vec<_> = self.running.lock().values().filter_map(Weak::upgrade).collect();
        let view = |state: &Arc<StateStore>| Some((state.applied().ok()??.index, Arc::from(state.view().ok()?)));
        running.iter().filter_map(view).collect()
    }

    /// Whether nodes that have applied the same entries have the same state, byte for byte.
    pub fn are_replicas_equal(&self) -> bool {
        let states: Vec<_> = self.running().iter().map(|(applied, view)| (*applied, dump(&**view))).collect();
        let differ = |(one, other): (&(u64, _), &(u64, _))| one.0 == other.0 && one.1 != other.1;
        !states.iter().zip(states.iter().skip(1)).chain(states.first().zip(states.last())).any(differ)
    }

    /// The stripes that files use.
    pub fn stripes(&self) -> Vec<Stripe> {
        let Some((_, view)) = self.newest() else { return Vec::new() };
        let Ok(end) = state::next_stripe(&*view) else { return Vec::new() };
        let ids: Vec<StripeId> = (0..end.0).map(StripeId).collect();
        ids.chunks(GET_MANY_MAX).flat_map(|ids| records(&*view, ids)).collect()
    }

    /// The stripe with this id, if files use it.
    pub fn stripe(&self, id: StripeId) -> Option<Stripe> {
        let (_, view) = self.newest()?;
        records(&*view, &[id]).pop()
    }

    /// The first page of a directory that is not delegated.
    pub fn entries(&self, ino: InodeId) -> Vec<DirEntry> {
        let Some((_, view)) = self.newest() else { return Vec::new() };
        let list = MetaQuery::List { ino, after: None, limit: LIST_ENTRIES_MAX as u32, extents: false };
        match state::query(&*view, &list) {
            Ok(QueryReply::Listing(listing)) => listing.entries,
            other => panic!("the state does not answer: {other:?}"),
        }
    }

    /// The first page of the snapshots, in all states.
    pub fn snapshots(&self) -> Vec<SnapshotInfo> {
        let Some((_, view)) = self.newest() else { return Vec::new() };
        match state::query_feature(&*view, None, &FeatureQuery::Snapshots(SnapshotQuery::List { after: None })) {
            Ok(FeatureAnswer::Snapshots(SnapshotAnswer::Snapshots(snapshots))) => snapshots,
            other => panic!("the state does not answer: {other:?}"),
        }
    }

    /// Whether inodes without a name, or shards of no file, wait for their deletion.
    pub fn has_garbage(&self) -> bool {
        let never = Timestamp { seconds: u32::MAX.into(), nanos: 0 };
        self.newest().is_none_or(|(_, view)| {
            let orphans = state::orphans(&*view, &[], never, 1).expect("the state answers");
            !orphans.is_empty() || state::garbage_bytes(&*view).expect("the state answers") > 0
        })
    }

    /// The rules that the state violates.
    pub fn inconsistencies(&self) -> Vec<String> {
        let checked = self.newest().map(|(_, view)| state::fsck(&*view));
        checked.map_or_else(Vec::new, |checked| checked.unwrap_or_else(|error| vec![error.to_string()]))
    }
}

/// Everything in a state.
fn dump(view: &dyn KvRead) -> Vec<KeyValue> {
    view.scan(&[], &END, usize::MAX).unwrap_or_default()
}

fn records(view: &dyn KvRead, ids: &[StripeId]) -> Vec<Stripe> {
    match state::query(view, &MetaQuery::StripeRecords(ids.to_vec())) {
        Ok(QueryReply::StripeRecords(records)) => records.into_iter().flatten().collect(),
        other => panic!("the state does not answer: {other:?}"),
    }
}
