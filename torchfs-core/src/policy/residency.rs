//! [`ResidencyEngine`]: which files a cache holds, which it fetches next, and which it evicts.

use super::eviction::{CacheEvent, EvictionPolicy, NextUse, select_victims};
use super::orders::{OrderIndex, OrderSet};
use super::planner::{AffectedFiles, CANDIDATES_MAX};
use super::prefetch::{CacheView, FetchCandidate, Prefetch, PrefetchFactory, Urgency};
use super::reopened::ReopenedFiles;
use super::timeline::{PreparedSchedule, Timeline};
use super::{DataFile, OrderName, PinSet};
use crate::error::Result;
use crate::ids::{FileKey, InodeId, Version};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::ops::Range;

/// With several orders, next uses are estimates. Each open renews those of this many files, in turn.
const RENEWED_PER_OPEN: usize = 4;

/// Why a file is in the cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InsertCause {
    /// A reader opened it.
    Read,
    /// It was prefetched, and no reader has opened it since.
    Prefetched,
    /// It was warmed, and no reader has opened it since.
    Warmed,
}

/// A file in the cache. `C` is what the cache stores for it.
#[derive(Debug)]
pub struct Resident<C> {
    /// What the cache stores for the file.
    pub content: C,
    cause: InsertCause,
    file_bytes: u64,
    reserved_bytes: u64,
    users: u32,
    is_pinned: bool,
}

/// How much of a cache is in use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Bytes that files have, or that are reserved for them.
    pub bytes: u64,
    /// The part of them that cannot be evicted: files that are in use or pinned.
    pub unevictable_bytes: u64,
    /// Pinned files.
    pub pinned_files: u64,
    /// Bytes of pinned files.
    pub pinned_bytes: u64,
    /// Prefetched files that no reader has opened yet.
    pub unread_files: u64,
    /// The length of these files.
    pub unread_bytes: u64,
}

/// A file to fetch. It is in the cache already, with space for all of its bytes.
#[derive(Debug)]
pub struct Fetch<C> {
    /// The file.
    pub file: DataFile,
    /// What was evicted for it.
    pub evicted: Vec<Resident<C>>,
}

/// Decides which files a cache holds.
///
/// It is pure: no clock, no disk, no network. A [cache](crate::cache) executes its decisions, and the simulator of
/// `torchfs-trace` replays them. All evicted files are returned, so that the caller can delete their content.
#[derive(Debug)]
pub struct ResidencyEngine<C> {
    files: BTreeMap<FileKey, Resident<C>>,
    eviction: Box<dyn EvictionPolicy>,
    orders: OrderSet,
    /// The file whose next use was renewed last.
    renewed: Option<FileKey>,
    reopened: ReopenedFiles,
    pins: PinSet,
    usage: Usage,
    /// The length of all files, with the parts that are not stored.
    file_bytes: u128,
    limit_bytes: u64,
}

impl<C> Resident<C> {
    /// Why it is in the cache.
    pub fn cause(&self) -> InsertCause {
        self.cause
    }

    /// Bytes that it has, or that are reserved for it.
    pub fn reserved_bytes(&self) -> u64 {
        self.reserved_bytes
    }

    /// Whether it was prefetched and never opened.
    pub fn is_unread(&self) -> bool {
        self.cause == InsertCause::Prefetched
    }

    pub(crate) fn is_pinned(&self) -> bool {
        self.is_pinned
    }

    fn is_evictable(&self) -> bool {
        self.users == 0 && !self.is_pinned
    }

    fn usage(&self) -> Usage {
        let bytes = self.reserved_bytes;
        Usage {
            bytes,
            unevictable_bytes: if self.is_evictable() { 0 } else { bytes },
            pinned_files: u64::from(self.is_pinned),
            pinned_bytes: if self.is_pinned { bytes } else { 0 },
            unread_files: u64::from(self.is_unread()),
            unread_bytes: if self.is_unread() { self.file_bytes } else { 0 },
        }
    }
}

