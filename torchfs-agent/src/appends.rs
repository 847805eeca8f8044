//! [`GatheredAppends`]: frequent small appends wait in memory, and share a commit.
//!
//! They are committed after a second, before any other change, and before a request that would show their file. Bytes
//! leave the memory only when they are stored. Snapshots wait for them.

use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, RwLock};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;
use torchfs_core::client::{AppendHold, QueueMarkGuard};
use torchfs_core::meta::{Attr, Resolved};
use torchfs_core::{BatchEntry, Client, ErrorKind, InodeId, MemoryUse, Result, Upload, UploadOptions};

const REMEDY: &str = "the agent retries, and `torchfs agent stop` gives them up";

/// How long appends wait for further ones.
const GATHER_TIME: Duration = Duration::from_secs(1);

/// Time between two attempts while a quota is exceeded. Each request for a change makes one too.
const QUOTA_PAUSE: Duration = Duration::from_secs(10);

/// An append is gathered only this long after the previous one to its file. So rare appends stay durable at once, and
/// the first one reports what is wrong with the file.
const FREQUENT_INTERVAL: Duration = Duration::from_secs(10);

/// Most files whose appends are gathered.
const FILES_MAX: usize = 1024;

#[derive(Debug)]
pub struct GatheredAppends {
    client: Client,
    /// Most gathered bytes of all files. A further append commits them.
    bytes_max: usize,
    /// See [`AgentState::writing`](crate::state::AgentState::writing).
    writing: Arc<RwLock<()>>,
    state: Mutex<AppendTable>,
    /// Also the turn to gather or to commit: the hold may end only while nothing is gathered.
    hold: tokio::sync::Mutex<AppendHold>,
    commit_needed: Notify,
}

#[derive(Debug, Default)]
struct AppendTable {
    /// The time of the latest append to each file.
    recent: HashMap<InodeId, Instant>,
    pending: BTreeMap<InodeId, PendingAppend>,
    pending_bytes: usize,
    /// Whether the latest commit has failed. Nothing is gathered then, so further appends get the error.
    has_failed: bool,
    /// Held while bytes are pending, so that the next agent knows of their loss.
    mark: Option<QueueMarkGuard>,
}

/// The gathered bytes of one file, with those that are being committed.
#[derive(Debug)]
struct PendingAppend {
    /// Has the group and umask of the writer, in case another machine removes the file meanwhile.
    client: Client,
    path: Vec<u8>,
    options: UploadOptions,
    bytes: Vec<u8>,
    /// The size of the file with these bytes.
    end: u64,
    /// Offset and length of a commit whose outcome is not known.
    unanswered: Option<(u64, usize)>,
}

impl GatheredAppends {
    /// Also returns the task that commits them in time.
    pub fn start(client: Client, writing: Arc<RwLock<()>>) -> (Arc<Self>, AbortOnDropHandle<()>) {
        let (hold, commit_needed) = (AppendHold::new(&client).into(), Notify::new());
        let bytes_max = client.memory().for_agent().share_bytes(MemoryUse::AgentAppends) as usize;
        let appends =
            Arc::new(GatheredAppends { client, bytes_max, writing, state: Mutex::default(), hold, commit_needed });
        (appends.clone(), AbortOnDropHandle::new(tokio::spawn(appends.commit_continually())))
    }

    async fn commit_continually(self: Arc<Self>) {
        loop {
            self.commit_needed.notified().await;
            sleep(GATHER_TIME).await;
            let had_failed = self.state.lock().has_failed;
            if let Err(error) = self.commit().await {
                if !had_failed {
                    tracing::warn!("{error}");
                }
                if error.is_over_quota() {
                    self.pause_for_quota().await;
                }
                self.commit_needed.notify_one();
                continue;
            }
            // An append that was not gathered after all leaves a hold, and so does a release without an answer.
            let mut hold = self.hold.lock().await;
            if self.is_empty() {
                hold.release().await;
                if hold.is_requested() {
                    self.commit_needed.notify_one();
                }
            }
        }
    }

