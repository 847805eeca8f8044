//! [`fsck`]: checks that all records are consistent. It reads the whole state, so it is only for tests and stopped
//! nodes.

use super::inode::{self, counters};
use super::keys::{self, TreeTable};
use super::parity::ParityCounts;
use super::record::{
    EntryRecord, InodeBody, InodeRecord, ObjectRecord, StateCounters, StripeRecord, VersionOwner, VersionRecord,
};
use super::rule_checker::{RuleChecker, first_number};
use super::sorted_sums::{SortedSums, join};
use super::tx::{Tx, TxResult, decode};
use super::unhashed::UnhashedCount;
use super::xattr::{list_bytes, name_in, sum_of_values};
use super::{allocation, delegation, directory_setting, lock, origin, security, snapshot, stripe, tree_count, version};
use crate::kv::KvRead;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use torchfs_protocol::external_sort::SpillSettings;
use torchfs_protocol::layout::Extent;
use torchfs_protocol::meta::{
    FileKind, Name, NodeRecord, OriginObjectId, OriginRecord, RetainedTotals, VERSIONS_MAX, XattrName,
};
use torchfs_protocol::security::AuthorityPem;
use torchfs_protocol::{InodeId, NodeId, Result, StripeId};

/// The additions that a table of sums keeps in memory. They take about 10 MiB.
const RUN_ADDITIONS: usize = 64 * 1024;

/// Returns a description of every violated rule, up to 10,000. The result is empty if the state is consistent. It needs
/// memory for each file.
pub fn fsck(view: &dyn KvRead) -> Result<Vec<String>> {
    check_all(view, None)
}

/// As [`fsck`] in bounded memory, with temporary files in `directory`.
pub(crate) fn fsck_on_disk(view: &dyn KvRead, directory: &Path) -> Result<Vec<String>> {
    check_all(view, Some(SpillSettings { directory, run_additions: RUN_ADDITIONS }))
}

pub(super) fn check_all(view: &dyn KvRead, spill: Option<SpillSettings<'_>>) -> Result<Vec<String>> {
    let tx = Tx::new(view);
    let mut check = RuleChecker::new(&tx, spill);
    let counters = counters(&tx)?;
    names(&mut check, &counters)?;
    directories(&mut check)?;
    orphans(&mut check)?;
    versions(&mut check)?;
    contents(&mut check, &counters)?;
    xattrs(&mut check)?;
    stripe_indexes(&mut check, &counters)?;
    stripe_counts(&mut check)?;
    locks(&mut check)?;
    access(&mut check)?;
    totals(&mut check, &counters)?;
    check.report(allocation::faults(&tx)?);
    check.report(delegation::faults(&tx)?);
    check.report(super::failed_save::faults(&tx)?);
    check.report(super::file_hashes::faults(&tx)?);
    check.report(super::lost_entries::faults(&tx)?);
    check.report(super::staging_names::faults(&tx)?);
    super::maintenance::check_rules(&mut check)?;
    tree_count::check_rules(&mut check)?;
    snapshot::check_rules(&mut check)?;
    Ok(check.into_faults())
}

fn names(check: &mut RuleChecker<'_>, counters: &StateCounters) -> TxResult<()> {
    let names = check.names(|key| name_in::<Name>(key, &key[..9.min(key.len())]).map(|_| true))?;
    for row in check.with_inodes(names) {
        let (ino, (inode, names)) = row?;
        let names = names.unwrap_or_default();
        let found_kind = inode.as_ref().map(InodeRecord::kind);
        for &(directory, kind) in &names {
            check.expect(found_kind == Some(kind), || {
                format!("an entry in {directory} names inode {ino} as {kind:?}, which is {found_kind:?}")
            });
            if let Some(InodeRecord { body: InodeBody::Directory { parent, .. }, .. }) = inode {
                check.expect(parent == directory, || {
                    format!("directory {ino} is in {directory} and thinks it is in {parent}")
                });
            }
        }

        let Some(inode) = inode else { continue };
        let found = names.len();
        let expected = match inode.is_directory() {
            true if ino == InodeId::ROOT.0 => 0,
            true => usize::from(inode.nlink > 0),
            false => inode.nlink as usize,
        };
        // Snapshots count the names of their inodes themselves.
        let is_right = found == expected || inode.is_frozen() && inode.nlink > 0;
        check.expect(is_right, || format!("inode {ino} has {found} names, should have {expected}"));
        check.expect(ino < counters.next_inode, || format!("inode {ino} was never handed out"));
    }
    Ok(())
}

