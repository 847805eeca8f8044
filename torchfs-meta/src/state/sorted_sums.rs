//! [`SortedSums`]: sums by key that may exceed the memory, read once in the order of the keys. [`join`] compares them
//! with a table.

use super::tx::{TxError, TxResult};
use std::cmp::Ordering;
use torchfs_protocol::external_sort::{ExternalSort, SpillSettings, Spillable};
use torchfs_protocol::meta::TreeTotals;

/// Keys with their values, in rising order. No key occurs twice.
pub(super) type Rows<'a, K, V> = Box<dyn Iterator<Item = TxResult<(K, V)>> + 'a>;

pub(super) trait SumKey: Ord + Spillable {}

impl<K: Ord + Spillable> SumKey for K {}

/// A value to which later ones of the same key are added.
pub(super) trait Summand: Spillable {
    fn add(&mut self, later: Self);
}

impl Summand for () {
    fn add(&mut self, (): ()) {}
}

impl Summand for u64 {
    fn add(&mut self, later: u64) {
        *self = self.saturating_add(later);
    }
}

impl Summand for TreeTotals {
    fn add(&mut self, later: TreeTotals) {
        *self += later;
    }
}

impl<T: Spillable> Summand for Vec<T> {
    fn add(&mut self, later: Vec<T>) {
        self.extend(later);
    }
}

impl<A: Summand, B: Summand> Summand for (A, B) {
    fn add(&mut self, (first, second): (A, B)) {
        self.0.add(first);
        self.1.add(second);
    }
}

/// A failure of its temporary files is [`TxError::Broken`], and so no outcome of a check.
#[derive(Debug)]
pub(super) struct SortedSums<'a, K, V> {
    sort: ExternalSort<'a, K, V>,
}

impl<'a, K: SumKey, V: Summand> SortedSums<'a, K, V> {
    pub(super) fn new(spill: Option<SpillSettings<'a>>) -> Self {
        SortedSums { sort: ExternalSort::new(spill, V::add) }
    }

    pub(super) fn add(&mut self, key: K, value: V) -> TxResult<()> {
        self.sort.add(key, value).map_err(TxError::Broken)
    }

    pub(super) fn into_rows(self) -> Rows<'static, K, V> {
        match self.sort.into_rows() {
            Ok(rows) => Box::new(rows.map(|row| row.map_err(TxError::Broken))),
            Err(error) => Box::new(std::iter::once(Err(TxError::Broken(error)))),
        }
    }
}

/// Each key of either side, with its values. It is a full outer join.
pub(super) fn join<'a, K: Ord + 'a, A: 'a, B: 'a>(
    left: Rows<'a, K, A>,
    right: Rows<'a, K, B>,
) -> Rows<'a, K, (Option<A>, Option<B>)> {
    let mut left = left.peekable();
    let mut right = right.peekable();
    Box::new(std::iter::from_fn(move || {
        let order = match (left.peek(), right.peek()) {
            (Some(Ok((one, _))), Some(Ok((other, _)))) => one.cmp(other),
            (Some(Err(_)), _) | (_, None) => Ordering::Less,
            (_, Some(Err(_))) | (None, _) => Ordering::Greater,
        };
        Some(match order {
            Ordering::Less => left.next()?.map(|(key, one)| (key, (Some(one), None))),
            Ordering::Greater => right.next()?.map(|(key, other)| (key, (None, Some(other)))),
            Ordering::Equal => {
                let (one, other) = left.next().zip(right.next())?;
                one.and_then(|(key, one)| Ok((key, (Some(one), Some(other?.1)))))
            }
        })
    }))
}

/// Whether both have the same keys and values.
pub(super) fn are_equal<'a, K: Ord + 'a, V: PartialEq + 'a>(
    left: Rows<'a, K, V>,
    right: Rows<'a, K, V>,
) -> TxResult<bool> {
    join(left, right).try_fold(true, |are_equal, row| row.map(|(_, (one, other))| are_equal && one == other))
}
