//! Snapshots: requests, and the beginning and end of their builds.
//!
//! A snapshot is a tree of frozen inodes, whose extents name the stripes of the source. The leader copies it from one
//! view of the state (`source`, `reader`, `copy`), and removes it in steps (`clean`). `turns` decides what comes next.

mod account;
mod cancel;
mod check;
mod clean;
mod copy;
mod details;
mod hold;
mod index;
mod jobs;
mod query;
mod reader;
#[cfg(test)]
mod snapshot_test;
mod source;
mod turns;
mod work;

pub(super) use account::usage;
pub(super) use cancel::{cancel_builds_of, cancel_restored_builds};
pub(super) use check::check_rules;
pub(crate) use jobs::snapshots_being_removed;
pub(super) use query::{answer, source_of};
pub(crate) use turns::run_snapshot_work;
pub(crate) use work::SnapshotHost;

use super::frozen::{self, FrozenHash, SnapshotPhase, SnapshotRecord};
use super::keys::{self, TreeTable};
use super::levels::FORMAT_LEVEL_0_4;
use super::quota::LABEL_CHARS_MAX;
use super::record::{EntryRecord, InodeBody, StripeHold};
use super::tx::{Tx, TxResult, fail};
use super::{EntryTimes, delegation, dir, inode};
use jobs::SnapshotJobs;
use torchfs_protocol::meta::{
    BuildStep, ContentHash, FileKind, Name, OpReply, SnapshotDetails, SnapshotOp, TreeTotals, snapshot_name,
};
use torchfs_protocol::{Error, ErrorKind, InodeId};

/// The limit of snapshots, of which each token has a share.
const SNAPSHOTS_MAX: u64 = 16_384;

/// Maximum number of stripes that one step releases, and about that of the entries that it removes.
const STEP_RECORDS: usize = 512;

/// The same for snapshots that are not built yet. Also the maximum number of remembered failures.
const BUILDS_MAX: usize = 256;

/// A snapshot fails when its build was interrupted so often.
const ATTEMPTS_MAX: u32 = 8;

pub(super) fn run(tx: &mut Tx<'_>, times: EntryTimes, op: &SnapshotOp) -> TxResult<OpReply> {
    match op {
        SnapshotOp::Begin { parent, source, label, parent_path } => {
            return begin(tx, times, (*parent, parent_path), source.as_ref(), label, &SnapshotDetails::default())
                .map(OpReply::SnapshotBegun);
        }
        SnapshotOp::BeginWith { parent, source, label, parent_path, details } => {
            return begin(tx, times, (*parent, parent_path), source.as_ref(), label, details)
                .map(OpReply::SnapshotBegun);
        }
        SnapshotOp::Cancel(number) => cancel::by_number(tx, *number)?,
        SnapshotOp::SetProtection { root, is_protected } => {
            let (number, _) = of_root(tx, *root)?;
            details::edit(tx, number, |record| record.details.is_protected = *is_protected)?;
        }
        SnapshotOp::Remove { parent, name } => remove(tx, times, (*parent, name))?,
        SnapshotOp::SetHashes(hashes) => set_hashes(tx, hashes)?,
        SnapshotOp::SetDigest { root, digest } => {
            let (number, mut record) = of_root(tx, *root)?;
            set_once(&mut details::trusted_digest(tx, number, &record)?, *digest)?;
            if details::trusted_digest(tx, number, &record)?.is_none() && tx.format_level()? >= FORMAT_LEVEL_0_4 {
                let token = tx.scoped_token();
                details::edit(tx, number, |record| record.digest_only_for = token)?;
            }
            record.digest = Some(*digest);
            tx.put(TreeTable::Snapshots.key(number), &record)?;
        }
        SnapshotOp::Build { number, attempt, step } => build(tx, times, *number, *attempt, step)?,
        SnapshotOp::RenewIndex { root, outdated, content } => {
            index::renew(tx, times, of_root(tx, *root)?.0, *outdated, content)?
        }
        SnapshotOp::AddIndex { root, content } => index::add(tx, times, of_root(tx, *root)?.0, content)?,
        SnapshotOp::RemoveIndex { root } => index::remove(tx, times, of_root(tx, *root)?.0, tx.scoped_token())?,
        SnapshotOp::Clean => clean::step(tx, times)?,
        SnapshotOp::Clear(number) => clean::clear(tx, times, *number)?,
    }
    Ok(OpReply::Done)
}

