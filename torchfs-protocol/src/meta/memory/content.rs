//! Content and stripes.

use super::{Inode, NamespaceModel, StripeState, fail};
use crate::error::{ErrorKind, Result};
use crate::ids::{InodeId, NodeId, ShardId, StripeId, Version};
use crate::integrity::ShardHash;
use crate::layout::{Extent, Stripe};
use crate::meta::moves::{SafetyCheck, StripeSafety};
use crate::meta::{
    Attr, Content, ContentChange, FileKind, NodeShard, OriginObjectId, QueryReply, Redundancy, SetTime,
    StripeCondition, StripeUsage, Timestamp,
};
use crate::settings::FILE_BYTES_MAX;
use std::collections::{BTreeMap, BTreeSet};

/// Checks what is visible from the change alone.
pub(super) fn check(change: &ContentChange) -> Result<()> {
    check_time(change.mtime)?;
    let limit = u128::from(FILE_BYTES_MAX);
    let ends = || change.extents.iter().map(|extent| u128::from(extent.offset) + u128::from(extent.len));
    if u128::from(change.size_min) > limit {
        return fail(ErrorKind::FileTooLarge, "the file would be too large");
    }
    for (extent, before) in change.extents.iter().zip([0].into_iter().chain(ends())) {
        if u128::from(extent.offset) + u128::from(extent.len) > limit {
            return fail(ErrorKind::FileTooLarge, "the file would be too large");
        }
        if extent.len == 0 || u128::from(extent.offset) < before {
            return fail(ErrorKind::InvalidInput, format!("{extent:?} is empty or not in order"));
        }
    }
    if change.holes.iter().any(|(offset, len)| offset.checked_add(*len).is_none()) {
        return fail(ErrorKind::InvalidInput, "impossible hole");
    }
    change.stripes.iter().try_for_each(check_stripe)
}

fn check_stripe(stripe: &Stripe) -> Result<()> {
    let shape = stripe.shape.checked()?;
    let stored: BTreeSet<usize> = shape.stored_shards().collect();
    let placed: BTreeSet<usize> = (0..stripe.nodes.len()).filter(|&index| stripe.nodes[index].is_some()).collect();
    let data = stored.iter().filter(|&&index| index < usize::from(shape.profile.data)).count();
    if stripe.nodes.len() != shape.profile.shards() || !placed.is_subset(&stored) || placed.len() < data {
        return fail(ErrorKind::InvalidInput, format!("impossible stripe {stripe:?}"));
    }
    Ok(())
}

impl NamespaceModel {
    /// Checks what depends on the state.
    pub(super) fn check_content(&self, change: &ContentChange) -> Result<()> {
        for stripe in &change.stripes {
            if change.stripes.iter().any(|other| other.id == stripe.id && other != stripe) {
                return fail(ErrorKind::InvalidInput, format!("stripe {} is given twice and differently", stripe.id));
            }
        }
        let new_object = self.new_object.map(OriginObjectId::stripe);
        for extent in change.extents.iter().filter(|extent| Some(extent.stripe) != new_object) {
            let given = change.stripes.iter().find(|stripe| stripe.id == extent.stripe);
            let stripe = self.check_named(extent.stripe, given)?;
            if u64::from(extent.stripe_offset) + u64::from(extent.len) > u64::from(stripe.shape.data_bytes) {
                return fail(ErrorKind::InvalidInput, format!("{extent:?} reaches past its stripe"));
            }
        }
        let named = |stripe: &Stripe| change.extents.iter().any(|extent| extent.stripe == stripe.id);
        if !change.stripes.iter().all(named) {
            return fail(ErrorKind::InvalidInput, "a stripe is given and no extent names it");
        }
        Ok(())
    }

    fn check_named<'a>(&'a self, id: StripeId, given: Option<&'a Stripe>) -> Result<&'a Stripe> {
        match (self.stripes.get(&id), given) {
            (Some(StripeState { garbage_since: Some(_), .. }), _) => {
                fail(ErrorKind::Stale, format!("stripe {id} is garbage"))
            }
            (Some(known), Some(given)) if !known.stripe.has_content_of(given) => {
                fail(ErrorKind::InvalidInput, format!("stripe {id} was committed differently"))
            }
            (Some(known), _) => Ok(&known.stripe),
            (None, _) if id < self.low_watermark || self.forgotten.contains(&id) => {
                fail(ErrorKind::Stale, format!("stripe {id} was given up or deleted"))
            }
            (None, Some(given)) if id.0 < self.next_stripe => {
                if given.nodes.iter().flatten().any(|node| node.0 == 0 || node.0 >= self.next_node) {
                    return fail(ErrorKind::InvalidInput, format!("stripe {id} is on a node that is not known"));
                }
                match Redundancy::of(&self.without_removed_nodes(given), |_| true, |_| true).condition {
                    StripeCondition::Lost => fail(ErrorKind::Stale, format!("stripe {id} was lost with removed nodes")),
                    _ => Ok(given),
                }
            }
            (None, _) => fail(ErrorKind::InvalidInput, format!("stripe {id} was never handed out or is not given")),
        }
    }

