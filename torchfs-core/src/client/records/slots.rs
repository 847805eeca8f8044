//! [`RecordSlots`]: the sliding window of an order: a ring buffer with one slot for each entry near the reader.
//!
//! A slot has the state of its entry, and its prefetched content. A hash table finds the unread slots of a record, and
//! repeats of one record are linked in a list. A sorted index for overlapping reads is built only when a reader needs
//! it.

use super::part::{OrderPart, RecordKey};
use crate::content::RecordSite;
use crate::ids::FileKey;
use crate::policy::follower::{EntryIndex, PlacedPart};
use hashbrown::HashTable;
use rustc_hash::FxBuildHasher;
use std::collections::{BTreeSet, VecDeque};
use std::hash::BuildHasher;
use std::ops::Range;

/// A read is compared with at most so many records that begin before its end.
const OVERLAPPING_MAX: usize = 1024;

/// A record that is repeated more often says nothing about the epoch of its reader.
const REPEATS_MAX: usize = 64;

/// `T` is the content of a fetched record.
#[derive(Debug)]
pub(super) struct RecordSlots<T> {
    /// The places from `front` on.
    slots: VecDeque<RecordSlot<T>>,
    front: u64,
    /// The bytes of all places before the end of the slots.
    planned_bytes: u64,
    /// Bytes of the slots with content.
    ahead_bytes: u64,
    unread: HashTable<UnreadPlaces>,
    /// The keys of `unread`, from the first search for overlapping ones on. Readers of batches need none.
    sorted: Option<BTreeSet<RecordKey>>,
    len_max: u32,
}

/// The first and the last unread place of a record, by their low bits. Most records have only one.
#[derive(Clone, Copy, Debug)]
struct UnreadPlaces {
    first: u32,
    last: u32,
}

#[derive(Debug)]
pub(super) struct RecordSlot<T> {
    pub key: RecordKey,
    pub site: RecordSite,
    pub state: SlotState,
    pub content: Option<T>,
    /// The bytes of all places before it.
    start_bytes: u64,
    /// The distances to the unread places of the same record on both sides. 0 if there is none.
    to_earlier: u32,
    to_later: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SlotState {
    Unoffered,
    /// It was part of a group. Without content, its reader fetches it.
    Offered,
    Read,
}

impl<T> Default for RecordSlots<T> {
    fn default() -> Self {
        RecordSlots {
            slots: VecDeque::new(),
            front: 0,
            planned_bytes: 0,
            ahead_bytes: 0,
            unread: HashTable::new(),
            sorted: None,
            len_max: 0,
        }
    }
}

/// The index of a place, of which only the low bits are known.
fn index_of(front: u64, place: u32) -> usize {
    place.wrapping_sub(front as u32) as usize
}

impl<T> RecordSlots<T> {
    /// The indexed places.
    pub fn places(&self) -> Range<u64> {
        self.front..self.front + self.slots.len() as u64
    }

    pub fn slot(&self, place: u64) -> &RecordSlot<T> {
        &self.slots[(place - self.front) as usize]
    }

    fn slot_mut(&mut self, place: u64) -> &mut RecordSlot<T> {
        &mut self.slots[(place - self.front) as usize]
    }

    pub fn ahead_bytes(&self) -> u64 {
        self.ahead_bytes
    }

    /// The bytes of all places before one, as far as they are indexed.
    pub fn bytes_before(&self, place: u64) -> u64 {
        self.slots.get(place.saturating_sub(self.front) as usize).map_or(self.planned_bytes, |slot| slot.start_bytes)
    }

    /// For an unread place.
    pub fn set_state(&mut self, place: u64, state: SlotState) {
        self.slot_mut(place).state = state;
    }

    pub fn set_content(&mut self, place: u64, content: T) {
        self.ahead_bytes += u64::from(self.slot(place).key.len);
        self.slot_mut(place).content = Some(content);
    }

    /// Indexes the next place.
    pub fn push(&mut self, key: RecordKey, site: RecordSite) {
        let RecordSlots { slots, front, unread, .. } = self;
        let place = (*front + slots.len() as u64) as u32;
        let key_of = |places: &UnreadPlaces| slots[index_of(*front, places.first)].key;
        let hash = |places: &UnreadPlaces| FxBuildHasher.hash_one(key_of(places));
        let found = unread.entry(FxBuildHasher.hash_one(key), |places| key_of(places) == key, hash);
        let places = found.or_insert(UnreadPlaces { first: place, last: place }).into_mut();
        let earlier = std::mem::replace(&mut places.last, place);

        let to_earlier = place.wrapping_sub(earlier);
        if to_earlier > 0 {
            slots[index_of(*front, earlier)].to_later = to_earlier;
        } else if let Some(sorted) = &mut self.sorted {
            sorted.insert(key);
        }
        let state = SlotState::Unoffered;
        let start_bytes = self.planned_bytes;
        self.slots.push_back(RecordSlot { key, site, state, content: None, start_bytes, to_earlier, to_later: 0 });
        self.planned_bytes += u64::from(key.len);
        self.len_max = self.len_max.max(key.len);
    }

