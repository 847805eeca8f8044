//! [`TreeUpload`] drives a copy into the cluster: walker → space check → reads → stripes → metadata batches. The stages run
//! concurrently, each with a limit.
//!
//! One task per stripe reads the content and writes the stripe. Several tasks run at a time, which keeps disk and
//! network busy. The driver itself only asks for space, and waits for all stages at once.

mod codes;
mod commits;
mod entries;
mod room;
mod stripes;
mod task;

use crate::op_queue::{OpKind, OpQueue, PendingOp};
use crate::options::{ExistingPermissions, TreeOptions};
use crate::report::{CopyOutcome, TreeReport};
use crate::scratch::{ScratchList, ScratchTable};
use crate::sharing::LayoutKey;
use crate::source::{FileItem, StripeSplitter};
use crate::source_walk::Destination;
use crate::tasks::{joined, stripes_in_flight};
use crate::walk::{InodeSlot, SourceTree, WalkEvent};
use codes::TreeCodes;
use commits::BatchReply;
use room::TreeRoom;
use std::collections::{HashMap, VecDeque};
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use task::{MemoryFile, UploadResult, UploadTask};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use torchfs_core::client::bulk::WrittenContent;
use torchfs_core::layout::Profile;
use torchfs_core::stripe::StripePacker;
use torchfs_core::{Client, Error, ErrorKind, InodeId, Result};
use torchfs_protocol::meta::AttrChange;

/// Queued metadata operations; a few megabytes.
const OPS_MAX: usize = 16 * 1024;

/// Files of one packed stripe. Each takes 1 KiB of memory until it is committed, so a full stripe of tiny files would
/// take gigabytes.
const STRIPE_FILES_MAX: usize = if cfg!(test) { 4096 } else { 16 * 1024 };

/// Small files that wait for their stripes, however many stripes the storage nodes could take at a time.
const UNSTORED_FILES_MAX: usize = 6 * STRIPE_FILES_MAX;

/// A large file that is being uploaded.
#[derive(Debug)]
struct LargeUpload {
    item: Arc<FileItem>,
    all_cut: bool,
    in_flight: usize,
    written: WrittenContent,
    bad: Option<Error>,
}

/// Copies what a walk finds to the cluster.
#[derive(Debug)]
pub struct TreeUpload<'a> {
    client: &'a Client,
    /// The code of the files that are under way.
    profile: Profile,
    codes: TreeCodes,
    /// `None` if no entry is a local file.
    source: Option<Arc<SourceTree>>,
    options: TreeOptions,
    report: TreeReport,
    room: TreeRoom,
    /// The bytes that the progress counts, and that are in no committed file yet.
    uncommitted_bytes: u64,
    /// The existing target directory, until the walker reports the source directory.
    existing_target: Option<InodeId>,
    existing_permissions: ExistingPermissions,
    packer: StripePacker<FileItem>,
    packer_files: usize,
    /// The files in `packer` and in its stripes that are under way.
    unstored_files: usize,
    memory_packer: StripePacker<MemoryFile>,
    /// Copies that need the present extents of their source in the cluster, and the bytes of the lazy ones.
    unlocated: Vec<(InodeId, PendingOp)>,
    unlocated_bytes: u64,
    tasks: VecDeque<UploadTask>,
    cutting: VecDeque<(u64, StripeSplitter)>,
    large: HashMap<u64, LargeUpload>,
    large_seen: u64,
    work: JoinSet<Result<UploadResult>>,
    ops: OpQueue,
    commits: JoinSet<BatchReply>,
    /// The attributes that directories get at the end, with their paths.
    directories: ScratchList<(Vec<u8>, InodeSlot, AttrChange)>,
    committed: Option<&'a ScratchTable<LayoutKey, ()>>,
}

impl<'a> TreeUpload<'a> {
    /// Prepares an upload with the limits of an erasure code. If it stores data, the client must be one
    /// [for this upload](Client::for_upload).
    pub fn new(
        client: &'a Client,
        profile: Profile,
        source: Option<Arc<SourceTree>>,
        destination: &Destination,
        options: TreeOptions,
    ) -> Self {
        let existing_permissions = options.existing_permissions();
        TreeUpload {
            client,
            profile,
            codes: TreeCodes::default(),
            source,
            options,
            report: TreeReport::default(),
            room: TreeRoom::new(destination.existing_target.unwrap_or(destination.parent)),
            uncommitted_bytes: 0,
            existing_target: destination.existing_target,
            existing_permissions,
            packer: StripePacker::new(profile),
            packer_files: 0,
            unstored_files: 0,
            memory_packer: StripePacker::new(profile),
            unlocated: Vec::new(),
            unlocated_bytes: 0,
            tasks: VecDeque::new(),
            cutting: VecDeque::new(),
            large: HashMap::new(),
            large_seen: 0,
            work: JoinSet::new(),
            ops: OpQueue::new(destination.parent),
            commits: JoinSet::new(),
            directories: ScratchList::default(),
            committed: None,
        }
    }