fn directories(check: &mut RuleChecker<'_>) -> TxResult<()> {
    let mut counts = check.sums::<u64, (u64, u64)>();
    for row in check.table(keys::ENTRIES) {
        let (key, bytes) = row?;
        let is_directory = decode::<EntryRecord>(&key, &bytes)?.kind == FileKind::Directory;
        counts.add(first_number(&key), (1, is_directory.into()))?;
    }
    for row in check.with_inodes(counts) {
        let (ino, (inode, counts)) = row?;
        let (size, subdirectories) = counts.unwrap_or_default();
        let Some(inode) = inode.filter(|inode| inode.is_directory() && inode.nlink > 0) else {
            check.expect(size == 0, || format!("inode {ino} has {size} entries and is not a directory with a name"));
            continue;
        };
        check.expect(inode.size == size, || format!("directory {ino} counts {}, has {size} entries", inode.size));
        let nlink = u64::from(inode.nlink);
        check.expect(nlink == 2 + subdirectories, || format!("directory {ino} has nlink {nlink}"));
    }
    Ok(())
}

fn orphans(check: &mut RuleChecker<'_>) -> TxResult<()> {
    let mut expected = check.sums();
    for row in check.inodes() {
        let (ino, inode) = row?;
        if inode.nlink == 0 {
            expected.add(keys::orphan(inode.orphan_since.unwrap_or_default(), InodeId(ino)).to_vec(), ())?;
        }
    }
    let are_queued = check.has_keys(keys::ORPHANS, expected)?;
    check.expect(are_queued, || "the queue of inodes without a name is not what the inodes say".to_owned());
    Ok(())
}

fn versions(check: &mut RuleChecker<'_>) -> TxResult<()> {
    let tx = check.tx;
    let mut listed = check.sums();
    let mut totals = RetainedTotals::default();
    for row in check.table(keys::VERSIONS) {
        let (key, bytes) = row?;
        let (owner, name) = key.split_at(9.min(key.len()));
        let name = if name.is_empty() { None } else { Some(name_in::<Name>(&key, owner)?) };
        let owner = VersionOwner { ino: InodeId(first_number(&key)), name };
        let versions: Vec<VersionRecord> = decode(&key, &bytes)?;
        let count = versions.len();
        check.expect((1..=VERSIONS_MAX).contains(&count), || format!("{owner:?}: {count} versions"));
        for version in versions {
            totals.versions += 1;
            totals.bytes += version.bytes;
            listed.add((version.kept_until(), version.ino, owner.clone()), ())?;
        }
    }

    let mut queued = check.sums();
    for row in check.table(keys::ORPHANS) {
        let (key, bytes) = row?;
        let Some(owner) = version::decode_owner(&key, &bytes)? else { continue };
        let ino = InodeId(keys::last_number(&key).unwrap_or_default());
        let until = inode::find(tx, ino)?.and_then(|inode| inode.orphan_since).unwrap_or_default();
        queued.add((until, ino, owner), ())?;
    }
    for row in join(listed.into_rows(), queued.into_rows()) {
        let (version, (listed, queued)) = row?;
        check.expect(listed.is_some(), || format!("earlier version {version:?} is in the queue and not listed"));
        check.expect(queued.is_some(), || format!("earlier version {version:?} is listed and not in the queue"));
    }

    let found = version::totals(tx)?;
    check.expect(found == totals, || format!("totals of earlier versions are {found:?}, should be {totals:?}"));
    for (directory, setting) in directory_setting::directories(tx)? {
        let is_directory = inode::find(tx, directory)?.is_some_and(|inode| inode.is_directory());
        check.expect(is_directory, || format!("inode {directory} has a {setting} and is no directory"));
    }
    Ok(())
}

