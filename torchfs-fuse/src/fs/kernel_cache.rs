//! [`KernelCache`]: tracks names, attributes and pages that the kernel may cache, and invalidates them.
//!
//! Also tracks open files, whose attributes are those of the version that is open.

mod groups;
mod live;
mod pages;
mod readahead;

pub use groups::PermissionCheck;
pub use live::LiveState;
pub use pages::is_small;
pub use readahead::{KernelReadahead, READAHEAD_BYTES};

use crate::fs::handles::{AccessMode, OpenFile};
use crate::journal::{JournalSlot, MountJournal, SlotTable};
use groups::AccessRule;
use pages::{PagePolicy, PagePreload};
use parking_lot::{Condvar, Mutex};
use std::collections::{BTreeSet, HashMap, HashSet};
use std::fmt::{Debug, Display};
use std::io;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use torchfs_core::{File, InodeId, Version};
use torchfs_protocol::meta::{Attr, ChangedObject, Name, Timestamp};
use torchfs_trace::TraceRecorder;

/// In the journal, the lookups of an inode have this bit if it [has no name](KernelCache::note_unlinked).
const UNLINKED: u64 = 1 << 63;

/// Invalidates and fills the kernel's caches of one mount.
pub trait KernelNotifier: Debug + Send + Sync {
    /// Drops the attributes of an inode, and `len` bytes of its pages from `offset` on. If `len` is 0, drops all pages
    /// from `offset` on. If `offset` is negative, drops no pages. Waits for reads of these pages.
    fn invalidate_inode(&self, ino: InodeId, offset: i64, len: i64) -> io::Result<()>;

    /// Drops a name.
    fn invalidate_name(&self, parent: InodeId, name: &Name) -> io::Result<()>;

    /// Makes the kernel look up a name again before it uses it.
    fn expire_name(&self, parent: InodeId, name: &Name) -> io::Result<()>;

    /// Makes the kernel look up all names again before it uses them.
    fn expire_all_names(&self) -> io::Result<()>;

    /// Stores the first pages of a file in the page cache.
    fn store_pages(&self, ino: InodeId, pages: &[u8]) -> io::Result<()>;
}

/// What the kernel may cache of one mount.
#[derive(Debug)]
pub struct KernelCache {
    /// How long the kernel may use cached names and attributes.
    pub ttl: Duration,
    /// Set once the file system is mounted.
    pub notifier: OnceLock<Box<dyn KernelNotifier>>,
    pub readahead: KernelReadahead,
    tables: Mutex<CacheTables>,
    /// Signalled after a thread has stored pages of a file in the kernel.
    stored: Condvar,
    /// Signalled after a thread has made the kernel drop pages of a file.
    dropped: Notify,
    page_policy: PagePolicy,
    recorder: Arc<TraceRecorder>,
}

#[derive(Debug, Default)]
struct CacheTables {
    open: HashMap<InodeId, OpenInode>,
    cached: HashMap<InodeId, CachedInode>,
    /// Files whose pages are being stored in the kernel.
    storing: HashSet<InodeId>,
    /// Files whose pages a thread invalidates, and whether it must do so once more.
    dropping: HashMap<InodeId, bool>,
    /// Users, with the groups that they have shown to be in.
    memberships: BTreeSet<(u32, u32)>,
    /// The inodes in the journal, each with its lookups.
    journal: Option<&'static SlotTable>,
}

/// State shared by all handles of an inode.
#[derive(Debug)]
struct OpenInode {
    file: File,
    handles: usize,
    /// Number of handles that are open for writing.
    writers: usize,
}

impl OpenInode {
    /// Attributes from metadata, with uncommitted changes.
    ///
    /// A file with a writer counts as fully allocated, because programs that copy sparse files skip holes. A shared
    /// mapping may have written there. Only the kernel knows that until it writes the pages back, at the latest before
    /// RELEASE.
    fn with_uncommitted(&self, attr: Attr) -> Attr {
        let attr = self.file.with_uncommitted(attr);
        if self.writers > 0 { Attr { allocated: attr.size, ..attr } } else { attr }
    }
}

