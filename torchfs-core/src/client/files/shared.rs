//! [`SharedFile`]: the state that all opens of one inode through one client share. It does no I/O; one short lock guards
//! it.

use super::credit::WriteCredit;
use crate::client::writing::overlay::{FilePiece, Overlay, PieceSource};
use crate::client::writing::sequential::SequentialWrites;
use crate::client::writing::staging::{BLOCK_BYTES, Block, FILE_MEMORY_BYTES_MAX, PreferredStorage, Staging};
use crate::content::{FileContent, Provenance};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{InodeId, StripeId, Version};
use crate::layout::Profile;
use crate::namespace::{LockTable, shown};
use parking_lot::{Mutex, MutexGuard};
use rangemap::RangeSet;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use torchfs_protocol::meta::{Attr, AttrChange, Content, FileLock, Name, SetTime, Timestamp};

/// An inode that this client has open.
#[derive(Debug)]
pub(in crate::client) struct SharedFile {
    pub ino: InodeId,
    /// The directory and name under which this client created the file. Used in messages.
    pub name: OnceLock<(InodeId, Name)>,
    /// The normalised path with which the file was first opened for writing, or to which this client has moved it since.
    /// Mounts open by inode.
    pub path: Mutex<Option<Vec<u8>>>,
    /// Whether a program, and not a mount, has opened it by inode.
    pub is_opened_by_inode: AtomicBool,
    /// Each [`FileWriter`](crate::FileWriter) holds a clone while it has bytes that are not staged.
    pub buffers: Arc<()>,
    /// Serialises commits.
    pub commit_turn: Semaphore,
    /// Serialises the requests that change attributes.
    pub attr_turn: tokio::sync::Mutex<()>,
    /// The code of its directory, if metadata has told it, and when that was asked.
    pub present_profile: Mutex<Option<(Option<Profile>, Instant)>>,
    state: Mutex<OpenFileState>,
    /// The number of opens that may write.
    pub writers: AtomicUsize,
    /// Set when an open requests a lock. After a lost lock, commits fail for as long as this file exists.
    locks: OnceLock<Arc<LockTable>>,
}

/// The owner of the lock of one open. Dropping it releases the lock.
#[derive(Debug)]
pub(in crate::client) struct OpenLock {
    pub table: Arc<LockTable>,
    /// All bytes of the file, for this owner.
    pub range: FileLock,
    file: Arc<SharedFile>,
}

impl OpenLock {
    pub fn new(file: Arc<SharedFile>, table: &Arc<LockTable>) -> Self {
        let table = file.locks.get_or_init(|| table.clone()).clone();
        // Random like the kernel's numbers of owners, because the client may be mounted too.
        OpenLock { range: table.whole_file(rand::random()), table, file }
    }
}

impl Drop for OpenLock {
    fn drop(&mut self) {
        self.table.drop_owner(self.file.ino, self.range);
    }
}

/// A change of attributes that waits for the first commit of a file.
#[derive(Debug)]
pub(in crate::client) struct DeferredAttrs {
    /// Its times are all [`SetTime::At`].
    pub change: AttrChange,
    pub ctime: Timestamp,
    /// Sends it if the commit is late.
    pub _timer: AbortOnDropHandle<()>,
}

impl DeferredAttrs {
    /// The mtime is also part of the [`SizeChange`].
    fn show(&self, attr: &mut Attr) {
        let AttrChange { mode, uid, gid, atime, mtime: _ } = self.change;
        (attr.mode, attr.uid, attr.gid) = (mode.unwrap_or(attr.mode), uid.unwrap_or(attr.uid), gid.unwrap_or(attr.gid));
        if let Some(SetTime::At(time)) = atime {
            attr.atime = time;
        }
        attr.ctime = attr.ctime.max(self.ctime);
    }
}

/// The saved copy of an open file's uncommitted writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::client) struct RecoveryCopy {
    pub id: String,
    /// Value of `OpenFileState::changes` when it was saved.
    pub changes: u64,
}