    fn without_removed_nodes(&self, stripe: &Stripe) -> Stripe {
        let is_known = |node: &NodeId| self.nodes.iter().any(|record| record.id == *node);
        let nodes = stripe.nodes.iter().map(|place| place.filter(is_known)).collect();
        Stripe { nodes, ..stripe.clone() }
    }

    /// Commits a change if the file has the expected version.
    pub(super) fn commit(&mut self, ino: InodeId, version: Option<Version>, change: &ContentChange) -> Result<Attr> {
        check(change)?;
        self.require_file(ino)?;
        self.locks.get(&ino).map_or(Ok(()), |locks| locks.check_client(self.client))?;
        let current = self.inode(ino)?.version;
        if version.is_some_and(|version| version != current) {
            return fail(ErrorKind::Stale, format!("inode {ino} has version {current} by now"));
        }
        self.check_content(change)?;
        if version.is_none() || !self.is_move(ino, change)? {
            self.keep_replaced(ino, change)?;
        }
        if super::versions::bytes_in(self.inode(ino)?) == 0 {
            self.drop_version(ino);
        }
        self.drop_content_attributes(ino)?;
        self.change_content(ino, change)?;
        self.attr(ino)
    }

    /// Replaces extents without a change of the attributes.
    pub(super) fn move_extents(
        &mut self,
        ino: InodeId,
        version: Version,
        change: &ContentChange,
        check_safety: SafetyCheck,
    ) -> Result<()> {
        check(change)?;
        self.require_file(ino)?;
        let inode = self.inode(ino)?;
        if version != inode.version {
            return fail(ErrorKind::Stale, format!("inode {ino} has version {} by now", inode.version));
        }
        self.check_content(change)?;
        let has_data =
            |new: &Extent| inode.extents.within(new.offset..new.end()).map(|old| old.len).sum::<u32>() == new.len;
        let removes = change.keep_bytes.is_some() || !change.holes.is_empty();
        if removes || change.size_min > inode.size || !change.extents.iter().all(has_data) {
            return fail(
                ErrorKind::InvalidInput,
                format!("a move must not change the size or the holes of inode {ino}"),
            );
        }
        for new in &change.extents {
            let Some(target) = self.safety(new.stripe, change) else { continue };
            let mut sources =
                inode.extents.within(new.offset..new.end()).filter_map(|old| self.safety(old.stripe, change));
            sources.try_for_each(|source| check_safety(&source, &target))?;
        }
        let kept = (inode.version, inode.mtime, inode.ctime);
        // Emptied stripes become garbage as of the time of the change.
        let now = self.now;
        self.now = self.backup_held_until.map_or(now, |until| until.max(now));
        let changed = self.change_content(ino, change);
        self.now = now;
        changed?;
        let inode = self.inode_mut(ino)?;
        (inode.version, inode.mtime, inode.ctime) = kept;
        Ok(())
    }

    /// Of a stripe that is known, or new in a change. `None` for an object at an origin.
    fn safety(&self, id: StripeId, change: &ContentChange) -> Option<StripeSafety> {
        let is_up = |node| self.is_up(node);
        if let Some(known) = self.stripes.get(&id) {
            return Some(StripeSafety::of(&known.stripe, |index| !known.bad.contains(&index), is_up));
        }
        let given = change.stripes.iter().find(|stripe| stripe.id == id)?;
        Some(StripeSafety::of(&self.without_removed_nodes(given), |_| true, is_up))
    }

    pub(super) fn require_file(&self, ino: InodeId) -> Result<()> {
        match self.inode(ino)?.kind.kind() {
            FileKind::File => Ok(()),
            FileKind::Directory => fail(ErrorKind::IsDirectory, format!("inode {ino} is a directory")),
            _ => fail(ErrorKind::InvalidInput, format!("inode {ino} is not a regular file")),
        }
    }

