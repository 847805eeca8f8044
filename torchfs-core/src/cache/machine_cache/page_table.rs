//! [`PageTable`]: a hash table on the disk that locates the pages of a machine cache. It is only a hint: a page counts if
//! its checksum matches. Eviction leaves the slots of a region behind, and later pages take them.

use super::DiskWait;
use super::ledger::{PagePlace, RegionLayout};
use crate::cache::checksums::CheckedSpan;
use crate::cache::chunks::{PAGE_BYTES, cut};
use crate::cache::disk;
use crate::error::{IoContext, Result};
use crate::policy::DataFile;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::time::{Duration, SystemTime};

/// After this time, another reader takes over a claim. Its holder may be dead or stopped.
pub(in crate::cache) const CLAIM_DEADLINE: Duration = Duration::from_secs(5);

/// The neighbours within so many bytes of a file share a bucket, and so one read.
const SPAN_BYTES: u64 = 8 * PAGE_BYTES;

const SLOT_BYTES: usize = 16;
const BUCKET_SLOTS: usize = 128;
const BUCKET_BYTES: usize = BUCKET_SLOTS * SLOT_BYTES;
const BUCKETS_MIN: u64 = 512;

/// Full pages fill half of the slots, so that hardly a bucket overflows.
const LIMIT_BYTES_PER_BUCKET: u64 = BUCKET_SLOTS as u64 * PAGE_BYTES / 2;

/// So many slots are moved at a time: 1 MiB.
const MOVED_SLOTS: usize = 1 << 16;

/// Marks a claim in the byte that has the number of the region.
const CLAIM_BIT: u8 = 0x80;

#[derive(Debug)]
pub(super) struct PageTable {
    file: File,
    cluster: u128,
    buckets: u64,
}

/// A page of a file, and what the table had for it.
#[derive(Clone, Debug)]
pub(in crate::cache) struct PageLookup {
    pub range: Range<u64>,
    pub(super) slot: Option<PageSlot>,
    /// It chooses the bucket.
    span_hash: u64,
    /// Two halves of a hash of its identity: one finds its slot, and the other begins its checksum.
    tag: u32,
    seed: u32,
}