impl Usage {
    fn combine(self, other: Usage, operation: fn(u64, u64) -> u64) -> Usage {
        Usage {
            bytes: operation(self.bytes, other.bytes),
            unevictable_bytes: operation(self.unevictable_bytes, other.unevictable_bytes),
            pinned_files: operation(self.pinned_files, other.pinned_files),
            pinned_bytes: operation(self.pinned_bytes, other.pinned_bytes),
            unread_files: operation(self.unread_files, other.unread_files),
            unread_bytes: operation(self.unread_bytes, other.unread_bytes),
        }
    }
}

impl<C> ResidencyEngine<C> {
    /// An empty cache that may hold `limit_bytes`.
    pub fn new(limit_bytes: u64, eviction: Box<dyn EvictionPolicy>, prefetch: Prefetch, pins: PinSet) -> Self {
        let (orders, files, usage) = (OrderSet::new(prefetch, limit_bytes), BTreeMap::new(), Usage::default());
        ResidencyEngine {
            files,
            eviction,
            orders,
            renewed: None,
            reopened: ReopenedFiles::default(),
            pins,
            usage,
            file_bytes: 0,
            limit_bytes,
        }
    }

    /// As [`OrderSet::use_prefetch`].
    pub(crate) fn use_prefetch(&mut self, factory: PrefetchFactory) {
        self.orders.use_prefetch(factory);
    }

    /// A file in the cache.
    pub fn get(&self, key: FileKey) -> Option<&Resident<C>> {
        self.files.get(&key)
    }

