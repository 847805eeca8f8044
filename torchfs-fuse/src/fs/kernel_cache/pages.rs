//! Stores small files of an announced order in the page cache (FUSE_NOTIFY_STORE), so that the kernel need not read
//! them. Read requests took a third of the time per file. If one reader alone follows the order, the next file is
//! stored while the reader processes the current one. With several readers, each file is stored when it is opened.
//!
//! The kernel may still have pages from an earlier epoch. Storing them again takes longer than opening the file. The
//! kernel does not report evictions, but it requests missing pages. So some opens rely on earlier pages, and the mount
//! observes whether the kernel requests them.
//!
//! Other opens get no pages, and are the witnesses of a [`PreloadTrial`].

use super::{CacheTables, KernelCache};
use crate::fs::caller::Caller;
use crate::fs::handles::OpenFile;
use crate::fs::preload_trial::{PreloadTrial, WITNESS_INTERVAL};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use torchfs_core::policy::DataFile;
use torchfs_core::{Client, File, FileKey, InodeId, Version};
use torchfs_protocol::meta::Attr;

/// Files of this size and above are not stored: reading their content takes longer than the kernel's request.
const STORED_BYTES_MAX: u64 = 1024 * 1024;

/// While pages are found evicted, one of this many opens still relies on them.
const REUSE_INTERVAL: u32 = 16;

/// How the mount prepared the pages of a file for its open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PagePreload {
    /// The pages were stored in the kernel.
    Stored,
    /// The kernel should have the pages from an earlier read.
    ReliedOn,
    /// The kernel must request the pages, which shows how much the program reads.
    Witness,
}

/// Decides whether to store pages that the kernel had before, from the results of earlier opens.
#[derive(Debug, Default)]
pub struct PagePolicy {
    are_evicted: AtomicBool,
    opens: AtomicU32,
    last_reader: AtomicU32,
    trial: Mutex<PreloadTrial>,
    stores: AtomicU32,
}

impl PagePolicy {
    /// Whether a file whose pages the kernel needs gets none.
    fn needs_witness(&self, file_bytes: u64) -> bool {
        !self.trial.lock().admits(file_bytes)
            || self.stores.fetch_add(1, Ordering::Relaxed) % WITNESS_INTERVAL == WITNESS_INTERVAL - 1
    }

    /// Whether pages that the kernel had before must be stored again.
    fn may_be_evicted(&self) -> bool {
        self.are_evicted.load(Ordering::Relaxed)
            && !self.opens.fetch_add(1, Ordering::Relaxed).is_multiple_of(REUSE_INTERVAL)
    }
}

/// Stores pages of a file in the kernel. Opens of the file wait until this is dropped.
struct PageStore<'a> {
    cache: &'a KernelCache,
    file: FileKey,
    preload: Option<PagePreload>,
}

impl Drop for PageStore<'_> {
    fn drop(&mut self) {
        self.cache.tables.lock().storing.remove(&self.file.ino);
        self.cache.stored.notify_all();
    }
}

impl PageStore<'_> {
    /// Stores the pages that `read` passes to its argument. Returns whether the kernel has valid pages now.
    fn run(self, read: impl FnOnce(&dyn Fn(&[u8]) -> bool) -> Option<bool>) -> bool {
        let Some(notifier) = self.cache.notifier.get() else { return false };
        let is_stored = read(&|pages| notifier.store_pages(self.file.ino, pages).is_ok()) == Some(true);
        let is_current = is_stored && self.end();
        if is_stored && !is_current {
            self.cache.invalidate_attributes(self.file.ino);
        }
        is_current
    }

    /// Ends the store. The kernel now has the pages, and takes their length as the file size. Returns whether they are
    /// valid. They are not if the kernel received attributes of another version meanwhile. It must then request the
    /// attributes again.
    fn end(&self) -> bool {
        let (FileKey { ino, version }, mut tables) = (self.file, self.cache.tables.lock());
        // If the kernel forgot the file meanwhile, it has neither pages nor attributes.
        let Some(cached) = tables.cached.get_mut(&ino) else { return false };
        let is_current = cached.attributes == Some(version);
        cached.pages = is_current.then_some(version);
        cached.preload = self.preload.filter(|_| is_current);
        is_current
    }
}

impl KernelCache {
    /// Records that the kernel will fill its pages from this version. Returns whether pages that it has already belong
    /// to the same version.
    pub fn pages_are_of(&self, ino: InodeId, version: Version) -> bool {
        let mut tables = self.tables.lock();
        tables.cached.get_mut(&ino).is_some_and(|cached| cached.pages.replace(version) == Some(version))
    }