    /// Applies a change that was checked.
    pub(super) fn change_content(&mut self, ino: InodeId, change: &ContentChange) -> Result<()> {
        for given in &change.stripes {
            let stripe = self.without_removed_nodes(given);
            let known = StripeState { stripe, bad: BTreeSet::new(), garbage_since: None, live_bytes: 0, trimmed: None };
            let known = self.stripes.entry(known.stripe.id).or_insert(known);
            if known.stripe.hashes.is_empty() {
                known.stripe.hashes.clone_from(&given.hashes);
            }
        }
        let (now, skipped) = (self.file_time(), self.skipped_numbers);
        let inode = self.inode_mut(ino)?;
        if let Some(keep) = change.keep_bytes {
            inode.size = inode.size.min(keep);
            inode.extents.remove(keep..u64::MAX);
        }
        change.holes.iter().for_each(|&(offset, len)| inode.extents.remove(offset..offset + len));
        change.extents.iter().for_each(|extent| inode.extents.insert(*extent));
        let reach = change.extents.iter().map(Extent::end).max().unwrap_or(0);
        inode.size = inode.size.max(reach).max(change.size_min);
        let version_min = if ino.0 < skipped { skipped } else { 0 };
        inode.version = Version((inode.version.0 + 1).max(version_min));
        inode.ctime = inode.ctime.after_commit(inode.mtime, change.mtime, now);
        inode.mtime = at(change.mtime, now);
        self.count_live(self.now);
        Ok(())
    }

    /// Deletes the inodes that lost their last name before this time.
    pub(super) fn collect(&mut self, before: Timestamp) {
        let orphans = self.inodes.iter().filter_map(|(&ino, inode)| Some((inode.orphan_since?, ino)));
        for (_, ino) in orphans.filter(|(since, _)| *since < before).collect::<BTreeSet<_>>() {
            self.collect_inode(ino);
        }
    }

    /// Deletes an inode if it has no name.
    pub(super) fn collect_inode(&mut self, ino: InodeId) {
        if let Some(since) = self.forget_version(ino) {
            self.inodes.remove(&ino);
            self.locks.remove(&ino);
            self.quotas.remove(&ino);
            // Clients that had the file open could read it since then.
            self.count_live(since);
        }
    }

    /// Counts the live bytes of each stripe after a change. Stripes without any become garbage as of `time`.
    fn count_live(&mut self, time: Timestamp) {
        let live = live_bytes(self.inodes.values());
        for (id, known) in &mut self.stripes {
            let before = std::mem::replace(&mut known.live_bytes, live.get(id).copied().unwrap_or(0));
            if known.live_bytes < before {
                known.trimmed = known.trimmed.max(Some(time));
            }
            if known.live_bytes == 0 {
                known.garbage_since = known.garbage_since.or(known.trimmed).or(Some(time));
            }
        }
    }

    /// The stripes with content of files that have a name.
    pub(super) fn in_use(&self) -> BTreeSet<StripeId> {
        live_bytes(self.inodes.values().filter(|inode| inode.orphan_since.is_none())).into_keys().collect()
    }

    pub(super) fn open(&self, ino: InodeId) -> Result<QueryReply> {
        self.require_file(ino)?;
        let extents = self.inode(ino)?.extents.extents().to_vec();
        let stripes = self.stripes_of(extents.iter());
        Ok(QueryReply::Opened(self.attr(ino)?, Content { extents, stripes }))
    }