/// What the kernel may cache of an inode.
#[derive(Clone, Copy, Debug, Default)]
struct CachedInode {
    /// Lookups that the kernel has not forgotten. At 0, it caches neither attributes nor pages.
    lookups: u64,
    /// Until when the kernel may answer stat(2) from its cache.
    attributes_until: Option<Instant>,
    /// Until when the kernel may use cached names in this directory.
    names_until: Option<Instant>,
    /// The version to which the cached attributes belong, above all the size. `None` if unknown: of two concurrent
    /// replies, the kernel ignores the one to the earlier request, even if it is newer (`fuse_change_attributes_i` in
    /// fs/fuse/inode.c of Linux).
    attributes: Option<Version>,
    /// The version to which the cached pages belong.
    pages: Option<Version>,
    /// The revision up to which everything older was invalidated.
    current_since: Option<Revision>,
    /// How the mount prepared the pages for the next open.
    preload: Option<PagePreload>,
    /// The permissions that were sent last.
    access: Option<AccessRule>,
    live: LiveState,
    slot: Option<JournalSlot>,
}

impl CachedInode {
    /// Call this when the kernel is about to know an inode, or has forgotten some of its lookups.
    fn record(&mut self, ino: InodeId, journal: Option<&'static SlotTable>) {
        match self.slot {
            Some(slot) => slot.set(1, slot.get(1) & UNLINKED | self.lookups),
            None => self.slot = journal.map(|table| table.insert(&[ino.0, self.lookups])),
        }
    }
}

/// Identifies the content and attributes of an inode at one moment.
type Revision = (Version, Timestamp);

fn revision(attr: &Attr) -> Revision {
    (attr.version, attr.ctime)
}

impl CacheTables {
    fn cached(&mut self, ino: InodeId, version: Version) -> &mut CachedInode {
        self.cached.entry(ino).or_insert_with(|| CachedInode { attributes: Some(version), ..CachedInode::default() })
    }

    /// Call this when these attributes are sent to the kernel.
    fn attributes_sent(&mut self, attr: &Attr, ttl: Duration) -> &mut CachedInode {
        let cached = self.cached(attr.ino, attr.version);
        cached.attributes_until = Instant::now().checked_add(ttl);
        cached.attributes = cached.attributes.filter(|known| *known == attr.version);
        cached.access = Some(AccessRule::after(cached.access, attr));
        cached.live = cached.live.max(LiveState::after_sending(attr));
        cached
    }
}

impl KernelCache {
    /// Starts with empty caches. While `recorder` records, no pages are pushed to the kernel, so that the trace has all
    /// requests.
    pub fn new(ttl: Duration, recorder: Arc<TraceRecorder>) -> Self {
        KernelCache {
            ttl,
            notifier: OnceLock::new(),
            readahead: KernelReadahead::default(),
            tables: Mutex::default(),
            stored: Condvar::new(),
            dropped: Notify::new(),
            page_policy: PagePolicy::default(),
            recorder,
        }
    }

    /// Records the inodes that the kernel knows from now on. Of those that earlier servers have recorded, it may cache
    /// any version.
    pub fn use_journal(&self, journal: &MountJournal) {
        let mut tables = self.tables.lock();
        tables.journal = Some(journal.inodes);
        tables.cached.reserve(journal.inodes.occupied().count());
        tables.cached.extend(journal.inodes.occupied().map(|slot| {
            let lookups = slot.get(1) & !UNLINKED;
            (InodeId(slot.get(0)), CachedInode { lookups, slot: Some(slot), ..CachedInode::default() })
        }));
    }

    /// Tells the next server of a read-only mount to keep a file without a name open.
    pub fn note_unlinked(&self, ino: InodeId) {
        self.tables.lock().cached.get(&ino).and_then(|it| it.slot).inspect(|slot| slot.set(1, slot.get(1) | UNLINKED));
    }

    pub fn unlinked_inodes(&self) -> Vec<InodeId> {
        let slots = self.tables.lock().journal.into_iter().flat_map(SlotTable::occupied);
        slots.filter(|slot| slot.get(1) & UNLINKED != 0).map(|slot| InodeId(slot.get(0))).collect()
    }

