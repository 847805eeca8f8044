//! [`LockTable`]: the file locks that programs hold through this client.
//!
//! Metadata decides about locks. The table repeats requests until a lock is free, determines which locks to release
//! when a file is closed, and tracks files that have lost a lock.

mod witness;

pub use witness::{LockEntry, LockWitness};

use crate::error::{Error, ErrorKind, Result};
use crate::ids::{InodeId, Version};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use torchfs_protocol::backoff::Backoff;
use torchfs_protocol::meta::{Attr, FileLock, FileLocks, LOCK_END_MAX, LockAction, LockMode, LockOwner, MetaSession};
use torchfs_protocol::settings::META_DEADLINE;

/// A request that waits is repeated after this time, in case the client is not told that the lock is free.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// How long an interrupted request waits to learn whether the lock was granted.
const INTERRUPT_DEADLINE: Duration = Duration::from_millis(500);

/// Maximum time between two attempts to release a lock while metadata does not answer.
const RELEASE_PAUSE_MAX: Duration = Duration::from_secs(1);

/// The handle of all requests through a [`File`](crate::File). Each of them is its own owner.
pub(crate) const FILE_HANDLE: u64 = u64::MAX;

/// Stands for all owners while the client releases its locks on a file.
const ALL_OWNERS: u64 = u64::MAX;

/// The locks of one client.
#[derive(Debug)]
pub struct LockTable {
    meta: MetaSession,
    state: Mutex<LockTableState>,
    /// Requests to metadata. They continue until their answer is known, even if the program no longer waits.
    tasks: TaskTracker,
    is_ended: CancellationToken,
    /// Starts the watcher, whose requests keep the locks from expiring.
    watch_needed: Arc<Notify>,
    witness: OnceLock<&'static dyn LockWitness>,
}

#[derive(Debug, Default)]
struct LockTableState {
    /// Open files on which a program has requested a lock.
    files: HashMap<InodeId, LockedFile>,
    /// Owners whose locks are being released.
    releasing: Vec<(InodeId, u64)>,
}

#[derive(Debug, Default)]
struct LockedFile {
    locks: FileLocks,
    /// The last request of each owner, and the handle through which it came.
    handles: HashMap<u64, (u64, FileLock)>,
    /// The kernel has no pages of versions before this one.
    fresh: Option<Version>,
    has_lost: bool,
    changed: Arc<Notify>,
}

/// Exists while locks of an owner are being released. New requests of the same owner wait for that.
#[derive(Debug)]
pub struct LockRelease {
    table: Arc<LockTable>,
    ino: InodeId,
    owner: u64,
}

impl Drop for LockRelease {
    fn drop(&mut self) {
        let mut state = self.table.state.lock();
        if let Some(at) = state.releasing.iter().position(|releasing| *releasing == (self.ino, self.owner)) {
            state.releasing.swap_remove(at);
        }
        drop(state);
        self.table.notify(self.ino);
    }
}

impl LockTable {
    pub(super) fn new(meta: MetaSession, watch_needed: Arc<Notify>) -> Arc<Self> {
        Arc::new(LockTable {
            meta,
            state: Mutex::default(),
            tasks: TaskTracker::new(),
            is_ended: CancellationToken::new(),
            watch_needed,
            witness: OnceLock::new(),
        })
    }

