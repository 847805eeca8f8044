//! [`OriginParts`]: fetches each part of a lazy file once, and keeps it in memory until it is stored.
//!
//! A part leaves the table of pending parts only after its commit, and metadata is asked only after a part has entered
//! the table. So a reader finds the part in memory or in the cluster, and never fetches it again.

use super::damaged_files::DamagedFiles;
use super::file_content::FileContent;
use super::last_part::completed_content;
use super::location::{FileRange, OriginPart};
use super::origin_objects::{OriginObjects, OriginSettings};
use crate::cache::DamageMarks;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::FileKey;
use crate::memory::{MemoryBudget, MemoryUse};
use crate::namespace::Namespace;
use crate::stripe::StripeIo;
use bytes::Bytes;
use futures::future::{BoxFuture, Shared, join_all};
use futures::{FutureExt, StreamExt, TryFutureExt, stream};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use torchfs_protocol::meta::publish::REVERTED_ATTRIBUTE;
use torchfs_protocol::meta::{ContentChange, OriginObject, OriginObjectId, XattrName};
use torchfs_protocol::security::TokenId;

/// A part counts as at least this much, which limits the number of pending parts.
const PART_BYTES_MIN: u64 = 16 << 10;

/// Readers keep this part of the memory requested from origins. One connection is slow, so that is up to eight parts.
const WINDOW_PART: u64 = 2;

/// Readers keep that window for this long after a fetch.
const WINDOW_LIFETIME: Duration = Duration::from_secs(5);

/// A reader waits this long for memory. Then it fetches only its own bytes, which are not stored.
const MEMORY_DEADLINE: Duration = Duration::from_secs(20);

/// The reader of the last missing part of a file waits this long for the verification of the file. Then only the
/// storing of that part waits.
const VERIFICATION_WAIT: Duration = Duration::from_secs(5);

/// After a failure to store, readers store nothing for this long.
const FAILURE_PAUSE: Duration = Duration::from_secs(30);

/// The same after a refusal, as for a file that the token may only read. Each attempt leaves garbage for a day.
const REFUSAL_PAUSE: Duration = Duration::from_secs(3600);

/// What a client has fetched from the origins of lazy imports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct OriginStats {
    /// Ranges of objects that were fetched.
    pub fetches: u64,
    /// Their bytes.
    pub fetched_bytes: u64,
    /// Those that this client has stored in the cluster.
    pub stored_bytes: u64,
    /// Those that it has failed to store. They are fetched again.
    pub failed_bytes: u64,
}

/// What a client does with fetched bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FillPolicy {
    /// It fetches whole parts, and stores them.
    Store,
    /// It fetches only what is read, and stores only what a caller asks it to fill.
    OnRequest,
    /// It fetches only what is read.
    ReadOnly,
}

/// The bytes of a part.
#[derive(Clone, Debug)]
pub(super) enum PartContent {
    Fetched(Bytes),
    /// They are in the cluster by now.
    Stored(FileRange),
}

/// Reads the parts of lazy files, and passes them on to be stored.
#[derive(Debug)]
pub(crate) struct OriginParts {
    shared: Arc<PartFetcher>,
    policy: FillPolicy,
    /// For parts that are being fetched or stored. It has room for at least one.
    memory: Arc<Semaphore>,
    window_bytes: u64,
    fetches: Mutex<JoinSet<()>>,
}

#[derive(Debug)]
struct PartFetcher {
    namespace: Namespace,
    stripes: StripeIo,
    objects: OriginObjects,
    damaged: DamagedFiles,
    /// Its length is limited by the memory for parts.
    queue: mpsc::UnboundedSender<FillMessage>,
    table: Arc<Mutex<PartTable>>,
}

#[derive(Debug, Default)]
struct PartTable {
    pending: HashMap<PartKey, PendingOriginPart>,
    /// The pending parts that were fetched, of the files with several parts.
    arrived: HashSet<PartKey>,
    stats: OriginStats,
    fetched_at: Option<Instant>,
    /// The latest failure to store.
    failure: Option<(Instant, Error)>,
    /// The token of the latest read. A failure says nothing about another one.
    token: Option<TokenId>,
}

type PartKey = (FileKey, Range<u64>);

#[derive(Clone, Debug)]
struct PendingOriginPart {
    content: Shared<BoxFuture<'static, Result<PartContent>>>,
    stored: StoreOutcome,
}

type StoreOutcome = Shared<BoxFuture<'static, Result<()>>>;

