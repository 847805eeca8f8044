//! The bytes in the snapshots of each source, and the limits that quotas put on them.
//!
//! The snapshots of one source in one place have an [`Account`], in which each frozen file counts once. It belongs to
//! the directories that were on and above the source, so no later move or removal takes bytes out of a limit.

use super::jobs::SnapshotJobs;
use crate::kv::KvRead;
use crate::state::frozen::{self, SnapshotPhase};
use crate::state::key::Key;
use crate::state::keys::{self, TreeTable};
use crate::state::levels::FORMAT_LEVEL_0_4;
use crate::state::record::EntryRecord;
use crate::state::rule_checker::RuleChecker;
use crate::state::scope_cache::Right;
use crate::state::tx::{Tx, TxResult, broken, decode, fail};
use crate::state::{inode, quota, scope};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use torchfs_protocol::meta::{FileKind, SnapshotUsage, TOTALS_MAX, quota_exceeded};
use torchfs_protocol::{ErrorKind, InodeId, Result};

/// Number of records that one scan reads.
const PAGE: usize = 1024;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Account {
    /// The source, and the directories up to the root.
    directories: Vec<InodeId>,
    /// The number of snapshots that have a tree.
    snapshots: u64,
    /// The allocated bytes of their files.
    bytes: u128,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct AccountId {
    source: InodeId,
    /// The number of the snapshot that opened the account.
    number: u64,
}

impl AccountId {
    /// `None` before the snapshot has a root, and if it got that below format level 10.
    pub(super) fn of_snapshot(tx: &Tx<'_>, number: u64) -> TxResult<Option<Self>> {
        tx.get(&TreeTable::AccountIds.key(number))
    }

    /// Adds a snapshot that gets its root to the account of its source.
    pub(super) fn join(tx: &mut Tx<'_>, number: u64, source: InodeId) -> TxResult<Option<Self>> {
        if tx.format_level()? < FORMAT_LEVEL_0_4 {
            return Ok(None);
        }
        let directories = quota::upwards(tx, source, &BTreeSet::new())?;
        if directories.is_empty() {
            return fail(ErrorKind::NotFound, "the directory was removed meanwhile");
        }
        let prefix = TreeTable::Accounts.key(source.0);
        let mut accounts = records::<Account>(tx, &prefix)?.into_iter();
        let new = (number, Account { directories, snapshots: 0, bytes: 0 });
        let (first, account) = accounts.find(|(_, known)| known.directories == new.1.directories).unwrap_or(new);
        let id = AccountId { source, number: first };
        tx.put(id.key(), &Account { snapshots: account.snapshots + 1, ..account })?;
        tx.put(TreeTable::AccountIds.key(number), &id).map(|()| Some(id))
    }

    /// The reverse of [`AccountId::join`], for a snapshot that has no files left.
    pub(super) fn leave(self, tx: &mut Tx<'_>, number: u64) -> TxResult<()> {
        tx.delete(TreeTable::AccountIds.key(number));
        match self.read(tx)? {
            account if account.snapshots > 1 => {
                tx.put(self.key(), &Account { snapshots: account.snapshots - 1, ..account })
            }
            _ => {
                tx.delete(self.key());
                Ok(())
            }
        }
    }

    /// Counts a name of a frozen file with data. Returns whether it is the first one in this account.
    pub(super) fn add_name(self, tx: &mut Tx<'_>, ino: InodeId) -> TxResult<bool> {
        let names: u64 = tx.get(&self.names_key(ino))?.unwrap_or(0);
        tx.put(self.names_key(ino), &(names + 1)).map(|()| names == 0)
    }

    /// The reverse of [`AccountId::add_name`], for any inode. Returns the bytes that no longer count.
    pub(super) fn remove_name(self, tx: &mut Tx<'_>, ino: InodeId) -> TxResult<u64> {
        match tx.get::<u64>(&self.names_key(ino))? {
            None => Ok(0),
            Some(names @ 2..) => tx.put(self.names_key(ino), &(names - 1)).map(|()| 0),
            Some(_) => {
                tx.delete(self.names_key(ino));
                Ok(inode::get_named(tx, ino)?.allocated)
            }
        }
    }

    pub(super) fn add_bytes(self, tx: &mut Tx<'_>, change: i128) -> TxResult<()> {
        if change == 0 {
            return Ok(());
        }
        let account = self.read(tx)?;
        match account.bytes.checked_add_signed(change) {
            Some(bytes) => tx.put(self.key(), &Account { bytes, ..account }),
            None => broken(format!("{self:?} has {} bytes, {change} are to be added", account.bytes)),
        }
    }

    fn read(self, tx: &Tx<'_>) -> TxResult<Account> {
        tx.get(&self.key())?.map_or_else(|| broken(format!("{self:?} is named and not there")), Ok)
    }

    fn key(self) -> Key {
        Key::of(&[&TreeTable::Accounts.key(self.source.0), &self.number.to_be_bytes()])
    }

    fn names_key(self, ino: InodeId) -> Key {
        Key::of(&[&TreeTable::AccountNames.key(ino.0), &self.number.to_be_bytes()])
    }
}

/// The records with a prefix, each with the number at the end of its key.
fn records<T: DeserializeOwned>(tx: &Tx<'_>, prefix: &[u8]) -> TxResult<Vec<(u64, T)>> {
    let record =
        |(key, bytes): (Vec<u8>, Vec<u8>)| Ok((keys::last_number(&key).unwrap_or_default(), decode(&key, &bytes)?));
    tx.entries(prefix, &keys::end_of(prefix), PAGE).map(|entry| record(entry?)).collect()
}

/// The bytes in the snapshots of each directory and of those below it. It reads a record for each snapshot.
fn bytes_by_directory(tx: &Tx<'_>) -> TxResult<BTreeMap<InodeId, u128>> {
    let mut totals: BTreeMap<InodeId, u128> = BTreeMap::new();
    let mut add = |directories: Vec<InodeId>, bytes: u128| {
        directories.into_iter().for_each(|directory| *totals.entry(directory).or_default() += bytes);
    };
    for (_, account) in records::<Account>(tx, &TreeTable::Accounts.start())? {
        add(account.directories, account.bytes);
    }
    let counted: BTreeMap<u64, AccountId> = records(tx, &TreeTable::AccountIds.start())?.into_iter().collect();
    // A snapshot of release 0.3 has no account. It counts with what it added, in its present place.
    for entry in tx.entries(&TreeTable::Snapshots.start(), &TreeTable::Snapshots.end(), PAGE) {
        let Some(number) = keys::last_number(&entry?.0).filter(|number| !counted.contains_key(number)) else {
            continue;
        };
        if let Some(record) = frozen::snapshot(tx, number)?.filter(|record| record.phase == SnapshotPhase::Ready) {
            let lowest = if inode::is_named_directory(tx, record.source)? { record.source } else { record.parent };
            add(quota::upwards(tx, lowest, &BTreeSet::new())?, record.added_bytes.into());
        }
    }
    Ok(totals)
}

/// See [`FeatureQuery::SnapshotUsage`](torchfs_protocol::meta::FeatureQuery::SnapshotUsage).
pub(in crate::state) fn usage(tx: &Tx<'_>, directories: &[InodeId]) -> TxResult<Vec<Option<SnapshotUsage>>> {
    if directories.len() > TOTALS_MAX {
        let message = format!("{} directories in one query; at most {TOTALS_MAX} are possible", directories.len());
        return fail(ErrorKind::InvalidInput, message);
    }
    let totals = bytes_by_directory(tx)?;
    let usage = |ino: &InodeId| {
        let bytes = totals.get(ino).map_or(0, |&bytes| u64::try_from(bytes).unwrap_or(u64::MAX));
        let usage = SnapshotUsage::new(bytes, quota::snapshot_limit(tx, *ino)?);
        Ok(scope::permits(tx, *ino, Right::Read)?.then_some(usage))
    };
    directories.iter().map(usage).collect()
}

/// Checks the limits between the steps of one build. It does not notice what other builds add meanwhile.
#[derive(Debug)]
pub(super) struct LimitCheck {
    number: u64,
    /// The account is known to fit with up to so many bytes.
    fitting_bytes: Option<u128>,
    /// The directory whose limit was exceeded last.
    exceeded: Option<InodeId>,
}

impl LimitCheck {
    pub(super) fn of_snapshot(number: u64) -> Self {
        LimitCheck { number, fitting_bytes: None, exceeded: None }
    }

    /// Whether snapshots are being removed that count in the exceeded limit.
    pub(super) fn has_removals(&self, tx: &Tx<'_>) -> TxResult<bool> {
        for number in SnapshotJobs::read(tx)?.removals {
            let account = AccountId::of_snapshot(tx, number)?.map(|id| id.read(tx)).transpose()?;
            if account.zip(self.exceeded).is_some_and(|(account, limited)| account.directories.contains(&limited)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Fails if the steps so far have exceeded a limit.
    pub(super) fn run(&mut self, state: &dyn KvRead) -> Result<()> {
        Ok(self.run_in(&Tx::new(state))?)
    }

    pub(super) fn run_in(&mut self, tx: &Tx<'_>) -> TxResult<()> {
        let Some(id) = AccountId::of_snapshot(tx, self.number)? else { return Ok(()) };
        let account = id.read(tx)?;
        if self.fitting_bytes.is_some_and(|fitting| account.bytes <= fitting) {
            return Ok(());
        }
        let mut limits = Vec::new();
        for &directory in &account.directories {
            limits.extend(quota::snapshot_limit(tx, directory)?.map(|limit| (directory, u128::from(limit))));
        }
        let totals = if limits.is_empty() { BTreeMap::new() } else { bytes_by_directory(tx)? };
        let mut room = u128::MAX;
        for (directory, limit) in limits {
            let total = totals.get(&directory).copied().unwrap_or(0);
            if total > limit {
                self.exceeded = Some(directory);
                let path: String = tx.get(&keys::quota(directory))?.unwrap_or_default();
                return Err(quota_exceeded(&format!(
                    "the snapshots of {path} may have {limit} bytes, and would have at least {total}: remove older \
                     ones with 'torchfs snapshot rm', or raise --snapshot-bytes"
                ))
                .into());
            }
            room = room.min(limit - total);
        }
        self.fitting_bytes = Some(account.bytes.saturating_add(room));
        Ok(())
    }
}

/// The rules of accounts, for [`fsck`](crate::state::fsck()). `index_bytes` has the sizes of the indexes of each snapshot.
pub(super) fn check_rules(check: &mut RuleChecker<'_>, index_bytes: &BTreeMap<u64, u128>) -> TxResult<()> {
    let tx = check.tx;
    let ids: BTreeMap<u64, AccountId> = records(tx, &TreeTable::AccountIds.start())?.into_iter().collect();
    let mut accounts = BTreeMap::<Vec<u8>, (u64, u128)>::new();
    let mut names = check.sums::<(InodeId, AccountId), u64>();
    let mut with_tree = BTreeSet::new();
    for row in check.inodes() {
        let (ino, inode) = row?;
        if !inode.is_frozen() || !inode.is_directory() {
            continue;
        }
        let Some(number) = frozen::find(tx, InodeId(ino))?.map(|record| record.snapshot) else { continue };
        let Some(id) = ids.get(&number) else { continue };
        if with_tree.insert(number) {
            let (snapshots, bytes) = accounts.entry(id.key().to_vec()).or_default();
            *snapshots += 1;
            *bytes += index_bytes.get(&number).unwrap_or(&0);
        }
        let prefix = keys::entries(InodeId(ino));
        for row in tx.entries(&prefix, &keys::end_of(&prefix), PAGE) {
            let entry: EntryRecord = row.and_then(|(key, bytes)| decode(&key, &bytes))?;
            if entry.kind == FileKind::File {
                names.add((entry.ino, *id), 1)?;
            }
        }
    }
    check.expect(with_tree.len() == ids.len(), || "a snapshot without a tree has an account".to_owned());

    let mut files = 0;
    for row in names.into_rows() {
        let ((ino, id), count) = row?;
        let Some(allocated @ 1..) = inode::find(tx, ino)?.map(|inode| inode.allocated) else { continue };
        let stored = tx.get(&id.names_key(ino))?;
        check.expect(stored == Some(count), || format!("{id:?} counts {stored:?} of {count} names of inode {ino}"));
        let (_, bytes) = accounts.entry(id.key().to_vec()).or_default();
        *bytes += u128::from(allocated);
        files += 1;
    }
    let has_no_others = check.count(TreeTable::AccountNames)? == files;
    check.expect(has_no_others, || "the accounts of snapshots count other names than their trees have".to_owned());

    let mut stored = BTreeMap::new();
    for row in check.table(TreeTable::Accounts) {
        let (key, bytes) = row?;
        let account: Account = decode(&key, &bytes)?;
        stored.insert(key, (account.snapshots, account.bytes));
    }
    check.expect(stored == accounts, || "the accounts of snapshots are not the sums of their files".to_owned());
    Ok(())
}
