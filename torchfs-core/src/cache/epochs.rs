//! [`Epochs`]: what each epoch found in the cache, fetched and waited for.
//!
//! An epoch is the order that was announced with its name and number. Of files that no announced order contains, an epoch
//! begins when they are read again.

use super::Cache;
use super::backoff::BackoffReport;
use super::epoch_detector::{EpochDetector, EpochSign};
use super::readers::{AnsweredRequest, Bottleneck, ReaderTime, Readers, ScheduledTime, ThreadTime};
use super::unnamed::{BegunEpoch, EpochReads, OrderOwners, UnnamedExamples};
use crate::ids::InodeId;
use crate::policy::OrderName;
use crate::traffic::TrafficStats;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::ops::{AddAssign, Range};
use std::time::{Duration, Instant};
use torchfs_protocol::latency::Latency;
use torchfs_protocol::metrics::CACHE_PREFETCHES_LATE;

/// Most epochs of one name, or without a name, that have statistics: the latest.
const EPOCHS_MAX: usize = 32;

/// Most epochs of all names together.
const ROWS_MAX: usize = 2048;

/// The statistics of an epoch, and the order that it belongs to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct EpochRow {
    /// The name of its order, if that has one.
    #[serde(default)]
    pub name: Option<OrderName>,
    /// Its statistics.
    #[serde(flatten)]
    pub stats: EpochStats,
    /// What the client received and used during the epoch. `None` for a cache without a client.
    #[serde(default)]
    pub traffic: Option<TrafficStats>,
    /// Bytes of files fetched from a cache group. [`EpochStats::storage_bytes`] does not include them.
    #[serde(default)]
    pub group_bytes: u64,
    /// Reads that its job has made since it [began](Cache::begin_epoch), and that no order names. They are not prefetched.
    #[serde(default)]
    pub unnamed: u64,
    /// Microseconds that its readers waited for a CPU. [`EpochStats::reader_time`] does not include them.
    #[serde(default)]
    pub processor_us: u64,
    /// Prefetched bytes that its readers have passed over, or that were withdrawn.
    #[serde(default)]
    pub unread_bytes: u64,
    /// Whether prefetching was paused or limited for some of its entries, because too many bytes went unread.
    #[serde(default)]
    pub backed_off: bool,
    /// What its training loop has reported.
    #[serde(default)]
    pub loop_time: LoopTime,
}

/// How long a training loop waited for its data loader. All is zero if it has reported nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LoopTime {
    /// The batches that it took.
    pub batches: u64,
    /// Microseconds that it waited for them.
    pub waited_us: u64,
    /// Microseconds of waiting and training together.
    pub total_us: u64,
}

impl AddAssign for LoopTime {
    fn add_assign(&mut self, other: LoopTime) {
        self.batches = self.batches.saturating_add(other.batches);
        self.waited_us = self.waited_us.saturating_add(other.waited_us);
        self.total_us = self.total_us.saturating_add(other.total_us);
    }
}

impl EpochRow {
    /// Whether the machine has too few CPUs for the readers. That overrules [`EpochStats::bottleneck`].
    pub fn lacks_processors(&self) -> bool {
        ThreadTime { time: self.stats.reader_time, processor_us: self.processor_us }.lacks_processors()
    }

    /// Adds the counts of another reader of the same epoch.
    #[doc(hidden)]
    pub fn add(&mut self, other: &EpochRow) {
        self.stats.add(&other.stats, Duration::ZERO);
        self.stats.entries += other.stats.entries;
        self.stats.stalls += other.stats.stalls;
        self.group_bytes += other.group_bytes;
        self.unnamed += other.unnamed;
        self.unread_bytes += other.unread_bytes;
        self.backed_off |= other.backed_off;
        self.loop_time += other.loop_time;
        self.processor_us += other.processor_us;
        add_traffic(&mut self.traffic, other.traffic);
    }
}

/// The name of an epoch's order, and its number. Files outside of announced orders have neither.
pub(super) type EpochId<'a> = (Option<&'a OrderName>, Option<u64>);

