//! [`fsck`]: checks that all records are consistent. It reads the whole state, so it is only for tests and stopped
//! nodes.

use super::inode::counters;
use super::keys;
use super::lock;
use super::parity::ParityCounts;
use super::record::{
    EntryRecord, InodeBody, InodeRecord, ObjectRecord, StateCounters, StripeRecord, VersionOwner, VersionRecord,
};
use super::security;
use super::stripe::garbage_bytes;
use super::tx::{Tx, TxResult, decode};
use super::unhashed::UnhashedCount;
use super::xattr::{list_bytes, name_in, sum_of_values};
use super::{allocation, delegation, directory_setting, origin, snapshot, tree_count, version};
use crate::kv::KvRead;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use torchfs_protocol::layout::Extent;
use torchfs_protocol::meta::{
    FileKind, Name, NodeRecord, OriginObjectId, OriginRecord, RetainedTotals, VERSIONS_MAX, XattrName,
};
use torchfs_protocol::security::AuthorityPem;
use torchfs_protocol::{InodeId, NodeId, Result, StripeId};

/// Returns a description of every violated rule. The result is empty if the state is consistent.
///
/// # Errors
/// If the store fails or a record cannot be read.
pub fn fsck(view: &dyn KvRead) -> Result<Vec<String>> {
    let tx = Tx::new(view);
    let mut check = RecordChecker::read(&tx)?;
    check.names();
    check.directories();
    check.orphans(&tx)?;
    check.versions(&tx)?;
    check.contents(&tx)?;
    check.origins(&tx)?;
    check.xattrs(&tx)?;
    check.stripes(&tx)?;
    check.locks(&tx)?;
    check.access(&tx)?;
    check.totals();
    check.wrong.extend(allocation::faults(&tx)?);
    check.wrong.extend(delegation::faults(&tx)?);
    check.wrong.extend(super::failed_save::faults(&tx)?);
    check.wrong.extend(super::file_hashes::faults(&tx)?);
    check.wrong.extend(super::lost_entries::faults(&tx)?);
    check.wrong.extend(super::maintenance::faults(&tx)?);
    check.wrong.extend(tree_count::faults(&tx, &check.inodes)?);
    check.wrong.extend(snapshot::faults(&tx, &check.inodes)?);
    Ok(check.wrong)
}

struct RecordChecker {
    counters: StateCounters,
    inodes: BTreeMap<u64, InodeRecord>,
    /// The directory, the name as text, and the entry.
    entries: Vec<(u64, String, EntryRecord)>,
    extents: BTreeMap<u64, Vec<(u64, Vec<Extent>)>>,
    stripes: BTreeMap<u64, StripeRecord>,
    nodes: BTreeSet<u32>,
    wrong: Vec<String>,
}

fn table(tx: &Tx<'_>, table: u8) -> TxResult<Vec<(Vec<u8>, Vec<u8>)>> {
    tx.scan(&[table], &[table + 1], usize::MAX)
}

/// The number after the table byte.
fn first_number(key: &[u8]) -> u64 {
    key.get(1..9).and_then(keys::last_number).unwrap_or(0)
}

fn numbered<T: DeserializeOwned>(tx: &Tx<'_>, which: u8) -> TxResult<BTreeMap<u64, T>> {
    table(tx, which)?.iter().map(|(key, bytes)| Ok((first_number(key), decode(key, bytes)?))).collect()
}

fn key_set(tx: &Tx<'_>, which: u8) -> TxResult<BTreeSet<Vec<u8>>> {
    Ok(table(tx, which)?.into_iter().map(|(key, _)| key).collect())
}

impl RecordChecker {
    fn read(tx: &Tx<'_>) -> TxResult<Self> {
        let mut entries = Vec::new();
        for (key, bytes) in table(tx, keys::ENTRIES)? {
            let name: Name = name_in(&key, &key[..9.min(key.len())])?;
            entries.push((first_number(&key), name.to_string(), decode(&key, &bytes)?));
        }
        let mut extents: BTreeMap<u64, Vec<_>> = BTreeMap::new();
        for (key, bytes) in table(tx, keys::EXTENTS)? {
            let chunk = (keys::last_number(&key).unwrap_or(0), decode(&key, &bytes)?);
            extents.entry(first_number(&key)).or_default().push(chunk);
        }
        let nodes = table(tx, keys::NODES)?;
        let nodes = nodes.iter().map(|(key, bytes)| Ok(decode::<NodeRecord>(key, bytes)?.id.0));
        Ok(RecordChecker {
            counters: counters(tx)?,
            inodes: numbered(tx, keys::INODES)?,
            entries,
            extents,
            stripes: numbered(tx, keys::STRIPES)?,
            nodes: nodes.collect::<TxResult<_>>()?,
            wrong: Vec::new(),
        })
    }