    /// All files in the cache.
    pub fn keys(&self) -> impl ExactSizeIterator<Item = FileKey> + '_ {
        self.files.keys().copied()
    }

    /// What the cache stores for each file.
    pub(crate) fn contents(&self) -> impl Iterator<Item = &C> {
        self.files.values().map(|resident| &resident.content)
    }

    /// How much is in use.
    pub fn usage(&self) -> Usage {
        self.usage
    }

    /// The orders that were announced without a name.
    pub fn timeline(&self) -> &Timeline {
        self.orders.get(OrderIndex::UNNAMED).1
    }

    /// The announced orders by name. The first has none.
    pub fn timelines(&self) -> impl Iterator<Item = (Option<&OrderName>, &Timeline)> {
        self.orders.timelines()
    }

    pub(crate) fn orders(&self) -> &OrderSet {
        &self.orders
    }

    /// Whether a later version of the file is in the cache.
    pub fn is_replaced(&self, key: FileKey) -> bool {
        let later =
            FileKey { version: Version(key.version.0 + 1), ..key }..=FileKey { version: Version(u64::MAX), ..key };
        self.files.range(later).next().is_some()
    }

    /// Adds a file of which nothing is stored yet.
    pub fn insert(&mut self, file: DataFile, cause: InsertCause, content: C) {
        let is_pinned = self.pins.contains(file.key.ino);
        let resident = Resident { content, cause, file_bytes: file.bytes, reserved_bytes: 0, users: 0, is_pinned };
        self.usage = self.usage.combine(resident.usage(), |sum, part| sum + part);
        self.file_bytes += u128::from(file.bytes);
        self.files.insert(file.key, resident);
        self.eviction.note(CacheEvent::Added(file.key));
        if is_pinned {
            self.eviction.set_evictable(file.key, false);
        }
        let next_use = self.orders.next_use(file.key, Some(file.bytes));
        if next_use != NextUse::Unknown {
            self.eviction.note(CacheEvent::NextUse(file.key, next_use));
        }
    }

    /// Removes a file.
    pub fn remove(&mut self, key: FileKey) -> Option<Resident<C>> {
        self.eviction.note(CacheEvent::Removed(key));
        self.orders.removed(key);
        let resident = self.files.remove(&key)?;
        self.file_bytes -= u128::from(resident.file_bytes);
        self.usage = self.usage.combine(resident.usage(), |sum, part| sum - part);
        Some(resident)
    }

    /// Changes a file, and keeps [`Usage`] and the eviction policy in step.
    fn change<T>(&mut self, key: FileKey, change: impl FnOnce(&mut Resident<C>) -> T) -> Option<T> {
        let resident = self.files.get_mut(&key)?;
        let before = resident.usage();
        let was_evictable = resident.is_evictable();
        let result = change(resident);
        if resident.is_evictable() != was_evictable {
            self.eviction.set_evictable(key, !was_evictable);
        }
        let usage = self.usage.combine(resident.usage(), |sum, part| sum + part);
        self.usage = usage.combine(before, |sum, part| sum - part);
        Some(result)
    }

    /// Protects a file from eviction until [`ResidencyEngine::release`].
    pub fn hold(&mut self, key: FileKey) {
        self.change(key, |resident| resident.users += 1);
    }

    /// Ends one [`ResidencyEngine::hold`]. Returns how many are left.
    pub fn release(&mut self, key: FileKey) -> u32 {
        let release = |resident: &mut Resident<C>| {
            resident.users -= 1;
            resident.users
        };
        self.change(key, release).unwrap_or(0)
    }

    /// Removes a file that is not in use and has no stored bytes. It takes no space, so eviction would never remove it.
    pub fn remove_empty(&mut self, key: FileKey) -> Option<Resident<C>> {
        let is_empty = |resident: &Resident<C>| resident.users == 0 && resident.reserved_bytes == 0;
        if self.files.get(&key).is_some_and(is_empty) { self.remove(key) } else { None }
    }

    /// Reserves space for more bytes of a file, without eviction.
    pub fn add_bytes(&mut self, key: FileKey, bytes: u64) {
        self.change(key, |resident| resident.reserved_bytes += bytes);
    }

    /// Frees bytes of a file.
    pub fn remove_bytes(&mut self, key: FileKey, bytes: u64) {
        self.change(key, |resident| resident.reserved_bytes -= bytes);
    }

    /// Reserves space for bytes that a reader fetched. Returns what was evicted for them, older versions of the file
    /// included. `None` if too much of the cache is in use or pinned.
    pub fn reserve(&mut self, key: FileKey, bytes: u64) -> Option<Vec<Resident<C>>> {
        let older = self.older_versions(key);
        let leaving = older.iter().filter_map(|key| self.files.get(key)).filter(|resident| !resident.is_evictable());
        let leaving_bytes: u64 = leaving.map(|resident| resident.reserved_bytes).sum();
        if self.usage.unevictable_bytes + bytes > self.limit_bytes + leaving_bytes {
            return None;
        }
        let mut evicted: Vec<Resident<C>> = older.into_iter().filter_map(|key| self.remove(key)).collect();
        evicted.extend(self.make_room(bytes));
        self.add_bytes(key, bytes);
        Some(evicted)
    }

    /// Evicts files until `bytes` more fit, or none is left that can be.
    pub fn make_room(&mut self, bytes: u64) -> Vec<Resident<C>> {
        self.evict(self.missing_bytes(bytes))
    }

    /// Evicts files until `bytes` are free, or none is left that can be.
    pub fn evict(&mut self, bytes: u64) -> Vec<Resident<C>> {
        let (mut evicted, mut freed) = (Vec::new(), 0);
        while freed < bytes {
            let Some(victim) = self.next_victim() else { break };
            if let Some(resident) = self.remove(victim) {
                freed += resident.reserved_bytes;
                evicted.push(resident);
            }
        }
        evicted
    }

    /// The file to evict next. It is neither in use nor pinned.
    pub(crate) fn next_victim(&self) -> Option<FileKey> {
        self.eviction.victim(&|key| self.is_unevictable(key))
    }

    /// The next so many victims.
    pub(crate) fn next_victims(&self, count: usize) -> Vec<FileKey> {
        self.eviction.candidates().filter(|&key| !self.is_unevictable(key)).take(count).collect()
    }

    /// The files that the reader of an order has passed without an open, if the order exceeds the cache. Files that
    /// another order will read are left out.
    pub(crate) fn passed_over(&self, name: &OrderName) -> Vec<FileKey> {
        let (own, others): (Vec<_>, Vec<_>) = self.timelines().partition(|(other, _)| *other == Some(name));
        let is_wanted = |key| others.iter().any(|(_, timeline)| matches!(timeline.next_use(key), NextUse::At(_)));
        let passed = own.iter().flat_map(|(_, timeline)| timeline.passed_over(self.limit_bytes));
        passed.filter(|&key| !is_wanted(key)).collect()
    }

    /// Removes a prefetched file if it is unopened and not pinned.
    pub(crate) fn remove_unread(&mut self, key: FileKey) -> Option<Resident<C>> {
        let is_unread = self.files.get(&key).is_some_and(|file| file.is_unread() && file.is_evictable());
        if is_unread { self.remove(key) } else { None }
    }

    /// When a file is read next.
    pub(crate) fn next_use(&self, key: FileKey) -> NextUse {
        self.orders.next_use(key, self.files.get(&key).map(|resident| resident.file_bytes))
    }

    /// The files of these lengths that an order names go unread. If it returns true, [replan](Self::replan) all files.
    pub(crate) fn set_doubted_lengths(&mut self, order: OrderIndex, lengths: Vec<Range<u64>>) -> bool {
        self.orders.set_doubted_lengths(order, lengths)
    }

    pub(crate) fn file_bytes(&self) -> u64 {
        self.file_bytes.try_into().unwrap_or(u64::MAX)
    }

    pub(crate) fn limit_bytes(&self) -> u64 {
        self.limit_bytes
    }

    fn missing_bytes(&self, bytes: u64) -> u64 {
        (self.usage.bytes + bytes).saturating_sub(self.limit_bytes)
    }

    /// Earlier versions of a file that are not in use. They leave when the file is added: nothing opens them again, and
    /// a file that changes all the time must not evict others.
    fn older_versions(&self, key: FileKey) -> Vec<FileKey> {
        let versions = self.files.range(FileKey { version: Version(0), ..key }..key);
        versions.filter(|(_, resident)| resident.users == 0).map(|(&key, _)| key).collect()
    }

    /// A reader opened a file that is in the cache.
    pub fn used(&mut self, key: FileKey) {
        self.change(key, |resident| resident.cause = InsertCause::Read);
        self.touch(key);
    }

    /// Lets the eviction policy treat a file as used, so that it is evicted later.
    pub fn touch(&mut self, key: FileKey) {
        self.eviction.note(CacheEvent::Used(key));
    }

    /// A reader opened a file, in the cache or not. Pass the result to [`ResidencyEngine::replan`].
    pub fn opened(&mut self, file: DataFile) -> AffectedFiles {
        self.opened_in(self.orders.reader_of(file))
    }

    /// As [`ResidencyEngine::opened`], with the result of [`OrderSet::reader_of`].
    pub(crate) fn opened_in(&mut self, (order, file): (OrderIndex, DataFile)) -> AffectedFiles {
        self.reopened.opened(file, self.limit_bytes);
        let mut affected = self.orders.opened(order, file);
        if let AffectedFiles::Keys(keys) = &mut affected
            && self.orders.count() > 1
        {
            let later = self.files.range((self.renewed.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
            let known = keys.len();
            keys.extend(later.take(RENEWED_PER_OPEN).map(|(&key, _)| key));
            self.renewed = keys.get(known + RENEWED_PER_OPEN - 1).copied();
        }
        affected
    }

    /// Adds the order of an epoch. Then call [`ResidencyEngine::replan`] for all files.
    ///
    /// # Errors
    /// As [`Timeline::announce`].
    pub fn announce(&mut self, schedule: impl Into<PreparedSchedule>) -> Result<()> {
        self.orders.announce(None, schedule.into())
    }

    /// As [`ResidencyEngine::announce`], for one of several readers.
    ///
    /// # Errors
    /// `TooLarge` for more than 1,024 names, or more than [`ENTRIES_MAX`](super::ENTRIES_MAX) entries in all orders.
    pub fn announce_named(&mut self, name: &OrderName, schedule: impl Into<PreparedSchedule>) -> Result<()> {
        self.orders.announce(Some(name), schedule.into())
    }

    /// Removes the orders of epochs. Then call [`ResidencyEngine::replan`] for all files.
    pub fn forget_epochs(&mut self, is_forgotten: impl Fn(u64) -> bool) {
        self.orders.forget(None, is_forgotten);
    }

    /// Records that the reader of a name begins an epoch.
    pub(crate) fn begin_epoch(&mut self, name: &OrderName, epoch: u64) {
        self.orders.begin(name, epoch);
    }

    /// Counts all entries of a name as read.
    pub(crate) fn finish_named(&mut self, name: &OrderName) {
        self.orders.finish(name);
    }

    /// As [`ResidencyEngine::forget_epochs`], for the epochs of a name.
    pub fn forget_named(&mut self, name: &OrderName, is_forgotten: impl Fn(u64) -> bool) {
        self.orders.forget(Some(name), is_forgotten);
    }

    /// Learns files of a directory, in the order of their names. `first` files of it come before them.
    pub fn listed(&mut self, first: u64, files: &[DataFile]) {
        self.orders.listed(first, files);
    }

    /// Tells the eviction policy when these files are read next.
    pub fn replan(&mut self, keys: impl IntoIterator<Item = FileKey>) {
        for key in keys {
            self.eviction.note(CacheEvent::NextUse(key, self.next_use(key)));
        }
    }

    /// Chooses the next file to prefetch, at most `ahead_bytes_max` ahead of the reader, and frees space for it.
    /// `content` makes what is stored for it.
    ///
    /// The rule that makes prefetching exact:
    ///
    /// 1. No file is evicted that is read before the new one.
    /// 2. A file that is read later in the same epoch is evicted only for an [urgent](Urgency) one. Few files are
    ///    urgent, so an epoch fetches hardly more than the part of it that the cache did not hold.
    /// 3. All others are evicted freely: one of the two files must be fetched for their epoch anyway.
    ///
    /// Of several orders, the one whose file is needed soonest and has space comes first.
    pub fn next_fetch(&mut self, ahead_bytes_max: u64, content: impl FnOnce(DataFile) -> C) -> Option<Fetch<C>> {
        self.next_fetch_unless(&|_, _| false, ahead_bytes_max, content).map(|(.., fetch)| fetch)
    }

    /// As [`ResidencyEngine::next_fetch`], with the order and the place of the file. An order leaves out the announced files
    /// whose length it `declines`.
    pub(crate) fn next_fetch_unless(
        &mut self,
        declines: &dyn Fn(Option<&OrderName>, u64) -> bool,
        ahead_bytes_max: u64,
        content: impl FnOnce(DataFile) -> C,
    ) -> Option<(OrderIndex, Option<u64>, Fetch<C>)> {
        let ResidencyEngine { files, orders, limit_bytes, .. } = self;
        let is_held = |key: FileKey| files.contains_key(&key);
        let view = CacheView { is_held: &is_held, limit_bytes: *limit_bytes, ahead_bytes_max };
        let wanted = orders.candidates(&view, declines);
        let (order, wanted, victims) = wanted.into_iter().find_map(|(order, wanted)| {
            let stays = |key| self.reopened.expects(key);
            Some((order, wanted, self.victims((order, &wanted), self.missing_bytes(wanted.bytes), stays)?))
        })?;
        let leaving: Vec<FileKey> = victims.into_iter().chain(self.older_versions(wanted.key)).collect();
        let evicted = leaving.into_iter().filter_map(|key| self.remove(key)).collect();
        let file = DataFile { key: wanted.key, bytes: wanted.bytes };
        self.insert(file, InsertCause::Prefetched, content(file));
        self.add_bytes(file.key, file.bytes);
        self.orders.started(order, &wanted);
        Some((order, wanted.place, Fetch { file, evicted }))
    }

    /// `bytes` of a prefetched or warmed file could not be fetched. The file is removed if nothing else of it is there
    /// and only the failed fetch holds it.
    pub fn fetch_failed(&mut self, key: FileKey, bytes: u64) {
        self.remove_bytes(key, bytes);
        self.orders.failed(key);
        let is_empty = |resident: &Resident<C>| resident.reserved_bytes == 0 && resident.users == 1;
        if self.files.get(&key).is_some_and(is_empty) {
            self.remove(key);
        }
    }

    /// Frees space for `bytes` of a file that is warmed. Files for which `is_protected` holds stay. A pinned file evicts
    /// what a reader needs later, too. `None` if there is not enough space.
    pub fn make_room_for_warmed(
        &mut self,
        file: DataFile,
        bytes: u64,
        is_protected: impl Fn(FileKey) -> bool,
    ) -> Option<Vec<Resident<C>>> {
        let older = self.older_versions(file.key);
        let older_bytes: u64 = older.iter().map(|&key| self.reserved_bytes(key)).sum();
        let missing = self.missing_bytes(bytes).saturating_sub(older_bytes);
        let stays = |key: FileKey| is_protected(key) || older.contains(&key);
        let victims = if self.is_pinned(file.key.ino) {
            let candidates = self.eviction.candidates().take(CANDIDATES_MAX);
            let candidates = candidates.filter(|&key| !self.is_unevictable(key) && !stays(key));
            select_victims(candidates, missing, |key| self.reserved_bytes(key))
        } else {
            let wanted = FetchCandidate { key: file.key, bytes, place: None, urgency: Urgency::Ahead };
            self.victims((OrderIndex::UNNAMED, &wanted), missing, stays)
        };
        let evicted = older.iter().copied().chain(victims?).collect::<Vec<_>>();
        Some(evicted.into_iter().filter_map(|key| self.remove(key)).collect())
    }

    fn victims(
        &self,
        wanted: (OrderIndex, &FetchCandidate),
        bytes: u64,
        is_protected: impl Fn(FileKey) -> bool,
    ) -> Option<Vec<FileKey>> {
        let stays = |key| self.is_unevictable(key) || is_protected(key);
        self.orders.victims(&*self.eviction, wanted, bytes, &|key| self.reserved_bytes(key), &stays)
    }

    pub(crate) fn is_unevictable(&self, key: FileKey) -> bool {
        self.files.get(&key).is_some_and(|resident| !resident.is_evictable())
    }

    fn reserved_bytes(&self, key: FileKey) -> u64 {
        self.files.get(&key).map_or(0, |resident| resident.reserved_bytes)
    }

    /// Replaces the pinned files. Then call [`ResidencyEngine::update_pin`] for all files.
    pub fn set_pins(&mut self, pins: PinSet) {
        self.pins = pins;
    }

    /// Pins a file, or unpins it, as the [`PinSet`] says. Only the latest version of a file is pinned.
    pub fn update_pin(&mut self, key: FileKey) {
        let is_pinned = self.pins.contains(key.ino) && !self.is_replaced(key);
        self.change(key, |resident| resident.is_pinned = is_pinned);
    }

    /// Pins a file that was found at start, while it is not known yet which files are pinned.
    pub fn pin_found(&mut self, key: FileKey) {
        if matches!(self.pins, PinSet::Unknown) {
            self.change(key, |resident| resident.is_pinned = true);
        }
    }

    /// Whether a file is pinned, in the cache or not.
    pub fn is_pinned(&self, ino: InodeId) -> bool {
        self.pins.contains(ino)
    }

    /// Bytes that are reserved for pinned files, in the cache or not.
    pub fn pins_bytes(&self) -> u64 {
        match self.pins {
            PinSet::Unknown => self.usage.pinned_bytes,
            PinSet::Files { bytes, .. } => bytes,
        }
    }
}

#[cfg(test)]
#[path = "residency_test.rs"]
mod tests;