    pub fn drop_before(&mut self, place: u64) {
        while self.front < place && !self.slots.is_empty() {
            self.clear(self.front);
            self.slots.pop_front();
            self.front += 1;
        }
        self.front = place;
    }

    pub fn drop_from(&mut self, place: u64) {
        while self.places().end > place && !self.slots.is_empty() {
            self.clear(self.places().end - 1);
            self.planned_bytes = self.slots.pop_back().map_or(0, |slot| slot.start_bytes);
        }
    }

    /// The unread records with bytes of a range, by their offsets.
    pub fn overlapping(&mut self, file: FileKey, range: &Range<u64>) -> Vec<RecordKey> {
        let unread = self.slots.iter().filter(|slot| slot.state != SlotState::Read);
        let sorted = self.sorted.get_or_insert_with(|| unread.map(|slot| slot.key).collect());
        let at = |offset| RecordKey { file, offset, len: 0 };
        let near = sorted.range(at(range.start.saturating_sub(self.len_max.into()))..at(range.end)).rev();
        let mut found: Vec<RecordKey> =
            near.take(OVERLAPPING_MAX).filter(|key| key.range().end > range.start).copied().collect();
        found.reverse();
        found
    }

    /// The unread places of a record.
    pub fn places_of(&self, key: RecordKey) -> impl Iterator<Item = u64> {
        let has_key = |places: &UnreadPlaces| self.slots[index_of(self.front, places.first)].key == key;
        let found = self.unread.find(FxBuildHasher.hash_one(key), has_key);
        let first = found.map(|places| self.front + index_of(self.front, places.first) as u64);
        std::iter::successors(first, |&place| {
            let to_later = self.slot(place).to_later;
            (to_later > 0).then_some(place + u64::from(to_later))
        })
    }

    fn clear(&mut self, place: u64) {
        let slot = self.slot_mut(place);
        if std::mem::replace(&mut slot.state, SlotState::Read) == SlotState::Read {
            return;
        }
        let RecordSlot { key, to_earlier, to_later, .. } = *slot;
        if slot.content.take().is_some() {
            self.ahead_bytes -= u64::from(key.len);
        }

        let between = if to_earlier > 0 && to_later > 0 { to_earlier + to_later } else { 0 };
        if to_earlier > 0 {
            self.slot_mut(place - u64::from(to_earlier)).to_later = between;
        }
        if to_later > 0 {
            self.slot_mut(place + u64::from(to_later)).to_earlier = between;
        }

        let place = place as u32;
        let has_place = |places: &UnreadPlaces| places.first == place || places.last == place;
        let Ok(mut found) = self.unread.find_entry(FxBuildHasher.hash_one(key), has_place) else { return };
        if to_later > 0 {
            found.get_mut().first = place.wrapping_add(to_later);
        } else if to_earlier > 0 {
            found.get_mut().last = place.wrapping_sub(to_earlier);
        } else {
            found.remove();
            if let Some(sorted) = &mut self.sorted {
                sorted.remove(&key);
            }
        }
    }
}

impl<T> EntryIndex for RecordSlots<T> {
    type Key = RecordKey;
    type Entries = OrderPart;

    fn find(&self, _: &VecDeque<PlacedPart<OrderPart>>, key: RecordKey, from: u64) -> Option<u64> {
        self.places_of(key).take(REPEATS_MAX).find(|&place| place >= from)
    }

    fn is_unread(&self, _: &PlacedPart<OrderPart>, place: u64) -> bool {
        place >= self.places().end || self.slot(place).state != SlotState::Read
    }

    fn pass(&mut self, _: &mut PlacedPart<OrderPart>, place: u64) {
        self.clear(place);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn the_table_agrees_with_a_scan_of_the_slots(steps in prop::collection::vec((0_u8..8, 0_u64..40), 1..200)) {
            let key = |number: u64| RecordKey { file: FileKey::new(1, 1), offset: number % 6, len: 1 };
            let mut slots = RecordSlots::<()>::default();
            // The low bits of the places wrap around.
            slots.drop_before(u64::from(u32::MAX) - 20);
            for (step, value) in steps {
                let Range { start, end } = slots.places();
                match step {
                    0 => slots.drop_before(start + value % 3),
                    1 => slots.drop_from(end - value % 3),
                    2 | 3 if start + value < end => slots.clear(start + value),
                    _ => slots.push(key(value), RecordSite { area: 0, at: 0 }),
                }
                for key in (0..6).map(key) {
                    let is_unread = |&place: &u64| slots.slot(place).state != SlotState::Read;
                    let scanned = slots.places().filter(is_unread).filter(|&place| slots.slot(place).key == key);
                    prop_assert!(slots.places_of(key).eq(scanned));
                }
            }
        }
    }
}
