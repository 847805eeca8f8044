//! The hashes of the small files in a stripe. They arrive before its first commit, never change, and end with it.

use super::inode::counters;
use super::keys::{self, TreeTable};
use super::levels::FORMAT_LEVEL_0_5;
use super::record::StripeRecord;
use super::tx::{Tx, TxResult, fail};
use torchfs_protocol::integrity::{FileHash, FileHashes, ReadKey, ShardHash};
use torchfs_protocol::layout::Stripe;
use torchfs_protocol::{ErrorKind, StripeId};

/// Most stripes that one query or one expiry handles.
const STRIPES_MAX: usize = 1024;

/// A table costs metadata at most a fortieth of what its stripe costs the writer's quota.
fn fits(files: usize, stripe_bytes: u64) -> bool {
    files as u64 * FileHash::FILE_BYTES.start() <= stripe_bytes
}

/// `allocated_bytes` is what the sender may write to the stripe.
pub(super) fn record(tx: &mut Tx<'_>, id: StripeId, hashes: &FileHashes, allocated_bytes: u64) -> TxResult<()> {
    let (files, most, counters) = (hashes.files(), FileHashes::FILES_MAX, counters(tx)?);
    if files > most {
        return fail(ErrorKind::InvalidInput, format!("hashes of {files} files; at most {most} are possible"));
    }
    let is_uncommitted = (counters.low_watermark..counters.next_stripe).contains(&id)
        && tx.get::<StripeRecord>(&keys::stripe(id))?.is_none();
    if is_uncommitted && files > 0 && fits(files, allocated_bytes) {
        tx.put(TreeTable::UncommittedFileHashes.key(id.0), &files)?;
        tx.put(TreeTable::FileHashes.key(id.0), hashes)?;
    }
    Ok(())
}

pub(super) fn note_committed(tx: &mut Tx<'_>, stripe: &Stripe) -> TxResult<()> {
    let key = TreeTable::UncommittedFileHashes.key(stripe.id.0);
    match tx.get(&key)? {
        Some(files) if fits(files, stripe.shape.data_bytes.into()) => tx.delete(key),
        Some(_) => forget(tx, stripe.id)?,
        None => {}
    }
    Ok(())
}

pub(super) fn forget(tx: &mut Tx<'_>, id: StripeId) -> TxResult<()> {
    let key = TreeTable::FileHashes.key(id.0);
    if tx.format_level()? >= FORMAT_LEVEL_0_5 && tx.get_with(&key, |_| Ok(()))?.is_some() {
        tx.delete(key);
        tx.delete(TreeTable::UncommittedFileHashes.key(id.0));
    }
    Ok(())
}

/// Forgets those of stripes that can no longer be committed.
pub(super) fn expire(tx: &mut Tx<'_>, low_watermark: StripeId) -> TxResult<()> {
    let table = TreeTable::UncommittedFileHashes;
    let expired = tx.scan(&table.start(), &table.key(low_watermark.0), STRIPES_MAX)?;
    expired.iter().filter_map(|(key, _)| keys::last_number(key)).try_for_each(|id| forget(tx, StripeId(id)))
}

/// See [`FeatureQuery::FileHashes`](torchfs_protocol::meta::FeatureQuery::FileHashes).
pub(super) fn of_stripes(tx: &Tx<'_>, stripes: &[(StripeId, ShardHash)]) -> TxResult<Vec<FileHashes>> {
    let (mut tables, mut files) = (Vec::new(), 0);
    for (id, given) in stripes.iter().take(STRIPES_MAX) {
        let first =
            tx.get::<StripeRecord>(&keys::stripe(*id))?.and_then(|it| Some((it.stripe.shard(0), it.stripe.hash(0)?)));
        let table: FileHashes = match first {
            Some((shard, hash)) if ReadKey::of(shard, given).check(shard, &hash).is_ok() => {
                tx.get(&TreeTable::FileHashes.key(id.0))?.unwrap_or_default()
            }
            _ => FileHashes::default(),
        };
        files += table.files();
        tables.push(table);
        if files >= FileHashes::FILES_MAX {
            break;
        }
    }
    Ok(tables)
}

/// The violated rules of these tables.
pub(super) fn faults(tx: &Tx<'_>) -> TxResult<Vec<String>> {
    let mut faults = Vec::new();
    for entry in tx.entries(&TreeTable::FileHashes.start(), &TreeTable::FileHashes.end(), 64) {
        let id = StripeId(keys::last_number(&entry?.0).unwrap_or_default());
        if tx.get::<StripeRecord>(&keys::stripe(id))?.is_some()
            == tx.get::<usize>(&TreeTable::UncommittedFileHashes.key(id.0))?.is_some()
        {
            faults.push(format!("the hashes of the files in stripe {id} would not end with it"));
        }
    }
    Ok(faults)
}