/// The place of a part in the table and in memory, which it leaves when this is dropped.
#[derive(Debug)]
struct PartSlot {
    table: Arc<Mutex<PartTable>>,
    key: PartKey,
    _memory: OwnedSemaphorePermit,
}

impl Drop for PartSlot {
    fn drop(&mut self) {
        let mut table = self.table.lock();
        table.pending.remove(&self.key);
        table.arrived.remove(&self.key);
    }
}

/// The queue of the parts to store.
pub(crate) type FetchedParts = mpsc::UnboundedReceiver<FillMessage>;

#[derive(Debug)]
pub(crate) enum FillMessage {
    Part(UnstoredPart),
    Copy(CopiedPart),
    /// A caller waits for the parts so far.
    Flush,
}

/// A fetched part that is stored for a copy of its file. The file itself stays lazy.
#[derive(Debug)]
pub(crate) struct CopiedPart {
    pub part: OriginPart,
    pub bytes: Bytes,
    /// Gets the uncommitted extents and stripes.
    pub written: oneshot::Sender<Result<ContentChange>>,
    _memory: OwnedSemaphorePermit,
}

/// A fetched part. Readers get it from memory until it is [finished](UnstoredPart::finish).
#[derive(Debug)]
pub(crate) struct UnstoredPart {
    pub part: OriginPart,
    pub bytes: Bytes,
    /// Whether a caller has asked to store it, rather than to read it.
    is_requested: bool,
    slot: PartSlot,
    stored: oneshot::Sender<Result<()>>,
}

impl UnstoredPart {
    /// The recent failure because of which this part should not be tried.
    pub fn recent_failure(&self) -> Option<Error> {
        self.slot.table.lock().recent_failure().filter(|_| !self.is_requested)
    }

    /// Reports the outcome. `Stale` means that the file has changed, and needs the part no longer.
    pub fn finish(self, outcome: Result<()>) {
        let mut table = self.slot.table.lock();
        match &outcome {
            Ok(()) => table.stats.stored_bytes += self.part.bytes(),
            Err(error) if error.kind() == ErrorKind::Stale => {}
            Err(error) => {
                table.stats.failed_bytes += self.part.bytes();
                if !self.is_requested && table.recent_failure().is_none() {
                    table.failure = Some((Instant::now(), error.clone()));
                    tracing::warn!("files that were read from their origin are not stored for now: {error}");
                }
            }
        }
        drop(table);
        self.release(outcome);
    }

    /// Frees its memory, and then wakes the tasks that wait until it is stored.
    fn release(self, outcome: Result<()>) {
        drop(self.slot);
        self.stored.send(outcome).ok();
    }
}

impl OriginPart {
    /// Its share of the memory for parts.
    pub fn weight(&self) -> u64 {
        self.bytes().max(PART_BYTES_MIN)
    }
}

impl PartTable {
    /// Notes that a part was fetched. Returns the parts of its file that were fetched before, and are still pending.
    fn note_arrived(&mut self, part: &OriginPart) -> HashMap<Range<u64>, StoreOutcome> {
        let of_file = self.arrived.iter().filter(|(file, _)| *file == part.file.key);
        let earlier = of_file.filter_map(|key| Some((key.1.clone(), self.pending.get(key)?.stored.clone()))).collect();
        self.arrived.insert(key_of(part));
        earlier
    }

    fn recent_failure(&self) -> Option<Error> {
        let (at, error) = self.failure.as_ref()?;
        let pause = if error.kind() == ErrorKind::PermissionDenied { REFUSAL_PAUSE } else { FAILURE_PAUSE };
        (at.elapsed() < pause).then(|| error.clone())
    }
}

impl OriginParts {
    pub fn new(
        namespace: Namespace,
        stripes: StripeIo,
        settings: OriginSettings,
        policy: FillPolicy,
        budget: MemoryBudget,
        marks: Option<Arc<DamageMarks>>,
    ) -> (Arc<Self>, FetchedParts) {
        let (queue, fetched) = mpsc::unbounded_channel();
        let objects = OriginObjects::new(namespace.session().clone(), settings);
        let damaged = DamagedFiles::new(marks);
        let shared = Arc::new(PartFetcher { namespace, stripes, objects, damaged, queue, table: Arc::default() });
        let bytes = budget.share_bytes(MemoryUse::OriginParts);
        let (memory, window_bytes) = (Arc::new(Semaphore::new(bytes as usize)), bytes / WINDOW_PART);
        (Arc::new(OriginParts { shared, policy, memory, window_bytes, fetches: Mutex::default() }), fetched)
    }

