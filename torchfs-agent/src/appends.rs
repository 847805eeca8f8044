//! [`BufferedAppends`]: frequent small appends wait in memory, and share a commit (group commit).
//!
//! They are committed after a second, before any other change, and before a request that would show their file. Bytes
//! leave the memory only when they are stored. Snapshots wait for them. A failure concerns only their job, and the readers
//! of their file.

use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, RwLock};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;
use torchfs_core::client::{AppendHold, Job, QueueMarkGuard};
use torchfs_core::{BatchEntry, Client, Error, ErrorKind, InodeId, MemoryUse, Result, Upload, UploadOptions};
use torchfs_protocol::meta::{Attr, Resolved};

const REMEDY: &str = "the agent retries, and `torchfs agent stop` discards them";

/// How long appends wait for further ones.
const BUFFER_TIME: Duration = Duration::from_secs(1);

/// Time between two attempts while a quota is exceeded. Each change of the job makes one too.
const QUOTA_PAUSE: Duration = Duration::from_secs(10);

/// An append is buffered only this long after the previous one to its file. So rare appends stay durable at once, and
/// the first one reports what is wrong with the file.
const FREQUENT_INTERVAL: Duration = Duration::from_secs(10);

/// Most files whose appends are buffered.
const FILES_MAX: usize = 1024;

#[derive(Debug)]
pub struct BufferedAppends {
    client: Client,
    /// Most buffered bytes of all files. A further append commits them.
    bytes_max: usize,
    /// See [`AgentState::writing`](crate::state::AgentState::writing).
    writing: Arc<RwLock<()>>,
    state: Mutex<AppendTable>,
    /// Also the turn to buffer or to commit: a hold may end only when its appends are stored.
    holds: tokio::sync::Mutex<AppendHolds>,
    commit_needed: Notify,
}

#[derive(Debug)]
struct AppendHolds {
    /// For all jobs but the following.
    common: AppendHold,
    /// For each job whose appends were refused.
    refused: BTreeMap<Job, AppendHold>,
    /// Those that metadata may still have, although their appends are stored.
    ended: Vec<AppendHold>,
}

#[derive(Debug, Default)]
struct AppendTable {
    /// The time of the latest append to each file.
    recent: HashMap<InodeId, Instant>,
    pending: BTreeMap<InodeId, PendingAppend>,
    pending_bytes: usize,
    /// The jobs whose latest commit has failed. They buffer nothing, so their further appends get the error.
    failures: BTreeMap<Job, AppendFailure>,
}

#[derive(Debug)]
struct AppendFailure {
    error: Error,
    /// When the agent tries again by itself.
    retry: Instant,
}

/// The buffered bytes of one file, with those that are being committed.
#[derive(Debug)]
struct PendingAppend {
    /// Has the group and umask of the writer, in case another machine removes the file meanwhile.
    client: Client,
    job: Job,
    /// Held while bytes are pending, so that the next agent knows of their loss.
    mark: QueueMarkGuard,
    directory: InodeId,
    path: Vec<u8>,
    options: UploadOptions,
    bytes: Vec<u8>,
    /// The size of the file with these bytes.
    end: u64,
    /// Offset and length of a commit whose outcome is not known.
    unanswered: Option<(u64, usize)>,
}

impl BufferedAppends {
    /// Also returns the task that commits them in time.
    pub fn start(client: Client, writing: Arc<RwLock<()>>) -> (Arc<Self>, AbortOnDropHandle<()>) {
        let holds = AppendHolds { common: AppendHold::new(&client), refused: BTreeMap::new(), ended: Vec::new() };
        let (holds, commit_needed) = (holds.into(), Notify::new());
        let bytes_max = client.memory().for_agent().share_bytes(MemoryUse::AgentAppends) as usize;
        let appends =
            Arc::new(BufferedAppends { client, bytes_max, writing, state: Mutex::default(), holds, commit_needed });
        (appends.clone(), AbortOnDropHandle::new(tokio::spawn(appends.commit_continually())))
    }

    async fn commit_continually(self: Arc<Self>) {
        loop {
            self.commit_needed.notified().await;
            sleep(BUFFER_TIME).await;
            let due = self.state.lock().jobs(|_, failure| failure.retry <= Instant::now());
            self.commit_jobs(&due).await;
            // An append that was not buffered after all leaves a hold, and so does a release without an answer.
            let mut holds = self.holds.lock().await;
            Box::pin(self.release_unused(&mut holds)).await;
            if !self.is_empty() || holds.common.is_requested() || !holds.ended.is_empty() {
                self.commit_needed.notify_one();
            }
        }
    }

