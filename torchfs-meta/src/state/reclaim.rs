//! Queries for a full cluster: the inodes that cannot be restored, and the earlier versions to reclaim.

use super::record::{InodeBody, VersionRecord};
use super::tx::{Tx, TxResult, decode};
use super::{extent, inode, keys, origin, stripe, totals};
use crate::kv::KvRead;
use std::collections::{BTreeMap, BTreeSet};
use torchfs_protocol::meta::{Timestamp, VERSIONS_DROPPED_MAX};
use torchfs_protocol::{InodeId, NodeId, Result};

/// Maximum number of earlier versions that one choice compares.
const VERSIONS_COMPARED_MAX: usize = 256 * 1024;

/// One choice for single nodes looks at the deleted files of about so many stripes.
const STRIPES_READ_MAX: usize = 64 * 1024;

/// Number of lists of versions that one scan reads.
const PAGE_LISTS: usize = 1024;

/// An inode without a name that has stored content, and is no earlier version or an expired one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UnrestorableInode {
    pub ino: InodeId,
    pub since: Timestamp,
    /// Whether it was in a snapshot.
    pub is_frozen: bool,
}

/// Examines the next inodes after the key `after` that are due for collection before a time. Also returns the last key,
/// unless no inode was left.
pub(crate) fn unrestorable_inodes(
    view: &dyn KvRead,
    after: &[u8],
    before: Timestamp,
) -> Result<(Vec<UnrestorableInode>, Option<Vec<u8>>)> {
    let (tx, mut found) = (Tx::new(view), Vec::new());
    let mut page = totals::orphans(view, after, before, VERSIONS_DROPPED_MAX)?;
    for &(_, ino) in &page {
        let inode = inode::get(&tx, ino)?;
        if inode.allocated > origin::bytes_of(&tx, ino, &inode)? {
            let since = inode.orphan_since.unwrap_or_default();
            found.push(UnrestorableInode { ino, since, is_frozen: inode.is_frozen() });
        }
    }
    Ok((found, page.pop().map(|(key, _)| key)))
}

/// Chooses earlier versions of the quota that has the most, so that one team does not displace those of another.
/// Directories without a quota count as one.
///
/// It takes versions that ended before the first of the times for which there are any, those first whose retention ends
/// next. They have about `bytes` together. With the maximum, metadata needs the space, and only their number matters.
pub(crate) fn versions_to_drop(view: &dyn KvRead, ended_before: &[Timestamp], bytes: u64) -> Result<Vec<InodeId>> {
    let weight = |version: &VersionRecord| if bytes == u64::MAX { 1 } else { version.bytes };
    let largest = versions_by_quota(&Tx::new(view), weight)?.pop().unwrap_or_default();
    Ok(oldest(largest, ended_before, bytes, weight))
}

/// Chooses deleted data with shards on these nodes: those of `unrestorable` that have some, or else versions as
/// [`versions_to_drop`] does. `bytes` is the size of these shards.
pub(crate) fn deleted_on(
    view: &dyn KvRead,
    nodes: &BTreeSet<NodeId>,
    unrestorable: Vec<InodeId>,
    ended_before: &[Timestamp],
    bytes: u64,
) -> Result<Vec<InodeId>> {
    let (tx, mut found, mut reads) = (&Tx::new(view), Vec::new(), 0);
    let mut bytes_there = |ino| -> TxResult<u64> {
        let mut there = 0;
        let live = if reads < STRIPES_READ_MAX { extent::live(tx, ino)? } else { BTreeMap::new() };
        for (id, bytes) in live {
            let stripe = stripe::get_named(tx, id)?.stripe;
            let shards = stripe.nodes.iter().flatten().filter(|node| nodes.contains(node)).count() as u64;
            (there, reads) = (there + (bytes * shards).div_ceil(stripe.shape.profile.data.into()), reads + 1);
        }
        Ok(there)
    };
    for ino in unrestorable {
        found.extend((bytes_there(ino)? > 0).then_some(ino));
    }
    let mut quotas = if found.is_empty() { versions_by_quota(tx, |version| version.bytes)? } else { Vec::new() };
    while let Some(mut versions) = quotas.pop() {
        for version in &mut versions {
            version.bytes = bytes_there(version.ino)?;
        }
        versions.retain(|version| version.bytes > 0);
        if !versions.is_empty() {
            found = oldest(versions, ended_before, bytes, |version| version.bytes);
            break;
        }
    }
    Ok(found)
}