/// What one epoch found in the cache, fetched and waited for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EpochStats {
    /// Its number. `None` counts files that no announced order contains.
    pub epoch: Option<u64>,
    /// Its number among the epochs without an announced order, from 0. `None` if it has one.
    #[serde(default)]
    pub unannounced: Option<u64>,
    /// Entries of its order, repeated files included. 0 without an order.
    pub entries: u64,
    /// Files opened for reading.
    pub opens: u64,
    /// Opened files that were completely cached, on the disk or in memory.
    pub hits: u64,
    /// Opened files of which nothing was cached.
    pub misses: u64,
    /// Opened files that were still in flight: prefetched, but not soon enough.
    pub late: u64,
    /// Prefetched files that were evicted before they were opened.
    pub wasted: u64,
    /// Bytes of files fetched from storage. [`EpochRow::traffic`] has the bytes on the network.
    pub storage_bytes: u64,
    /// Total time that readers waited for storage, in microseconds.
    pub stall_us: u64,
    /// Reads that waited.
    pub stalls: u64,
    /// Median of these waits, in microseconds.
    pub stall_p50_us: u64,
    /// 99th percentile of these waits, in microseconds.
    pub stall_p99_us: u64,
    /// Time from its first open to its last open or read, in milliseconds.
    pub duration_ms: u64,
    /// How its readers spent their time.
    #[serde(default)]
    pub reader_time: ReaderTime,
    /// What took most of that time.
    #[serde(default)]
    pub bottleneck: Option<Bottleneck>,
}

/// What the cache had of a file when it was opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Availability {
    Complete,
    InFlight,
    Missing,
}

#[derive(Debug, Default)]
pub(super) struct Epochs {
    /// The latest is the last one.
    all: VecDeque<EpochRecord>,
    /// Bytes fetched before any file was opened. They count for the first epoch.
    early_bytes: u64,
    /// The part of them that came from a cache group.
    early_group_bytes: u64,
    /// The part of the client's traffic that was counted for epochs.
    counted_traffic: TrafficStats,
    /// How many epochs have started.
    begun: u64,
    /// The sequence number of the latest one with an order.
    announced: u64,
    /// The sequence number of the epoch from which a file was last opened.
    read: u64,
    pub owners: OrderOwners,
    detector: EpochDetector,
    /// How many epochs without an announced order have started.
    unannounced: u64,
}

#[derive(Debug)]
struct EpochRecord {
    /// How many epochs started before it.
    sequence: u64,
    name: Option<OrderName>,
    /// Its `storage_bytes` are all fetched bytes.
    stats: EpochStats,
    /// The part of them that came from a cache group.
    group_bytes: u64,
    traffic: Option<TrafficStats>,
    processor_us: u64,
    unnamed: u64,
    examples: UnnamedExamples,
    backoff: BackoffReport,
    loop_time: LoopTime,
    /// Its order was withdrawn. A new order with the same number is another epoch.
    is_forgotten: bool,
    /// It has no announced order, and may still belong to the one before.
    is_doubtful: bool,
    began: Instant,
    stalls: Latency,
}

impl EpochRecord {
    /// Statistics of this epoch and a later part of it.
    fn stats(&self, later: Option<&EpochRecord>) -> EpochRow {
        let (mut stats, stalls) = (self.stats, Latency::default());
        let mut traffic = self.traffic;
        stalls.merge(&self.stalls);
        if let Some(later) = later {
            stats.add(&later.stats, later.began.duration_since(self.began));
            stalls.merge(&later.stalls);
            add_traffic(&mut traffic, later.traffic);
        }
        // Readahead that was cancelled halfway counts only for the group.
        let group_bytes = (self.group_bytes + later.map_or(0, |later| later.group_bytes)).min(stats.storage_bytes);
        let stalls = stalls.stats();
        let stats = EpochStats {
            storage_bytes: stats.storage_bytes - group_bytes,
            stalls: stalls.requests,
            stall_p50_us: stalls.p50_us,
            stall_p99_us: stalls.p99_us,
            bottleneck: stats.reader_time.bottleneck(),
            ..stats
        };
        let processor_us = self.processor_us + later.map_or(0, |later| later.processor_us);
        EpochRow {
            name: self.name.clone(),
            stats,
            traffic,
            group_bytes,
            unnamed: self.unnamed,
            processor_us,
            unread_bytes: self.backoff.unread_bytes,
            backed_off: self.backoff.is_paused,
            loop_time: self.loop_time,
        }
    }
}

fn add_traffic(sum: &mut Option<TrafficStats>, part: Option<TrafficStats>) {
    if let Some(part) = part {
        *sum.get_or_insert_default() += part;
    }
}

impl Cache {
    /// Counts what a client has added to its `total` for the latest epoch. Call it before each open, which may begin
    /// another epoch, and before the statistics are read.
    pub(crate) fn note_traffic(&self, total: TrafficStats) {
        self.shared.epochs.lock().note_traffic(total);
    }