    /// Stores nothing from now on, as after a refusal.
    #[cfg(test)]
    pub fn refuse_fills(&self) {
        self.shared.table.lock().failure = Some((Instant::now(), Error::new(ErrorKind::PermissionDenied, "refused")));
    }

    pub fn damaged(&self) -> &DamagedFiles {
        &self.shared.damaged
    }

    pub fn stats(&self) -> OriginStats {
        self.shared.table.lock().stats
    }

    /// The fetched bytes, if the origin takes the place of storage nodes.
    pub fn bucket_bytes(&self) -> u64 {
        if self.shared.objects.is_bucket_listing() { self.stats().fetched_bytes } else { 0 }
    }

    /// The bytes that readers should keep requested. Zero while no origin is read.
    pub fn window_bytes(&self) -> u64 {
        let fetched_at = self.shared.table.lock().fetched_at;
        if fetched_at.is_some_and(|at| at.elapsed() < WINDOW_LIFETIME) { self.window_bytes } else { 0 }
    }

    /// The record of an object. `None` if no file needs the object any more.
    pub async fn object(&self, id: OriginObjectId) -> Result<Option<OriginObject>> {
        self.shared.objects.find(id).await
    }

    pub(super) async fn url(&self, id: OriginObjectId) -> Result<Option<String>> {
        let Some(object) = self.shared.objects.find(id).await? else { return Ok(None) };
        self.shared.objects.url(&object).await.map(Some)
    }

    /// Finds out whether an object can be read. One that no file needs any more passes.
    pub async fn check(&self, id: OriginObjectId) -> Result<Result<()>> {
        let Some(object) = self.shared.objects.find(id).await? else { return Ok(Ok(())) };
        Ok(self.shared.objects.check(&object).await)
    }

    /// Returns some bytes of a part.
    pub(super) async fn read(&self, part: &OriginPart, wanted: Range<u64>) -> Result<PartContent> {
        self.shared.damaged.check(part.file.key)?;
        let (mut pending, is_paused) = {
            let (token, mut table) = (self.shared.namespace.token(), self.shared.table.lock());
            if std::mem::replace(&mut table.token, token) != token {
                table.failure = None;
            }
            (table.pending.get(&key_of(part)).cloned(), table.recent_failure().is_some())
        };
        if pending.is_none() && self.policy == FillPolicy::Store && !is_paused {
            pending = timeout(MEMORY_DEADLINE, self.begin(part, FetchPurpose::Read)).await.ok();
        }
        let Some(pending) = pending else { return self.shared.fetch(part, wanted).await };
        Ok(match pending.content.await? {
            PartContent::Stored(range) => PartContent::Stored(range.slice(wanted)),
            PartContent::Fetched(bytes) if wanted == part.range => PartContent::Fetched(bytes),
            PartContent::Fetched(bytes) => {
                // A copy, because a slice would keep the whole part in memory.
                let inside = (wanted.start - part.range.start) as usize..(wanted.end - part.range.start) as usize;
                PartContent::Fetched(Bytes::copy_from_slice(&bytes[inside]))
            }
        })
    }

    /// Fetches a part. The result waits until it is stored.
    /// Fails with `PermissionDenied` for a client that may not write.
    pub async fn fill(&self, part: &OriginPart) -> Result<impl Future<Output = Result<()>> + Send + use<>> {
        if self.policy == FillPolicy::ReadOnly {
            return Err(Error::new(ErrorKind::PermissionDenied, "read-only credentials cannot store files"));
        }
        let PendingOriginPart { content, stored } = self.begin(part, FetchPurpose::Fill).await;
        content.await.map(|_| stored)
    }

    /// Fetches a part for a copy of its file. The result waits until it is written, and has its extents and stripes.
    pub async fn copy(&self, part: &OriginPart) -> Result<impl Future<Output = Result<ContentChange>> + Send + use<>> {
        let (memory, (written, change)) = (self.memory_for(part).await, oneshot::channel());
        match self.shared.fetch(part, part.range.clone()).await? {
            PartContent::Fetched(bytes) => {
                let copied = CopiedPart { part: part.clone(), bytes, written, _memory: memory };
                self.shared.queue.send(FillMessage::Copy(copied)).ok();
            }
            PartContent::Stored(range) => {
                let extents = range.shared_extents(part.range.start).expect("no byte is only at the origin");
                let stripes = range.split().iter().filter_map(FileRange::stripe).cloned().collect();
                written.send(Ok(ContentChange { extents, stripes, ..ContentChange::nothing() })).ok();
            }
        }
        Ok(shared_result(change))
    }

