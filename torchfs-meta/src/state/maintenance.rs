//! Applies each [`MaintenanceOp`], and answers each [`MaintenanceQuery`] that needs only the state.

use super::keys::{self, TreeTable};
use super::record::InodeBody;
use super::rule_checker::RuleChecker;
use super::scope_cache::Right;
use super::tx::{Tx, TxResult, fail};
use super::{
    EntryTimes, ancestry, backup_hold, charges, forwarding, frozen, health, inode, lost_entries, origin, parity_claims,
    revocations, scope, scope_borders, stripe, tolerance, unnamed_files,
};
use crate::kv::KvRead;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;
use torchfs_protocol::integrity::ShardHash;
use torchfs_protocol::layout::{Profile, Stripe};
use torchfs_protocol::meta::maintenance::{
    BackupStep, ChangeAuthor, EarlyExpiry, HOLD_MAX, MaintenanceAnswer, MaintenanceOp, MaintenanceQuery,
    REPAIR_BYTES_PER_SECOND_MIN,
};
use torchfs_protocol::meta::moves::StripeFate;
use torchfs_protocol::meta::{NodeRecord, StripeCondition, Timestamp};
use torchfs_protocol::settings::SHARDS_MAX;
use torchfs_protocol::{ErrorKind, InodeId, NodeId, Result, StripeId};

/// A stripe remembers so many copies of its parts: enough for the widest code in two of the narrowest.
const COPIES_MAX: usize = 2 * SHARDS_MAX;

/// What an administrator has set for repair.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct RepairSettings {
    /// The cluster time until which the repair of a node is held.
    pub holds: BTreeMap<NodeId, Timestamp>,
    pub bytes_per_second: Option<u64>,
}

impl RepairSettings {
    pub(crate) fn read(view: &dyn KvRead) -> Result<Self> {
        Ok(Tx::new(view).get(&keys::repair_settings())?.unwrap_or_default())
    }
}

/// When earlier versions were last reclaimed, as seen at a cluster time.
pub(crate) fn early_expiry(view: &dyn KvRead, now: Timestamp) -> Result<Option<EarlyExpiry>> {
    let last = Tx::new(view).get(&keys::early_expiry())?;
    Ok(last.map(|(time, shortage)| EarlyExpiry { age_seconds: now.since(time).as_secs(), shortage }))
}

pub(super) fn run(tx: &mut Tx<'_>, times: EntryTimes, op: &MaintenanceOp) -> TxResult<()> {
    let mut settings: RepairSettings = tx.get(&keys::repair_settings())?.unwrap_or_default();
    match *op {
        MaintenanceOp::HoldRepair { seconds, .. } if seconds > HOLD_MAX.as_secs() => {
            return fail(ErrorKind::InvalidInput, "repair can be held for at most 30 days at a time");
        }
        MaintenanceOp::HoldRepair { ref nodes, seconds } => {
            health::check_count(nodes.len())?;
            for &node in nodes {
                if tx.get::<NodeRecord>(&keys::node(node))?.is_none() {
                    return fail(ErrorKind::NotFound, format!("there is no storage node {node}"));
                }
                settings.holds.insert(node, times.cluster.plus(Duration::from_secs(seconds)));
            }
            settings.holds.retain(|_, until| *until > times.cluster);
        }
        MaintenanceOp::SetRepairRate(Some(..REPAIR_BYTES_PER_SECOND_MIN)) => {
            return fail(
                ErrorKind::InvalidInput,
                "the rate of repair must be at least 1 MiB per second, written as 1M",
            );
        }
        MaintenanceOp::SetRepairRate(rate) => settings.bytes_per_second = rate,
        MaintenanceOp::NoteCopy { of, offset, profile, copy } => return note_copy(tx, of, (offset, profile, copy)),
        MaintenanceOp::Backup(step) => {
            if matches!(step, BackupStep::Begin) {
                revocations::note_backup(tx)?;
            }
            return backup_hold::step(tx, times, step);
        }
        MaintenanceOp::ExpireForwards => return forwarding::expire(tx),
        MaintenanceOp::SetTolerance(change) => return tolerance::change(tx, change),
        MaintenanceOp::StoreTolerances(ref table) => return tolerance::store(tx, table),
        MaintenanceOp::NoteEarlyExpiry(shortage) => return tx.put(keys::early_expiry(), &(times.cluster, shortage)),
        MaintenanceOp::ClaimParity { node, shard, hash } => return parity_claims::claim(tx, node, shard, hash),
        MaintenanceOp::RecoverRevocations { node, ref tokens } => {
            return revocations::recover(tx, times.wall, node, tokens);
        }
    }
    tx.put(keys::repair_settings(), &settings)
}