    /// Prepares the pages of a file that is being opened. Stores them if they are in the cache and the kernel will need
    /// them. Returns whether the kernel's pages belong to the open version.
    pub fn prepare_pages(&self, open: &OpenFile, attr: &Attr) -> bool {
        let (ino, version) = (attr.ino, attr.version);
        let has_version = self.pages_are_of(ino, version);
        let preload = self.take_preload(ino);
        if !is_small(attr.size) || self.recorder.is_recording() || !open.file.is_announced() {
            return has_version;
        }
        if has_version && preload == Some(PagePreload::Stored) {
            open.file.count_as_read();
            return true;
        }
        let is_witness = preload == Some(PagePreload::Witness);
        if has_version && !is_witness && (preload == Some(PagePreload::ReliedOn) || !self.page_policy.may_be_evicted())
        {
            open.rely_on_pages();
            return true;
        }
        if is_witness || self.page_policy.needs_witness(attr.size) {
            open.make_witness(attr.size);
            if has_version {
                open.rely_on_pages();
            }
            return has_version;
        }
        let store = self.begin_store(FileKey { ino, version });
        store.is_some_and(|store| store.run(|store| open.file.with_content(store))) || has_version
    }

    /// Call this when a file is closed.
    pub fn note_witness(&self, open: &OpenFile) {
        if let Some((file_bytes, read_bytes)) = open.witnessed() {
            self.page_policy.trial.lock().note_witness(file_bytes, read_bytes);
        }
    }

    /// The next small file of an announced order, if one reader alone follows the order. Several readers keep the whole
    /// machine busy. One of them is about to open the next file, and would wait for the thread that stores it.
    pub fn next_to_store(&self, file: &File, reader: Caller) -> Option<DataFile> {
        let next = file.next_announced().filter(|next| is_small(next.bytes))?;
        (self.page_policy.last_reader.swap(reader.0, Ordering::Relaxed) == reader.0).then_some(next)
    }

    /// Stores the pages of the next file, while its reader processes the current one.
    pub fn store_next_pages(&self, client: &Client, next: DataFile) {
        let needs_witness = || self.page_policy.needs_witness(next.bytes);
        if !self.recorder.is_recording()
            && let Some(store) = self.begin_preload(next.key, || self.page_policy.may_be_evicted(), needs_witness)
        {
            store.run(|store| client.vfs().with_content(next, store));
        }
    }

    /// Keeps the files of which the kernel has the attributes. It takes no pages of others.
    pub fn retain_storable<T>(&self, files: &mut Vec<T>, file_of: impl Fn(&T) -> DataFile) {
        let tables = self.tables.lock();
        files.retain(|file| tables.knows(file_of(file).key));
    }

    /// Stores the pages of an announced file on a read-only mount. Its content must be in memory or in the cache, and the
    /// kernel must have the attributes of that version. Returns whether the kernel has the pages now.
    pub fn store_pages(&self, client: &Client, file: DataFile) -> bool {
        if self.recorder.is_recording() {
            return false;
        }
        let store = {
            let mut tables = self.tables.lock();
            let begins = tables.knows(file.key) && tables.storing.insert(file.key.ino);
            begins.then(|| PageStore { cache: self, file: file.key, preload: None })
        };
        store.is_some_and(|store| store.run(|store| client.vfs().with_content(file, store)))
    }

    /// Call this when a file has changed on a read-only mount. Afterwards, no pages of an older version are stored.
    pub fn end_stores(&self, ino: InodeId) {
        self.mark_unknown(ino);
        let is_storing = |tables: &mut CacheTables| tables.storing.contains(&ino);
        self.stored.wait_while(&mut self.tables.lock(), is_storing);
    }

    /// Reports the result of an open that relied on earlier pages. They were evicted if the kernel requested any, and
    /// present if it closed the file without a request.
    pub fn reused_pages_checked(&self, are_evicted: bool) {
        self.page_policy.are_evicted.store(are_evicted, Ordering::Relaxed);
    }

    /// Begins to store pages of a file that is being opened. Refuses if the file has another handle: its reader might
    /// wait for pages that are locked meanwhile.
    fn begin_store(&self, file: FileKey) -> Option<PageStore<'_>> {
        let mut tables = self.tables.lock();
        let is_alone = tables.open.get(&file.ino).is_some_and(|open| open.handles == 1);
        (is_alone && tables.storing.insert(file.ino)).then(|| PageStore { cache: self, file, preload: None })
    }

    /// Begins to store pages of a file that is not open and whose attributes the kernel has. `are_evicted` decides
    /// whether to store pages that the kernel had before.
    fn begin_preload(
        &self,
        file: FileKey,
        are_evicted: impl FnOnce() -> bool,
        needs_witness: impl FnOnce() -> bool,
    ) -> Option<PageStore<'_>> {
        let mut tables = self.tables.lock();
        if tables.open.contains_key(&file.ino) || tables.storing.contains(&file.ino) {
            return None;
        }
        let cached = tables.cached.get_mut(&file.ino)?;
        if cached.lookups == 0 || cached.attributes != Some(file.version) || cached.preload.is_some() {
            return None;
        }
        if cached.pages == Some(file.version) && !are_evicted() {
            cached.preload = Some(PagePreload::ReliedOn);
            return None;
        }
        if needs_witness() {
            cached.preload = Some(PagePreload::Witness);
            return None;
        }
        tables.storing.insert(file.ino);
        Some(PageStore { cache: self, file, preload: Some(PagePreload::Stored) })
    }

    /// How the pages of a file were prepared for this open. The next open gets `None`.
    fn take_preload(&self, ino: InodeId) -> Option<PagePreload> {
        self.tables.lock().cached.get_mut(&ino)?.preload.take()
    }
}