    /// Call this when the kernel opens a file. Waits while pages of the file are being stored. Returns whether the
    /// kernel's attributes are those of the open version. If not, invalidate them.
    pub fn open(&self, open: &OpenFile) -> bool {
        let (ino, version) = (open.file.ino(), open.file.attr().version);
        let is_storing = |tables: &mut CacheTables| tables.storing.contains(&ino);
        let mut tables = self.tables.lock();
        self.stored.wait_while(&mut tables, is_storing);
        let first = || OpenInode { file: open.file.clone(), handles: 0, writers: 0 };
        let inode = tables.open.entry(ino).or_insert_with(first);
        inode.handles += 1;
        inode.writers += usize::from(open.access == AccessMode::Write);
        tables.cached(ino, version).attributes == Some(version)
    }

    /// Call this when the kernel has closed a file.
    pub fn close(&self, open: &OpenFile) {
        let (mut tables, ino) = (self.tables.lock(), open.file.ino());
        let Some(inode) = tables.open.get_mut(&ino) else { return };
        inode.handles -= 1;
        inode.writers -= usize::from(open.access == AccessMode::Write);
        if inode.handles == 0 {
            tables.open.remove(&ino);
        }
    }

    /// An open file of the inode, if there is one.
    pub fn open_file(&self, ino: InodeId) -> Option<File> {
        self.tables.lock().open.get(&ino).map(|open| open.file.clone())
    }

    /// Attributes of the open file of an inode, with uncommitted changes, if it is open.
    pub fn open_attr(&self, ino: InodeId) -> Option<Attr> {
        self.tables.lock().open.get(&ino).map(|open| open.with_uncommitted(open.file.attr()))
    }

    /// Attributes from metadata, with uncommitted changes.
    pub fn with_uncommitted(&self, attr: Attr) -> Attr {
        match self.tables.lock().open.get(&attr.ino) {
            Some(open) => open.with_uncommitted(attr),
            None => attr,
        }
    }

    /// Whether the inode is open for writing.
    pub fn has_writer(&self, ino: InodeId) -> bool {
        self.tables.lock().open.get(&ino).is_some_and(|open| open.writers > 0)
    }

    /// All inodes that are open.
    pub fn open_inodes(&self) -> Vec<InodeId> {
        self.tables.lock().open.keys().copied().collect()
    }

    /// All inodes that the kernel may cache.
    pub fn inodes(&self) -> Vec<InodeId> {
        self.tables.lock().cached.keys().copied().collect()
    }

    /// Whether the kernel may cache an inode.
    pub fn has(&self, ino: InodeId) -> bool {
        self.tables.lock().cached.contains_key(&ino)
    }

    /// Call this when these attributes are sent to the kernel. Returns how long it may cache them.
    ///
    /// The root is neither cached nor invalidated before [`KernelCache::directory_accessed`]. The kernel ignores a reply
    /// that an invalidation overtakes. It would then check access with the mode that the root was mounted with, which
    /// fusermount3 sets to 0 (`fuse_permission` in fs/fuse/dir.c of Linux).
    pub fn attributes_sent(&self, attr: &Attr) -> Duration {
        let mut tables = self.tables.lock();
        if attr.ino == InodeId::ROOT && !tables.cached.contains_key(&attr.ino) {
            return Duration::ZERO;
        }
        tables.attributes_sent(attr, self.ttl);
        self.ttl
    }

    /// Call this when the kernel searches or lists a directory. It has checked the directory's attributes before.
    pub fn directory_accessed(&self, dir: InodeId) {
        // Other directories are known since their lookup.
        if dir == InodeId::ROOT {
            let mut tables = self.tables.lock();
            let journal = tables.journal;
            let root = tables.cached(dir, Version::NEW);
            root.record(dir, journal);
            root.live = root.live.max(LiveState::Listing);
        }
    }

