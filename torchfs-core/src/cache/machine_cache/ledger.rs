//! [`Ledger`]: the space of a machine cache. It is divided into *regions*, which are filled in turn and evicted whole.
//!
//! Its clock counts the bytes that readers have missed, so an idle cache does not age.

use super::DiskWait;
use crate::cache::chunks::PAGE_BYTES;
use crate::cache::disk;
use crate::error::{Error, ErrorKind, IoContext, Result};
use crate::ids::{ClusterId, FileKey};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use std::fs::{File, TryLockError};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

/// The magic, and the format version of all three files.
const HEADER: &[u8; 12] = b"TFSLEDGR\x01\0\0\0";
const LEDGER_BYTES_MAX: usize = 8192;

const REGIONS_MAX: u64 = 128;
const REGION_BYTES_MIN: u64 = 256 << 10;

/// A slot has 40 bits for the offset in a region.
const LIMIT_BYTES_MAX: u64 = REGIONS_MAX << 39;

/// A region may be evicted if readers have missed so many times the limit since they last read half of it.
const COLD_LIMITS: u64 = 8;

/// The waits for the lock, which a stopped process may hold. A joining one may have to wait until a large cache is emptied.
const LOCK_DEADLINE: Duration = Duration::from_secs(2);
const JOIN_DEADLINE: Duration = Duration::from_secs(30);
const LOCK_PAUSE_MIN: Duration = Duration::from_micros(100);
const LOCK_PAUSE_MAX: Duration = Duration::from_millis(5);