impl CacheTables {
    /// Whether the kernel has the attributes of this version.
    fn knows(&self, file: FileKey) -> bool {
        self.cached.get(&file.ino).is_some_and(|cached| cached.lookups > 0 && cached.attributes == Some(file.version))
    }
}

/// Whether a file of this length is stored in the page cache.
pub fn is_small(bytes: u64) -> bool {
    (1..STORED_BYTES_MAX).contains(&bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::special::ControlInode;
    use std::sync::Arc;
    use std::time::{Duration, SystemTime};
    use torchfs_protocol::meta::FileKind;

    const INO: InodeId = InodeId(7);
    const OLD: Version = Version(3);
    const NEW: Version = Version(4);

    fn attr(version: Version) -> Attr {
        let any = ControlInode::Stats.attr(SystemTime::UNIX_EPOCH);
        Attr { ino: INO, kind: FileKind::File, version, size: 10, ..any }
    }

    fn cache() -> KernelCache {
        KernelCache::new(Duration::from_secs(1), Arc::default())
    }

    /// Stores pages while `meanwhile` runs. Returns whether they are valid, if any were stored, and what the next open
    /// finds.
    fn preload(
        cache: &KernelCache,
        version: Version,
        are_evicted: bool,
        meanwhile: impl Fn(),
    ) -> (Option<bool>, Option<PagePreload>) {
        let counts = cache.begin_preload(FileKey { ino: INO, version }, || are_evicted, || false).map(|store| {
            meanwhile();
            store.end()
        });
        assert!(cache.tables.lock().storing.is_empty());
        (counts, cache.take_preload(INO))
    }

    #[test]
    fn evicted_pages_are_stored_again_except_for_a_few_opens_that_check() {
        let cache = cache();
        assert!((0..100).all(|_| !cache.page_policy.may_be_evicted()), "nothing is known");
        cache.reused_pages_checked(true);
        let stored = (0..160).filter(|_| cache.page_policy.may_be_evicted()).count();
        assert_eq!(stored, 150);
        cache.reused_pages_checked(false);
        assert!(!cache.page_policy.may_be_evicted());
    }

    #[test]
    fn pages_are_preloaded_if_the_kernel_has_attributes_of_that_version() {
        let cache = cache();
        let stored = (Some(true), Some(PagePreload::Stored));
        assert_eq!(preload(&cache, OLD, true, || ()), (None, None), "the kernel does not know the file");
        cache.entry_sent(InodeId::ROOT, &attr(OLD));
        assert_eq!(preload(&cache, NEW, true, || ()), (None, None), "the kernel has another version");
        assert_eq!(preload(&cache, OLD, true, || ()), stored);
        assert_eq!(preload(&cache, OLD, false, || ()), (None, Some(PagePreload::ReliedOn)), "the kernel has the pages");
        assert_eq!(preload(&cache, OLD, true, || ()), stored, "the pages are evicted");
        assert!(cache.pages_are_of(INO, OLD));
        cache.forgotten(INO, 1);
        assert_eq!(preload(&cache, OLD, true, || ()), (None, None), "the kernel has forgotten the file");
    }

    #[test]
    fn pages_that_change_while_they_are_stored_are_invalid() {
        let cache = cache();
        let (stored, overtaken) = ((Some(true), Some(PagePreload::Stored)), (Some(false), None));
        cache.entry_sent(InodeId::ROOT, &attr(OLD));
        assert!(!cache.pages_are_of(INO, OLD));
        assert_eq!(
            preload(&cache, OLD, true, || _ = cache.attributes_sent(&attr(NEW))),
            overtaken,
            "another client's change"
        );
        assert!(!cache.pages_are_of(INO, NEW));
        assert_eq!(preload(&cache, NEW, true, || ()), (None, None), "the kernel may have ignored the new attributes");
        cache.replace_attributes(&attr(OLD));
        assert_eq!(preload(&cache, NEW, true, || ()), (None, None), "another version is open");
        cache.replace_attributes(&attr(NEW));
        assert_eq!(preload(&cache, NEW, true, || ()), stored);
        cache.mark_unknown(INO);
        assert!(!cache.pages_are_of(INO, NEW), "the version is unknown");
        cache.attributes_sent(&attr(OLD));
        cache.replace_attributes(&attr(OLD));
        assert!(!cache.pages_are_of(INO, OLD));
        assert_eq!(preload(&cache, OLD, true, || cache.committed(INO, NEW)), overtaken, "truncate(2) here");
        assert!(!cache.pages_are_of(INO, NEW), "the pages are of the earlier version");
        cache.attributes_sent(&attr(OLD));
        cache.replace_attributes(&attr(OLD));
        let forget = || assert!(cache.forgotten(INO, 1));
        assert_eq!(preload(&cache, OLD, true, forget), overtaken);
        assert!(!cache.has(INO), "the kernel forgot the file meanwhile");
    }
}