/// The committed content and the uncommitted changes of an open file.
#[derive(Debug)]
pub(in crate::client) struct OpenFileState {
    pub overlay: Overlay,
    /// Changes of size and times since the last commit began.
    pub change: SizeChange,
    /// Changes of size and times in the running commit.
    pub committing: Option<SizeChange>,
    /// Attributes that metadata gets with the first commit.
    pub deferred: Option<DeferredAttrs>,
    /// The newest version that this client knows. All opens of the inode read it.
    pub latest: Arc<FileContent>,
    /// Background uploads.
    pub tasks: JoinSet<()>,
    /// Whether full stripes are uploaded before a commit.
    pub background_uploads: BackgroundUploads,
    /// Number of content changes.
    pub changes: u64,
    /// Value of `changes` at the last request to commit. The application knows the result for these changes, so their
    /// loss causes no warning.
    pub reported_changes: u64,
    /// Value of `changes` when a requested commit last returned. One that is cancelled does not count.
    pub answered_changes: Option<u64>,
    /// The number of opens that have begun a whole new content.
    pub replacements: u64,
    /// Trigger and result of the last commit.
    pub last_commit: LastCommit,
    /// The copy of uncommitted writes that was saved after a failed commit.
    pub recovery_copy: Option<RecoveryCopy>,
    /// The error of a write whose bytes are lost. Commits fail with it; see [`crate::client::File::write_lost`].
    pub lost: Option<Error>,
    /// The ranges of failed writes that were not written since, and the latest error.
    pub refusal: Option<(RangeSet<u64>, Error)>,
    pub credit: Option<WriteCredit>,
    /// Whether a periodic commit has exceeded a quota. They pause until a write finds space, because each would upload its
    /// data in vain.
    pub is_over_quota: bool,
    /// Stripes that this file shares with others after copies of ranges, and the time of the first copy.
    pub borrowed: BTreeMap<StripeId, Instant>,
    /// The files from which it has copied these stripes.
    pub lenders: BTreeMap<StripeId, BTreeSet<InodeId>>,
    /// Offset of the latest write.
    pub last_written: u64,
    pub sequential: SequentialWrites,
    last_upload: u64,
    /// The upload number of the latest commit.
    commit_upload: u64,
    tail: Option<SharedBlock>,
    memory_bytes: u64,
}

/// Whether full stripes are uploaded in the background.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::client) enum BackgroundUploads {
    /// Full stripes are uploaded at once.
    Enabled,
    /// No uploads: a commit of staged bytes is running, or an upload failed since the last commit.
    Paused,
}

/// Trigger and result of the last commit of a file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::client) enum LastCommit {
    /// The application requested it, or there was none yet.
    #[default]
    Requested,
    /// A periodic commit. Periodic commits have stored the file from this offset on, possibly in many small extents.
    Periodic { from: u64 },
    /// The application requested it and received an error. Periodic commits stop: they would later store data that the
    /// application considers lost.
    Failed,
}

/// The block that small writes share, with the number of bytes in use.
#[derive(Debug)]
struct SharedBlock {
    block: Arc<Block>,
    used: usize,
}

/// Changes of size and times: first truncated, then extended. Mode and owner are not included.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::client) struct SizeChange {
    /// The smallest size that the file was truncated to.
    pub keep: Option<u64>,
    /// The minimum size afterwards.
    pub size_min: u64,
    /// The time of the last content change, or an mtime that was set later. `None` without changes.
    pub mtime: Option<SetTime>,
    /// The time of the last content change.
    pub ctime: Option<Timestamp>,
}

impl SizeChange {
    pub fn apply(&self, size: u64) -> u64 {
        self.visible(size).max(self.size_min)
    }

    /// Number of bytes of the previous version that stay visible.
    pub fn visible(&self, size: u64) -> u64 {
        self.keep.map_or(size, |keep| keep.min(size))
    }