    /// Takes the bytes of an upload, if it is a small append that follows another one. The caller then drops it.
    pub async fn buffer(&self, client: &Client, upload: &Upload) -> bool {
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
        // A commit of its own reports a refused or lost queue.
        let Ok(Some(mark)) = client.hold_queue_mark(parent, file.ino).await else { return false };
        let (job, mut holds) = (Job::current(), self.holds.lock().await);
        // A commit may have changed the size meanwhile.
        let Ok(file) = client.namespace().attr(file.ino).await else { return false };
        // The task also ends a hold that nothing uses.
        self.commit_needed.notify_one();
        if self.state.lock().failures.contains_key(&job) || !Box::pin(holds.common.cover(parent)).await {
            return false;
        }
        let (state, len) = (&mut *self.state.lock(), upload.buffered_bytes());
        let has_room = state.pending_bytes + len as usize <= self.bytes_max && state.pending.len() < FILES_MAX;
        let is_of_other = state.pending.get(&file.ino).is_some_and(|it| it.path != path || it.job != job);
        if len == 0 || !has_room || is_of_other {
            return false;
        }
        let pending = state.pending.entry(file.ino).or_insert_with(|| {
            let (client, path, bytes, end) = (client.clone(), path.to_vec(), Vec::new(), file.size);
            PendingAppend { client, job, mark, directory: parent, path, options, bytes, end, unanswered: None }
        });
        pieces.iter().for_each(|piece| pending.bytes.extend_from_slice(piece));
        pending.end += len;
        state.pending_bytes += len as usize;
        state.recent.insert(file.ino, Instant::now());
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

    /// The files with buffered bytes, and their sizes with these. Call it before the query that it corrects.
    pub fn pending_sizes(&self) -> BTreeMap<InodeId, u64> {
        self.state.lock().pending.iter().map(|(ino, pending)| (*ino, pending.end)).collect()
    }

    pub fn is_empty(&self) -> bool {
        self.state.lock().pending.is_empty()
    }

    /// Commits if the file at a path has buffered bytes.
    pub async fn commit_file(&self, path: &[u8]) -> Result<()> {
        if !self.is_empty()
            && let Ok(file) = self.client.stat(path).await
        {
            self.commit_files([file.ino]).await?;
        }
        Ok(())
    }

    /// Commits the bytes of these files. Fails if some of them are not stored.
    pub async fn commit_files(&self, files: impl IntoIterator<Item = InodeId>) -> Result<()> {
        let files: Vec<InodeId> = files.into_iter().collect();
        let owners = || files.iter().filter_map(|ino| Some(self.state.lock().pending.get(ino)?.job)).collect();
        self.commit_jobs(&owners()).await;
        let owners = owners();
        self.state.lock().error_of(&owners).map_or(Ok(()), Err)
    }

    /// Commits all bytes that are buffered now, except those of other jobs that have failed before. Fails if the
    /// current job has some that are not stored. They stay for the next call.
    pub async fn commit(&self) -> Result<()> {
        let own = Job::current();
        let jobs = self.state.lock().jobs(|job, _| job == own);
        self.commit_jobs(&jobs).await;
        self.state.lock().error_of(&BTreeSet::from([own])).map_or(Ok(()), Err)
    }

    /// The last commit of an agent. After a failure, `torchfs recover` lists the loss of each job.
    pub async fn close(&self) -> Result<()> {
        let jobs = self.state.lock().jobs(|_, _| true);
        self.commit_jobs(&jobs).await;
        for &job in &jobs {
            let (error, mark) = {
                let mut state = self.state.lock();
                let error = state.error_of(&BTreeSet::from([job]));
                let files = state.pending.values_mut().filter(|pending| pending.job == job);
                (error, files.map(|pending| std::mem::take(&mut pending.mark)).reduce(QueueMarkGuard::merge))
            };
            if let (Some(error), Some(mark)) = (error, mark) {
                mark.lose(&error).await;
            }
        }
        self.state.lock().error_of(&jobs).map_or(Ok(()), Err)
    }

    /// Commits the bytes of each job by themselves, and notes the failures.
    async fn commit_jobs(&self, jobs: &BTreeSet<Job>) {
        if jobs.is_empty() {
            return;
        }
        let mut holds = self.holds.lock().await;
        let _writing = self.writing.read().await;
        let commits = jobs.iter().map(|job| job.scope(Box::pin(self.commit_pending(*job))));
        let outcomes: Vec<(Job, Result<()>)> = jobs.iter().copied().zip(join_all(commits).await).collect();
        outcomes.iter().for_each(|(job, outcome)| self.state.lock().note_outcome(*job, outcome.clone()));
        for (job, outcome) in outcomes {
            if let Err(error) = outcome {
                Box::pin(self.keep_hold(&mut holds, job, &error)).await;
            }
        }
        Box::pin(self.release_unused(&mut holds)).await;
    }

    /// Makes sure that snapshots still miss the appends of a job, after its commit has failed.
    async fn keep_hold(&self, holds: &mut AppendHolds, job: Job, error: &Error) {
        if let Some(own) = holds.refused.get(&job) {
            own.renew().await;
        } else if error.kind().is_transient() {
            holds.common.renew().await;
        } else {
            let directories = |is_own: bool| -> BTreeSet<InodeId> {
                let state = self.state.lock();
                let files = state.pending.values().filter(|it| !holds.refused.contains_key(&it.job));
                files.filter(|it| (it.job == job) == is_own).map(|it| it.directory).collect()
            };
            let (own, others) = (directories(true), directories(false));
            let split = holds.common.split_off(&self.client, own).await;
            holds.refused.insert(job, split);
            // Both may have had the same directory.
            for directory in others {
                holds.common.cover(directory).await;
            }
        }
    }

    async fn release_unused(&self, holds: &mut AppendHolds) {
        let pending = self.state.lock().jobs(|_, _| true);
        let (refused, ended) =
            std::mem::take(&mut holds.refused).into_iter().partition(|(job, _)| pending.contains(job));
        holds.refused = refused;
        holds.ended.extend(ended.into_values());
        if pending.iter().all(|job| holds.refused.contains_key(job)) {
            holds.common.release().await;
        }
        join_all(holds.ended.iter_mut().map(AppendHold::release)).await;
        holds.ended.retain(AppendHold::is_requested);
    }

    async fn commit_pending(&self, job: Job) -> Result<()> {
        let (mut outcome, mut uploads, mut lengths) = (Ok(()), Vec::new(), Vec::new());
        let files: Vec<InodeId> =
            self.state.lock().pending.iter().filter(|(_, it)| it.job == job).map(|(ino, _)| *ino).collect();
        for ino in files {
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
        let mut upload = client.upload(&path, options).await?.abort_on_drop();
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
        self.pending.get_mut(&ino).unwrap_or_else(|| unreachable!("file {ino} has no buffered bytes"))
    }

    fn note_stored(&mut self, ino: InodeId, len: usize) {
        self.pending_bytes -= len;
        let pending = self.file(ino);
        (pending.bytes, pending.unanswered) = (pending.bytes.split_off(len), None);
        if pending.bytes.is_empty() {
            self.pending.remove(&ino);
        }
    }

    fn note_outcome(&mut self, job: Job, outcome: Result<()>) {
        let Err(error) = outcome else { return drop(self.failures.remove(&job)) };
        let retry = Instant::now() + if error.is_over_quota() { QUOTA_PAUSE } else { Duration::ZERO };
        let error = error.context(format!("earlier appends are not stored ({REMEDY})"));
        if self.failures.insert(job, AppendFailure { error: error.clone(), retry }).is_none() {
            tracing::warn!("{error}");
        }
    }

    /// The jobs with buffered bytes. Of those that have failed, only the chosen ones.
    fn jobs(&self, is_chosen: impl Fn(Job, &AppendFailure) -> bool) -> BTreeSet<Job> {
        let jobs = self.pending.values().map(|pending| pending.job);
        jobs.filter(|job| self.failures.get(job).is_none_or(|failure| is_chosen(*job, failure))).collect()
    }

    fn error_of(&self, jobs: &BTreeSet<Job>) -> Option<Error> {
        jobs.iter().find_map(|job| Some(self.failures.get(job)?.error.clone()))
    }
}

fn or_absent<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
#[path = "appends_test.rs"]
mod tests;