fn contents(check: &mut RuleChecker<'_>, counters: &StateCounters) -> TxResult<()> {
    // For each file, its allocated bytes and the distances between the ends of its extents, which add up to the last end.
    let mut of_files = check.sums::<u64, (u64, u64)>();
    let mut of_stripes = check.sums();
    let mut of_objects = check.sums();
    let mut at_origins = check.sums();
    let mut last = None;
    for row in check.table(keys::EXTENTS) {
        let (key, bytes) = row?;
        let ino = first_number(&key);
        let start = last.filter(|(file, _)| *file == ino).map_or(0, |(_, end)| end);
        let mut end = start;
        let mut allocated = 0;
        for extent in decode::<Vec<Extent>>(&key, &bytes)? {
            check.expect(extent.len > 0 && extent.offset >= end, || format!("inode {ino}: {extent:?} is out of order"));
            end = extent.end();
            let bytes = u64::from(extent.len);
            allocated += bytes;
            match OriginObjectId::of(extent.stripe) {
                Some(object) => of_objects.add(object.0, bytes).and_then(|()| at_origins.add(ino, bytes))?,
                None => of_stripes.add(extent.stripe.0, bytes)?,
            }
        }
        let key_end = keys::last_number(&key).unwrap_or(0);
        check.expect(key_end == end, || format!("inode {ino}: a chunk ends at {end}, its key says {key_end}"));
        of_files.add(ino, (allocated, end.saturating_sub(start)))?;
        last = Some((ino, end));
    }

    for row in check.with_inodes(of_files) {
        let (ino, (inode, extents)) = row?;
        let (allocated, end) = extents.unwrap_or_default();
        let size = inode.as_ref().filter(|inode| inode.kind() == FileKind::File).map(|inode| inode.size);
        check
            .expect(extents.is_none() || Some(end) <= size, || format!("inode {ino}: extents to {end}, size {size:?}"));
        let counted = inode.map_or(allocated, |inode| inode.allocated);
        check.expect(counted == allocated, || format!("inode {ino} counts {counted} of {allocated}"));
    }
    live_bytes(check, of_stripes)?;
    objects(check, of_objects, counters)?;
    origin_bytes(check, at_origins)
}

fn live_bytes(check: &mut RuleChecker<'_>, of_stripes: SortedSums<'_, u64, u64>) -> TxResult<()> {
    for row in join(check.numbered::<StripeRecord>(keys::STRIPES), of_stripes.into_rows()) {
        let (id, (record, found)) = row?;
        check.expect(record.is_some(), || format!("stripe {} is named and not there", StripeId(id)));
        let Some(record) = record else { continue };
        let found = found.unwrap_or(0);
        let garbage = record.garbage_since.is_some();
        check.expect(record.live_bytes == found, || format!("stripe {id} counts {} of {found}", record.live_bytes));
        let is_held = found == 0 && check.tx.get_with(&TreeTable::HeldStripes.key(id), |_| Ok(()))?.is_some();
        let is_right = garbage == (found == 0) || is_held;
        check.expect(is_right, || format!("stripe {id}: garbage {garbage}, {found} live bytes"));
    }
    Ok(())
}

fn objects(check: &mut RuleChecker<'_>, named: SortedSums<'_, u64, u64>, counters: &StateCounters) -> TxResult<()> {
    let mut origins = BTreeSet::new();
    for row in check.numbered::<OriginRecord>(keys::ORIGINS) {
        let (id, origin) = row?;
        check.expect(origin.id().0 == id, || format!("origin {} has the wrong id {id:016x}", origin.url));
        origins.insert(id);
    }
    for row in join(check.numbered::<ObjectRecord>(keys::OBJECTS), named.into_rows()) {
        let (id, (record, found)) = row?;
        check.expect(record.is_some(), || format!("object {id} is named and not there"));
        let Some(ObjectRecord { object, live_bytes }) = record else { continue };
        check.expect(found == Some(live_bytes), || format!("object {id} counts {live_bytes} of {found:?}"));
        check.expect(origins.contains(&object.origin.0), || format!("object {id} has no origin"));
        check.expect(id < counters.next_stripe.0, || format!("object {id} was never handed out"));
    }
    for row in check.table(TreeTable::ObjectFiles) {
        let Some(id) = keys::last_number(&row?.0) else { continue };
        let exists = check.tx.get::<ObjectRecord>(&keys::object(OriginObjectId(id)))?.is_some();
        check.expect(exists, || format!("object {id} has a file and is not there"));
    }
    Ok(())
}

