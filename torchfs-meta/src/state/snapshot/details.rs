//! What a snapshot has from format level 10 on: its maker, message and protection. No token can take more
//! than its share of the cluster's snapshots and builds.

use super::jobs::SnapshotJobs;
use super::{BUILDS_MAX, SNAPSHOTS_MAX};
use crate::state::frozen::{self, SnapshotRecord};
use crate::state::key::Key;
use crate::state::keys::{self, TreeTable};
use crate::state::scope;
use crate::state::scope_cache::Right;
use crate::state::tx::{Tx, TxResult, decode, fail};
use serde::{Deserialize, Serialize};
use torchfs_protocol::ErrorKind;
use torchfs_protocol::meta::{ContentHash, SnapshotDetails, check_snapshot_message};
use torchfs_protocol::security::{TokenDescription, TokenId, TokenRecord};
use torchfs_protocol::share::fits_share;

/// A snapshot from an earlier level has the default.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct DetailsRecord {
    pub details: SnapshotDetails,
    /// The token that has stored the digest, if it has a scope. No other token gets the digest then.
    pub digest_only_for: Option<TokenId>,
}

pub(super) fn of(tx: &Tx<'_>, number: u64) -> TxResult<DetailsRecord> {
    Ok(tx.get(&TreeTable::SnapshotDetails.key(number))?.unwrap_or_default())
}

pub(super) fn maker(tx: &Tx<'_>, number: u64) -> TxResult<Option<TokenId>> {
    Ok(of(tx, number)?.details.token)
}

pub(super) fn edit(tx: &mut Tx<'_>, number: u64, edit: impl FnOnce(&mut DetailsRecord)) -> TxResult<()> {
    let mut record = of(tx, number)?;
    edit(&mut record);
    tx.put(TreeTable::SnapshotDetails.key(number), &record)
}

/// Checks that the maker may have another snapshot, and returns the details to store.
pub(super) fn admit(tx: &Tx<'_>, jobs: &SnapshotJobs, asked: &SnapshotDetails) -> TxResult<SnapshotDetails> {
    check_snapshot_message(&asked.message)?;
    let token = tx.scoped_token().or(asked.token);
    check_share(tx, jobs, token)?;
    let Some(token) = token else { return Ok(SnapshotDetails { token_name: None, ..asked.clone() }) };
    // The request was on its way.
    if tx.get::<TokenRecord>(&keys::token(token))?.is_some_and(|record| record.is_revoked()) {
        return fail(ErrorKind::PermissionDenied, format!("token {token} was revoked"));
    }
    let token_name = tx.get::<TokenDescription>(&keys::token_description(token))?.and_then(|it| it.name);
    Ok(SnapshotDetails { token: Some(token), token_name, ..asked.clone() })
}

/// All makers without a token count as one.
fn check_share(tx: &Tx<'_>, jobs: &SnapshotJobs, token: Option<TokenId>) -> TxResult<()> {
    let builds = builds_of(tx, jobs, token)?.len();
    if !fits_share(BUILDS_MAX, builds + 1, jobs.builds.len() + 1) {
        let message = format!(
            "this token has {builds} snapshots that are not built yet, which is its share of the queue: try again \
             later, or cancel some with 'torchfs snapshot rm'"
        );
        return fail(ErrorKind::TooLarge, message);
    }
    let all = frozen::summary(tx)?.totals.snapshots;
    let own = match token {
        Some(token) => count(tx, token)?,
        None => {
            let counts = tx.scan(&TreeTable::SnapshotCounts.start(), &TreeTable::SnapshotCounts.end(), usize::MAX)?;
            all.saturating_sub(counts.iter().map(|(key, bytes)| decode::<u64>(key, bytes)).sum::<TxResult<u64>>()?)
        }
    };
    if !fits_share(SNAPSHOTS_MAX as usize, own as usize + 1, all as usize + 1) {
        let message = format!(
            "this token has {own} snapshots, which is its share of the cluster: remove some with 'torchfs snapshot rm'"
        );
        return fail(ErrorKind::TooLarge, message);
    }
    Ok(())
}

pub(super) fn builds_of(tx: &Tx<'_>, jobs: &SnapshotJobs, token: Option<TokenId>) -> TxResult<Vec<u64>> {
    let mut own = Vec::new();
    for &number in &jobs.builds {
        own.extend((maker(tx, number)? == token).then_some(number));
    }
    Ok(own)
}

pub(super) fn count_key(token: TokenId) -> Key {
    TreeTable::SnapshotCounts.key(token.0.into())
}

fn count(tx: &Tx<'_>, token: TokenId) -> TxResult<u64> {
    Ok(tx.get(&count_key(token))?.unwrap_or(0))
}

pub(super) fn add(tx: &mut Tx<'_>, number: u64, details: SnapshotDetails) -> TxResult<()> {
    if let Some(token) = details.token {
        tx.put(count_key(token), &(count(tx, token)? + 1))?;
    }
    edit(tx, number, |record| record.details = details)
}

pub(super) fn delete(tx: &mut Tx<'_>, number: u64) -> TxResult<()> {
    if let Some(token) = maker(tx, number)? {
        match count(tx, token)? {
            count @ 2.. => tx.put(count_key(token), &(count - 1))?,
            _ => tx.delete(count_key(token)),
        }
    }
    tx.delete(TreeTable::SnapshotDetails.key(number));
    Ok(())
}

/// The digest that the sender of a request can trust.
pub(super) fn trusted_digest(tx: &Tx<'_>, number: u64, record: &SnapshotRecord) -> TxResult<Option<ContentHash>> {
    let Some(digest) = record.digest else { return Ok(None) };
    Ok(of(tx, number)?.digest_only_for.is_none_or(|token| Some(token) == tx.scoped_token()).then_some(digest))
}

/// Whether the scope of the transaction has the place of a snapshot, and permits to write there.
pub(super) fn may_change(tx: &Tx<'_>, record: &SnapshotRecord) -> TxResult<bool> {
    match tx.scope.as_ref().and_then(|scope| scope.roots.get(&record.source)) {
        Some(right) => Ok(*right == Right::Write),
        None => scope::permits(tx, record.parent, Right::Write),
    }
}