    /// Prepares the upload of a sync: existing directories were handled, and files get the permissions of their source.
    pub fn for_sync(self) -> Self {
        TreeUpload { existing_target: None, existing_permissions: ExistingPermissions::Ignore, ..self }
    }

    /// Adds each file that is committed to a table.
    pub fn recording(self, committed: &'a ScratchTable<LayoutKey, ()>) -> Self {
        TreeUpload { committed: Some(committed), ..self }
    }

    /// Copies until nothing more is found. Errors of single files are in the report.
    pub async fn run(self, found: mpsc::Receiver<WalkEvent>) -> Result<TreeReport> {
        self.run_to_outcome(found).await.into_result()
    }

    /// Copies until nothing more is found, or the cluster fails.
    pub async fn run_to_outcome(mut self, found: mpsc::Receiver<WalkEvent>) -> CopyOutcome<TreeReport> {
        let stop = self.copy_all(found).await.err();
        if stop.as_ref().is_some_and(|error| error.is_refusal() || error.kind() == ErrorKind::NoSpace) {
            self.work.abort_all();
            // Batches in flight may still create files, or free their stripes. Their errors add nothing to the first one.
            while let Some(Ok(done)) = self.commits.join_next().await {
                drop(self.count_replies(done));
            }
        }
        self.options.progress.bytes.fetch_sub(self.uncommitted_bytes, Relaxed);
        CopyOutcome { report: self.report, stop }
    }

    async fn copy_all(&mut self, mut found: mpsc::Receiver<WalkEvent>) -> Result<()> {
        let mut walking = true;
        let mut entries = Vec::new();
        loop {
            if !walking && self.has_capacity() {
                self.flush_packers();
            }
            self.start_work();
            self.start_commits();
            let accepts = walking && self.has_capacity();
            if !accepts && self.is_idle() && !self.start_remaining_work()? {
                break;
            }
            tokio::select! {
                Some(done) = self.work.join_next() => self.finish_task(joined(done)??),
                Some(done) = self.commits.join_next() => self.process_replies(joined(done)?)?,
                count = found.recv_many(&mut entries, 64), if accepts => {
                    walking = count > 0;
                    for found in entries.drain(..) {
                        self.choose_code(&found).await?;
                        self.admit(&found).await?;
                        self.add_found(found)?;
                    }
                }
            }
        }
        assert!(!walking && self.ops.is_empty() && self.large.is_empty(), "everything found is settled");
        self.recode_weaker().await
    }

    /// Stores and commits all entries that were added.
    async fn finish_begun(&mut self) -> Result<()> {
        loop {
            self.flush_packers();
            self.start_work();
            self.start_commits();
            tokio::select! {
                Some(done) = self.work.join_next() => self.finish_task(joined(done)??),
                Some(done) = self.commits.join_next() => self.process_replies(joined(done)?)?,
                else => return Ok(()),
            }
        }
    }

    fn has_capacity(&self) -> bool {
        self.work.len() < stripes_in_flight(self.client, self.profile)
            && self.tasks.is_empty()
            && self.cutting.is_empty()
            && self.ops.len() < OPS_MAX
            && self.unstored_files < UNSTORED_FILES_MAX
    }

    fn is_idle(&self) -> bool {
        self.work.is_empty() && self.commits.is_empty()
    }

    /// Starts the remaining work when nothing is running and no more entries are accepted: first the partly filled
    /// stripe, which other operations may wait for, then the modification times of directories.
    fn start_remaining_work(&mut self) -> Result<bool> {
        self.flush_packers();
        if !self.tasks.is_empty() {
            return Ok(self.start_work());
        }
        while self.ops.len() < OPS_MAX
            && let Some((path, of, change)) = self.directories.pop_front()?
        {
            let path = OsString::from_vec(path).into();
            // A failure of the directory itself is already reported.
            drop(self.ops.submit(PendingOp::new(path, OpKind::SetAttr { of, change }, None)));
        }
        Ok(self.start_commits())
    }

    fn flush_packers(&mut self) {
        self.packer_files = 0;
        self.tasks.extend(self.packer.finish().map(UploadTask::Pack));
        self.tasks.extend(self.memory_packer.finish().map(UploadTask::PackMemory));
        self.flush_unlocated();
    }

    fn flush_unlocated(&mut self) {
        if !self.unlocated.is_empty() {
            self.tasks.push_back(UploadTask::Locate(std::mem::take(&mut self.unlocated)));
            self.unlocated_bytes = 0;
        }
    }
}