    /// Each attempt stores its data before metadata refuses it. That must not fill the cluster.
    async fn pause_for_quota(&self) {
        if let Ok(_alone) = self.writing.try_write() {
            self.client.release_uncommitted(GATHER_TIME).await;
        }
        sleep(QUOTA_PAUSE).await;
    }

    /// Takes the bytes of an upload, if it is a small append that follows another one. The caller then drops it.
    pub async fn gather(&self, client: &Client, upload: &Upload) -> bool {
        let Some((path, options, pieces)) = upload.small_append() else { return false };
        // A snapshot of the directory of another name would not wait.
        let Ok(Resolved { parent, attr: Some(file @ Attr { nlink: 1, .. }), .. }) =
            client.namespace().resolve(path).await
        else {
            return false;
        };
        let latest = self.state.lock().recent.get(&file.ino).copied();
        if latest.is_none_or(|latest| latest.elapsed() >= FREQUENT_INTERVAL) {
            return false;
        }
        // A commit of its own reports an unsettled queue.
        let Ok(Some(mark)) = client.hold_queue_mark(None).await else { return false };
        let mut hold = self.hold.lock().await;
        // A commit may have changed the size meanwhile.
        let Ok(file) = client.namespace().attr(file.ino).await else { return false };
        // The task also ends a hold that nothing uses.
        self.commit_needed.notify_one();
        if self.state.lock().has_failed || !Box::pin(hold.cover(parent)).await {
            return false;
        }
        let (state, len) = (&mut *self.state.lock(), upload.buffered_bytes());
        let has_room = state.pending_bytes + len as usize <= self.bytes_max && state.pending.len() < FILES_MAX;
        let is_other_name = state.pending.get(&file.ino).is_some_and(|pending| pending.path != path);
        if len == 0 || !has_room || is_other_name {
            return false;
        }
        let pending = state.pending.entry(file.ino).or_insert_with(|| {
            let (client, path) = (client.clone(), path.to_vec());
            PendingAppend { client, path, options, bytes: Vec::new(), end: file.size, unanswered: None }
        });
        pieces.iter().for_each(|piece| pending.bytes.extend_from_slice(piece));
        pending.end += len;
        state.pending_bytes += len as usize;
        state.recent.insert(file.ino, Instant::now());
        state.mark = Some(mark);
        self.commit_needed.notify_one();
        true
    }

    /// Notes an append that had a commit of its own.
    pub fn note_committed(&self, file: InodeId) {
        let recent = &mut self.state.lock().recent;
        if recent.len() >= FILES_MAX {
            recent.retain(|_, latest| latest.elapsed() < FREQUENT_INTERVAL);
        }
        if recent.len() < FILES_MAX {
            recent.insert(file, Instant::now());
        }
    }

    /// The files with gathered bytes, and their sizes with these. Call it before the query that it corrects.
    pub fn pending_sizes(&self) -> BTreeMap<InodeId, u64> {
        self.state.lock().pending.iter().map(|(ino, pending)| (*ino, pending.end)).collect()
    }

    pub fn is_empty(&self) -> bool {
        self.state.lock().pending.is_empty()
    }

    /// Commits if the file at a path has gathered bytes.
    pub async fn commit_file(&self, path: &[u8]) -> Result<()> {
        let pending = self.pending_sizes();
        if !pending.is_empty() && self.client.stat(path).await.is_ok_and(|file| pending.contains_key(&file.ino)) {
            self.commit().await?;
        }
        Ok(())
    }

    /// Commits all bytes that are gathered now. Those of a failed commit stay for the next call.
    pub async fn commit(&self) -> Result<()> {
        if self.is_empty() {
            return Ok(());
        }
        let mut hold = self.hold.lock().await;
        let _writing = self.writing.read().await;
        let committed = Box::pin(self.commit_pending()).await;
        self.state.lock().has_failed = committed.is_err();
        match &committed {
            Ok(()) => Box::pin(hold.release()).await,
            Err(_) => Box::pin(hold.renew()).await,
        }
        committed.map_err(|error| error.context(format!("earlier appends are not stored ({REMEDY})")))
    }