fn in_use(tx: &Tx<'_>, id: StripeId) -> TxResult<Option<Stripe>> {
    Ok(stripe::find(tx, id)?.filter(|record| record.garbage_since.is_none()).map(|record| record.stripe))
}

pub(super) fn copies(tx: &Tx<'_>, of: StripeId) -> TxResult<Vec<(u32, Profile, StripeId)>> {
    Ok(tx.get(&TreeTable::StripeCopies.key(of.0))?.unwrap_or_default())
}

fn note_copy(tx: &mut Tx<'_>, of: StripeId, copy: (u32, Profile, StripeId)) -> TxResult<()> {
    if in_use(tx, of)?.is_none() {
        return Ok(());
    }
    let others = copies(tx, of)?.into_iter().filter(|other| (other.0, other.1) != (copy.0, copy.1));
    tx.put(TreeTable::StripeCopies.key(of.0), &[copy].into_iter().chain(others).take(COPIES_MAX).collect::<Vec<_>>())
}

/// The copies that the users of a stripe may move to, with their offsets.
fn safe_copies(tx: &Tx<'_>, of: StripeId) -> TxResult<Vec<(u32, Stripe)>> {
    let mut safe = Vec::new();
    for (offset, _, id) in copies(tx, of)? {
        if let Some(copy) = in_use(tx, id)?
            && stripe::safety(tx, of)?.check_move_to(&stripe::safety(tx, id)?).is_ok()
        {
            safe.push((offset, copy));
        }
    }
    Ok(safe)
}

fn fates(tx: &Tx<'_>, stripes: &[(StripeId, Option<ShardHash>)]) -> TxResult<Vec<StripeFate>> {
    health::check_count(stripes.len())?;
    let down = health::down_nodes(tx)?;
    let mut fates = Vec::new();
    let mut forwards = 0;
    let mut targets = 0;
    for &(id, hash) in stripes {
        let fate = match health::condition(tx, id, &down)? {
            StripeCondition::Deleted => forwarding::of_deleted(tx, id, hash)?,
            condition => StripeFate { condition, forwards: Vec::new(), targets: Vec::new() },
        };
        forwards += fate.forwards.len();
        targets += fate.targets.len();
        fates.push(fate);
        if forwards >= forwarding::FORWARDS_MAX || targets >= forwarding::TARGETS_MAX {
            break;
        }
    }
    Ok(fates)
}