/// The versions with a weight, those first whose retention ends next. The quota with the most is the last.
fn versions_by_quota(tx: &Tx<'_>, weight: impl Fn(&VersionRecord) -> u64) -> TxResult<Vec<Vec<VersionRecord>>> {
    let (mut by_quota, mut quotas, mut count) = (BTreeMap::<_, Vec<VersionRecord>>::new(), BTreeMap::new(), 0);
    for entry in tx.entries(&[keys::VERSIONS], &keys::end_of(&[keys::VERSIONS]), PAGE_LISTS) {
        let (key, value) = entry?;
        let mut versions: Vec<VersionRecord> = decode(&key, &value)?;
        count += versions.len();
        versions.retain(|version| weight(version) > 0);
        if let Some(last) = versions.last() {
            // The list belongs to a name in a directory, or to a file. That may be gone, unlike its version.
            let owner = keys::numbered(&key)?;
            let start = if key == keys::versions_in(owner) { last.ino } else { owner };
            by_quota.entry(nearest_quota(tx, start, &mut quotas)?).or_default().extend(versions);
        }
        if count >= VERSIONS_COMPARED_MAX {
            break;
        }
    }
    let total = |versions: &Vec<VersionRecord>| versions.iter().map(|it| u128::from(weight(it))).sum::<u128>();
    let mut quotas: Vec<_> = by_quota.into_values().collect();
    quotas.sort_by_cached_key(total);
    quotas.iter_mut().for_each(|versions| versions.sort_by_key(|version| (version.kept_until(), version.ino)));
    Ok(quotas)
}

fn oldest(
    mut versions: Vec<VersionRecord>,
    ended_before: &[Timestamp],
    bytes: u64,
    weight: impl Fn(&VersionRecord) -> u64,
) -> Vec<InodeId> {
    let before = ended_before.iter().find(|&&before| versions.iter().any(|version| version.since < before));
    versions.retain(|version| before.is_some_and(|&before| version.since < before));
    let mut missing = bytes;
    let is_needed = |version: &&VersionRecord| {
        let before = missing;
        missing = missing.saturating_sub(weight(version));
        before > 0
    };
    versions.iter().take(VERSIONS_DROPPED_MAX).take_while(is_needed).map(|version| version.ino).collect()
}

/// The lowest directory with a quota on or above an inode, which may be deleted. `known` has earlier results.
fn nearest_quota(
    tx: &Tx<'_>,
    mut ino: InodeId,
    known: &mut BTreeMap<InodeId, Option<InodeId>>,
) -> TxResult<Option<InodeId>> {
    let mut passed = Vec::new();
    let quota = loop {
        if let Some(&quota) = known.get(&ino) {
            break quota;
        }
        // This also ends the walk at the root, which is its own parent.
        known.insert(ino, None);
        passed.push(ino);
        match inode::find(tx, ino)?.map(|inode| inode.body) {
            Some(InodeBody::Directory { .. }) if tx.get::<String>(&keys::quota(ino))?.is_some() => break Some(ino),
            Some(InodeBody::Directory { parent: above, .. } | InodeBody::File { directory: Some(above), .. }) => {
                ino = above;
            }
            _ => break None,
        }
    };
    known.extend(passed.into_iter().map(|ino| (ino, quota)));
    Ok(quota)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::state_test::{Machine, create, name, one_stripe, time};
    use torchfs_protocol::meta::{ContentChange, MetaOp};

    #[test]
    fn the_quota_with_the_most_earlier_versions_loses_them_first() {
        let mut machine = Machine::founded();
        machine.run(torchfs_protocol::meta::FeatureOp::CountEntries(1).into()).expect("counts");
        machine.keep_versions(3600);
        let [quiet, busy] = ["quiet", "busy"].map(|team| machine.directory(InodeId::ROOT, team));
        for team in [quiet, busy] {
            machine.limit(team, Some(1000), None).expect("sets");
        }
        let below = machine.directory(busy, "below");
        let mut deleted = Vec::new();
        for (id, (parent, bytes)) in (1..).zip([(quiet, 250), (busy, 100), (below, 100)]) {
            deleted.push(machine.made(create(parent, "f", Some(one_stripe(id, 0, bytes)))));
            machine.now += 10;
            machine.run(MetaOp::Unlink { parent, name: name("f") }).expect("unlinks");
        }
        machine.run(MetaOp::Rmdir { parent: busy, name: name("below") }).expect("removes");
        let chosen = |machine: &Machine, before: &[i64], bytes| {
            let before: Vec<_> = before.iter().map(|&seconds| time(seconds)).collect();
            versions_to_drop(&machine.kv, &before, bytes).expect("reads")
        };
        assert_eq!(chosen(&machine, &[999], 9999), deleted[..1]);

        let ino = machine.made(create(busy, "overwritten", Some(one_stripe(4, 0, 100))));
        let change = ContentChange { keep_bytes: Some(0), ..one_stripe(5, 0, 1) };
        machine.run(MetaOp::Commit { ino, change }).expect("overwrites");
        assert_eq!(chosen(&machine, &[999], 150), deleted[1..], "although that of the other team is the oldest");
        assert_eq!(chosen(&machine, &[999], 9999).len(), 3);
        assert_eq!(chosen(&machine, &[111], 9999), [], "only the other team has one that is old enough");
        assert_eq!(chosen(&machine, &[111, 121, 999], 9999), deleted[1..2]);
        assert_eq!(chosen(&machine, &[999], u64::MAX).len(), 4, "the directory takes room in metadata");
    }
}