    /// The last commit of an agent. After a failure, `torchfs recover` lists the loss.
    pub async fn close(&self) -> Result<()> {
        let Err(error) = self.commit().await else { return Ok(()) };
        let mark = self.state.lock().mark.take();
        if let Some(mark) = mark {
            mark.lose(&error).await;
        }
        Err(error)
    }

    async fn commit_pending(&self) -> Result<()> {
        let (mut outcome, mut uploads, mut lengths) = (Ok(()), Vec::new(), Vec::new());
        for ino in self.pending_sizes().into_keys() {
            match self.prepare(ino).await {
                Ok(Some((upload, len))) => {
                    uploads.push(upload);
                    lengths.push((ino, len));
                }
                Ok(None) => {}
                // Each further file would wait for its own deadline.
                Err(error) if error.kind().is_transient() => return Err(error),
                Err(error) => outcome = Err(error),
            }
        }
        let results: Vec<Result<Attr>> = self.client.commit_uploads(uploads).await;
        let mut state = self.state.lock();
        for ((ino, len), result) in lengths.into_iter().zip(results) {
            match result {
                Ok(_) => state.note_stored(ino, len),
                Err(error) => {
                    let is_refused = !error.kind().is_transient() && error.kind() != ErrorKind::Io;
                    if is_refused {
                        state.file(ino).unanswered = None;
                    }
                    outcome = Err(error);
                }
            }
        }
        outcome
    }

    /// An upload with the bytes that the file lacks, and their number.
    async fn prepare(&self, ino: InodeId) -> Result<Option<(Upload, usize)>> {
        let (client, path, options, unanswered) = {
            let mut state = self.state.lock();
            let pending = state.file(ino);
            (pending.client.clone(), pending.path.clone(), pending.options, pending.unanswered)
        };
        // A commit that timed out or was cancelled may have succeeded. Its bytes must not be appended twice.
        if let Some((offset, len)) = unanswered {
            let range = [BatchEntry::range(&path, offset.cast_signed(), len as u64)];
            let found = or_absent(client.read_batch(&range).await.remove(0))?.unwrap_or_default();
            let mut state = self.state.lock();
            if found == state.file(ino).bytes[..len] {
                state.note_stored(ino, len);
            }
        }
        let size = or_absent(client.stat(&path).await)?.map_or(0, |file| file.size);
        let mut upload = client.upload(&path, options).await?;
        let bytes = {
            let mut state = self.state.lock();
            let Some(pending) = state.pending.get_mut(&ino) else { return Ok(None) };
            pending.unanswered = Some((size, pending.bytes.len()));
            Bytes::copy_from_slice(&pending.bytes)
        };
        let len = bytes.len();
        upload.write(bytes).await?;
        Ok(Some((upload, len)))
    }
}

impl AppendTable {
    /// Only the holder of the turn removes files, so it may rely on those that it has seen.
    fn file(&mut self, ino: InodeId) -> &mut PendingAppend {
        self.pending.get_mut(&ino).unwrap_or_else(|| unreachable!("file {ino} has no gathered bytes"))
    }

    fn note_stored(&mut self, ino: InodeId, len: usize) {
        self.pending_bytes -= len;
        let pending = self.file(ino);
        (pending.bytes, pending.unanswered) = (pending.bytes.split_off(len), None);
        if pending.bytes.is_empty() {
            self.pending.remove(&ino);
        }
        if self.pending.is_empty() {
            self.mark = None;
        }
    }
}