    fn expect(&mut self, holds: impl Into<Option<bool>>, otherwise: impl FnOnce() -> String) {
        if holds.into() != Some(true) {
            self.wrong.push(otherwise());
        }
    }

    fn names(&mut self) {
        let mut names: BTreeMap<u64, u32> = BTreeMap::new();
        for (directory, name, entry) in self.entries.clone() {
            *names.entry(entry.ino.0).or_default() += 1;
            let kind = self.inodes.get(&entry.ino.0).map(InodeRecord::kind);
            self.expect(kind == Some(entry.kind), || {
                format!("'{name}' in {directory} is {entry:?}, its inode {kind:?}")
            });
            let in_directory =
                self.inodes.get(&directory).is_some_and(|directory| directory.is_directory() && directory.nlink > 0);
            self.expect(in_directory, || format!("'{name}' is in {directory}, which is not a directory with a name"));
        }
        for (ino, inode) in self.inodes.clone() {
            let found = names.get(&ino).copied().unwrap_or(0);
            let expected = match inode.is_directory() {
                true if ino == InodeId::ROOT.0 => 0,
                true => u32::from(inode.nlink > 0),
                false => inode.nlink,
            };
            // Snapshots count the names of their inodes themselves.
            let is_right = found == expected || inode.is_frozen() && inode.nlink > 0;
            self.expect(is_right, || format!("inode {ino} has {found} names, should have {expected}"));
            self.expect(ino < self.counters.next_inode, || format!("inode {ino} was never handed out"));
        }
    }

    fn directories(&mut self) {
        let (mut sizes, mut subdirectories): (BTreeMap<u64, u64>, BTreeMap<u64, u32>) = Default::default();
        for (directory, name, entry) in self.entries.clone() {
            *sizes.entry(directory).or_default() += 1;
            if entry.kind == FileKind::Directory {
                *subdirectories.entry(directory).or_default() += 1;
                let parent = match self.inodes.get(&entry.ino.0).map(|inode| &inode.body) {
                    Some(InodeBody::Directory { parent, .. }) => parent.0,
                    _ => 0,
                };
                self.expect(parent == directory, || {
                    format!("directory '{name}' is in {directory} and thinks it is in {parent}")
                });
            }
        }
        for (ino, inode) in self.inodes.clone().into_iter().filter(|(_, inode)| inode.is_directory() && inode.nlink > 0)
        {
            let (size, subdirectories) = (sizes.get(&ino).unwrap_or(&0), subdirectories.get(&ino).unwrap_or(&0));
            self.expect(inode.size == *size, || format!("directory {ino} counts {}, has {size} entries", inode.size));
            self.expect(inode.nlink == 2 + subdirectories, || format!("directory {ino} has nlink {}", inode.nlink));
        }
    }

    fn orphans(&mut self, tx: &Tx<'_>) -> TxResult<()> {
        let queued = key_set(tx, keys::ORPHANS)?;
        let orphans = self.inodes.iter().filter(|(_, inode)| inode.nlink == 0);
        let since = |inode: &InodeRecord| inode.orphan_since.unwrap_or_default();
        let expected: BTreeSet<_> =
            orphans.map(|(&ino, inode)| keys::orphan(since(inode), InodeId(ino)).to_vec()).collect();
        self.expect(queued == expected, || "the queue of inodes without a name is not what the inodes say".to_owned());
        Ok(())
    }