    /// Requests a lock, at once ([`LockAction::Try`]) or when it is free ([`LockAction::Queue`]). Returns whether it is
    /// granted.
    ///
    /// `handle` is the open file through which the owner requests the lock. `show_latest` runs with the file's
    /// attributes before the lock is reported as granted: reads must then show the writes of the previous holder. The
    /// request is cancelled when `interrupted` completes.
    ///
    /// # Errors
    /// `Cancelled` if the request was interrupted, `LockLost` if the file has lost a lock, `TooLarge` if it has too
    /// many locks, or errors of `show_latest`. The owner then keeps the locks that it had before.
    pub async fn lock<S, F>(
        self: &Arc<Self>,
        (ino, handle): (InodeId, u64),
        lock: FileLock,
        action: LockAction,
        show_latest: S,
        interrupted: impl Future<Output = ()>,
    ) -> Result<bool>
    where
        S: FnOnce(Attr) -> F + Send + 'static,
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let owner = lock.owner.number;
        let request = LockRequest {
            table: self.clone(),
            ino,
            lock,
            action,
            changed: self.requested(ino, lock, handle),
            is_cancelled: self.is_ended.child_token(),
        };
        let is_cancelled = request.is_cancelled.clone();
        // A separate task, because the lock may be granted after the program has stopped waiting.
        let mut request = self.tasks.spawn(request.run(show_latest));
        let mut answer = tokio::select! {
            answer = &mut request => Some(answer),
            () = interrupted => None,
        };
        if answer.is_none() {
            is_cancelled.cancel();
            answer = timeout(INTERRUPT_DEADLINE, &mut request).await.ok();
        }
        let is_unknown = |answer: &Result<bool>| answer.as_ref().is_err_and(|error| error.kind().is_transient());
        let answer = answer.map(|answer| answer.unwrap_or_else(|_| Err(interruption())));
        if answer.as_ref().is_none_or(is_unknown) {
            let (table, release) = (self.clone(), self.begin_release(ino, owner));
            let is_running = answer.is_none();
            self.tasks.spawn(async move {
                if is_running {
                    // The answer does not matter, because the lock is undone.
                    let _ = request.await;
                }
                table.undo(ino, lock).await;
                drop(release);
            });
        }
        let answer = self.note_loss(ino, answer.unwrap_or_else(|| Err(interruption())));
        if let Ok(true) = answer {
            self.set(ino, &lock, Some(lock));
        }
        answer
    }

    /// The lock that conflicts with `lock`, if there is one.
    pub async fn conflicting(self: &Arc<Self>, ino: InodeId, lock: FileLock) -> Result<Option<FileLock>> {
        self.note_loss(ino, self.meta.conflicting_lock(ino, lock).await)
    }

    /// Releases the owner's locks in `range`. Continues in the background if metadata does not answer in time.
    pub async fn release(self: &Arc<Self>, ino: InodeId, range: FileLock) -> Result<()> {
        if self.held(ino, &range).is_empty() {
            return Ok(());
        }
        let (table, release) = (self.clone(), self.begin_release(ino, range.owner.number));
        let task = self.tasks.spawn(async move {
            let released = table.settle(ino, LockAction::Release, range).await;
            let released = table.note_loss(ino, released);
            table.set(ino, &range, None);
            drop(release);
            released
        });
        match timeout(META_DEADLINE, task).await {
            Ok(Ok(released)) => released,
            Ok(Err(_)) => Err(interruption()),
            // The program has released the lock, and its writes are committed. Only other clients wait for metadata.
            Err(_) => Ok(()),
        }
    }

    /// Releases all locks of an owner on a file, as close(2) does.
    pub async fn release_owner(self: &Arc<Self>, ino: InodeId, owner: u64) {
        if let Err(error) = self.release(ino, self.whole_file(owner)).await {
            tracing::debug!("cannot release a lock of a closed file: {error}");
        }
    }

    /// Checks for lost locks. Called when another client has changed the file, or metadata has revoked a lock on it.
    pub async fn check(self: &Arc<Self>, ino: InodeId) {
        let held = self.state.lock().files.get(&ino).and_then(|file| file.locks.held.first().copied());
        if let Some(held) = held {
            // Only `LockLost` matters here, and it is already recorded.
            let _ = self.conflicting(ino, held).await;
        }
    }

    /// Waits for the requests in the background, such as the release of a dropped file's lock. For a process that ends.
    #[doc(hidden)]
    pub async fn finish_requests(&self) {
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Ends all requests. Called when the session with metadata ends, which also ends all locks.
    pub fn end(&self) {
        self.is_ended.cancel();
    }

    /// Records a lock request of an owner through a handle. Returns a notification for changed locks on the file.
    fn requested(&self, ino: InodeId, lock: FileLock, handle: u64) -> Arc<Notify> {
        let mut state = self.state.lock();
        let file = state.files.entry(ino).or_default();
        file.handles.insert(lock.owner.number, (handle, lock));
        self.tell_witness(ino, Some(file));
        self.watch_needed.notify_one();
        file.changed.clone()
    }

    /// Repeats waiting requests, because locks of the file may have changed.
    pub fn notify(&self, ino: InodeId) {
        if let Some(file) = self.state.lock().files.get(&ino) {
            file.changed.notify_waiters();
        }
    }

    /// [`LockTable::notify`] for all files.
    pub(super) fn notify_all(&self) {
        self.state.lock().files.values().for_each(|file| file.changed.notify_waiters());
    }

    /// Whether the client may hold or wait for a lock.
    pub(super) fn is_used(&self) -> bool {
        !self.is_ended.is_cancelled() && !self.state.lock().files.is_empty()
    }

    /// The locks of the owner of `range`, clipped to that range.
    pub fn held(&self, ino: InodeId, range: &FileLock) -> Vec<FileLock> {
        let state = self.state.lock();
        let held = state.files.get(&ino).into_iter().flat_map(|file| &file.locks.held);
        let held = held.filter(|lock| lock.owner == range.owner && lock.overlaps(range));
        held.map(|lock| FileLock { start: lock.start.max(range.start), end: lock.end.min(range.end), ..*lock })
            .collect()
    }

    /// Replaces all locks of the owner in `range` by `new`.
    fn set(&self, ino: InodeId, range: &FileLock, new: Option<FileLock>) {
        if let Some(file) = self.state.lock().files.get_mut(&ino) {
            // The limit on locks cannot be exceeded here, because metadata enforces the same one.
            let _ = file.locks.replace(range, new);
            self.tell_witness(ino, Some(file));
            file.changed.notify_waiters();
        }
    }

    /// Marks the locks of an owner as being released.
    pub fn begin_release(self: &Arc<Self>, ino: InodeId, owner: u64) -> LockRelease {
        self.state.lock().releasing.push((ino, owner));
        LockRelease { table: self.clone(), ino, owner }
    }

    fn is_releasing(&self, ino: InodeId, owner: u64) -> bool {
        self.state.lock().releasing.iter().any(|releasing| [(ino, owner), (ino, ALL_OWNERS)].contains(releasing))
    }

    /// Closes a handle. Returns the owners whose latest request used it, or `None` if the file had no lock requests.
    pub fn close_handle(&self, ino: InodeId, handle: u64) -> Option<Vec<u64>> {
        let mut state = self.state.lock();
        let closed = state.files.get_mut(&ino)?.handles.extract_if(|_, (through, _)| *through == handle);
        Some(closed.map(|(owner, _)| owner).collect())
    }

    /// Forgets the owner of `range`, and releases its locks in the background.
    pub(crate) fn drop_owner(self: &Arc<Self>, ino: InodeId, range: FileLock) {
        if !self.held(ino, &range).is_empty() {
            let (table, release) = (self.clone(), self.begin_release(ino, range.owner.number));
            self.set(ino, &range, None);
            self.spawn_release(release, async move {
                let released = table.settle(ino, LockAction::Release, range).await;
                table.note_loss(ino, released)
            });
        }
        if let Some(file) = self.state.lock().files.get_mut(&ino) {
            file.handles.remove(&range.owner.number);
        }
    }

    /// Runs a release in the background. Without a runtime, the client is silent and its locks expire.
    fn spawn_release(&self, release: LockRelease, request: impl Future<Output = Result<()>> + Send + 'static) {
        let _entered = self.meta.home().enter();
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let task = async move {
            if let Err(error) = request.await {
                tracing::debug!("cannot release a lock of a closed file: {error}");
            }
            drop(release);
        };
        self.tasks.spawn_on(task, &runtime);
    }

    /// Called when the last handle of a file is closed. A file that had lost a lock becomes writable again.
    pub fn close_file(self: &Arc<Self>, ino: InodeId) {
        let mut state = self.state.lock();
        if state.files.get(&ino).is_some_and(|file| file.handles.values().any(|(handle, _)| *handle == FILE_HANDLE)) {
            return;
        }
        let closed = state.files.remove(&ino);
        self.tell_witness(ino, None);
        drop(state);
        if closed.is_some_and(|file| file.has_lost) {
            self.forget_loss(ino);
        }
    }

    /// Whether the kernel may have cached pages that are older than `version`.
    pub fn may_be_stale(&self, ino: InodeId, version: Version) -> bool {
        self.state.lock().files.get(&ino).is_none_or(|file| file.fresh != Some(version))
    }

    /// Records that the kernel has dropped all pages older than `version`.
    pub fn set_fresh(&self, ino: InodeId, version: Version) {
        if let Some(file) = self.state.lock().files.get_mut(&ino) {
            file.fresh = Some(version);
        }
    }

    /// Records a commit of this client. The kernel already has its content, unless another client committed in between.
    pub fn committed(&self, ino: InodeId, version: Version) {
        if let Some(file) = self.state.lock().files.get_mut(&ino) {
            file.fresh = file.fresh.map(|fresh| if fresh.0 + 1 == version.0 { version } else { fresh });
        }
    }

    /// A range that covers the whole file, for an owner of this client.
    pub(crate) fn whole_file(&self, owner: u64) -> FileLock {
        let owner = LockOwner { client: self.meta.client(), number: owner };
        FileLock { owner, pid: 0, mode: LockMode::Exclusive, start: 0, end: LOCK_END_MAX }
    }

    /// Records a lost lock if an answer of metadata reports one.
    pub fn note_loss<T>(self: &Arc<Self>, ino: InodeId, answer: Result<T>) -> Result<T> {
        if answer.as_ref().is_err_and(|error| error.kind() == ErrorKind::LockLost) {
            let mut state = self.state.lock();
            match state.files.get_mut(&ino) {
                Some(file) if file.has_lost => {}
                Some(file) => {
                    file.has_lost = true;
                    tracing::warn!(
                        "writes to file {ino} fail until it is closed: metadata lost contact with this client"
                    );
                }
                None => {
                    drop(state);
                    self.forget_loss(ino);
                }
            }
        }
        answer
    }

    /// Tells metadata that all programs have closed a file that had lost a lock.
    fn forget_loss(self: &Arc<Self>, ino: InodeId) {
        let (table, release) = (self.clone(), self.begin_release(ino, ALL_OWNERS));
        self.spawn_release(release, async move { table.settle(ino, LockAction::Close, table.whole_file(0)).await });
    }

    /// Sends a request that releases locks, until metadata has answered it.
    /// Fails if a response is missing after the session has ended. The locks then expire.
    async fn settle(&self, ino: InodeId, action: LockAction, lock: FileLock) -> Result<()> {
        let mut pauses = Backoff::new(RELEASE_PAUSE_MAX / 4, RELEASE_PAUSE_MAX);
        loop {
            match self.meta.set_lock(ino, action, lock).await {
                Err(error) if error.kind().is_transient() && !self.is_ended.is_cancelled() => {
                    sleep(pauses.next_pause()).await;
                }
                answer => return answer.map(drop),
            }
        }
    }

    /// Reverts an abandoned request that may have been granted: restores the owner's previous locks in the range.
    async fn undo(&self, ino: InodeId, lock: FileLock) {
        let before = self.held(ino, &lock);
        let mut steps = vec![(LockAction::Cancel, lock)];
        steps.extend(before.iter().map(|held| (LockAction::Try, *held)));
        steps.extend(gaps(&lock, &before).into_iter().map(|gap| (LockAction::Release, gap)));
        for (action, lock) in steps {
            if let Err(error) = self.settle(ino, action, lock).await {
                tracing::debug!("a lock of an interrupted request expires: {error}");
            }
        }
    }

    /// Fails for a file that has lost a lock.
    pub fn check_writable(&self, ino: InodeId) -> Result<()> {
        if self.state.lock().files.get(&ino).is_some_and(|file| file.has_lost) {
            return Err(Error::new(ErrorKind::LockLost, "a lock on the file was lost: close it"));
        }
        Ok(())
    }
}