fn begin(
    tx: &mut Tx<'_>,
    times: EntryTimes,
    (parent, parent_path): (InodeId, &str),
    source_name: Option<&Name>,
    label: &str,
    details: &SnapshotDetails,
) -> TxResult<u64> {
    let name = snapshot_name(source_name, label)?;
    inode::directory(tx, parent)?;
    let source = source_name.map_or(Ok(parent), |source| dir::existing(tx, (parent, source)).map(|entry| entry.ino))?;
    let totals = source::check_source(tx, source)?;
    require_free(tx, (parent, &name))?;
    let mut jobs = SnapshotJobs::read(tx)?;
    if jobs.build_for(tx, (parent, &name))?.is_some() {
        return fail(ErrorKind::Exists, format!("snapshot '{name}' is already being made"));
    }
    let details = (tx.format_level()? >= FORMAT_LEVEL_0_4).then(|| details::admit(tx, &jobs, details)).transpose()?;
    // From level 10 on, the shares are the limits.
    if details.is_none() && jobs.builds.len() >= BUILDS_MAX {
        return fail(ErrorKind::TooLarge, format!("{BUILDS_MAX} snapshots wait for their build; try again later"));
    }
    if details.is_none() && frozen::summary(tx)?.totals.snapshots >= SNAPSHOTS_MAX {
        return fail(
            ErrorKind::TooLarge,
            format!("the cluster has {SNAPSHOTS_MAX} snapshots, and more are not possible"),
        );
    }
    // Inode numbers are not used again, even after a restore.
    let number = inode::new_id(tx)?.0;
    let record = SnapshotRecord {
        source,
        parent,
        parent_path: parent_path.chars().take(LABEL_CHARS_MAX).collect(),
        name,
        phase: SnapshotPhase::Queued,
        attempt: 0,
        created: times.wall,
        root: None,
        expected_files: TreeTotals::clamped(totals.files + totals.others),
        added_bytes: 0,
        digest: None,
    };
    tx.put(TreeTable::Snapshots.key(number), &record)?;
    frozen::edit_summary(tx, |summary| summary.totals.snapshots += 1)?;
    details.map_or(Ok(()), |details| details::add(tx, number, details))?;
    jobs.builds.push_back(number);
    jobs.write(tx).map(|()| number)
}

fn require_free(tx: &Tx<'_>, location: (InodeId, &Name)) -> TxResult<()> {
    match inode::entry(tx, location)? {
        Some(_) => fail(ErrorKind::Exists, format!("'{}' exists", location.1)),
        None => Ok(()),
    }
}

fn build(tx: &mut Tx<'_>, times: EntryTimes, number: u64, attempt: u32, step: &BuildStep) -> TxResult<()> {
    let mut jobs = SnapshotJobs::read(tx)?;
    let (phase, sole_hold) = match step {
        BuildStep::Start => (SnapshotPhase::Queued, StripeHold::Off),
        _ => (SnapshotPhase::Building, StripeHold::On),
    };
    let (hold, may_overlap) = (frozen::summary(tx)?.hold, tx.format_level()? >= FORMAT_LEVEL_0_4);
    let is_next = match may_overlap {
        // A build that has started at an earlier level can only be given up.
        true => hold != StripeHold::On || matches!(step, BuildStep::Abort(_)),
        false => jobs.builds.front() == Some(&number) && hold == sole_hold,
    };
    let is_due = |record: &SnapshotRecord| is_next && record.attempt == attempt && record.phase == phase;
    let Some(mut record) = frozen::snapshot(tx, number)?.filter(is_due) else {
        return fail(ErrorKind::Stale, "another leader has worked on the snapshot");
    };
    match step {
        BuildStep::Start => {
            record.phase = SnapshotPhase::Building;
            hold::begin(tx, number)?;
            delegation::recall_in_tree(tx, record.source)?;
        }
        BuildStep::Copy(parts) => copy::add_parts(tx, times, number, &mut record, parts)?,
        BuildStep::Finish { .. } => {
            add_name(tx, times, &record)?;
            record.phase = SnapshotPhase::Ready;
            hold::end(tx, number)?;
            jobs.builds.retain(|other| *other != number);
            jobs.write(tx)?;
        }
        BuildStep::Abort(error) => {
            record.attempt += 1;
            let message =
                format!("the build was interrupted {ATTEMPTS_MAX} times, because metadata had no steady leader");
            let error = error.clone().map(|(kind, text)| Error::new(kind, text));
            let error = error.or((record.attempt >= ATTEMPTS_MAX).then(|| Error::new(ErrorKind::Conflict, message)));
            match error {
                Some(error) if may_overlap => return cancel::give_up(tx, number, record, error),
                error => cancel::stop(tx, &mut jobs, (number, &mut record), error)?,
            }
            jobs.write(tx)?;
        }
    }
    tx.put(TreeTable::Snapshots.key(number), &record)
}