    /// Combines this change with a later one.
    pub fn then(&self, later: &SizeChange) -> SizeChange {
        let keep = match (self.keep, later.keep) {
            (Some(first), Some(second)) => Some(first.min(second)),
            (first, second) => first.or(second),
        };
        let (mtime, ctime) = (later.mtime.or(self.mtime), later.ctime.or(self.ctime));
        SizeChange { keep, size_min: later.apply(self.size_min), mtime, ctime }
    }

    pub fn is_nothing(&self) -> bool {
        *self == SizeChange::default()
    }

    fn show(&self, attr: &mut Attr) {
        if let Some(SetTime::At(time)) = self.mtime {
            attr.mtime = time;
        }
        attr.ctime = self.ctime.map_or(attr.ctime, |time| attr.ctime.max(time));
    }
}

impl SharedFile {
    pub fn new(base: Arc<FileContent>) -> Self {
        SharedFile {
            ino: base.attr.ino,
            name: OnceLock::new(),
            path: Mutex::default(),
            is_opened_by_inode: AtomicBool::new(false),
            buffers: Arc::default(),
            locks: OnceLock::new(),
            writers: AtomicUsize::new(0),
            commit_turn: Semaphore::new(1),
            attr_turn: tokio::sync::Mutex::default(),
            present_profile: Mutex::default(),
            state: Mutex::new(OpenFileState::new(base)),
        }
    }

    pub fn state(&self) -> MutexGuard<'_, OpenFileState> {
        self.state.lock()
    }

    /// The path under which the client reports its lost writes: empty if a program has opened it by inode. A mount reports
    /// its own.
    pub fn reported_path(&self) -> Option<Vec<u8>> {
        self.path.lock().clone().or_else(|| self.is_opened_by_inode.load(SeqCst).then(Vec::new))
    }

    /// Its [path](SharedFile::reported_path), if a program may still expect writes to be stored.
    pub fn uncommitted_path(&self) -> Option<Vec<u8>> {
        let path = self.reported_path()?;
        (self.has_buffered_bytes() || self.state().awaits_commit()).then_some(path)
    }

    /// Whether a writer has bytes that it has not flushed.
    pub fn has_buffered_bytes(&self) -> bool {
        Arc::strong_count(&self.buffers) > 1
    }

    fn warn_of_loss(&self, state: &OpenFileState) {
        if state.is_dirty() && state.changes > state.reported_changes {
            let file = self.path.lock().as_ref().map_or_else(|| format!("inode {}", self.ino), |path| shown(path));
            tracing::warn!("uncommitted writes to {file} are lost: call `File::close` before dropping the file");
        }
    }

    /// The erasure code of this file's new stripes. Fails with `Protocol` if metadata sent none.
    pub fn profile(&self) -> Result<Profile> {
        let unsaid = || Error::new(ErrorKind::Protocol, format!("metadata sent no erasure code for file {}", self.ino));
        let present = self.present_profile.lock().and_then(|(profile, _)| profile);
        present.or_else(|| self.state().latest.attr.profile).ok_or_else(unsaid)
    }
}

impl Drop for SharedFile {
    fn drop(&mut self) {
        if let Some(locks) = self.locks.get() {
            locks.close_file(self.ino);
        }
        self.warn_of_loss(&self.state());
    }
}

impl OpenFileState {
    fn new(base: Arc<FileContent>) -> Self {
        OpenFileState {
            overlay: Overlay::default(),
            change: SizeChange::default(),
            committing: None,
            deferred: None,
            latest: base,
            tasks: JoinSet::new(),
            background_uploads: BackgroundUploads::Enabled,
            changes: 0,
            reported_changes: 0,
            answered_changes: None,
            replacements: 0,
            last_commit: LastCommit::default(),
            recovery_copy: None,
            lost: None,
            refusal: None,
            credit: None,
            is_over_quota: false,
            borrowed: BTreeMap::new(),
            lenders: BTreeMap::new(),
            last_written: 0,
            sequential: SequentialWrites::default(),
            last_upload: 0,
            commit_upload: 0,
            tail: None,
            memory_bytes: 0,
        }
    }