fn or_absent<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tempfile::TempDir;
    use torchfs_core::ExistingFile;
    use torchfs_core::cache::Cache;
    use torchfs_core::shard::memory::MemoryStores;
    use torchfs_meta::state::StandaloneMetaStore;

    /// Has no timer, so the tests decide when it commits.
    async fn start() -> (Arc<GatheredAppends>, Client, TempDir) {
        let directory = tempfile::tempdir().unwrap();
        let builder = Client::builder().cache(Cache::builder(directory.path().join("cache")));
        let client =
            builder.build_with(Arc::new(StandaloneMetaStore::with_nodes(6)), Arc::new(MemoryStores::with_nodes(6)));
        let client = client.await.unwrap();
        client.allow_write_back().await;
        let (appends, _timer) = GatheredAppends::start(client.clone(), Arc::default());
        assert!(!appends.gather(&client, &upload(&client, "first ").await).await);
        appends.note_committed(upload(&client, "first ").await.commit().await.unwrap().ino);
        assert!(appends.gather(&client, &upload(&client, "second ").await).await);
        (appends, client, directory)
    }

    async fn upload(client: &Client, bytes: impl Into<Bytes>) -> Upload {
        let mut options = UploadOptions::default();
        options.existing = ExistingFile::Append;
        let mut upload = client.upload("/log", options).await.unwrap();
        upload.write(bytes.into()).await.unwrap();
        upload
    }

    async fn stored(client: &Client) -> Bytes {
        client.read_batch(&[BatchEntry::file("/log")]).await.remove(0).unwrap()
    }

    #[tokio::test]
    async fn gathered_bytes_follow_an_append_of_another_writer() {
        let (appends, client, _directory) = start().await;
        upload(&client, "other ").await.commit().await.unwrap();
        appends.commit().await.unwrap();
        assert_eq!(stored(&client).await, "first other second ");
    }

    #[tokio::test]
    async fn a_failed_commit_keeps_its_bytes_and_ends_the_gathering() {
        let (appends, client, _directory) = start().await;
        client.rename("/log", "/away").await.unwrap();
        client.mkdir("/log").await.unwrap();
        assert_eq!(appends.commit().await.unwrap_err().kind(), ErrorKind::IsDirectory);
        client.rmdir("/log").await.unwrap();
        client.rename("/away", "/log").await.unwrap();
        assert!(!appends.gather(&client, &upload(&client, "third").await).await);
        appends.commit().await.unwrap();
        assert_eq!(stored(&client).await, "first second ");
    }

    #[tokio::test]
    async fn a_failure_at_the_end_fails_later_syncs() {
        let (appends, client, _directory) = start().await;
        client.unlink("/log").await.unwrap();
        client.mkdir("/log").await.unwrap();
        appends.close().await.unwrap_err();
        client.sync().await.unwrap_err();
    }

    #[tokio::test]
    async fn a_commit_without_an_answer_is_stored_once() {
        for has_succeeded in [false, true] {
            let (appends, client, _directory) = start().await;
            let (unanswered, _) = appends.prepare(client.stat("/log").await.unwrap().ino).await.unwrap().unwrap();
            if has_succeeded {
                unanswered.commit().await.unwrap();
            }
            assert!(appends.gather(&client, &upload(&client, "third").await).await);
            appends.commit().await.unwrap();
            assert_eq!(stored(&client).await, "first second third");
        }
    }

    #[tokio::test]
    async fn a_snapshot_waits_for_gathered_bytes() {
        let (appends, client, _directory) = start().await;
        let mut snapshot = Box::pin(client.create_snapshot("/", "v1"));
        tokio::time::timeout(Duration::from_millis(300), &mut snapshot).await.expect_err("waits");
        appends.commit().await.unwrap();
        snapshot.await.unwrap();
        assert_eq!(client.read_file("/@v1/log").await.unwrap(), "first second ");
    }

    #[tokio::test]
    async fn memory_is_bounded() {
        let (appends, client, _directory) = start().await;
        let large = upload(&client, vec![0; 1 << 20]).await;
        for count in 1..=16 {
            assert_eq!(appends.gather(&client, &large).await, count < 16);
        }
    }

    #[tokio::test]
    async fn a_log_with_a_commit_for_each_line_has_few_stripes() {
        let (appends, client, _directory) = start().await;
        let mut expected = String::from("first second ");
        for step in 0..100 {
            let line = format!("step {step}{}\n", " ".repeat(step * 7 % 23));
            expected += &line;
            assert!(appends.gather(&client, &upload(&client, line).await).await);
            appends.commit().await.unwrap();
        }
        assert_eq!(stored(&client).await, expected);
        let file = client.content().open(client.stat("/log").await.unwrap().ino).await.unwrap();
        let extents = file.stripe_extents().unwrap().len();
        assert!(extents < 30, "{extents}");
    }
}