/// What a cache has of a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::cache) enum PagePresence {
    Stored(PagePlace),
    /// Another reader is fetching it.
    Claimed,
    /// Its claim has expired, and keeps its space for the next one.
    Abandoned,
    Missing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PageSlot {
    /// Its number in the whole table.
    pub number: u64,
    /// 0 marks an empty slot.
    pub tag: u32,
    pub state: PageState,
    pub place: PagePlace,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PageState {
    Claimed { since_ms: u32 },
    Stored { checksum: u32 },
}

/// The slots of one bucket in memory.
pub(super) struct SlotBucket {
    first_number: u64,
    slots: [[u8; SLOT_BYTES]; BUCKET_SLOTS],
    /// The search for a free slot begins here, so that a page which is claimed again keeps its slot.
    first_free: usize,
    /// Only these are written back, because other processes fill their claims without the lock.
    changed: Vec<usize>,
}

pub(super) fn bucket_count(layout: RegionLayout) -> u64 {
    (layout.limit_bytes / LIMIT_BYTES_PER_BUCKET).max(BUCKETS_MIN)
}

impl PageTable {
    pub fn new(file: File, cluster: u128, buckets: u64) -> PageTable {
        PageTable { file, cluster, buckets: buckets.max(1) }
    }

    pub fn buckets(&self) -> u64 {
        self.buckets
    }

    /// Names whole pages of a file, for any table.
    pub fn identify(&self, file: DataFile, range: Range<u64>) -> impl Iterator<Item = PageLookup> + use<> {
        let identity =
            [self.cluster as u64, (self.cluster >> 64) as u64, file.key.ino.0, file.key.version.0, file.bytes];
        let file_hash = identity.into_iter().fold(0, mix);
        cut(range, PAGE_BYTES).map(move |range| {
            let span_hash = mix(file_hash, range.start / SPAN_BYTES);
            let hash = mix(span_hash, range.start);
            PageLookup { range, slot: None, span_hash, tag: (hash as u32).max(1), seed: (hash >> 32) as u32 }
        })
    }

    /// Whether a page belongs into a bucket.
    pub fn has_in(&self, bucket: &SlotBucket, page: &PageLookup) -> bool {
        bucket.first_number == page.span_hash % self.buckets * BUCKET_SLOTS as u64
    }

    pub fn write_bucket(&self, bucket: &SlotBucket) -> Result<()> {
        self.write_slots(&bucket.changed.iter().map(|&at| bucket.slot(at)).collect::<Vec<_>>())
    }

    pub fn write_slots(&self, slots: &[PageSlot]) -> Result<()> {
        for run in slots.chunk_by(|slot, next| slot.number + 1 == next.number) {
            let bytes: Vec<_> = run.iter().map(PageSlot::encode).collect();
            disk::write_at(&self.file, bytes.as_flattened(), run[0].number * SLOT_BYTES as u64)?;
        }
        Ok(())
    }

    /// Slots beyond the end of the file are empty.
    pub fn bucket(&self, page: &PageLookup, wait: DiskWait) -> Result<SlotBucket> {
        let bucket = page.span_hash % self.buckets;
        let mut slots = [[0; SLOT_BYTES]; BUCKET_SLOTS];
        let bytes = slots.as_flattened_mut();
        let position = bucket * BUCKET_BYTES as u64;
        match wait {
            DiskWait::Blocking => _ = self.file.read_at(bytes, position).io(|| "read the table of the cache")?,
            DiskWait::Never => _ = disk::read_nonblocking(&self.file, bytes, position),
        }
        Ok(SlotBucket { first_number: bucket * BUCKET_SLOTS as u64, slots, first_free: 0, changed: Vec::new() })
    }

    /// Gives each slot another place, or clears it. Returns how many are left.
    pub fn move_slots(&self, new_place: impl Fn(&PageSlot) -> Option<PagePlace>) -> Result<u64> {
        let mut block = vec![[0; SLOT_BYTES]; MOVED_SLOTS];
        let mut position = 0;
        let mut kept = 0;
        // The table of a large cache with little content is mostly holes.
        while let Ok(start) = rustix::fs::seek(&self.file, rustix::fs::SeekFrom::Data(position)) {
            let hole = rustix::fs::seek(&self.file, rustix::fs::SeekFrom::Hole(start)).unwrap_or(u64::MAX);
            let wanted = &mut block[..((hole - start) as usize / SLOT_BYTES).min(MOVED_SLOTS)];
            let read = self.file.read_at(wanted.as_flattened_mut(), start).io(|| "read the table of the cache")?;
            let slots = &mut block[..read / SLOT_BYTES];
            if slots.is_empty() {
                break;
            }
            for bytes in slots.iter_mut().filter(|bytes| bytes[..4] != [0; 4]) {
                let slot = PageSlot::decode(0, *bytes);
                let moved = new_place(&slot).map(|place| PageSlot { place, ..slot });
                kept += u64::from(moved.is_some());
                *bytes = moved.map_or([0; SLOT_BYTES], |slot| slot.encode());
            }
            disk::write_at(&self.file, slots.as_flattened(), start)?;
            position = start + size_of_val(slots) as u64;
        }
        Ok(kept)
    }
}

impl SlotBucket {
    pub fn find(&self, page: &PageLookup) -> Option<PageSlot> {
        let tag = page.tag.to_le_bytes();
        self.slots.iter().position(|slot| slot[0] == tag[0] && slot[..4] == tag).map(|at| self.slot(at))
    }

    /// The number of a slot that is empty, or whose page has left the cache.
    pub fn free_number(&mut self, is_allocated: impl Fn(PagePlace) -> bool) -> Option<u64> {
        let mut slots = (self.first_free..BUCKET_SLOTS).map(|at| self.slot(at));
        let free = slots.find(|slot| slot.tag == 0 || !is_allocated(slot.place))?;
        self.first_free = (free.number - self.first_number) as usize;
        Some(free.number)
    }

    pub fn clear(&mut self, slot: &PageSlot) {
        self.set(PageSlot { tag: 0, ..*slot });
        self.first_free = (slot.number - self.first_number) as usize;
    }

    pub fn claim(&mut self, number: u64, page: &PageLookup, place: PagePlace) -> PageSlot {
        let slot = PageSlot { number, tag: page.tag, state: PageState::Claimed { since_ms: now_ms() }, place };
        self.set(slot);
        slot
    }

    fn set(&mut self, slot: PageSlot) {
        let at = (slot.number - self.first_number) as usize;
        self.slots[at] = slot.encode();
        self.changed.push(at);
        self.changed.dedup();
    }

    fn slot(&self, at: usize) -> PageSlot {
        PageSlot::decode(self.first_number + at as u64, self.slots[at])
    }
}

impl PageLookup {
    pub fn bytes(&self) -> u64 {
        self.range.end - self.range.start
    }

    pub fn presence(&self) -> PagePresence {
        match self.slot {
            Some(PageSlot { state: PageState::Stored { .. }, place, .. }) => PagePresence::Stored(place),
            Some(slot) if slot.is_abandoned() => PagePresence::Abandoned,
            Some(_) => PagePresence::Claimed,
            None => PagePresence::Missing,
        }
    }

    /// Whether the next page of its file has the same presence, and follows it on the disk if it is stored.
    pub fn is_continued_by(&self, next: &PageLookup) -> bool {
        match self.presence() {
            PagePresence::Stored(place) => next.presence() == PagePresence::Stored(place.after(self.bytes())),
            presence => next.presence() == presence,
        }
    }

    /// What its bytes must pass, if it is stored.
    pub fn span(&self) -> Option<CheckedSpan> {
        let PageState::Stored { checksum } = self.slot?.state else { return None };
        Some(CheckedSpan { range: self.range.clone(), seed: self.seed, checksum })
    }

    pub(super) fn shares_bucket(&self, other: &PageLookup) -> bool {
        self.span_hash == other.span_hash
    }

    /// The state of its slot if it has this content.
    pub(super) fn stored_state(&self, content: &[u8]) -> PageState {
        PageState::Stored { checksum: crc32c::crc32c_append(self.seed, content) }
    }
}

impl PageSlot {
    /// A claim from the future is abandoned too: the clock was set back.
    pub fn is_abandoned(&self) -> bool {
        let PageState::Claimed { since_ms } = self.state else { return false };
        Duration::from_millis(now_ms().wrapping_sub(since_ms).into()) >= CLAIM_DEADLINE
    }

    pub fn abandoned(self) -> PageSlot {
        let since_ms = now_ms().wrapping_sub(CLAIM_DEADLINE.as_millis() as u32);
        PageSlot { state: PageState::Claimed { since_ms }, ..self }
    }

    fn encode(&self) -> [u8; SLOT_BYTES] {
        let (value, flag) = match self.state {
            PageState::Claimed { since_ms } => (since_ms, CLAIM_BIT),
            PageState::Stored { checksum } => (checksum, 0),
        };
        let mut bytes = [0; SLOT_BYTES];
        bytes[..4].copy_from_slice(&self.tag.to_le_bytes());
        bytes[4..8].copy_from_slice(&value.to_le_bytes());
        bytes[8] = self.place.region | flag;
        bytes[9..11].copy_from_slice(&self.place.generation.to_le_bytes());
        bytes[11..].copy_from_slice(&self.place.offset.to_le_bytes()[..5]);
        bytes
    }

    fn decode(number: u64, bytes: [u8; SLOT_BYTES]) -> PageSlot {
        let from = |byte: u32| u128::from_le_bytes(bytes) >> (8 * byte);
        let state = match bytes[8] & CLAIM_BIT {
            0 => PageState::Stored { checksum: from(4) as u32 },
            _ => PageState::Claimed { since_ms: from(4) as u32 },
        };
        let place = PagePlace { region: bytes[8] & !CLAIM_BIT, generation: from(9) as u16, offset: from(11) as u64 };
        PageSlot { number, tag: from(0) as u32, state, place }
    }
}

/// Containers may have monotonic clocks of their own, but they share this one.
fn now_ms() -> u32 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u32
}

/// One step of SplitMix64. It is part of the format.
fn mix(hash: u64, value: u64) -> u64 {
    let mixed = (hash ^ value).wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}