    /// Records a request of a program to the mount, and its answer.
    pub(crate) fn request_answered(&self, request: &AnsweredRequest) {
        let readers = &self.shared.readers[request.thread as usize % self.shared.readers.len()];
        let needs_wait = readers.lock().needs_wait(request);
        let scheduled = needs_wait.then(|| ScheduledTime::of(request.thread));
        let mut readers = readers.lock();
        if request.waits.has_read {
            self.shared.epochs.lock().read_answered(&mut readers, request, scheduled);
        } else {
            // Its time counts for the epoch of the thread's next read.
            readers.answered(request, scheduled, 0);
        }
    }

    /// Adds to the latest epoch with this number whose name `matches`.
    pub(crate) fn note_loop_time(&self, matches: &dyn Fn(&OrderName) -> bool, epoch: u64, time: LoopTime) {
        let is_meant = |it: &&mut EpochRecord| it.stats.epoch == Some(epoch) && it.name.as_ref().is_some_and(matches);
        if let Some(record) = self.shared.epochs.lock().all.iter_mut().rfind(is_meant) {
            record.loop_time += time;
        }
    }

    /// Records that so many of the fetched bytes of the latest epoch come from a cache group.
    pub(crate) fn note_group_bytes(&self, bytes: u64) {
        self.shared.epochs.lock().note_group_bytes(bytes);
    }
}

impl EpochStats {
    /// Adds the counts of a part of this epoch that began `after` it.
    fn add(&mut self, later: &EpochStats, after: Duration) {
        self.opens += later.opens;
        self.hits += later.hits;
        self.misses += later.misses;
        self.late += later.late;
        self.wasted += later.wasted;
        self.storage_bytes += later.storage_bytes;
        self.stall_us += later.stall_us;
        self.duration_ms = self.duration_ms.max(after.as_millis() as u64 + later.duration_ms);
        self.reader_time += later.reader_time;
    }
}

impl Epochs {
    /// A file is opened as part of an epoch. `entries` returns the length of its order.
    pub fn opened(
        &mut self,
        epoch: EpochId<'_>,
        file: InodeId,
        entries: impl FnOnce(u64) -> u64,
        availability: Availability,
    ) {
        if epoch.1.is_none() {
            let sign = self.detector.opened(file);
            self.follow(sign);
        }
        // An order grows if it is announced in parts.
        self.count_opens(epoch, epoch.1.map_or(0, entries), availability, 1);
    }

    /// So many files of an epoch with this number of entries are opened.
    pub fn count_opens(&mut self, epoch: EpochId<'_>, entries: u64, availability: Availability, opens: u64) {
        let current = self.of(epoch, entries);
        current.stats.entries = current.stats.entries.max(entries);
        current.stats.opens += opens;
        match availability {
            Availability::Complete => current.stats.hits += opens,
            Availability::InFlight => {
                current.stats.late += opens;
                CACHE_PREFETCHES_LATE.increment(opens);
            }
            Availability::Missing => current.stats.misses += opens,
        }
        current.stats.duration_ms = current.began.elapsed().as_millis() as u64;
        self.read = current.sequence;
    }

    pub fn note_backoff(&mut self, epoch: EpochId<'_>, report: BackoffReport) {
        if report.is_paused || report.unread_bytes > 0 {
            let sum = &mut self.of(epoch, 0).backoff;
            sum.unread_bytes += report.unread_bytes;
            sum.is_paused |= report.is_paused;
        }
    }

    /// Prefetched bytes were withdrawn. They count for the latest epoch of their name, or else for the latest of all.
    pub fn note_unread(&mut self, name: Option<&OrderName>, bytes: u64) {
        let own = self.all.iter().rposition(|epoch| epoch.name.as_ref() == name);
        if let Some(at) = own.or(self.all.len().checked_sub(1)) {
            self.all[at].backoff.unread_bytes += bytes;
        }
    }

    /// So many bytes of the client's traffic belong to no epoch.
    pub fn exclude_traffic(&mut self, received_bytes: u64) {
        self.counted_traffic.received_bytes += received_bytes;
    }

    /// A range is read of a file of `len` bytes that no order names.
    pub fn read_unannounced(&mut self, file: InodeId, len: u64, range: &Range<u64>) {
        let sign = self.detector.read(file, len, range);
        self.follow(sign);
    }