    /// Takes out all uncommitted changes of the content. Dropping the result ends their uploads.
    pub fn take_changes(&mut self) -> OpenFileState {
        let (changes, last_upload) = (self.changes + 1, self.last_upload);
        let clean = OpenFileState::new(self.latest.clone());
        let clean = OpenFileState { deferred: self.deferred.take(), changes, last_upload, ..clean };
        std::mem::replace(self, clean)
    }

    /// Records a write that has failed.
    pub fn record_refusal(&mut self, range: Range<u64>, error: Error) {
        let mut ranges = self.refusal.take().map(|(ranges, _)| ranges).unwrap_or_default();
        ranges.insert(range);
        self.refusal = Some((ranges, error));
    }

    /// The writer has written a range after all, or has cut it off.
    fn settle_refusal(&mut self, range: Range<u64>) {
        self.refusal.take_if(|(ranges, _)| {
            ranges.remove(range);
            ranges.is_empty()
        });
    }

    /// The reason why a commit would replace whole content by a part of what was written.
    pub fn commit_obstacle(&self) -> Option<Error> {
        let refusal = self.refusal.as_ref().filter(|_| self.drops_content());
        self.lost.as_ref().or(refusal.map(|(_, error)| error)).cloned()
    }

    /// Whether committed content is cut off.
    pub fn drops_content(&self) -> bool {
        self.visible() < self.latest.attr.size
    }

    pub fn is_only_emptied(&self) -> bool {
        let has_others = !self.overlay.is_empty() || self.committing.is_some() || self.refusal.is_some();
        !has_others && self.latest.attr.size > 0 && self.size() == 0
    }

    /// The size including uncommitted changes.
    pub fn size(&self) -> u64 {
        let size = self.latest.attr.size;
        self.change.apply(self.committing.as_ref().map_or(size, |change| change.apply(size)))
    }

    /// Number of bytes of the committed content that are visible.
    pub fn visible(&self) -> u64 {
        let size = self.latest.attr.size;
        self.change.visible(self.committing.as_ref().map_or(size, |change| change.visible(size)))
    }

    /// The attributes including uncommitted changes.
    pub fn attr(&self) -> Attr {
        self.with_uncommitted(self.latest.attr.clone())
    }

    /// Adjusts attributes from metadata to the content that opens of this file read: `latest` with uncommitted changes.
    /// The allocated size of uncommitted data is unknown, so such a file counts as fully allocated.
    pub fn with_uncommitted(&self, attr: Attr) -> Attr {
        let Attr { version, size, allocated, mtime, .. } = self.latest.attr;
        let mut attr = match attr.version.cmp(&version) {
            // These attributes are older than a commit of this client.
            Ordering::Less => self.latest.attr.clone(),
            Ordering::Equal => attr,
            // Opens move to that version once this client knows its content.
            Ordering::Greater => Attr { version, size, allocated, mtime, ..attr },
        };
        self.deferred.iter().for_each(|deferred| deferred.show(&mut attr));
        if !self.is_dirty() {
            return attr;
        }
        attr.size = self.size();
        attr.allocated = attr.size;
        for change in [self.committing.as_ref(), Some(&self.change)].into_iter().flatten() {
            change.show(&mut attr);
        }
        attr
    }

    /// Whether no commit has returned a result for the latest writes. Those that failed count: a `BufWriter` ignores
    /// the errors of its drop.
    pub fn awaits_commit(&self) -> bool {
        (self.is_dirty() || self.refusal.is_some()) && self.answered_changes != Some(self.changes)
    }

    pub fn is_dirty(&self) -> bool {
        !self.overlay.is_empty() || !self.change.is_nothing() || self.committing.is_some()
    }

    /// Moves to a committed version, unless a newer one is known. The same version is replaced too: its shards may have
    /// moved.
    pub fn update_latest(&mut self, base: &Arc<FileContent>) {
        if base.attr.version >= self.latest.attr.version {
            self.latest = base.clone();
        }
    }

    /// Whether a write continues the file or the previous write, beyond the first bytes that every file has in memory.
    pub fn is_sequential(&self, offset: u64, len: usize) -> bool {
        let is_large = self.memory_bytes + len.max(BLOCK_BYTES) as u64 > FILE_MEMORY_BYTES_MAX;
        (is_large || self.sequential.has_block()) && (offset == self.sequential.end || offset == self.size())
    }