    /// Call this when these attributes are sent to the kernel with a name in the directory `parent`. Adds a lookup,
    /// which the kernel forgets later.
    pub fn entry_sent(&self, parent: InodeId, attr: &Attr) {
        let mut tables = self.tables.lock();
        let journal = tables.journal;
        let cached = tables.attributes_sent(attr, self.ttl);
        cached.lookups += 1;
        cached.record(attr.ino, journal);
        tables.cached(parent, Version::NEW).names_until = Instant::now().checked_add(self.ttl);
    }

    /// Call this when the kernel forgets this number of lookups. Returns whether none is left, so that the kernel
    /// caches nothing of the inode.
    pub fn forgotten(&self, ino: InodeId, lookups: u64) -> bool {
        let mut tables = self.tables.lock();
        let Some(cached) = tables.cached.get_mut(&ino) else { return true };
        cached.lookups = cached.lookups.saturating_sub(lookups);
        let is_last = cached.lookups == 0 && ino != InodeId::ROOT;
        if is_last {
            cached.slot.into_iter().for_each(JournalSlot::free);
            tables.cached.remove(&ino);
        } else {
            cached.record(ino, None);
        }
        is_last
    }

    /// Whether the kernel may still use cached data that another client changed.
    pub fn is_cached(&self, change: &ChangedObject) -> bool {
        let tables = self.tables.lock();
        let until = match change {
            ChangedObject::Inode(ino) if tables.open.contains_key(ino) => return true,
            ChangedObject::Inode(ino) => tables.cached.get(ino).and_then(|cached| cached.attributes_until),
            ChangedObject::Name(parent, _) => tables.cached.get(parent).and_then(|cached| cached.names_until),
        };
        until.is_some_and(|until| until > Instant::now())
    }

    /// Call this when a read reached the end of the open version. The kernel then takes that as the file size, whatever
    /// attributes it has.
    pub fn end_read(&self, file: &File) {
        if let Some(cached) = self.tables.lock().cached.get_mut(&file.ino()) {
            cached.attributes = cached.attributes.filter(|known| *known == file.attr().version);
        }
    }

    /// Call this after a commit of this mount. The kernel has the content of `version` already, unless another client
    /// committed in between.
    pub fn committed(&self, ino: InodeId, version: Version) {
        let mut tables = self.tables.lock();
        let Some(cached) = tables.cached.get_mut(&ino) else { return };
        for known in [&mut cached.attributes, &mut cached.pages].into_iter().flatten() {
            if known.0 + 1 == version.0 {
                *known = version;
            }
        }
    }

    /// Marks the version of cached pages and attributes as unknown.
    pub fn mark_unknown(&self, ino: InodeId) {
        if let Some(cached) = self.tables.lock().cached.get_mut(&ino) {
            (cached.attributes, cached.pages, cached.preload) = (None, None, None);
        }
    }

    /// Call this for a write of a [direct](OpenFile::is_direct) handle, which changes no pages. Drops those that
    /// programs could see.
    pub async fn bypass_pages(self: &Arc<Self>, open: &OpenFile, offset: u64, len: usize) {
        let ino = open.file.ino();
        let are_visible = {
            let mut tables = self.tables.lock();
            if let Some(cached) = tables.cached.get_mut(&ino) {
                (cached.pages, cached.preload) = (None, None);
            }
            open.is_readable || tables.open.get(&ino).is_some_and(|inode| inode.handles > 1)
        };
        if are_visible {
            let cache = self.clone();
            // A blocking thread, because the kernel waits for reads of these pages. It panics only if the mount has a bug.
            let _ = tokio::task::spawn_blocking(move || cache.invalidate(ino, offset as i64, len as i64)).await;
        }
    }

    /// Invalidates the attributes of an inode that is opened with `attr`. The kernel gets these or later ones with its
    /// next request. The open itself drops the pages, unless its reply keeps them.
    pub fn replace_attributes(&self, attr: &Attr) {
        self.invalidate_attributes(attr.ino);
        if let Some(cached) = self.tables.lock().cached.get_mut(&attr.ino) {
            (cached.attributes, cached.current_since) = (Some(attr.version), Some(revision(attr)));
        }
    }