fn origin_bytes(check: &mut RuleChecker<'_>, of_files: SortedSums<'_, u64, u64>) -> TxResult<()> {
    let mut files = 0;
    let mut bytes = 0;
    for row in join(check.numbered::<u64>(keys::ORIGIN_BYTES), of_files.into_rows()) {
        let (ino, (counted, found)) = row?;
        check.expect(counted == found, || format!("inode {ino} counts {counted:?} of {found:?} bytes at origins"));
        if let Some(found) = found
            && inode::find(check.tx, InodeId(ino))?.is_some_and(|inode| inode.nlink > 0)
        {
            files += 1;
            bytes += u128::from(found);
        }
    }
    let totals = origin::totals(check.tx)?;
    check.expect((totals.files, totals.bytes) == (files, bytes), || {
        format!("{totals:?}, should be {files} files and {bytes} bytes")
    });
    Ok(())
}

fn xattrs(check: &mut RuleChecker<'_>) -> TxResult<()> {
    let mut name_bytes = check.sums();
    for row in check.table(keys::XATTRS) {
        let (key, _) = row?;
        let name: XattrName = name_in(&key, &key[..9.min(key.len())])?;
        name_bytes.add(first_number(&key), u64::from(list_bytes(&name)))?;
    }
    for row in check.with_inodes(name_bytes) {
        let (ino, (inode, found)) = row?;
        let found = found.unwrap_or(0);
        let counted = inode.map(|inode| u64::from(inode.xattr_bytes));
        check.expect(counted == Some(found), || format!("inode {ino}: names of attributes take {found}"));
    }
    for row in check.numbered::<u64>(keys::XATTR_TOTALS) {
        let (ino, counted) = row?;
        let found = sum_of_values(check.tx, InodeId(ino))?;
        let is_right = counted == found && inode::find(check.tx, InodeId(ino))?.is_some();
        check.expect(is_right, || format!("inode {ino} counts {counted} bytes of attribute values, has {found}"));
    }
    Ok(())
}

fn stripe_indexes(check: &mut RuleChecker<'_>, counters: &StateCounters) -> TxResult<()> {
    let node_id = |(key, bytes): (Vec<u8>, Vec<u8>)| Ok(decode::<NodeRecord>(&key, &bytes)?.id);
    let nodes: BTreeSet<NodeId> = check.table(keys::NODES).map(|row| node_id(row?)).collect::<TxResult<_>>()?;
    let mut of_node = check.sums();
    let mut flawed = check.sums();
    let mut garbage = check.sums();
    for row in check.numbered::<StripeRecord>(keys::STRIPES) {
        let (id, record) = row?;
        let stripe = &record.stripe;
        check.expect(stripe.id.0 == id, || format!("stripe {id} says it is {}", stripe.id.0));
        check.expect(stripe.id < counters.next_stripe, || format!("stripe {id} was never handed out"));
        for (index, node) in stripe.nodes.iter().enumerate() {
            let Some(node) = node else { continue };
            check.expect(nodes.contains(node), || format!("stripe {id} is on node {node}, not known"));
            match record.garbage_since {
                Some(since) => garbage.add(keys::garbage(*node, since, stripe.shard(index)).to_vec(), ())?,
                None => of_node.add(keys::stripe_of_node(*node, stripe.id).to_vec(), ())?,
            }
        }
        if record.garbage_since.is_none() && record.is_flawed() {
            flawed.add(keys::flawed(stripe.id).to_vec(), ())?;
        }
    }
    for (which, expected) in [(keys::STRIPES_OF_NODE, of_node), (keys::FLAWED, flawed), (keys::GARBAGE, garbage)] {
        let is_right = check.has_keys(which, expected)?;
        check.expect(is_right, || format!("table {which:#x} of stripes is not what the stripes say"));
    }

    for row in check.table(keys::TRIMMED) {
        let id = StripeId(first_number(&row?.0));
        let is_in_use = stripe::find(check.tx, id)?.is_some_and(|record| record.garbage_since.is_none());
        check.expect(is_in_use, || format!("stripe {id} is not in use and is noted as trimmed"));
    }
    for row in check.table(keys::DRAINING_NODES) {
        let (key, _) = row?;
        let is_node = nodes.iter().any(|node| keys::draining_node(*node) == key);
        check.expect(is_node, || "a storage node that is not known is being drained".to_owned());
    }
    for row in check.table(keys::FORGOTTEN) {
        let id = first_number(&row?.0);
        let is_gone = stripe::find(check.tx, StripeId(id))?.is_none();
        check.expect(is_gone, || format!("stripe {id} is forgotten and there"));
    }
    Ok(())
}