    fn versions(&mut self, tx: &Tx<'_>) -> TxResult<()> {
        let (mut listed, mut totals) = (BTreeSet::new(), RetainedTotals::default());
        for (key, bytes) in table(tx, keys::VERSIONS)? {
            let (owner, name) = key.split_at(9.min(key.len()));
            let name = if name.is_empty() { None } else { Some(name_in::<Name>(&key, owner)?) };
            let owner = VersionOwner { ino: InodeId(first_number(&key)), name };
            let versions: Vec<VersionRecord> = decode(&key, &bytes)?;
            self.expect((1..=VERSIONS_MAX).contains(&versions.len()), || {
                format!("{owner:?}: {} versions", versions.len())
            });
            for version in versions {
                totals.versions += 1;
                totals.bytes += version.bytes;
                listed.insert((version.kept_until(), version.ino.0, owner.clone()));
            }
        }
        let mut queued = BTreeSet::new();
        for (key, bytes) in table(tx, keys::ORPHANS)? {
            let ino = keys::last_number(&key).unwrap_or_default();
            let until = self.inodes.get(&ino).and_then(|inode| inode.orphan_since).unwrap_or_default();
            queued.extend(version::decode_owner(&key, &bytes)?.map(|owner| (until, ino, owner)));
        }
        self.expect(listed == queued, || format!("earlier versions are {listed:?}, in the queue {queued:?}"));
        let found = version::totals(tx)?;
        self.expect(found == totals, || format!("totals of earlier versions are {found:?}, should be {totals:?}"));
        for (directory, setting) in directory_setting::directories(tx)? {
            let is_directory = self.inodes.get(&directory.0).map(InodeRecord::is_directory);
            self.expect(is_directory, || format!("inode {directory} has a {setting} and is no directory"));
        }
        Ok(())
    }

    fn contents(&mut self, tx: &Tx<'_>) -> TxResult<()> {
        let mut live: BTreeMap<u64, u64> = BTreeMap::new();
        for (ino, chunks) in self.extents.clone() {
            let mut end = 0;
            for (key_end, chunk) in &chunks {
                for extent in chunk {
                    self.expect(extent.len > 0 && extent.offset >= end, || {
                        format!("inode {ino}: {extent:?} is out of order")
                    });
                    end = extent.end();
                    if OriginObjectId::of(extent.stripe).is_none() {
                        *live.entry(extent.stripe.0).or_default() += u64::from(extent.len);
                    }
                }
                self.expect(*key_end == end, || format!("inode {ino}: a chunk ends at {end}, its key says {key_end}"));
            }
            let size = self.inodes.get(&ino).filter(|inode| inode.kind() == FileKind::File).map(|inode| inode.size);
            self.expect(size.map(|size| end <= size), || format!("inode {ino}: extents to {end}, size {size:?}"));
        }
        for (ino, inode) in self.inodes.clone() {
            let extents = self.extents.get(&ino).into_iter().flatten().flat_map(|(_, chunk)| chunk);
            let allocated: u64 = extents.map(|extent| u64::from(extent.len)).sum();
            self.expect(inode.allocated == allocated, || {
                format!("inode {ino} counts {} of {allocated}", inode.allocated)
            });
        }
        for id in live.keys().filter(|id| !self.stripes.contains_key(id)).copied().collect::<Vec<_>>() {
            self.wrong.push(format!("stripe {} is named and not there", StripeId(id)));
        }
        for (id, record) in self.stripes.clone() {
            let found = live.get(&id).copied().unwrap_or(0);
            let garbage = record.garbage_since.is_some();
            self.expect(record.live_bytes == found, || format!("stripe {id} counts {} of {found}", record.live_bytes));
            let is_held = found == 0 && tx.get_with(&keys::TreeTable::HeldStripes.key(id), |_| Ok(()))?.is_some();
            let is_right = garbage == (found == 0) || is_held;
            self.expect(is_right, || format!("stripe {id}: garbage {garbage}, {found} live bytes"));
        }
        Ok(())
    }