    /// Stores the fetched parts without waiting for more.
    pub fn flush(&self) {
        self.shared.queue.send(FillMessage::Flush).ok();
    }

    /// Waits until the parts that have arrived so far are stored, or have failed.
    pub async fn settle(&self) {
        let pending: Vec<PendingOriginPart> = self.shared.table.lock().pending.values().cloned().collect();
        let arrived = pending.into_iter().filter(|part| part.content.clone().now_or_never().is_some());
        let stored: Vec<_> = arrived.map(|part| part.stored).collect();
        self.flush();
        join_all(stored).await;
    }

    async fn memory_for(&self, part: &OriginPart) -> OwnedSemaphorePermit {
        self.memory.clone().acquire_many_owned(part.weight() as u32).await.expect("the semaphore is never closed")
    }

    /// Waits for memory, and starts to fetch a part unless it is pending.
    fn begin<'a>(&'a self, part: &'a OriginPart, purpose: FetchPurpose) -> BoxFuture<'a, PendingOriginPart> {
        Box::pin(async move {
            let memory = self.memory_for(part).await;
            let mut table = self.shared.table.lock();
            if let Some(pending) = table.pending.get(&key_of(part)) {
                return pending.clone();
            }
            let ((content, fetched), (stored, committed)) = (oneshot::channel(), oneshot::channel());
            let pending = PendingOriginPart { content: shared_result(fetched), stored: shared_result(committed) };
            table.pending.insert(key_of(part), pending.clone());
            drop(table);
            let slot = PartSlot { table: self.shared.table.clone(), key: key_of(part), _memory: memory };
            let (shared, part, is_requested) = (self.shared.clone(), part.clone(), purpose == FetchPurpose::Fill);
            let mut fetches = self.fetches.lock();
            while fetches.try_join_next().is_some() {}
            fetches.spawn(async move {
                let fetched = shared.fetch(&part, part.range.clone()).await;
                let Ok(PartContent::Fetched(bytes)) = &fetched else {
                    drop(slot);
                    stored.send(fetched.clone().map(drop)).ok();
                    content.send(fetched).ok();
                    return;
                };
                let unstored = UnstoredPart { part, bytes: bytes.clone(), is_requested, slot, stored };
                let mut verdict = shared.queue_verified(unstored);
                if let Ok(verdict) = timeout(VERIFICATION_WAIT, &mut verdict).await {
                    content.send(verdict.and(fetched)).ok();
                    return;
                }
                content.send(fetched).ok();
                if let Err(mismatch) = verdict.await {
                    tracing::error!("{mismatch}");
                }
            });
            pending
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FetchPurpose {
    Read,
    Fill,
}

impl PartFetcher {
    /// Fetches bytes of a part, unless some client has stored it since it was located.
    fn fetch<'a>(&'a self, part: &'a OriginPart, wanted: Range<u64>) -> BoxFuture<'a, Result<PartContent>> {
        Box::pin(async move {
            // It comes first, so that the reads of later ranges find it in flight.
            let in_pass = part.file.has_several_parts.then(|| self.objects.begin_read(part.object, wanted.clone()));
            let object = self.objects.find(part.object).await?;
            if part.file.has_several_parts {
                self.damaged.follow_marks().await;
            }
            self.damaged.check_fetch(part.file.key, object.as_ref())?;
            // The record of an object is deleted when its last part is stored.
            let is_only_part = |object: &OriginObject| object.size == part.bytes();
            if !object.as_ref().is_some_and(is_only_part)
                && let Some(stored) = self.find_stored(part).await?
            {
                part.file.stored.lock().insert(part.range.start, stored.clone());
                return Ok(PartContent::Stored(stored.slice(wanted)));
            }
            let object =
                object.ok_or_else(|| Error::new(ErrorKind::Stale, "the file was replaced while it was read"))?;
            self.table.lock().fetched_at = Some(Instant::now());
            let bytes = match in_pass {
                None => self.objects.read(&object, wanted).await?,
                Some(read) => match self.objects.read_in_pass(&object, read).await? {
                    Ok(bytes) => bytes,
                    Err(mismatch) => return Err(self.reject(part, &object, mismatch).await),
                },
            };
            let mut table = self.table.lock();
            table.stats.fetches += 1;
            table.stats.fetched_bytes += bytes.len() as u64;
            Ok(PartContent::Fetched(bytes))
        })
    }

    /// Passes a part on to be stored. The one that completes its file is stored only if the file is verified, and the
    /// error is a mismatch.
    fn queue_verified(&self, unstored: UnstoredPart) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            match self.verify_file(&unstored.part, &unstored.bytes).await {
                Ok(Ok(())) => drop(self.queue.send(FillMessage::Part(unstored))),
                Ok(Err(mismatch)) => {
                    unstored.release(Err(mismatch.clone()));
                    return Err(mismatch);
                }
                // Reads continue from the origin while the cluster is down.
                Err(error) => unstored.finish(Err(error.context("verify the file"))),
            }
            Ok(())
        })
    }

    /// Verifies the file that a part completes. The inner error is a mismatch.
    async fn verify_file(&self, part: &OriginPart, bytes: &Bytes) -> Result<Result<()>> {
        if !part.file.has_several_parts {
            return Ok(Ok(()));
        }
        // The table comes before metadata, so that a part which is committed meanwhile is found in one of them.
        let earlier = self.table.lock().note_arrived(part);
        if self.objects.is_verified(part.object) {
            return Ok(Ok(()));
        }
        let Some(object) = self.completed_object(part, &earlier).await? else { return Ok(Ok(())) };

        // Waiting for the earlier parts frees their memory, which a long verification would keep from other readers.
        let content = async {
            self.queue.send(FillMessage::Flush).ok();
            join_all(earlier.into_values()).await;
            match self.open_again(part.file.key).await? {
                Some(file) => completed_content(&file, part, bytes, &self.stripes),
                None => Ok(stream::empty().boxed()),
            }
        };
        Ok(match self.objects.verify(&object, content.try_flatten_stream().boxed()).await? {
            Ok(()) => Ok(()),
            Err(mismatch) => Err(self.reject(part, &object, mismatch).await),
        })
    }

    /// The object of a file that lacks only this part and the `earlier` ones, if the file must have its checksum.
    async fn completed_object(
        &self,
        part: &OriginPart,
        earlier: &HashMap<Range<u64>, StoreOutcome>,
    ) -> Result<Option<OriginObject>> {
        let Some(file) = self.open_again(part.file.key).await? else { return Ok(None) };
        let arrived_bytes = part.bytes() + earlier.keys().map(|range| range.end - range.start).sum::<u64>();
        let has_arrived = |other: &OriginPart| other.range == part.range || earlier.contains_key(&other.range);
        if file.origin_bytes() > arrived_bytes || !file.range(0..file.attr.size)?.origin_parts().all(has_arrived) {
            return Ok(None);
        }

        if !part.file.is_unwritten {
            match self.namespace.xattr(file.attr.ino, XattrName::new(REVERTED_ATTRIBUTE)?).await {
                Err(error) if matches!(error.kind(), ErrorKind::NoAttribute | ErrorKind::NotFound) => return Ok(None),
                mark => drop(mark?),
            }
        }
        // A truncated file has no checksum.
        Ok(self.objects.find(part.object).await?.filter(|object| object.size == file.attr.size))
    }

    async fn reject(&self, part: &OriginPart, object: &OriginObject, mismatch: Error) -> Error {
        self.damaged.add(&self.namespace, part.file.key, object, mismatch).await
    }

    /// The place of a part in the cluster, if its file still has the same version.
    async fn find_stored(&self, part: &OriginPart) -> Result<Option<FileRange>> {
        let Some(file) = self.open_again(part.file.key).await? else { return Ok(None) };
        Ok(Some(file.range(part.range.clone())?).filter(|range| range.origin_parts().next().is_none()))
    }

    /// The present locations of a version, unless it was replaced.
    async fn open_again(&self, key: FileKey) -> Result<Option<FileContent>> {
        self.namespace.session().forget(key.ino);
        match self.namespace.open(key.ino).await {
            Ok((attr, content)) if attr.version == key.version => Ok(Some(FileContent::new(attr, content))),
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Ok(None),
        }
    }
}

fn key_of(part: &OriginPart) -> PartKey {
    (part.file.key, part.range.clone())
}

fn shared_result<T: Clone + Send + 'static>(
    result: oneshot::Receiver<Result<T>>,
) -> Shared<BoxFuture<'static, Result<T>>> {
    let ended = |_| Err(Error::new(ErrorKind::Cancelled, "the client has ended"));
    result.map(move |result| result.unwrap_or_else(ended)).boxed().shared()
}