    /// Reserves staging space for `len` bytes of a write. `prefer` applies beyond the first bytes of the file.
    /// Fails if no staging file can be used.
    pub fn reserve(
        &mut self,
        staging: &Arc<Staging>,
        len: usize,
        prefer: PreferredStorage,
    ) -> Result<(Arc<Block>, usize)> {
        if len >= BLOCK_BYTES {
            return Ok((self.new_block(staging, len, prefer)?, 0));
        }
        if let Some(tail) = &mut self.tail
            && tail.used + len <= tail.block.len()
            && (tail.block.is_memory() || !staging.health.is_disabled())
        {
            tail.used += len;
            return Ok((tail.block.clone(), tail.used - len));
        }
        let block = self.new_block(staging, BLOCK_BYTES, prefer)?;
        self.tail = Some(SharedBlock { block: block.clone(), used: len });
        Ok((block, 0))
    }

    /// Lets go of the block that small writes share, so that its upload frees it.
    pub fn release_shared_block(&mut self) {
        self.tail = None;
    }

    fn new_block(&mut self, staging: &Arc<Staging>, len: usize, prefer: PreferredStorage) -> Result<Arc<Block>> {
        let memory_bytes = self.memory_bytes + len as u64;
        let prefer = if memory_bytes <= FILE_MEMORY_BYTES_MAX { PreferredStorage::Memory } else { prefer };
        let block = staging.block(len, prefer)?;
        if block.is_memory() {
            self.memory_bytes = memory_bytes;
        }
        Ok(block)
    }

    /// Records that a block holds the bytes of the file at `offset`.
    pub fn record_write(&mut self, offset: u64, len: usize, block: Arc<Block>, at: usize) {
        let end = offset + len as u64;
        self.overlay.insert(FilePiece { range: offset..end, source: PieceSource::Staged { block, at: at as u32 } });
        self.change.size_min = self.change.size_min.max(end);
        (self.last_written, self.sequential.end) = (offset, end);
        self.settle_refusal(offset..end);
        self.record_change();
    }

    /// Records stripes that are shared with another file. They may be deleted together with that file.
    pub fn record_borrowed(&mut self, pieces: &[FilePiece]) {
        for piece in pieces {
            if let PieceSource::Sent { stripe, .. } = &piece.source {
                self.borrowed.entry(stripe.id).or_insert_with(Instant::now);
            }
        }
    }

    /// Inserts pieces of another file: its offset `from` corresponds to `to` in this file.
    pub fn insert_shared(&mut self, pieces: Vec<FilePiece>, lenders: &BTreeSet<InodeId>, from: u64, to: u64) {
        self.record_borrowed(&pieces);
        for FilePiece { range, source } in pieces {
            if let PieceSource::Sent { stripe, .. } = &source {
                self.lenders.entry(stripe.id).or_default().extend(lenders);
            }
            let range = range.start - from + to..range.end - from + to;
            self.change.size_min = self.change.size_min.max(range.end);
            self.overlay.insert(FilePiece { range, source });
        }
        self.record_change();
    }

    /// Truncates or extends the file.
    pub fn truncate(&mut self, size: u64) {
        if size < self.size() {
            self.overlay.remove(size..u64::MAX);
            self.lost = self.lost.take().filter(|_| size > 0);
            self.change.keep = Some(self.change.keep.map_or(size, |keep| keep.min(size)));
        }
        self.settle_refusal(size..u64::MAX);
        self.change.size_min = size;
        self.record_change();
    }

    /// Makes a range a hole. The part past the end of the file is ignored.
    pub fn punch(&mut self, range: Range<u64>) {
        let range = range.start..range.end.min(self.size());
        if !range.is_empty() {
            self.overlay.insert(FilePiece { range, source: PieceSource::Hole { upload: None } });
            self.record_change();
        }
    }