pub(super) fn answer(tx: &Tx<'_>, query: &MaintenanceQuery) -> TxResult<MaintenanceAnswer> {
    Ok(match query {
        MaintenanceQuery::ContentProfile(ino) => MaintenanceAnswer::ContentProfile(content_profile(tx, *ino)?),
        MaintenanceQuery::FileProfiles(files) => {
            health::check_count(files.len())?;
            let of = |&ino: &InodeId| {
                let is_visible = inode::find(tx, ino)?.is_some() && scope::permits(tx, ino, Right::Read)?;
                is_visible.then(|| content_profile(tx, ino)).transpose()
            };
            MaintenanceAnswer::FileProfiles(files.iter().map(of).collect::<TxResult<_>>()?)
        }
        MaintenanceQuery::StripeCopies(stripes) => {
            health::check_count(stripes.len())?;
            MaintenanceAnswer::StripeCopies(stripes.iter().map(|id| safe_copies(tx, *id)).collect::<TxResult<_>>()?)
        }
        MaintenanceQuery::StripeFates(stripes) => MaintenanceAnswer::StripeFates(fates(tx, stripes)?),
        MaintenanceQuery::BackupBoundary => MaintenanceAnswer::BackupBoundary(backup_hold::boundary(tx)?),
        MaintenanceQuery::LostEntries(ino) => {
            let is_readable = scope::permits(tx, *ino, Right::Read)?;
            MaintenanceAnswer::LostEntries(lost_entries::of(tx, *ino)?.filter(|_| is_readable))
        }
        MaintenanceQuery::StagedBelow(ino) => MaintenanceAnswer::StagedBelow(super::staging_names::below(tx, *ino)?),
        MaintenanceQuery::ScopeBorders(inodes) => MaintenanceAnswer::ScopeBorders(scope_borders::of(tx, inodes)?),
        MaintenanceQuery::MayBeAtOrigin(location) => MaintenanceAnswer::MayBeAtOrigin(origin::may_have(tx, location)?),
        MaintenanceQuery::LazyFiles(files) => {
            health::check_count(files.len())?;
            let mut lazy = Vec::new();
            for &ino in files {
                if tx.get::<u64>(&keys::origin_bytes(ino))?.is_some() && scope::permits(tx, ino, Right::Read)? {
                    lazy.push(ino);
                }
            }
            MaintenanceAnswer::LazyFiles(lazy)
        }
        MaintenanceQuery::WidensAccess(moves) => {
            MaintenanceAnswer::WidensAccess(scope_borders::widens_access(tx, moves)?)
        }
        MaintenanceQuery::UnnamedFiles { owners, from } => {
            MaintenanceAnswer::UnnamedFiles(unnamed_files::of(tx, owners, from)?)
        }
        MaintenanceQuery::Authors(versions) => {
            health::check_count(versions.len())?;
            let of = |ino: &InodeId| {
                let author: Option<ChangeAuthor> = tx.get(&TreeTable::VersionAuthors.key(ino.0))?;
                let author = author.filter(|author| tx.scoped_token().is_none_or(|own| author.token == Some(own)));
                Ok(if scope::permits(tx, *ino, Right::Read)? { author } else { None })
            };
            MaintenanceAnswer::Authors(versions.iter().map(of).collect::<TxResult<_>>()?)
        }
        _ => return fail(ErrorKind::Unsupported, "the state alone cannot serve this request"),
    })
}

/// A directory of a snapshot whose source is gone follows its parent, unless its own code has more parity.
fn content_profile(tx: &Tx<'_>, mut at: InodeId) -> TxResult<Profile> {
    let mut own: Option<Profile> = None;
    let if_named = |directory: Option<InodeId>| match directory {
        Some(directory) => inode::is_named_directory(tx, directory).map(|is_named| is_named.then_some(directory)),
        None => Ok(None),
    };
    loop {
        let found = inode::get(tx, at)?;
        at = match found.body {
            InodeBody::File { profile, .. } if found.is_frozen() => return Ok(profile),
            InodeBody::File { profile, directory } => {
                let directory = charges::names(tx, at, &found)?.map(|names| names.charged).or(directory);
                let Some(directory) = if_named(directory)? else { return Ok(profile) };
                directory
            }
            InodeBody::Directory { parent, profile } if found.is_frozen() && parent != at => {
                if_named(frozen::find(tx, at)?.map(|record| record.source))?.unwrap_or_else(|| {
                    own = own.or(profile);
                    parent
                })
            }
            _ => {
                let profile = ancestry::ancestry(tx, at, &inode::directory(tx, at)?)?.profile;
                return Ok(own.filter(|own| own.parity > profile.parity).unwrap_or(profile));
            }
        };
    }
}

/// The rules of this module, for [`fsck`](super::fsck()).
pub(super) fn check_rules(check: &mut RuleChecker<'_>) -> TxResult<()> {
    for row in check.table(TreeTable::StripeCopies) {
        let id = keys::last_number(&row?.0).unwrap_or_default();
        let is_in_use = in_use(check.tx, StripeId(id))?.is_some();
        check.expect(is_in_use, || format!("stripe {id} has copies and is not in use"));
    }
    for row in check.table(TreeTable::VersionAuthors) {
        let ino = InodeId(keys::last_number(&row?.0).unwrap_or_default());
        let is_deleted = inode::find(check.tx, ino)?.is_some_and(|found| found.orphan_since.is_some());
        check.expect(is_deleted, || format!("inode {ino} has an author and is no earlier version"));
    }
    parity_claims::check_rules(check)?;
    forwarding::check_rules(check)
}