    /// Counts an unnamed read. Its bytes and its time count for that epoch too.
    pub fn unnamed_read(&mut self, BegunEpoch { name, epoch, .. }: &BegunEpoch) -> &mut UnnamedExamples {
        self.read = self.of((Some(name), Some(*epoch)), 0).sequence;
        let record = self.of((Some(name), Some(*epoch)), 0);
        record.unnamed += 1;
        &mut record.examples
    }

    pub fn has_ended(&self, begun: &BegunEpoch) -> bool {
        let stats = self.find((Some(&begun.name), Some(begun.epoch))).map(|at| &self.all[at].stats);
        stats.is_some_and(|stats| (1..=stats.opens).contains(&stats.entries))
    }

    pub fn reads(&self, epoch: EpochId<'_>) -> EpochReads {
        let Some(EpochRecord { stats, unnamed, examples, backoff, .. }) = self.find(epoch).map(|at| &self.all[at])
        else {
            return EpochReads::default();
        };
        let unnamed_examples = examples.are_many(*unnamed, stats.opens).then(|| examples.clone());
        EpochReads {
            opens: stats.opens,
            misses: stats.misses,
            unnamed: *unnamed,
            unnamed_examples,
            unread_bytes: backoff.unread_bytes,
            backed_off: backoff.is_paused,
        }
    }

    fn find(&self, (name, number): EpochId<'_>) -> Option<usize> {
        self.all
            .iter()
            .rposition(|known| (known.stats.epoch, known.name.as_ref()) == (number, name) && !known.is_forgotten)
    }

    /// Begins an epoch without an announced order when its files are read again.
    fn follow(&mut self, sign: EpochSign) {
        match sign {
            EpochSign::None => {}
            EpochSign::Possible => self.begin((None, None), 0).is_doubtful = true,
            EpochSign::Confirmed => {
                if let Some(latest) = self.all.iter_mut().rfind(|known| known.stats.epoch.is_none()) {
                    latest.is_doubtful = false;
                }
            }
            EpochSign::Refuted => self.merge_doubtful(),
        }
    }

    /// Counts what was opened since the latest possible beginning of an epoch for the epoch before.
    fn merge_doubtful(&mut self) {
        let Some(at) = self.all.iter().rposition(|known| known.is_doubtful) else { return };
        let Some(before) = self.before(at) else {
            self.all[at].is_doubtful = false;
            return;
        };
        let Some(later) = self.all.remove(at) else { return };
        self.unannounced -= 1;
        let earlier = &mut self.all[before];
        earlier.stats.add(&later.stats, later.began.duration_since(earlier.began));
        if self.read == later.sequence {
            self.read = earlier.sequence;
        }
        earlier.stalls.merge(&later.stalls);
        earlier.group_bytes += later.group_bytes;
        earlier.processor_us += later.processor_us;
        add_traffic(&mut earlier.traffic, later.traffic);
    }

    /// The epoch without an announced order before another one.
    fn before(&self, at: usize) -> Option<usize> {
        self.all.range(..at).rposition(|known| known.stats.epoch.is_none())
    }

    /// The mount answered a request that has read from a file.
    fn read_answered(&mut self, readers: &mut Readers, request: &AnsweredRequest, scheduled: Option<ScheduledTime>) {
        let read = self.all.iter_mut().rfind(|epoch| epoch.sequence == self.read);
        // Readers of named orders alternate all the time. They are between two epochs only when one begins.
        let is_named = read.as_ref().is_some_and(|epoch| epoch.name.is_some());
        let time = readers.answered(request, scheduled, if is_named { self.announced } else { self.read });
        if let (Some(time), Some(epoch)) = (time, read) {
            epoch.stats.reader_time += time.time;
            epoch.processor_us += time.processor_us;
            let duration = request.ended.saturating_duration_since(epoch.began);
            epoch.stats.duration_ms = epoch.stats.duration_ms.max(duration.as_millis() as u64);
        }
    }

    /// The latest epoch of the order from which a file was last opened.
    fn latest(&mut self) -> Option<&mut EpochRecord> {
        let read = self.all.iter().rfind(|epoch| epoch.sequence == self.read).or(self.all.back())?;
        let at = self.all.iter().rposition(|epoch| epoch.name == read.name)?;
        self.all.get_mut(at)
    }

    /// Bytes were fetched. They count for the latest epoch.
    pub fn fetched(&mut self, bytes: u64) {
        match self.latest() {
            Some(epoch) => epoch.stats.storage_bytes += bytes,
            None => self.early_bytes += bytes,
        }
    }

    fn note_group_bytes(&mut self, bytes: u64) {
        match self.latest() {
            Some(epoch) => epoch.group_bytes += bytes,
            None => self.early_group_bytes += bytes,
        }
    }