    fn origins(&mut self, tx: &Tx<'_>) -> TxResult<()> {
        let origins = numbered::<OriginRecord>(tx, keys::ORIGINS)?;
        for (id, origin) in &origins {
            self.expect(origin.id().0 == *id, || format!("origin {} has the wrong id {id:016x}", origin.url));
        }
        let (mut of_objects, mut of_files): (BTreeMap<u64, u64>, BTreeMap<u64, u64>) = Default::default();
        for (ino, chunks) in &self.extents {
            for extent in chunks.iter().flat_map(|(_, chunk)| chunk) {
                let Some(object) = OriginObjectId::of(extent.stripe) else { continue };
                *of_objects.entry(object.0).or_default() += u64::from(extent.len);
                *of_files.entry(*ino).or_default() += u64::from(extent.len);
            }
        }
        for (id, ObjectRecord { object, live_bytes }) in numbered(tx, keys::OBJECTS)? {
            let found = of_objects.remove(&id);
            self.expect(found == Some(live_bytes), || format!("object {id} counts {live_bytes} of {found:?}"));
            self.expect(origins.contains_key(&object.origin.0), || format!("object {id} has no origin"));
            self.expect(id < self.counters.next_stripe.0, || format!("object {id} was never handed out"));
        }
        self.expect(of_objects.is_empty(), || format!("objects are named and not there: {of_objects:?}"));
        let files = keys::TreeTable::ObjectFiles;
        for id in
            tx.scan(&files.start(), &files.end(), usize::MAX)?.iter().filter_map(|(key, _)| keys::last_number(key))
        {
            let exists = tx.get::<ObjectRecord>(&keys::object(OriginObjectId(id)))?.is_some();
            self.expect(exists, || format!("object {id} has a file and is not there"));
        }
        let counted = numbered::<u64>(tx, keys::ORIGIN_BYTES)?;
        self.expect(counted == of_files, || "the bytes of files at origins are not what the extents say".to_owned());
        of_files.retain(|ino, _| self.inodes.get(ino).is_some_and(|inode| inode.nlink > 0));
        let expected = (of_files.len() as u64, of_files.into_values().map(u128::from).sum());
        let totals = origin::totals(tx)?;
        self.expect((totals.files, totals.bytes) == expected, || format!("{totals:?}, should be {expected:?}"));
        Ok(())
    }

    fn xattrs(&mut self, tx: &Tx<'_>) -> TxResult<()> {
        let mut bytes: BTreeMap<u64, u32> = BTreeMap::new();
        for (key, _) in table(tx, keys::XATTRS)? {
            let name: XattrName = name_in(&key, &key[..9.min(key.len())])?;
            *bytes.entry(first_number(&key)).or_default() += list_bytes(&name);
        }
        for (ino, inode) in self.inodes.clone() {
            let found = bytes.remove(&ino).unwrap_or(0);
            self.expect(inode.xattr_bytes == found, || format!("inode {ino}: names of attributes take {found}"));
        }
        self.expect(bytes.is_empty(), || format!("attributes of inodes that are not there: {bytes:?}"));
        for (ino, counted) in numbered::<u64>(tx, keys::XATTR_TOTALS)? {
            let found = sum_of_values(tx, InodeId(ino))?;
            let is_right = counted == found && self.inodes.contains_key(&ino);
            self.expect(is_right, || format!("inode {ino} counts {counted} bytes of attribute values, has {found}"));
        }
        Ok(())
    }