/// A lock request that metadata has not granted yet.
struct LockRequest {
    table: Arc<LockTable>,
    ino: InodeId,
    lock: FileLock,
    action: LockAction,
    changed: Arc<Notify>,
    is_cancelled: CancellationToken,
}

impl LockRequest {
    /// Returns whether the lock is granted.
    async fn run<F: Future<Output = Result<()>>>(self, show_latest: impl FnOnce(Attr) -> F) -> Result<bool> {
        match self.granted().await? {
            Some(attr) => show_latest(attr).await.map(|()| true),
            None => Ok(false),
        }
    }

    /// Repeats the request. Returns the file's attributes when the lock is granted.
    async fn granted(&self) -> Result<Option<Attr>> {
        let table = &self.table;
        loop {
            let mut changed = pin!(self.changed.notified());
            changed.as_mut().enable();
            if !table.is_releasing(self.ino, self.lock.owner.number) {
                let (attr, conflict) = table.meta.set_lock(self.ino, self.action, self.lock).await?;
                let Some(conflict) = conflict else { return Ok(Some(attr)) };
                // The kernel reports a closed file after close(2) has returned, so its lock may be about to be released.
                let is_closed = conflict.owner.client == table.meta.client()
                    && (table.is_releasing(self.ino, conflict.owner.number)
                        || table.held(self.ino, &conflict).is_empty());
                if self.action == LockAction::Try && !is_closed {
                    return Ok(None);
                }
            }
            tokio::select! {
                () = changed => {}
                () = sleep(RETRY_INTERVAL) => {}
                () = self.is_cancelled.cancelled() => return self.cancel().await,
            }
        }
    }

    /// Leaves the queue, unless the lock was granted in the meantime.
    async fn cancel(&self) -> Result<Option<Attr>> {
        match self.table.meta.set_lock(self.ino, LockAction::Cancel, self.lock).await? {
            (attr, None) => Ok(Some(attr)),
            (_, Some(_)) => Err(interruption()),
        }
    }
}

fn interruption() -> Error {
    Error::new(ErrorKind::Cancelled, "the request for a lock was interrupted")
}

/// The parts of `range` that no lock in `held` covers. `held` must be sorted and inside `range`.
fn gaps(range: &FileLock, held: &[FileLock]) -> Vec<FileLock> {
    let (mut gaps, mut start) = (Vec::new(), range.start);
    for lock in held {
        if start < lock.start {
            gaps.push(FileLock { start, end: lock.start - 1, ..*range });
        }
        start = lock.end + 1;
    }
    if start <= range.end {
        gaps.push(FileLock { start, ..*range });
    }
    gaps
}