    /// Traffic before the first open counts for the first epoch.
    fn note_traffic(&mut self, total: TrafficStats) {
        let added = total.since(&self.counted_traffic);
        if let Some(epoch) = self.latest() {
            add_traffic(&mut epoch.traffic, Some(added));
            self.counted_traffic += added;
        }
    }

    /// A reader waited.
    pub fn stalled(&mut self, time: Duration) {
        if let Some(epoch) = self.latest() {
            epoch.stats.stall_us += time.as_micros() as u64;
            epoch.stalls.add(time, false);
        }
    }

    /// A prefetched file was evicted before it was opened.
    pub fn wasted(&mut self) {
        if let Some(epoch) = self.latest() {
            epoch.stats.wasted += 1;
        }
    }

    /// The orders of some epochs were withdrawn. Epochs announced later are new ones, even if they have the same
    /// numbers.
    pub fn forgotten(&mut self, name: Option<&OrderName>, is_forgotten: impl Fn(u64) -> bool) {
        let forgotten =
            |epoch: &&mut EpochRecord| epoch.name.as_ref() == name && epoch.stats.epoch.is_some_and(&is_forgotten);
        self.all.iter_mut().filter(forgotten).for_each(|epoch| epoch.is_forgotten = true);
        self.owners.begun.retain(|begun| Some(&begun.name) != name || !is_forgotten(begun.epoch));
    }

    /// All recorded epochs, the latest last.
    pub fn stats(&self) -> Vec<EpochRow> {
        let doubtful = self.all.iter().rposition(|known| known.is_doubtful);
        let continued = doubtful.and_then(|at| Some((self.before(at)?, at)));
        let all = self.all.iter().enumerate();
        let whole = all.filter(|(at, _)| continued.is_none_or(|(_, later)| *at != later));
        let later = |at| continued.filter(|(earlier, _)| *earlier == at).map(|(_, later)| &self.all[later]);
        whole.map(|(at, epoch)| epoch.stats(later(at))).collect()
    }

    /// The epoch with this number. A new one becomes the latest. The last files of one epoch may be opened after the
    /// first files of the next.
    fn of(&mut self, epoch: EpochId<'_>, entries: u64) -> &mut EpochRecord {
        match self.find(epoch) {
            Some(at) => &mut self.all[at],
            None => self.begin(epoch, entries),
        }
    }

