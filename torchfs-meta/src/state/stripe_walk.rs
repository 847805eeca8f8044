//! Reads stripes in the order of their ids, a bounded part at a time.

use super::record::StripeRecord;
use super::tx::{Tx, TxResult, decode};
use super::{keys, stripe};
use std::collections::BTreeSet;
use std::ops::Range;
use torchfs_protocol::{NodeId, StripeId};

/// Number of keys that one scan reads.
const PAGE: usize = 512;

/// Maximum number of stripes that one step of a search reads.
const READS_MAX: usize = if cfg!(test) { 64 } else { 16 * 1024 };

pub(super) const ALL_IDS: Range<u64> = 0..u64::MAX;

#[derive(Clone, Debug)]
pub(super) enum StripeSet {
    /// Garbage too.
    All,
    On(Vec<NodeId>),
    FlawedOrOn(Vec<NodeId>),
}

impl StripeSet {
    /// Calls `each` until it returns false. Returns the id at which to continue then.
    pub(super) fn visit(
        &self,
        tx: &Tx<'_>,
        mut ids: Range<u64>,
        mut each: impl FnMut(StripeRecord) -> bool,
    ) -> TxResult<Option<u64>> {
        let (StripeSet::On(nodes) | StripeSet::FlawedOrOn(nodes)) = self else {
            for entry in tx.entries(&keys::stripe(StripeId(ids.start)), &keys::stripe(StripeId(ids.end)), PAGE) {
                let record: StripeRecord = entry.and_then(|(key, bytes)| decode(&key, &bytes))?;
                let next = record.stripe.id.0 + 1;
                if !each(record) {
                    return Ok(Some(next));
                }
            }
            return Ok(None);
        };
        let mut prefixes: Vec<Vec<u8>> = nodes.iter().map(|node| keys::stripes_of_node(*node).to_vec()).collect();
        prefixes.extend(matches!(self, StripeSet::FlawedOrOn(_)).then(|| vec![keys::FLAWED]));
        while !ids.is_empty() {
            let (mut found, mut end) = (BTreeSet::new(), ids.end);
            for prefix in &prefixes {
                let [from, to] = [ids.start, end].map(|id| [prefix, &id.to_be_bytes()[..]].concat());
                let page = tx.read_range(&from, &to, PAGE, |key, _| Ok(keys::last_number(key).unwrap_or_default()))?;
                end = page.get(PAGE - 1).map_or(end, |last| last + 1);
                found.extend(page);
            }
            for &id in found.range(..end) {
                if !each(stripe::get_named(tx, StripeId(id))?) {
                    return Ok(Some(id + 1));
                }
            }
            ids.start = end;
        }
        Ok(None)
    }
}

/// The place of a search that goes round a set of stripes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SearchCursor {
    /// 0 between two laps.
    pub next: u64,
    /// What the search has counted in this lap, and in the last complete one.
    pub count: u64,
    pub last_count: Option<u64>,
    /// Whether the last step has ended before it had enough.
    pub wants_more: bool,
}

impl SearchCursor {
    /// Goes on, at most to the end of the lap. `each` returns what to count for a stripe, and whether it wants more.
    pub(super) fn advance(
        &mut self,
        tx: &Tx<'_>,
        set: &StripeSet,
        ids: Range<u64>,
        mut each: impl FnMut(StripeRecord) -> (u64, bool),
    ) -> TxResult<()> {
        let mut reads = 0;
        let next = set.visit(tx, self.next.max(ids.start)..ids.end, |record| {
            let (count, wants_more) = if record.garbage_since.is_none() { each(record) } else { (0, true) };
            (self.count, self.wants_more, reads) = (self.count + count, wants_more, reads + 1);
            wants_more && reads < READS_MAX
        })?;
        *self = match next {
            Some(next) => SearchCursor { next, ..*self },
            None => SearchCursor { last_count: Some(self.count), ..SearchCursor::default() },
        };
        Ok(())
    }
}