/// What all processes of a cache agree on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RegionLayout {
    pub cluster: u128,
    pub limit_bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(in crate::cache) struct PagePlace {
    pub region: u8,
    pub generation: u16,
    pub offset: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Ledger {
    pub layout: RegionLayout,
    clock: u64,
    /// The region that gets the next page.
    filling: Option<u8>,
    regions: Vec<RegionUse>,
    /// It follows the other fields, and a ledger may end before it.
    #[serde(skip)]
    extension: LedgerExtension,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct LedgerExtension {
    /// For each region, its latest write or hit for an order.
    ordered: Vec<OrderedUse>,
    /// The number of buckets of each table that an earlier limit has left.
    earlier_tables: Vec<u64>,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct OrderedUse {
    /// 0 if the region has had none.
    time: u64,
    /// The inode and the version of its file. They tell a later job whether the region is of its dataset.
    file: (u64, u64),
}

/// For whom a region is read or written. Only orders protect it from orders.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::cache) enum RegionReader {
    Order(FileKey),
    Other,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct RegionUse {
    /// It changes with each eviction.
    generation: u16,
    filled_bytes: u64,
    /// The time of its latest write or hit.
    used: u64,
    /// When it was last written, or when `hit_bytes` last reached half of it.
    proven: u64,
    hit_bytes: u64,
}

impl RegionLayout {
    pub fn new(cluster: ClusterId, limit_bytes: u64) -> RegionLayout {
        RegionLayout { cluster: cluster.0, limit_bytes: limit_bytes.min(LIMIT_BYTES_MAX) }
    }

    fn regions(self) -> u64 {
        (self.limit_bytes / REGION_BYTES_MIN).clamp(1, REGIONS_MAX)
    }

    pub fn region_bytes(self) -> u64 {
        self.limit_bytes / self.regions()
    }

    /// The offset of a page in the file of all pages.
    pub fn position(self, place: PagePlace) -> u64 {
        u64::from(place.region) * self.region_bytes() + place.offset
    }
}

impl PagePlace {
    pub fn after(self, bytes: u64) -> PagePlace {
        PagePlace { offset: self.offset + bytes, ..self }
    }
}

impl Ledger {
    pub fn new(layout: RegionLayout) -> Ledger {
        let count = layout.regions() as usize;
        let extension = LedgerExtension { ordered: vec![OrderedUse::default(); count], earlier_tables: Vec::new() };
        Ledger { layout, clock: 0, filling: None, regions: vec![RegionUse::default(); count], extension }
    }

    pub fn earlier_tables(&self) -> &[u64] {
        &self.extension.earlier_tables
    }

    pub fn clock(&self) -> u64 {
        self.clock
    }

    pub fn advance(&mut self, bytes: u64) {
        self.clock += bytes;
    }

    pub fn used_bytes(&self) -> u64 {
        self.regions.iter().map(|region| region.filled_bytes).sum()
    }

    /// Whether a place is allocated, and was not evicted since.
    pub fn has(&self, place: PagePlace) -> bool {
        let region = self.regions.get(usize::from(place.region));
        region.is_some_and(|region| region.generation == place.generation && place.offset < region.filled_bytes)
    }

    pub fn note_hits(&mut self, place: PagePlace, bytes: u64, reader: RegionReader) {
        if !self.has(place) {
            return;
        }
        let now = self.clock;
        let region = self.note_use(place.region, reader);
        region.hit_bytes += bytes;
        if region.hit_bytes >= region.filled_bytes / 2 {
            region.hit_bytes = 0;
            region.proven = now;
        }
    }

    pub fn note_written(&mut self, place: PagePlace, reader: RegionReader) {
        self.note_use(place.region, reader).proven = self.clock;
    }

    fn note_use(&mut self, number: u8, reader: RegionReader) -> &mut RegionUse {
        if let RegionReader::Order(key) = reader {
            let file = (key.ino.0, key.version.0);
            self.extension.ordered[usize::from(number)] = OrderedUse { time: self.clock, file };
        }
        let region = &mut self.regions[usize::from(number)];
        region.used = self.clock;
        region
    }

    /// Whether a page fits. An empty region needs so many free bytes of the disk.
    pub fn has_room(&self, bytes: u64, free_bytes: u64) -> bool {
        self.region_for(bytes, free_bytes).is_some()
    }

    fn region_for(&self, bytes: u64, free_bytes: u64) -> Option<u8> {
        let filled_max = self.layout.region_bytes().checked_sub(bytes)?;
        let filling = self.filling.filter(|&number| self.regions[usize::from(number)].filled_bytes <= filled_max);
        let empty = || self.regions.iter().position(|region| region.filled_bytes == 0).map(|number| number as u8);
        filling.or_else(|| empty().filter(|_| free_bytes >= self.layout.region_bytes()))
    }

    /// Finds free space for a page.
    pub fn allocate(&mut self, bytes: u64, free_bytes: &mut u64) -> Option<PagePlace> {
        let number = self.region_for(bytes, *free_bytes)?;
        if self.filling.replace(number) != Some(number) {
            *free_bytes -= self.layout.region_bytes();
        }
        let region = &mut self.regions[usize::from(number)];
        let place = PagePlace { region: number, generation: region.generation, offset: region.filled_bytes };
        region.filled_bytes += bytes;
        Some(place)
    }

    /// The least recently used region that is cold, or that no order has used since `idle_before` unless its file `is_needed`.
    pub fn unneeded_region(&self, idle_before: u64, is_needed: impl Fn(FileKey) -> bool) -> Option<u8> {
        let cold_before = self.clock.saturating_sub(COLD_LIMITS * self.layout.limit_bytes);
        let is_unneeded = |region: &RegionUse, OrderedUse { time, file: (ino, version) }| {
            region.proven < cold_before || (time < idle_before && !is_needed(FileKey::new(ino, version)))
        };
        self.oldest(|region, ordered| region.used < self.clock && is_unneeded(region, ordered))
    }

    /// Whether so many bytes are most of the region of a place, which was not evicted since and is not being used.
    pub fn is_most_of_region(&self, place: PagePlace, bytes: u64) -> bool {
        let region = self.regions.get(usize::from(place.region)).filter(|_| self.has(place));
        region.is_some_and(|region| region.used < self.clock && bytes > region.filled_bytes / 2)
    }

    /// Evicts a region, and gives it the next pages.
    pub fn refill(&mut self, number: u8) {
        let region = &mut self.regions[usize::from(number)];
        *region = RegionUse { generation: region.generation.wrapping_add(1), ..RegionUse::default() };
        self.extension.ordered[usize::from(number)] = OrderedUse::default();
        self.filling = Some(number);
    }

    /// Evicts the least recently used region. Returns its bytes in the file of all pages.
    pub fn evict_oldest(&mut self) -> Option<Range<u64>> {
        let number = self.oldest(|_, _| true)?;
        self.refill(number);
        self.filling = None;
        let start = u64::from(number) * self.layout.region_bytes();
        Some(start..start + self.layout.region_bytes())
    }

    fn oldest(&self, may_leave: impl Fn(&RegionUse, OrderedUse) -> bool) -> Option<u8> {
        let all = (0..).zip(&self.regions).zip(&self.extension.ordered);
        let candidates = all.filter(|&((_, region), &ordered)| region.filled_bytes > 0 && may_leave(region, ordered));
        candidates.min_by_key(|((_, region), _)| region.used).map(|((number, _), _)| number)
    }

    /// Where a page is in [`Ledger::resized`]. `None` if it is evicted, or does not lie within a region there.
    pub fn place_in(&self, layout: RegionLayout, place: PagePlace) -> Option<PagePlace> {
        let filled_bytes = self.regions.get(usize::from(place.region)).filter(|_| self.has(place))?.filled_bytes;
        let position = self.layout.position(place);
        let region = position.checked_div(layout.region_bytes()).filter(|&region| region < layout.regions())?;
        let offset = position % layout.region_bytes();
        let fits = offset + (filled_bytes - place.offset).min(PAGE_BYTES) <= layout.region_bytes();
        fits.then_some(PagePlace { region: region as u8, generation: 0, offset })
    }

    /// The same bytes of the file of all pages, divided into other regions.
    pub fn resized(&self, layout: RegionLayout, earlier_tables: Vec<u64>) -> Ledger {
        let mut new = Ledger { clock: self.clock, ..Ledger::new(layout) };
        new.extension.earlier_tables = earlier_tables;
        for (number, (region, ordered)) in (0..).zip(new.regions.iter_mut().zip(&mut new.extension.ordered)) {
            let own = u64::from(number) * layout.region_bytes()..(u64::from(number) + 1) * layout.region_bytes();
            for ((old_number, old), &old_ordered) in (0..).zip(&self.regions).zip(&self.extension.ordered) {
                let start = old_number * self.layout.region_bytes();
                let end = own.end.min(start + old.filled_bytes);
                if start.max(own.start) < end {
                    region.filled_bytes = end - own.start;
                    region.used = region.used.max(old.used);
                    region.proven = region.proven.max(old.proven);
                    *ordered = std::cmp::max_by_key(*ordered, old_ordered, |it| it.time);
                    new.filling = Some(number);
                }
            }
        }
        new
    }

    fn encode(&self) -> Result<Vec<u8>> {
        let body = postcard::to_vec(&(self, &self.extension)).and_then(|body| {
            // Only a clock of petabytes makes it so long.
            if body.len() + HEADER.len() + 8 <= LEDGER_BYTES_MAX { Ok(body) } else { postcard::to_vec(self) }
        });
        let body = body.map_err(|error| Error::caused(ErrorKind::Io, "encode the ledger of the cache", error))?;
        Ok([&HEADER[..], &(body.len() as u32).to_le_bytes(), &crc32c::crc32c(&body).to_le_bytes(), &body].concat())
    }

    fn decode(bytes: &[u8]) -> Option<Ledger> {
        let (len, rest) = bytes.strip_prefix(HEADER)?.split_first_chunk()?;
        let (checksum, rest) = rest.split_first_chunk()?;
        let body = rest.get(..u32::from_le_bytes(*len) as usize)?;
        if crc32c::crc32c(body) != u32::from_le_bytes(*checksum) {
            return None;
        }
        let (mut ledger, rest): (Ledger, _) = postcard::take_from_bytes(body).ok()?;
        ledger.extension = postcard::from_bytes(rest).unwrap_or_default();
        if ledger.extension.ordered.len() != ledger.regions.len() {
            ledger.extension.ordered =
                ledger.regions.iter().map(|region| OrderedUse { time: region.used, file: (0, 0) }).collect();
        }
        let regions = ledger.layout.regions();
        (ledger.regions.len() as u64 == regions && u64::from(ledger.filling.unwrap_or(0)) < regions).then_some(ledger)
    }
}

/// The file of a ledger, whose flock(2) serializes all allocations.
#[derive(Debug)]
pub(super) struct LedgerFile {
    file: File,
    /// Whether the latest wait for the lock has failed. Its mutex serializes the threads, which share the flock.
    is_stuck: Mutex<bool>,
}

pub(super) struct LedgerGuard<'a> {
    file: &'a File,
    _turn: MutexGuard<'a, bool>,
}

impl LedgerFile {
    pub fn new(file: File) -> LedgerFile {
        LedgerFile { file, is_stuck: Mutex::new(false) }
    }

    /// Reads it without the lock. `None` if it is being written, too.
    pub fn peek(&self, wait: DiskWait) -> Option<Ledger> {
        let mut bytes = [0; LEDGER_BYTES_MAX];
        match wait {
            DiskWait::Blocking => _ = self.file.read_at(&mut bytes, 0).ok()?,
            DiskWait::Never => _ = disk::read_nonblocking(&self.file, &mut bytes, 0),
        }
        Ledger::decode(&bytes)
    }

    /// After a timeout, later calls do not wait until one finds the lock free.
    pub fn lock(&self) -> Result<LedgerGuard<'_>> {
        self.lock_within(LOCK_DEADLINE)
    }

    pub fn lock_to_join(&self) -> Result<LedgerGuard<'_>> {
        self.lock_within(JOIN_DEADLINE)
    }

    #[expect(clippy::disallowed_methods, reason = "the callers are threads that may block")]
    fn lock_within(&self, deadline: Duration) -> Result<LedgerGuard<'_>> {
        let mut is_stuck = self.is_stuck.lock();
        let began = Instant::now();
        while let Err(refusal) = self.file.try_lock() {
            if let TryLockError::Error(error) = refusal {
                return Err(Error::io("lock the ledger of the cache", error));
            }
            if *is_stuck || began.elapsed() >= deadline {
                if !std::mem::replace(&mut *is_stuck, true) {
                    tracing::warn!("nothing new is cached while another process holds the lock of the shared cache");
                }
                return Err(Error::new(ErrorKind::Timeout, "another process holds the lock of the shared cache"));
            }
            std::thread::sleep((began.elapsed() / 4).clamp(LOCK_PAUSE_MIN, LOCK_PAUSE_MAX));
        }
        *is_stuck = false;
        Ok(LedgerGuard { file: &self.file, _turn: is_stuck })
    }
}

impl LedgerGuard<'_> {
    /// `None` if it is new, damaged or of another format.
    pub fn read(&self) -> Result<Option<Ledger>> {
        let mut bytes = [0; LEDGER_BYTES_MAX];
        let len = self.file.read_at(&mut bytes, 0).io(|| "read the ledger of the cache")?;
        Ok(Ledger::decode(&bytes[..len]))
    }

    pub fn write(&self, ledger: &Ledger) -> Result<()> {
        self.file.write_all_at(&ledger.encode()?, 0).io(|| "write the ledger of the cache")
    }
}

impl Drop for LedgerGuard<'_> {
    fn drop(&mut self) {
        // If this fails, the end of the process releases it.
        let _ = self.file.unlock();
    }
}