    /// Returns the stripes of extents, once each, sorted by id.
    pub(super) fn stripes_of<'a>(&self, extents: impl Iterator<Item = &'a Extent>) -> Vec<Stripe> {
        let ids: BTreeSet<StripeId> = extents.map(|extent| extent.stripe).collect();
        ids.iter().filter_map(|id| self.stripes.get(id)).map(|known| known.stripe.clone()).collect()
    }

    pub(super) fn mark_bad(&mut self, shards: &[ShardId]) -> Result<()> {
        for shard in shards {
            let Some(known) = self.stripes.get_mut(&shard.stripe).filter(|known| known.garbage_since.is_none()) else {
                continue;
            };
            if known.stripe.nodes.get(usize::from(shard.index)).is_some_and(Option::is_some) {
                known.bad.insert(shard.index.into());
            }
        }
        Ok(())
    }

    pub(super) fn mark_good(&mut self, shards: &[ShardId]) {
        for shard in shards {
            if let Some(known) = self.stripes.get_mut(&shard.stripe).filter(|known| known.garbage_since.is_none()) {
                known.bad.remove(&shard.index.into());
            }
        }
    }

    pub(super) fn move_shard(&mut self, shard: ShardId, from: Option<NodeId>, to: NodeId) -> Result<()> {
        let is_node = self.nodes.iter().any(|record| record.id == to);
        let Some(known) = self.stripes.get_mut(&shard.stripe).filter(|known| known.garbage_since.is_none()) else {
            return fail(ErrorKind::Stale, "no file uses the stripe");
        };
        let index = usize::from(shard.index);
        if !known.stripe.shape.stored_shards().any(|stored| stored == index) {
            return fail(ErrorKind::InvalidInput, "there is no such shard");
        }
        if !is_node {
            return fail(ErrorKind::NotFound, "there is no such node");
        }
        if known.stripe.nodes[index] != from {
            return fail(ErrorKind::Conflict, "the shard is elsewhere");
        }
        if from != Some(to) && known.stripe.nodes.contains(&Some(to)) {
            return fail(ErrorKind::Conflict, "the node has another shard of the stripe");
        }
        known.stripe.nodes[index] = Some(to);
        known.bad.remove(&index);
        Ok(())
    }

    pub(super) fn report_hashes(&mut self, node: NodeId, hashes: &[(ShardId, ShardHash)]) {
        for (shard, hash) in hashes {
            let Some(known) = self.stripes.get_mut(&shard.stripe).filter(|known| known.garbage_since.is_none()) else {
                continue;
            };
            let (stripe, index) = (&mut known.stripe, usize::from(shard.index));
            if stripe.nodes.get(index) == Some(&Some(node)) && stripe.hash(index).is_none_or(|known| known == *hash) {
                stripe.set_hash(index, *hash);
                known.bad.remove(&index);
            }
        }
    }

    pub(super) fn stripe_record(&self, id: StripeId) -> Option<Stripe> {
        self.stripes.get(&id).filter(|known| known.garbage_since.is_none()).map(|known| known.stripe.clone())
    }

    pub(super) fn stripe_usage(&self, id: StripeId) -> Option<StripeUsage> {
        let known = self.stripes.get(&id).filter(|known| known.garbage_since.is_none())?;
        let bad_shards = known.bad.iter().map(|index| 1 << index).sum();
        Some(StripeUsage { live_bytes: known.live_bytes, bad_shards })
    }

    pub(super) fn node_shards(&self, node: NodeId, after: Option<StripeId>) -> Vec<NodeShard> {
        let known =
            self.stripes.values().filter(|known| known.garbage_since.is_none() && Some(known.stripe.id) > after);
        let shards = known.flat_map(|known| {
            let here = (0..known.stripe.nodes.len()).filter(move |&index| known.stripe.nodes[index] == Some(node));
            here.map(|index| NodeShard { shard: known.stripe.shard(index), is_bad: known.bad.contains(&index) })
        });
        shards.collect()
    }

    pub(super) fn bad_shards(&self) -> Vec<(NodeId, u64)> {
        let mut nodes = BTreeMap::new();
        for known in self.stripes.values().filter(|known| known.garbage_since.is_none()) {
            let holders = known.bad.iter().filter_map(|&index| known.stripe.nodes[index]);
            holders.for_each(|node| *nodes.entry(node).or_default() += 1);
        }
        nodes.into_iter().collect()
    }

    pub(super) fn deleted(&mut self, shards: &[ShardId]) -> Result<()> {
        for shard in shards {
            let Some(known) = self.stripes.get_mut(&shard.stripe).filter(|known| known.garbage_since.is_some()) else {
                continue;
            };
            if let Some(place) = known.stripe.nodes.get_mut(usize::from(shard.index)) {
                *place = None;
            }
            if known.stripe.nodes.iter().all(Option::is_none) {
                self.stripes.remove(&shard.stripe);
                self.forgotten.insert(shard.stripe);
            }
        }
        Ok(())
    }

    pub(super) fn abandoned(&self, stripes: &[StripeId]) -> Vec<StripeId> {
        let given_up = |id: &&StripeId| **id < self.low_watermark || self.forgotten.contains(id);
        stripes.iter().filter(given_up).filter(|id| !self.stripes.contains_key(id)).copied().collect()
    }
}

/// Counts the bytes of each stripe in the extents of some inodes.
fn live_bytes<'a>(inodes: impl Iterator<Item = &'a Inode>) -> BTreeMap<StripeId, u64> {
    let mut live = BTreeMap::new();
    for extent in inodes.flat_map(|inode| inode.extents.extents()) {
        *live.entry(extent.stripe).or_default() += u64::from(extent.len);
    }
    live
}

pub(super) fn check_time(time: SetTime) -> Result<()> {
    match time {
        SetTime::At(Timestamp { nanos: 1_000_000_000.., .. }) => fail(ErrorKind::InvalidInput, "impossible time"),
        _ => Ok(()),
    }
}

pub(super) fn at(time: SetTime, now: Timestamp) -> Timestamp {
    match time {
        SetTime::Now => now,
        SetTime::At(time) => time,
    }
}