/// Gives a complete tree its name.
fn add_name(tx: &mut Tx<'_>, times: EntryTimes, record: &SnapshotRecord) -> TxResult<()> {
    let Some(root) = record.root else { return fail(ErrorKind::InvalidInput, "the snapshot has no root") };
    if !inode::is_named_directory(tx, record.parent)? {
        return fail(ErrorKind::NotFound, format!("the directory of '{}' was removed meanwhile", record.name));
    }
    let location = (record.parent, &record.name);
    require_free(tx, location)?;
    dir::add_uncharged(tx, times, location, EntryRecord { ino: root, kind: FileKind::Directory })?;
    set_parent(tx, root, record.parent)
}

fn set_parent(tx: &mut Tx<'_>, root: InodeId, parent: InodeId) -> TxResult<()> {
    let mut inode = inode::get_named(tx, root)?;
    inode.body = InodeBody::Directory { parent, profile: None };
    inode::put_any(tx, root, &inode)
}

/// The snapshot with this root, which is ready.
fn of_root(tx: &Tx<'_>, root: InodeId) -> TxResult<(u64, SnapshotRecord)> {
    inode::directory(tx, root)?;
    match frozen::snapshot_of(tx, root)? {
        Some((number, record)) if record.root == Some(root) => Ok((number, record)),
        Some((_, record)) => {
            fail(ErrorKind::InvalidInput, format!("this is only a part of snapshot '{}'", record.name))
        }
        None => fail(ErrorKind::InvalidInput, "this directory is no snapshot"),
    }
}

fn remove(tx: &mut Tx<'_>, times: EntryTimes, location: (InodeId, &Name)) -> TxResult<()> {
    inode::directory(tx, location.0)?;
    if inode::entry(tx, location)?.is_none()
        && tx.format_level()? >= FORMAT_LEVEL_0_4
        && let Some(number) = SnapshotJobs::read(tx)?.build_for(tx, location)?
    {
        return cancel::by_number(tx, number);
    }
    let entry = dir::existing(tx, location)?;
    let (number, mut record) = of_root(tx, entry.ino)?;
    if details::of(tx, number)?.details.is_protected {
        let message =
            "the snapshot is protected: only an administrator can lift that, with 'torchfs snapshot unprotect'";
        return fail(ErrorKind::NotPermitted, message);
    }
    index::remove(tx, times, number, None)?;
    dir::remove_uncharged(tx, times, location, entry)?;
    set_parent(tx, entry.ino, entry.ino)?;
    record.phase = SnapshotPhase::Clearing { trail: vec![(entry.ino, None)], is_repeated: false };
    tx.put(TreeTable::Snapshots.key(number), &record)?;
    let mut jobs = SnapshotJobs::read(tx)?;
    jobs.removals.push_back(number);
    jobs.write(tx)
}

/// Skips files that no snapshot has.
fn set_hashes(tx: &mut Tx<'_>, hashes: &[(InodeId, ContentHash)]) -> TxResult<()> {
    query::check_count(hashes.len())?;
    for &(ino, hash) in hashes {
        let Some(mut record) = frozen::find(tx, ino)? else { continue };
        if let Some(stored) = record.trusted_hash(tx) {
            set_once(&mut Some(stored), hash)?;
        } else {
            record.hash = Some(FrozenHash { hash, only_for: tx.scoped_token() });
            tx.put(keys::frozen(ino), &record)?;
        }
    }
    Ok(())
}

fn set_once(stored: &mut Option<ContentHash>, hash: ContentHash) -> TxResult<()> {
    if *stored.get_or_insert(hash) != hash {
        return fail(ErrorKind::Conflict, "another client has stored another hash for the same content");
    }
    Ok(())
}