    /// Invalidates the attributes of an inode, but not its pages.
    pub fn invalidate_attributes(&self, ino: InodeId) {
        const ATTRIBUTES_ONLY: i64 = -1;
        self.invalidate(ino, ATTRIBUTES_ONLY, 0);
    }

    /// Invalidates the attributes of an inode, and `len` bytes of its pages from `offset` on. If `len` is 0,
    /// invalidates all pages from `offset` on. If `offset` is negative, invalidates no pages. Waits for reads of these
    /// pages.
    pub fn invalidate(&self, ino: InodeId, offset: i64, len: i64) {
        self.notify(format_args!("inode {ino}"), |notifier| notifier.invalidate_inode(ino, offset, len));
    }

    /// [`KernelCache::drop_now`], unless it was called for the same revision. A second invalidation does harm: the
    /// kernel ignores attributes that it requested before, so a reader may find the old size.
    pub fn drop_older(self: &Arc<Self>, attr: &Attr) {
        let is_new = |cached: &CachedInode| cached.current_since != Some(revision(attr));
        if self.tables.lock().cached.get(&attr.ino).is_some_and(is_new) {
            self.drop_now(attr);
        }
    }

    /// Invalidates attributes and pages that are older than `attr`, mapped pages included. Runs in a separate thread.
    /// [`KernelCache::pages_dropped`] waits for it.
    pub fn drop_now(self: &Arc<Self>, attr: &Attr) {
        let ino = attr.ino;
        self.mark_unknown(ino);
        {
            let mut tables = self.tables.lock();
            if let Some(cached) = tables.cached.get_mut(&ino) {
                cached.current_since = Some(revision(attr));
            }
            if tables.dropping.insert(ino, true).is_some() {
                // A thread is already dropping the pages, and repeats it.
                return;
            }
        }
        let cache = self.clone();
        tokio::task::spawn_blocking(move || {
            while cache.must_drop_pages(ino) {
                cache.invalidate(ino, 0, 0);
            }
        });
    }

    /// Whether the thread that drops the pages of a file must do so again. If not, it ends.
    fn must_drop_pages(&self, ino: InodeId) -> bool {
        let mut tables = self.tables.lock();
        let must_drop = tables.dropping.get_mut(&ino).is_some_and(std::mem::take);
        if !must_drop {
            tables.dropping.remove(&ino);
            self.dropped.notify_waiters();
        }
        must_drop
    }

    /// Waits until all pending invalidations of a file's pages are done.
    pub async fn pages_dropped(&self, ino: InodeId) {
        loop {
            let mut dropped = pin!(self.dropped.notified());
            dropped.as_mut().enable();
            if !self.tables.lock().dropping.contains_key(&ino) {
                return;
            }
            dropped.await;
        }
    }

    /// Makes the kernel look up a name again before it uses it. File systems mounted there stay mounted, except on
    /// Linux before 6.2.
    pub fn expire_name(&self, parent: InodeId, name: &Name) {
        self.notify(format_args!("the name {name}"), |notifier| notifier.expire_name(parent, name));
    }

    /// Makes the kernel drop a name instead of looking it up again. The kernel then forgets a file without a name as
    /// soon as no program has it open.
    pub fn invalidate_name(&self, parent: InodeId, name: &Name) {
        if let Some(Err(error)) = self.notifier.get().map(|notifier| notifier.invalidate_name(parent, name)) {
            tracing::warn!("cannot invalidate the name {name}: {error}");
        }
    }

    /// Makes the kernel look up all names again before it uses them.
    pub fn expire_all_names(&self) {
        self.notify("all names", |notifier| notifier.expire_all_names());
    }

    /// Sends a notification. If that fails, the kernel uses its cached data until it expires.
    fn notify(&self, what: impl Display, send: impl FnOnce(&dyn KernelNotifier) -> io::Result<()>) {
        if let Some(Err(error)) = self.notifier.get().map(|notifier| send(&**notifier)) {
            tracing::debug!("the kernel caches {what} until it expires: {error}");
        }
    }
}
