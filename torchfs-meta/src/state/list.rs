//! Lists a directory in pages, which are limited in entries and in bytes.

use super::read_ahead::ReadAhead;
use super::record::{EntryRecord, InodeBody, InodeRecord};
use super::scope_cache::Right;
use super::tx::{Tx, TxResult, decode, fail, successor};
use super::{delegation, extent, inode, keys, scope, stripe, xattr};
use std::collections::BTreeMap;
use torchfs_protocol::layout::{Extent, Stripe};
use torchfs_protocol::meta::{DirEntry, Listing, Name, OriginObjectId};
use torchfs_protocol::settings::{LIST_BYTES_MAX, LIST_ENTRIES_MAX};
use torchfs_protocol::{ErrorKind, InodeId, StripeId};

/// Approximate size of an entry without its name, link target, extents and stripes.
const ENTRY_BYTES: usize = 100;

/// Number of entries whose inodes and extents are read together.
const ENTRIES_AT_ONCE: usize = 256;

/// Which details a listing includes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ListDetail {
    Attributes,
    /// Also the extents and stripes of files.
    Content,
}

pub(super) fn list(
    tx: &Tx<'_>,
    ino: InodeId,
    after: Option<&Name>,
    limit: u32,
    detail: ListDetail,
) -> TxResult<Listing> {
    let limit = limit as usize;
    if !(1..=LIST_ENTRIES_MAX).contains(&limit) {
        return fail(
            ErrorKind::InvalidInput,
            format!("a page of {limit} entries; 1 to {LIST_ENTRIES_MAX} are possible"),
        );
    }
    delegation::check_names(tx, ino)?;
    inode::directory(tx, ino)?;
    let found = match scope::permits(tx, ino, Right::Read)? {
        true => entries(tx, ino, after, limit + 1)?,
        false => entries_into_scope(tx, ino, after, limit + 1)?,
    };
    let mut page = ListPage { entries: Vec::with_capacity(found.len()), ..ListPage::default() };
    let (count, mut found) = (found.len(), found.into_iter());
    while page.entries.len() < count.min(limit) && page.bytes < LIST_BYTES_MAX {
        let some = ENTRIES_AT_ONCE.min(count.min(limit) - page.entries.len());
        let records = PrefetchedRecords::of(tx, &found.as_slice()[..some], detail)?;
        for (name, entry) in found.by_ref().take(some) {
            if page.bytes < LIST_BYTES_MAX {
                page.add(tx, name, entry.ino, &records, detail)?;
            }
        }
    }
    let more = page.entries.len() < count;
    Ok(Listing { entries: page.entries, stripes: page.stripes.into_values().collect(), more })
}

/// At most `limit` entries of a directory.
pub(super) fn entries(
    tx: &Tx<'_>,
    ino: InodeId,
    after: Option<&Name>,
    limit: usize,
) -> TxResult<Vec<(Name, EntryRecord)>> {
    let prefix = keys::entries(ino);
    let from = after.map_or_else(|| prefix.to_vec(), |after| successor(&keys::entry(ino, after)));
    let entry = |key: &[u8], bytes: &[u8]| Ok((xattr::name_in::<Name>(key, &prefix)?, decode(key, bytes)?));
    tx.read_range(&from, &keys::end_of(&prefix), limit, entry)
}

/// The entries of a directory above the sender's scope that lead into it: at least `limit`, or all.
fn entries_into_scope(
    tx: &Tx<'_>,
    ino: InodeId,
    after: Option<&Name>,
    limit: usize,
) -> TxResult<Vec<(Name, EntryRecord)>> {
    let (mut found, mut after) = (Vec::new(), after.cloned());
    while found.len() < limit {
        let page = entries(tx, ino, after.as_ref(), LIST_ENTRIES_MAX)?;
        let Some((last, _)) = page.last() else { break };
        after = Some(last.clone());
        for (name, entry) in page {
            found.extend(scope::leads_inside(tx, entry)?.then_some((name, entry)));
        }
    }
    Ok(found)
}

/// The inodes and extents of entries, as far as they could be read in advance.
#[derive(Debug, Default)]
pub(super) struct PrefetchedRecords {
    inodes: Option<ReadAhead>,
    extents: Option<ReadAhead>,
}

impl PrefetchedRecords {
    pub(super) fn of(tx: &Tx<'_>, entries: &[(Name, EntryRecord)], detail: ListDetail) -> TxResult<PrefetchedRecords> {
        assert!(!tx.has_writes(), "a listing reads a view of the state");
        let read = |table: u8| tx.read_stored(&[table], entries.iter().map(|(_, entry)| entry.ino));
        let extents = (detail == ListDetail::Content).then(|| read(keys::EXTENTS)).transpose()?;
        Ok(PrefetchedRecords { inodes: Some(read(keys::INODES)?), extents })
    }

    pub(super) fn inode(&self, tx: &Tx<'_>, ino: InodeId) -> TxResult<InodeRecord> {
        match self.inodes.as_ref().and_then(|inodes| inodes.records_of(ino.0)?.next()) {
            Some((key, bytes)) => decode(key, bytes),
            None => inode::get_named(tx, ino),
        }
    }

    pub(super) fn extents(&self, tx: &Tx<'_>, ino: InodeId) -> TxResult<Vec<Extent>> {
        let chunks = self.extents.as_ref().and_then(|extents| extents.records_of(ino.0));
        chunks.map_or_else(|| extent::all(tx, ino), extent::of_chunks)
    }
}

#[derive(Debug, Default)]
struct ListPage {
    entries: Vec<DirEntry>,
    stripes: BTreeMap<StripeId, Stripe>,
    bytes: usize,
}

impl ListPage {
    fn add(
        &mut self,
        tx: &Tx<'_>,
        name: Name,
        ino: InodeId,
        records: &PrefetchedRecords,
        detail: ListDetail,
    ) -> TxResult<()> {
        let found = records.inode(tx, ino)?;
        let attr = found.attr(ino);
        let extents = match found.body {
            InodeBody::File { .. } if detail == ListDetail::Content && attr.allocated > 0 => {
                records.extents(tx, ino)?
            }
            _ => Vec::new(),
        };
        for extent in &extents {
            self.add_stripe(tx, extent.stripe)?;
        }
        let target = if let InodeBody::Symlink(target) = found.body { Some(target) } else { None };
        let variable = name.as_bytes().len() + target.as_ref().map_or(0, Vec::len);
        self.bytes += ENTRY_BYTES + variable + extents.len() * size_of::<Extent>();
        self.entries.push(DirEntry { name, attr, target, extents });
        Ok(())
    }

    fn add_stripe(&mut self, tx: &Tx<'_>, id: StripeId) -> TxResult<()> {
        if OriginObjectId::of(id).is_none() && !self.stripes.contains_key(&id) {
            let stripe = stripe::get_named(tx, id)?.stripe;
            self.bytes += size_of::<Stripe>() + stripe.nodes.len() * 6 + size_of_val(&stripe.hashes[..]);
            self.stripes.insert(id, stripe);
        }
        Ok(())
    }
}