    /// Applies a change of attributes that metadata has made. A later commit does not restore an older mtime.
    pub fn apply_attr_change(&mut self, change: &AttrChange, attr: &Attr) {
        if change.mtime.is_some() && self.is_dirty() {
            self.change.mtime = Some(SetTime::At(attr.mtime));
        }
        if attr.version == Version::NEW && self.latest.attr.version == Version::NEW {
            self.latest = Arc::new(FileContent::new(attr.clone(), Content::default()));
        }
    }

    /// Records a content change at the current time.
    fn record_change(&mut self) {
        self.changes += 1;
        let now = Timestamp::from(SystemTime::now());
        (self.change.mtime, self.change.ctime) = (Some(SetTime::At(now)), Some(now));
    }

    /// Returns a new upload number.
    pub fn next_upload(&mut self) -> u64 {
        self.last_upload += 1;
        self.last_upload
    }

    /// The first full stripe of the staged run around `at`, if one exists and may be uploaded now.
    pub fn full_stripe(&self, at: u64, stripe_bytes: u64) -> Option<Range<u64>> {
        if self.background_uploads == BackgroundUploads::Paused {
            return None;
        }
        let run = self.overlay.staged_run(at)?;
        (run.end - run.start >= stripe_bytes).then(|| run.start..run.start + stripe_bytes)
    }

    /// The end of the range that a periodic commit stores; `None` if there are changes other than appends. For a file
    /// that is written fast, it covers only full stripes that were already uploaded. The rest becomes a full stripe
    /// first.
    pub fn periodic_end(&self) -> Option<u64> {
        let size = self.latest.attr.size;
        let is_refused = self.last_commit == LastCommit::Failed || self.lost.is_some() || self.is_over_quota;
        if is_refused || self.latest.provenance == Provenance::Guess || self.change.visible(size) < size {
            return None;
        }
        let appended = self.overlay.appended(size).filter(|appended| appended.end == self.size())?;
        Some(if appended.sent_end > size { appended.sent_end } else { appended.end })
    }

    /// Whether a periodic commit would name only stripes that are stored. Uploads continue during such a commit.
    pub fn has_sent_prefix(&self) -> bool {
        let size = self.latest.attr.size;
        self.background_uploads == BackgroundUploads::Enabled
            && self.overlay.appended(size).is_some_and(|appended| appended.sent_end > size)
    }

    /// Starts a commit of all changes before `end`. Returns its number, its pieces and its size change.
    pub fn begin_commit(&mut self, end: u64) -> (u64, Vec<FilePiece>, SizeChange) {
        if self.background_uploads == BackgroundUploads::Paused {
            // All uploads have ended. An upload that panicked left its pieces marked as being sent.
            self.overlay.stop_sending(|_| true);
        }
        let number = self.next_upload();
        self.commit_upload = number;
        self.overlay.start_sending(0..end, number);
        let mut change = std::mem::take(&mut self.change);
        if end < change.size_min {
            self.change = SizeChange { keep: None, ..change.clone() };
            change.size_min = end;
        }
        self.committing = Some(change.clone());
        self.tail = None;
        (number, self.overlay.within(0..end), change)
    }

    /// Restores the state before a commit that failed or was cancelled.
    pub fn abort_commit(&mut self) {
        let is_paused = self.background_uploads == BackgroundUploads::Paused;
        self.overlay.stop_sending(|upload| is_paused || upload == self.commit_upload);
        if let Some(change) = self.committing.take() {
            self.change = change.then(&self.change);
        }
        self.background_uploads = BackgroundUploads::Enabled;
    }

    /// Completes a commit. `base` is the version that it made; a newer known version is kept.
    pub fn finish_commit(&mut self, number: u64, base: Arc<FileContent>) {
        self.overlay.remove_committed(number);
        self.committing = None;
        self.memory_bytes = 0;
        if self.overlay.is_empty() {
            self.sequential.release_block();
        }
        if base.attr.version >= self.latest.attr.version {
            self.latest = base;
        }
        self.background_uploads = BackgroundUploads::Enabled;
    }
}