fn stripe_counts(check: &mut RuleChecker<'_>) -> TxResult<()> {
    let counts = ParityCounts::read(check.tx)?;
    let count = UnhashedCount::read(check.tx)?;
    let mut parities = BTreeMap::new();
    let mut unhashed = 0;
    let mut bytes = 0;
    for row in check.numbered::<StripeRecord>(keys::STRIPES) {
        let (_, record) = row?;
        if record.garbage_since.is_some() {
            bytes += record.stored_bytes();
            continue;
        }
        if record.stripe.id < counts.counted_below {
            *parities.entry(record.stripe.shape.profile.parity).or_default() += 1;
        }
        unhashed += u64::from(count.includes(&record.stripe));
    }
    check.expect(counts.stripes == parities, || format!("{counts:?} of stripes, should be {parities:?}"));
    check.expect(count.stripes == unhashed, || format!("{count:?} of stripes without hashes, should be {unhashed}"));
    let counted = stripe::garbage_bytes(check.tx)?;
    check.expect(counted == bytes, || format!("{counted} bytes of garbage are counted, should be {bytes}"));
    Ok(())
}

fn locks(check: &mut RuleChecker<'_>) -> TxResult<()> {
    let mut locked = check.sums();
    for row in check.table(keys::LOCKS).chain(check.table(keys::LOCK_QUEUES)) {
        locked.add(InodeId(first_number(&row?.0)), ())?;
    }
    let mut of_clients = check.sums();
    for row in locked.into_rows() {
        let (ino, ()) = row?;
        let is_file = inode::find(check.tx, ino)?.is_some_and(|inode| inode.kind() == FileKind::File);
        check.expect(is_file, || format!("inode {ino} has locks and is no file"));
        for client in lock::clients(&lock::read(check.tx, ino)?) {
            of_clients.add(keys::client_lock(client, ino).to_vec(), ())?;
        }
    }
    let is_right = check.has_keys(keys::CLIENT_LOCKS, of_clients)?;
    check.expect(is_right, || "the locks of clients are not what the files say".to_owned());
    Ok(())
}

fn access(check: &mut RuleChecker<'_>) -> TxResult<()> {
    let is_shared = check.tx.get::<AuthorityPem>(&keys::authority())?.is_some();
    let is_needed = !is_shared || security::rules(check.tx)?.allows_plain == Some(true);
    check.expect(is_needed, || "the authority is in the state, and plain connections have ended".to_owned());
    Ok(())
}

fn totals(check: &mut RuleChecker<'_>, counters: &StateCounters) -> TxResult<()> {
    let mut expected =
        StateCounters { inodes: 0, files: 0, bytes: 0, stripes: 0, stored_bytes: 0, bad_shards: 0, ..counters.clone() };
    for row in check.inodes() {
        let (_, inode) = row?;
        if inode.nlink == 0 || inode.is_frozen() {
            continue;
        }
        expected.inodes += 1;
        if inode.kind() == FileKind::File {
            expected.files += 1;
            expected.bytes += u128::from(inode.size);
        }
    }
    for row in check.numbered::<StripeRecord>(keys::STRIPES) {
        let (_, record) = row?;
        if record.garbage_since.is_none() {
            expected.stripes += 1;
            expected.stored_bytes += record.stored_bytes();
            expected.bad_shards += u64::from(record.bad.count_ones());
        }
    }
    check.expect(*counters == expected, || format!("totals {counters:?}, should be {expected:?}"));
    Ok(())
}