    fn begin(&mut self, (name, epoch): EpochId<'_>, entries: u64) -> &mut EpochRecord {
        let mut own = (0..self.all.len()).rev().filter(|&at| self.all[at].name.as_ref() == name);
        if let Some(oldest) = own.nth(EPOCHS_MAX - 1) {
            self.all.remove(oldest);
        } else if self.all.len() == ROWS_MAX {
            self.all.pop_front();
        }
        let unannounced = epoch.is_none().then_some(self.unannounced);
        self.unannounced += u64::from(epoch.is_none());
        let storage_bytes = std::mem::take(&mut self.early_bytes);
        let group_bytes = std::mem::take(&mut self.early_group_bytes);
        self.announced = if epoch.is_some() { self.begun } else { self.announced };
        self.begun += 1;
        self.all.push_back(EpochRecord {
            sequence: self.begun - 1,
            name: name.cloned(),
            stats: EpochStats { epoch, unannounced, entries, storage_bytes, ..EpochStats::default() },
            group_bytes,
            traffic: None,
            processor_us: 0,
            unnamed: 0,
            examples: UnnamedExamples::default(),
            backoff: BackoffReport::default(),
            loop_time: LoopTime::default(),
            is_forgotten: false,
            is_doubtful: false,
            began: Instant::now(),
            stalls: Latency::default(),
        });
        self.all.back_mut().expect("was added")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: InodeId = InodeId(2);

    fn stats(epochs: &Epochs) -> Vec<EpochStats> {
        epochs.stats().into_iter().map(|row| row.stats).collect()
    }

    #[test]
    fn each_name_has_its_own_epochs() {
        let (mut epochs, names) = (Epochs::default(), ["a", "b"].map(|name| OrderName::new(name).expect("a name")));
        for name in [&names[0], &names[1], &names[0]] {
            epochs.opened((Some(name), Some(0)), FILE, |_| 7, Availability::Missing);
            epochs.fetched(10);
        }
        epochs.forgotten(Some(&names[1]), |_| true);
        (0..40).for_each(|number| epochs.opened((Some(&names[1]), Some(number)), FILE, |_| 7, Availability::Missing));
        let rows = epochs.stats();
        assert_eq!((rows[0].name.as_ref(), rows[0].stats.opens, rows[0].stats.storage_bytes), (Some(&names[0]), 2, 20));
        assert_eq!((rows.len(), rows[1].stats.epoch), (33, Some(8)));
    }

    #[test]
    fn epochs_without_an_announced_order_begin_when_files_are_opened_again() {
        let mut epochs = Epochs::default();
        let mut read = |files: &[u64]| {
            for &file in files {
                epochs.opened((None, None), InodeId(file), |_| 0, Availability::Complete);
                epochs.stalled(Duration::from_millis(1));
                epochs.fetched(1);
            }
            let of = |epoch: EpochStats| {
                assert_eq!((epoch.hits, epoch.stalls, epoch.storage_bytes), (epoch.opens, epoch.opens, epoch.opens));
                (epoch.unannounced.expect("no order"), epoch.opens)
            };
            stats(&epochs).into_iter().map(of).collect::<Vec<_>>()
        };
        assert_eq!(read(&[1, 2, 3, 4, 5]), [(0, 5)]);
        assert_eq!(read(&[3, 4]), [(0, 7)], "not certain yet");
        assert_eq!(read(&[5, 1, 2]), [(0, 5), (1, 5)]);
        assert_eq!(read(&[2, 6, 7, 8, 9]), [(0, 5), (1, 10)], "mostly other files");
        assert_eq!(read(&[1, 2, 3, 4, 5, 6, 7, 8, 9]), [(0, 5), (1, 10), (2, 9)]);
    }

    #[test]
    fn traffic_counts_for_the_epoch_in_which_it_happens() {
        let (mut epochs, mut total) =
            (Epochs::default(), TrafficStats { received_bytes: 100, ..TrafficStats::default() });
        // The second epoch seems to end twice.
        for file in [1, 2, 3, 4, 5, 3, 4, 5, 1, 2, 2, 6, 7, 8, 9, 1] {
            epochs.note_traffic(total);
            epochs.opened((None, None), InodeId(file), |_| 0, Availability::Missing);
            total += TrafficStats { received_bytes: 3, used_bytes: 2, spare_requests: 1, spares_won: 1 };
        }
        epochs.note_traffic(total);
        let of =
            |row: EpochRow| (row.stats.opens, row.traffic.map(|traffic| (traffic.received_bytes, traffic.used_bytes)));
        assert_eq!(
            epochs.stats().into_iter().map(of).collect::<Vec<_>>(),
            [(5, Some((115, 10))), (11, Some((33, 22)))]
        );
    }

    #[test]
    fn each_epoch_has_its_own_statistics_and_the_oldest_are_removed() {
        let mut epochs = Epochs::default();
        epochs.stalled(Duration::from_secs(1));
        epochs.fetched(4);
        epochs.opened((None, Some(0)), FILE, |_| 7, Availability::Missing);
        epochs.fetched(6);
        epochs.stalled(Duration::from_millis(3));
        epochs.opened((None, Some(1)), FILE, |_| 7, Availability::Complete);
        epochs.opened((None, Some(0)), FILE, |_| 7, Availability::InFlight);
        epochs.fetched(5);
        let [first, second] = stats(&epochs)[..] else { panic!("{:?}", stats(&epochs)) };
        assert_eq!((first.opens, first.misses, first.late, first.storage_bytes), (2, 1, 1, 10));
        assert_eq!((first.entries, second.entries), (7, 7));
        assert_eq!((first.stalls, first.stall_us), (1, 3000));
        assert!((3000..4000).contains(&first.stall_p99_us), "{first:?}");
        assert_eq!((second.opens, second.hits, second.storage_bytes), (1, 1, 5));
        epochs.forgotten(None, |_| true);
        epochs.opened((None, Some(1)), FILE, |_| 7, Availability::Missing);
        let of_one: Vec<u64> = stats(&epochs).iter().filter(|one| one.epoch == Some(1)).map(|one| one.opens).collect();
        assert_eq!(of_one, [1, 1], "another one of the same number");
        (2..100).for_each(|number| epochs.opened((None, Some(number)), FILE, |_| 7, Availability::Complete));
        let kept: Vec<Option<u64>> = stats(&epochs).iter().map(|epoch| epoch.epoch).collect();
        assert_eq!((kept.len(), kept[0], kept[31]), (32, Some(68), Some(99)));
    }
}