    fn stripes(&mut self, tx: &Tx<'_>) -> TxResult<()> {
        let (mut of_node, mut flawed, mut garbage) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        for (id, record) in self.stripes.clone() {
            let stripe = &record.stripe;
            self.expect(stripe.id.0 == id, || format!("stripe {id} says it is {}", stripe.id.0));
            self.expect(stripe.id < self.counters.next_stripe, || format!("stripe {id} was never handed out"));
            for (index, node) in stripe.nodes.iter().enumerate() {
                let Some(node) = node else { continue };
                self.expect(self.nodes.contains(&node.0), || format!("stripe {id} is on node {node}, not known"));
                match record.garbage_since {
                    Some(since) => garbage.insert(keys::garbage(*node, since, stripe.shard(index)).to_vec()),
                    None => of_node.insert(keys::stripe_of_node(*node, stripe.id).to_vec()),
                };
            }
            if record.garbage_since.is_none() && record.is_flawed() {
                flawed.insert(keys::flawed(stripe.id).to_vec());
            }
        }
        let is_trimmed =
            |key: &Vec<u8>| self.stripes.get(&first_number(key)).is_some_and(|record| record.garbage_since.is_none());
        let trimmed = key_set(tx, keys::TRIMMED)?.iter().all(is_trimmed);
        self.expect(trimmed, || "a stripe that is not in use is noted as trimmed".to_owned());
        let counts = ParityCounts::read(tx)?;
        let mut parities = BTreeMap::new();
        for record in self.stripes.values().filter(|record| record.garbage_since.is_none()) {
            if record.stripe.id < counts.counted_below {
                *parities.entry(record.stripe.shape.profile.parity).or_default() += 1;
            }
        }
        self.expect(counts.stripes == parities, || format!("{counts:?} of stripes, should be {parities:?}"));
        let count = UnhashedCount::read(tx)?;
        let in_use = self.stripes.values().filter(|record| record.garbage_since.is_none());
        let unhashed = in_use.filter(|record| count.includes(&record.stripe)).count() as u64;
        self.expect(count.stripes == unhashed, || format!("{count:?} of stripes without hashes, should be {unhashed}"));
        let of_garbage = self.stripes.values().filter(|record| record.garbage_since.is_some());
        let (bytes, counted) = (of_garbage.map(StripeRecord::stored_bytes).sum::<u64>(), garbage_bytes(tx)?);
        self.expect(counted == bytes, || format!("{counted} bytes of garbage are counted, should be {bytes}"));
        let tables = [(keys::STRIPES_OF_NODE, of_node), (keys::FLAWED, flawed), (keys::GARBAGE, garbage)];
        for (which, expected) in tables {
            let found = key_set(tx, which)?;
            self.expect(found == expected, || format!("table {which:#x} of stripes is not what the stripes say"));
        }
        let mut draining = key_set(tx, keys::DRAINING_NODES)?.into_iter();
        let is_node = |key: Vec<u8>| self.nodes.iter().any(|&node| keys::draining_node(NodeId(node)) == key);
        let are_nodes = draining.all(is_node);
        self.expect(are_nodes, || "a storage node that is not known is being drained".to_owned());
        for id in key_set(tx, keys::FORGOTTEN)?.iter().map(|key| first_number(key)) {
            self.expect(!self.stripes.contains_key(&id), || format!("stripe {id} is forgotten and there"));
        }
        Ok(())
    }

    fn locks(&mut self, tx: &Tx<'_>) -> TxResult<()> {
        let mut of_clients = BTreeSet::new();
        let (held, queued) = (key_set(tx, keys::LOCKS)?, key_set(tx, keys::LOCK_QUEUES)?);
        let locked: BTreeSet<u64> = held.iter().chain(&queued).map(|key| first_number(key)).collect();
        for ino in locked {
            let is_file = self.inodes.get(&ino).map(|inode| inode.kind() == FileKind::File);
            self.expect(is_file, || format!("inode {ino} has locks and is no file"));
            let clients = lock::clients(&lock::read(tx, InodeId(ino))?);
            of_clients.extend(clients.into_iter().map(|client| keys::client_lock(client, InodeId(ino)).to_vec()));
        }
        let found = key_set(tx, keys::CLIENT_LOCKS)?;
        self.expect(found == of_clients, || "the locks of clients are not what the files say".to_owned());
        Ok(())
    }

    fn access(&mut self, tx: &Tx<'_>) -> TxResult<()> {
        let is_shared = tx.get::<AuthorityPem>(&keys::authority())?.is_some();
        let is_needed = !is_shared || security::rules(tx)?.allows_plain == Some(true);
        self.expect(is_needed, || "the authority is in the state, and plain connections have ended".to_owned());
        Ok(())
    }

    fn totals(&mut self) {
        let named: Vec<_> = self.inodes.values().filter(|inode| inode.nlink > 0 && !inode.is_frozen()).collect();
        let files = named.iter().filter(|inode| inode.kind() == FileKind::File);
        let live = || self.stripes.values().filter(|record| record.garbage_since.is_none());
        let expected = StateCounters {
            inodes: named.len() as u64,
            files: files.clone().count() as u64,
            bytes: files.map(|inode| u128::from(inode.size)).sum(),
            stripes: live().count() as u64,
            stored_bytes: live().map(StripeRecord::stored_bytes).sum(),
            bad_shards: live().map(|record| u64::from(record.bad.count_ones())).sum(),
            ..self.counters.clone()
        };
        if self.counters != expected {
            self.wrong.push(format!("totals {:?}, should be {expected:?}", self.counters));
        }
    }
}
