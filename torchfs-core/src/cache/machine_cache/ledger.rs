//! [`Ledger`]: the space of a machine cache. It is divided into *regions*, which are filled in turn and evicted whole.
//!
//! Its clock counts the bytes that readers have missed, so an idle cache does not age.

use crate::error::{Error, ErrorKind, IoContext, Result};
use crate::ids::ClusterId;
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
pub(super) struct PagePlace {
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

/// Which regions the pages of one transaction may take.
pub(super) struct AllocationRule {
    /// Those that were last used before this time.
    pub idle_before: u64,
    /// Empty ones, up to the free space of the disk.
    pub free_bytes: u64,
    pub is_exhausted: bool,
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

impl RegionUse {
    fn evict(&mut self) {
        *self = RegionUse { generation: self.generation.wrapping_add(1), ..RegionUse::default() };
    }
}

impl Ledger {
    pub fn new(layout: RegionLayout) -> Ledger {
        Ledger { layout, clock: 0, filling: None, regions: vec![RegionUse::default(); layout.regions() as usize] }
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

    pub fn note_hits(&mut self, place: PagePlace, bytes: u64) {
        if !self.has(place) {
            return;
        }
        let region = &mut self.regions[usize::from(place.region)];
        region.used = self.clock;
        region.hit_bytes += bytes;
        if region.hit_bytes >= region.filled_bytes / 2 {
            region.hit_bytes = 0;
            region.proven = self.clock;
        }
    }

    /// Finds space for a page. `None` if the cache is full of pages that are in use.
    pub fn allocate(&mut self, bytes: u64, rule: &mut AllocationRule) -> Option<PagePlace> {
        let filled_max = self.layout.region_bytes().checked_sub(bytes)?;
        let filling = self.filling.filter(|&number| self.regions[usize::from(number)].filled_bytes <= filled_max);
        let number = filling.or_else(|| self.take_region(rule))?;
        self.filling = Some(number);

        let region = &mut self.regions[usize::from(number)];
        let place = PagePlace { region: number, generation: region.generation, offset: region.filled_bytes };
        region.filled_bytes += bytes;
        region.used = self.clock;
        region.proven = self.clock;
        Some(place)
    }

    /// Evicts the least recently used region. Returns its bytes in the file of all pages.
    pub fn evict_oldest(&mut self) -> Option<Range<u64>> {
        let number = self.oldest(|_| true)?;
        self.regions[usize::from(number)].evict();
        self.filling = None;
        let start = u64::from(number) * self.layout.region_bytes();
        Some(start..start + self.layout.region_bytes())
    }

    fn take_region(&mut self, rule: &mut AllocationRule) -> Option<u8> {
        if rule.is_exhausted {
            return None;
        }
        if let Some(empty) = self.regions.iter().position(|region| region.filled_bytes == 0)
            && let Some(left) = rule.free_bytes.checked_sub(self.layout.region_bytes())
        {
            rule.free_bytes = left;
            return Some(empty as u8);
        }
        let idle_before = rule.idle_before.min(self.clock);
        let cold_before = self.clock.saturating_sub(COLD_LIMITS * self.layout.limit_bytes);
        let victim = self.oldest(|region| region.used < idle_before || region.proven < cold_before);
        rule.is_exhausted = victim.is_none();
        victim.inspect(|&number| self.regions[usize::from(number)].evict())
    }

    fn oldest(&self, may_leave: impl Fn(&RegionUse) -> bool) -> Option<u8> {
        let candidates = (0..).zip(&self.regions).filter(|(_, region)| region.filled_bytes > 0 && may_leave(region));
        candidates.min_by_key(|(_, region)| region.used).map(|(number, _)| number)
    }

    fn encode(&self) -> Result<Vec<u8>> {
        let body = postcard::to_allocvec(self);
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
        let ledger: Ledger = postcard::from_bytes(body).ok()?;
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
