//! Drives `put`: walker → reads → stripes → metadata batches. The stages run concurrently, each with a limit.
//!
//! One task per stripe reads the content and writes the stripe. Several tasks run at a time, which keeps disk and
//! network busy. The driver itself does no I/O and waits for all stages at once.

use crate::links::SourceLinks;
use crate::local_tree::{FileId, open_source};
use crate::op_queue::{CopySource, OpKind, OpOutcome, OpQueue, PendingOp, is_of_the_cluster, only_mtime};
use crate::options::{ExistingPermissions, SourceLink, TreeOptions};
use crate::report::{CopyOutcome, TreeReport};
use crate::source::{FileItem, PackedData, SkippedFile, StripeSplitter, read_pack, read_part, retry_file};
use crate::source_walk::{Destination, SourceWalk};
use crate::stream::store;
use crate::tasks::{blocking, joined, stripes_in_flight};
use crate::walk::{EntryContent, SharedContent, Slot, SourceEntry, SourceTree, WalkEvent};
use futures::future::BoxFuture;
use std::collections::{HashMap, VecDeque};
use std::fs::Metadata;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use torchfs_core::client::bulk::{ContentPart, WrittenContent, replace_entries, write_part, write_parts};
use torchfs_core::content::FileContent;
use torchfs_core::layout::{Profile, Stripe};
use torchfs_core::messages::size_text;
use torchfs_core::meta::{
    Attr, AttrChange, ContentChange, IfExists, MetaOp, NewKind, OpReply, OriginObject, quota_exceeded,
};
use torchfs_core::namespace::Namespace;
use torchfs_core::settings::PACK_BYTES_MAX;
use torchfs_core::stripe::{PackedStripe, StripePacker, content_bytes_per_stripe};
use torchfs_core::{Client, Context, Error, ErrorKind, IfFound, InodeId, IoContext, Result};

/// Queued metadata operations; a few megabytes.
const OPS_MAX: usize = 16 * 1024;

/// Files with more pieces than this are not packed, because their operations would be large and delay small ones.
const PACKED_PIECES_MAX: usize = 64;

/// Sources in the cluster that one task locates, and their bytes. Small lazy files among them fill stripes together.
const LOCATED_FILES_MAX: usize = 1024;
const LOCATED_BYTES_MAX: u64 = 64 << 20;

/// A single file with this much data is compared with the quotas before it is sent.
const ROOM_CHECK_BYTES_MIN: u64 = 8 << 20;

/// Copies a local file or directory to the path `target` in the cluster. Small files are packed together into stripes.
/// A file becomes visible only when it is complete.
///
/// Times, links, holes and `user.*` attributes are preserved. Owners are preserved only for root, modes according to the
/// options. Existing files are replaced, and existing directories are merged. A directory that another user replaces by
/// a symbolic link during the copy is not followed.
///
/// # Errors
/// If the source or target cannot be used at all, or the cluster fails. Files that cannot be read are listed in
/// [`TreeReport::failed`].
pub async fn put_tree(
    client: &Client,
    source: &Path,
    target: impl AsRef<[u8]>,
    options: TreeOptions,
) -> Result<TreeReport> {
    put_tree_outcome(client, source, target.as_ref(), options, SourceLinks::default()).await?.into_result()
}

/// [`put_tree`], which may follow links, and also has counts after a stop.
#[doc(hidden)]
pub fn put_tree_outcome<'a>(
    client: &'a Client,
    source: &'a Path,
    target: &'a [u8],
    options: TreeOptions,
    links: SourceLinks,
) -> BoxFuture<'a, Result<CopyOutcome<TreeReport>>> {
    Box::pin(async move {
        let _retained = client.retain_uncommitted();
        let (source, link) =
            (source.to_owned(), if links.is_followed() { SourceLink::Follow } else { options.source_link });
        let (source, found) = blocking(move || resolve_source(source, link)).await??;
        let destination = if found.is_dir() || found.is_file() {
            Destination::find(client.namespace(), target, found.is_dir()).await?
        } else {
            // A link replaces a link. Following it would replace the file that both lead to.
            let resolved = client.namespace().resolve_no_follow(target).await;
            Destination::of(resolved.context(|| String::from_utf8_lossy(target).into_owned())?, target, false)?
        };
        let (profile, _) =
            client.namespace().profile(destination.existing_target.unwrap_or(destination.parent)).await?;
        let is_file = found.is_file();
        let SourceWalk { source, mut found, task } =
            SourceWalk::start(client, source, &destination, None, links).await?;
        let upload = Box::pin(async move {
            let mut upload = TreeUpload::new(client, profile, Some(source), &destination, options);
            if is_file && let Some(file) = found.recv().await {
                let bytes = local_data_bytes(&file);
                if bytes >= ROOM_CHECK_BYTES_MIN {
                    check_room(client.namespace(), &destination, bytes).await?;
                }
                upload.add_found(file);
            }
            Ok(upload.run_to_outcome(found).await)
        });
        let report = upload.await;
        joined(task.await)?;
        report
    })
}

/// The bytes of a local file without its holes.
fn local_data_bytes(found: &WalkEvent) -> u64 {
    let WalkEvent::Entry(entry) = found else { return 0 };
    if let EntryContent::Content(content) = &entry.what { content.data_bytes() } else { 0 }
}

/// Fails if the quotas have no room for a file with so many bytes. Its commit would fail too, but after the upload.
async fn check_room(namespace: &Namespace, destination: &Destination, bytes: u64) -> Result<()> {
    let room = namespace.quota_room(destination.parent).await?.bytes;
    let Some(room) = room.filter(|room| room.free < bytes) else { return Ok(()) };
    let needed = match namespace.lookup(destination.parent, destination.name.clone()).await.if_found()? {
        // It may count in another directory.
        Some(replaced) if replaced.nlink > 1 => return Ok(()),
        replaced => bytes.saturating_sub(replaced.map_or(0, |replaced| replaced.allocated)),
    };
    if needed <= room.free {
        return Ok(());
    }
    let [needed, free, limit] = [needed, room.free, room.limit].map(size_text);
    Err(quota_exceeded(&format!("the file needs {needed} more, and {free} of {limit} are free")))
}

/// Returns the path and metadata of the source, after resolving a link if links are followed.
fn resolve_source(source: PathBuf, link: SourceLink) -> Result<(PathBuf, Metadata)> {
    let what = || format!("look at {}", source.display());
    let path = match link {
        SourceLink::Copy => source.clone(),
        SourceLink::Follow => std::fs::canonicalize(&source).io(what)?,
    };
    let found = std::fs::symlink_metadata(&path).io(what)?;
    Ok((path, found))
}

/// Work on one stripe or one file.
#[derive(Debug)]
enum UploadTask {
    Pack(PackedStripe<FileItem>),
    Part { file: u64, item: Arc<FileItem>, ranges: Vec<Range<u64>> },
    PackMemory(PackedStripe<MemoryFile>),
    Again(Box<FileItem>, Error),
    Stream(Box<SourceEntry>, FileId),
    Locate(Vec<(InodeId, PendingOp)>),
}

/// The result of a [`UploadTask`].
#[derive(Debug)]
enum UploadResult {
    Pack(PackedData, Option<Stripe>),
    PackMemory(Vec<(Box<SourceEntry>, WrittenContent)>),
    Part { file: u64, stored: Result<WrittenContent> },
    Again(Result<FileItem, SkippedFile>),
    Stream(Box<SourceEntry>, Result<WrittenContent>),
    Located(Vec<(PendingOp, Result<FileContent>)>),
}

/// A small file with its bytes.
type MemoryFile = (Box<SourceEntry>, ContentPart);

/// A batch of operations with its replies.
type BatchReply = (Vec<PendingOp>, Result<Vec<Result<OpReply>>>);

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
    profile: Profile,
    /// `None` if no entry is a local file.
    source: Option<Arc<SourceTree>>,
    options: TreeOptions,
    report: TreeReport,
    /// The bytes that the progress counts, and that are in no committed file yet.
    uncommitted_bytes: u64,
    /// The existing target directory, until the walker reports the source directory.
    existing_target: Option<InodeId>,
    existing_permissions: ExistingPermissions,
    packer: StripePacker<FileItem>,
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
    directories: Vec<(PathBuf, Slot, AttrChange)>,
}

impl<'a> TreeUpload<'a> {
    /// Prepares an upload with the limits of a profile.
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
            source,
            options,
            report: TreeReport::default(),
            uncommitted_bytes: 0,
            existing_target: destination.existing_target,
            existing_permissions,
            packer: StripePacker::new(profile),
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
            directories: Vec::new(),
        }
    }

    /// Prepares the upload of a sync: existing directories were handled, and files get the permissions of their source.
    pub fn for_sync(self) -> Self {
        TreeUpload { existing_target: None, existing_permissions: ExistingPermissions::Ignore, ..self }
    }

    /// Copies until nothing more is found.
    ///
    /// # Errors
    /// Errors of the cluster. Those of single files are in the report.
    pub async fn run(self, found: mpsc::Receiver<WalkEvent>) -> Result<TreeReport> {
        self.run_to_outcome(found).await.into_result()
    }

    /// Copies until nothing more is found, or the cluster fails.
    pub async fn run_to_outcome(mut self, found: mpsc::Receiver<WalkEvent>) -> CopyOutcome<TreeReport> {
        let stop = self.copy_all(found).await.err();
        if stop.as_ref().is_some_and(|error| error.kind() == ErrorKind::NoSpace) {
            self.work.abort_all();
            // Batches in flight may still create files. Their errors add nothing to the first one.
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
            if !walking && self.has_room() {
                self.flush_packers();
            }
            self.start_work();
            self.start_commits();
            let accepts = walking && self.has_room();
            if !accepts && self.is_idle() && !self.start_remaining_work() {
                break;
            }
            tokio::select! {
                Some(done) = self.work.join_next() => self.finish_task(joined(done)??),
                Some(done) = self.commits.join_next() => self.process_replies(joined(done)?)?,
                count = found.recv_many(&mut entries, 64), if accepts => {
                    walking = count > 0;
                    entries.drain(..).for_each(|found| self.add_found(found));
                }
            }
        }
        assert!(!walking && self.ops.is_empty() && self.large.is_empty(), "everything found is settled");
        Ok(())
    }

    fn has_room(&self) -> bool {
        self.work.len() < stripes_in_flight(self.client, self.profile)
            && self.tasks.is_empty()
            && self.cutting.is_empty()
            && self.ops.len() < OPS_MAX
    }

    fn is_idle(&self) -> bool {
        self.work.is_empty() && self.commits.is_empty()
    }

    /// Starts the remaining work when nothing is running and no more entries are accepted: first the partly filled
    /// stripe, which other operations may wait for, then the modification times of directories.
    fn start_remaining_work(&mut self) -> bool {
        self.flush_packers();
        if !self.tasks.is_empty() {
            return self.start_work();
        }
        for (path, of, change) in std::mem::take(&mut self.directories) {
            // A failure of the directory itself is already reported.
            drop(self.ops.submit(PendingOp::new(path, OpKind::SetAttr { of, change }, None)));
        }
        self.start_commits()
    }

    fn flush_packers(&mut self) {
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

    fn add_found(&mut self, found: WalkEvent) {
        match found {
            WalkEvent::Failed(path, error) => self.report.failed.push((path, error)),
            WalkEvent::DirectoryEnd { .. } | WalkEvent::Snapshot(_) => {}
            WalkEvent::Flush => self.flush_packers(),
            WalkEvent::Kept { slot, ino } => {
                let failed = self.ops.resolve_slot(slot, ino);
                self.report_failed(failed);
            }
            WalkEvent::Attributes(path, slot, change) => self.directories.push((path, slot, change)),
            WalkEvent::Skipped(entry, error) => self.skip(*entry, error),
            WalkEvent::Entry(entry) => match FileItem::new(entry, 0) {
                Ok(item) => {
                    self.options.progress.files_total.fetch_add(1, Relaxed);
                    self.options.progress.bytes_total.fetch_add(item.content.data_bytes(), Relaxed);
                    self.add_file(item);
                }
                Err(entry) => match entry.what {
                    EntryContent::Stream(file) => {
                        self.options.progress.files_total.fetch_add(1, Relaxed);
                        self.tasks.push_back(UploadTask::Stream(entry, file));
                    }
                    _ => self.add_plain(*entry),
                },
            },
        }
    }

    fn add_plain(&mut self, mut entry: SourceEntry) {
        if let (NewKind::Directory, Some(slot)) = (&entry.inode.kind, entry.slot) {
            if self.existing_target != Some(InodeId::ROOT) && entry.inode.mtime.is_some() {
                self.directories.push((entry.path.clone(), slot, only_mtime(&entry.inode)));
            }
            if let Some(ino) = self.existing_target.take() {
                self.report.directories += 1;
                let waited = self.ops.resolve_slot(slot, ino);
                assert!(waited.is_empty(), "nothing waits for the first directory");
                return;
            }
        }
        match std::mem::replace(&mut entry.what, EntryContent::Plain) {
            EntryContent::LinkTo(of) => {
                let what = OpKind::Link { of, parent: entry.parent, name: entry.name };
                self.submit(PendingOp::new(entry.path, what, entry.slot));
            }
            EntryContent::Memory(data) if data.is_empty() => self.create_dense(entry, WrittenContent::default()),
            EntryContent::Memory(data) => {
                let (len, file) = (data.len() as u32, (Box::new(entry), ContentPart::at(0, data)));
                self.tasks.extend(self.memory_packer.push(file, len).map(UploadTask::PackMemory));
            }
            EntryContent::Stored(written) => {
                self.uncommitted_bytes += written.data_bytes();
                self.create_dense(entry, *written);
            }
            EntryContent::Lazy(object) => self.create_lazy(entry, object),
            EntryContent::Shared(content) => self.create_shared(entry, *content),
            _ => self.create(entry, None),
        }
    }

    fn add_file(&mut self, item: FileItem) {
        let bytes = item.content.data_bytes();
        if bytes == 0 {
            self.create_file(item, WrittenContent::default());
        } else if bytes <= PACK_BYTES_MAX && item.content.data.len() <= PACKED_PIECES_MAX {
            self.tasks.extend(self.packer.push(item, bytes as u32).map(UploadTask::Pack));
        } else {
            self.large_seen += 1;
            let cutter = StripeSplitter::new(item.content.data.clone(), content_bytes_per_stripe(self.profile));
            let (item, written) = (Arc::new(item), WrittenContent::default());
            let large = LargeUpload { item, all_cut: false, in_flight: 0, written, bad: None };
            self.large.insert(self.large_seen, large);
            self.cutting.push_back((self.large_seen, cutter));
        }
    }

    fn create_file(&mut self, item: FileItem, written: WrittenContent) {
        let content = written.into_file(item.content.stamp.size, item.entry.inode.mtime);
        self.create(*item.entry, Some(content));
    }

    /// Creates a file without holes.
    fn create_dense(&mut self, entry: SourceEntry, written: WrittenContent) {
        let (size, mtime) = (written.data_bytes(), entry.inode.mtime);
        self.create(entry, Some(written.into_file(size, mtime)));
    }

    /// Creates a file with the extents of another one.
    fn create_shared(&mut self, entry: SourceEntry, SharedContent { ino, size, stored }: SharedContent) {
        self.options.progress.files_total.fetch_add(1, Relaxed);
        self.options.progress.bytes_total.fetch_add(size, Relaxed);
        let content = stored.map(|stored| stored.into_file(size, entry.inode.mtime));
        let is_located = content.is_some();
        let source = CopySource { ino, refusals: 0, is_linked: entry.linked.is_some() };
        let entry = SourceEntry { needs_new_inode: entry.needs_new_inode || source.is_linked, ..entry };
        let op = PendingOp { source: Some(source), ..self.creation(entry, content) };
        if is_located {
            self.submit(op);
        } else {
            self.unlocated_bytes += size;
            self.locate(ino, op);
        }
    }

    /// Lets a copy wait for the present extents of its source.
    fn locate(&mut self, source: InodeId, op: PendingOp) {
        self.unlocated.push((source, op));
        if self.unlocated.len() >= LOCATED_FILES_MAX || self.unlocated_bytes >= LOCATED_BYTES_MAX {
            self.flush_unlocated();
        }
    }

    fn create(&mut self, entry: SourceEntry, content: Option<ContentChange>) {
        let op = self.creation(entry, content);
        self.submit(op);
    }

    fn creation(&mut self, entry: SourceEntry, content: Option<ContentChange>) -> PendingOp {
        let SourceEntry { path, parent, name, slot, mut inode, xattrs, needs_new_inode, .. } = entry;
        if !matches!(inode.kind, NewKind::Symlink(_)) {
            let mask = self.options.mode_mask(self.client.umask());
            inode.mode = self.report.copied_mode(inode.mode, mask);
        }
        let if_exists = match inode.kind {
            NewKind::File if self.existing_permissions == ExistingPermissions::Ignore && !needs_new_inode => {
                IfExists::Replace
            }
            NewKind::Directory => IfExists::Keep,
            // A replaced file passes its permissions on to the new one. They are looked up only if a file exists.
            _ => IfExists::Fail,
        };
        let what = OpKind::Create { parent, name, inode, if_exists, content };
        PendingOp { path, what, slot, xattrs, source: None }
    }

    /// The mode of the entry is final, and its last attribute is set together with the content.
    fn create_lazy(&mut self, entry: SourceEntry, object: Box<OriginObject>) {
        let SourceEntry { path, parent, name, slot, inode, mut xattrs, needs_new_inode, .. } = entry;
        let if_exists = if needs_new_inode { IfExists::Fail } else { IfExists::Replace };
        let what = OpKind::CreateLazy { parent, name, inode, if_exists, object, xattr: xattrs.pop() };
        self.submit(PendingOp { path, what, slot, xattrs, source: None });
    }

    fn submit(&mut self, op: PendingOp) {
        let failed = self.ops.submit(op);
        self.report_failed(failed);
    }

    fn report_failed(&mut self, failed: Vec<(PendingOp, Error)>) {
        self.report.failed.extend(failed.into_iter().map(|(op, error)| (op.path, error)));
    }

    fn skip(&mut self, entry: SourceEntry, error: Error) {
        self.give_up(entry.path, entry.slot, error);
    }

    /// Reports a failure, and those of the operations that wait for the slot.
    fn give_up(&mut self, path: PathBuf, slot: Option<Slot>, error: Error) {
        if let Some(slot) = slot {
            let failed = self.ops.fail_slot(slot, error.kind());
            self.report_failed(failed);
        }
        self.report.failed.push((path, error));
    }

    /// Starts uploads up to the limit. Returns whether any is running.
    fn start_work(&mut self) -> bool {
        while self.work.len() < stripes_in_flight(self.client, self.profile) {
            let Some(task) = self.tasks.pop_front().or_else(|| self.next_part()) else { break };
            self.work.spawn(work(self.client.clone(), self.profile, self.source.clone(), task));
        }
        !self.work.is_empty()
    }

    /// The next stripe of the first large file in the queue.
    fn next_part(&mut self) -> Option<UploadTask> {
        while let Some((file, cutter)) = self.cutting.front_mut() {
            let (file, Some(large)) = (*file, self.large.get_mut(file)) else {
                self.cutting.pop_front();
                continue;
            };
            let ranges = if large.bad.is_none() { cutter.next() } else { None };
            if let Some(ranges) = ranges {
                large.in_flight += 1;
                return Some(UploadTask::Part { file, item: Arc::clone(&large.item), ranges });
            }
            large.all_cut = true;
            self.cutting.pop_front();
            if let Some(again) = self.finish_large(file) {
                return Some(again);
            }
        }
        None
    }

    /// Commits a large file when all its stripes are stored. Returns a unit if the file must be read again.
    fn finish_large(&mut self, file: u64) -> Option<UploadTask> {
        if !self.large.get(&file).is_some_and(|large| large.all_cut && large.in_flight == 0) {
            return None;
        }
        let large = self.large.remove(&file)?;
        let item = Arc::into_inner(large.item);
        let item = item.unwrap_or_else(|| unreachable!("every stripe's task has ended and let go of its file"));
        if let Some(error) = large.bad {
            return Some(UploadTask::Again(Box::new(item), error));
        }
        self.create_file(item, large.written);
        None
    }

    fn finish_task(&mut self, done: UploadResult) {
        match done {
            UploadResult::Pack(read, stripe) => self.finish_pack(read, stripe),
            UploadResult::PackMemory(files) => {
                for (entry, written) in files {
                    self.count_sent(written.data_bytes());
                    self.create_dense(*entry, written);
                }
            }
            UploadResult::Part { file, stored } => {
                if let Some(large) = self.large.get_mut(&file) {
                    large.in_flight -= 1;
                    match stored {
                        Ok(written) => {
                            self.options.progress.bytes.fetch_add(written.data_bytes(), Relaxed);
                            self.uncommitted_bytes += written.data_bytes();
                            large.written.extend(written);
                        }
                        Err(error) => large.bad = Some(error),
                    }
                }
                let again = self.finish_large(file);
                self.tasks.extend(again);
            }
            UploadResult::Again(Ok(item)) => self.add_file(item),
            UploadResult::Again(Err(given_up)) => self.skip(*given_up.entry, given_up.error),
            UploadResult::Stream(entry, Ok(written)) => {
                self.options.progress.bytes_total.fetch_add(written.data_bytes(), Relaxed);
                self.count_sent(written.data_bytes());
                self.create_dense(*entry, written);
            }
            UploadResult::Stream(entry, Err(error)) => self.skip(*entry, error),
            UploadResult::Located(copies) => {
                for (mut op, version) in copies {
                    match version.and_then(|version| op.share(&version)) {
                        Ok(()) => self.submit(op),
                        Err(error) => self.give_up(op.path, op.slot, error),
                    }
                }
            }
        }
    }

    fn finish_pack(&mut self, read: PackedData, stripe: Option<Stripe>) {
        for (item, at) in read.whole {
            let Some(stripe) = &stripe else { unreachable!("a stripe with whole files in it was written") };
            self.count_sent(item.content.data_bytes());
            let written = WrittenContent::in_stripe(stripe.clone(), at, item.content.data.iter().cloned());
            self.create_file(item, written);
        }
        self.tasks.extend(read.bad.into_iter().map(|(item, error)| UploadTask::Again(Box::new(item), error)));
    }

    /// Sends the batches that are ready. Returns whether any is in flight.
    fn start_commits(&mut self) -> bool {
        while let Some(batch) = self.ops.take(self.commits.len()) {
            let ops = batch.iter().map(|op| self.ops.to_meta(op)).collect();
            let namespace = self.client.namespace().clone();
            self.commits.spawn(async move { (batch, namespace.batch(ops).await) });
        }
        !self.commits.is_empty()
    }

    fn process_replies(&mut self, replies: BatchReply) -> Result<()> {
        let taken = self.count_replies(replies)?;
        if !taken.is_empty() {
            let ops = taken.iter().map(|op| (self.ops.to_meta(op), op.source)).collect();
            let (namespace, permissions) = (self.client.namespace().clone(), self.existing_permissions);
            self.commits.spawn(async move {
                let replaced = replace_except_sources(&namespace, ops, permissions).await;
                (taken, replaced.map(|all| all.into_iter().map(|attr| attr.map(OpReply::Attr)).collect()))
            });
        }
        Ok(())
    }

    /// Counts all replies, also those behind an error of the cluster. Returns the operations whose name is taken.
    fn count_replies(&mut self, (batch, replies): BatchReply) -> Result<Vec<PendingOp>> {
        let (mut taken, mut stop) = (Vec::new(), None);
        for (op, reply) in batch.into_iter().zip(replies?) {
            let outcomes = self.ops.process_reply(op, reply).unwrap_or_else(|error| {
                stop.get_or_insert(error);
                Vec::new()
            });
            for outcome in outcomes {
                match outcome {
                    OpOutcome::Done(op) => self.count(&op),
                    OpOutcome::Failed(op, error) => self.report.failed.push((op.path, error)),
                    OpOutcome::Taken(op) => taken.push(op),
                    OpOutcome::Outdated(source, op) => self.locate(source, op),
                }
            }
        }
        stop.map_or(Ok(taken), Err)
    }

    fn count_sent(&mut self, bytes: u64) {
        self.options.progress.bytes.fetch_add(bytes, Relaxed);
        self.uncommitted_bytes += bytes;
    }

    fn count(&mut self, op: &PendingOp) {
        match &op.what {
            OpKind::Create { content: Some(content), .. } => {
                self.report.files += 1;
                self.report.bytes += content.size_min;
                self.options.progress.files.fetch_add(1, Relaxed);
                if op.source.is_some() {
                    self.options.progress.bytes.fetch_add(content.size_min, Relaxed);
                } else {
                    let bytes = content.extents.iter().map(|extent| u64::from(extent.len)).sum();
                    self.uncommitted_bytes = self.uncommitted_bytes.saturating_sub(bytes);
                }
            }
            OpKind::CreateLazy { object, .. } => {
                self.report.files += 1;
                self.report.bytes += object.size;
                self.options.progress.files.fetch_add(1, Relaxed);
                self.options.progress.bytes.fetch_add(object.size, Relaxed);
            }
            OpKind::Create { inode, .. } if inode.kind == NewKind::Directory => self.report.directories += 1,
            OpKind::Create { .. } | OpKind::Link { .. } => self.report.others += 1,
            OpKind::Xattr { .. } | OpKind::SetAttr { .. } => {}
        }
    }
}

/// [`replace_entries`], but a copy leaves another name of its source alone. It would undo what was written since.
async fn replace_except_sources(
    namespace: &Namespace,
    ops: Vec<(MetaOp, Option<CopySource>)>,
    permissions: ExistingPermissions,
) -> Result<Vec<Result<Attr>>> {
    let (mut replacing, mut settled) = (Vec::new(), Vec::new());
    for (op, source) in ops {
        let same = match (&op, source.filter(|source| source.is_linked)) {
            (MetaOp::Create { parent, name, .. }, Some(source)) => {
                namespace.lookup(*parent, name.clone()).await.if_found()?.filter(|there| there.ino == source.ino)
            }
            _ => None,
        };
        replacing.extend(same.is_none().then_some(op));
        settled.push(same.map(Ok));
    }
    let mut replaced = replace_entries(namespace, replacing, permissions).await?.into_iter();
    Ok(settled.into_iter().filter_map(|settled| settled.or_else(|| replaced.next())).collect())
}

/// Reads and writes one stripe. Errors of the cluster are returned as `Err`, errors of files inside the result.
async fn work(
    client: Client,
    profile: Profile,
    source: Option<Arc<SourceTree>>,
    task: UploadTask,
) -> Result<UploadResult> {
    match task {
        UploadTask::Pack(packed) => {
            let mut read = blocking(move || read_pack(packed)).await?;
            if read.whole.is_empty() {
                return Ok(UploadResult::Pack(read, None));
            }
            let stripe = client.stripes().write(read.shape, std::mem::take(&mut read.data)).await?;
            Ok(UploadResult::Pack(read, Some(stripe)))
        }
        UploadTask::PackMemory(packed) => Ok(UploadResult::PackMemory(write_parts(client.stripes(), packed).await?)),
        UploadTask::Part { file, item, ranges } => {
            let read = blocking(move || read_part(&item, &ranges).map(|data| ContentPart { ranges, data })).await?;
            let stored = match read {
                Ok(part) => Ok(write_part(client.stripes(), profile, part).await?),
                Err(error) => Err(error),
            };
            Ok(UploadResult::Part { file, stored })
        }
        UploadTask::Again(item, error) => {
            let Some(source) = source else { unreachable!("only local files are read again") };
            Ok(UploadResult::Again(blocking(move || retry_file(*item, error, &source)).await?))
        }
        UploadTask::Stream(entry, file) => {
            let (opened, entry) = blocking(move || (open_stream(&entry.path, file), entry)).await?;
            let content = match opened {
                Ok(file) => store(&client, profile, tokio::fs::File::from_std(file)).await?,
                Err(error) => Err(error),
            };
            Ok(UploadResult::Stream(entry, content))
        }
        UploadTask::Locate(copies) => {
            let (sources, ops): (Vec<InodeId>, Vec<PendingOp>) = copies.into_iter().unzip();
            let versions = client.stored_versions(&sources).await;
            let mut located = Vec::with_capacity(ops.len());
            for (op, version) in ops.into_iter().zip(versions) {
                match version {
                    Err(error) if is_of_the_cluster(error.kind()) => return Err(error.context(op.path.display())),
                    version => located.push((op, version)),
                }
            }
            Ok(UploadResult::Located(located))
        }
    }
}

/// Opens a file that is read until its end.
fn open_stream(path: &Path, found: FileId) -> Result<std::fs::File> {
    let file = open_source(rustix::fs::CWD, path, path)?;
    if FileId::of(&file).io(|| format!("look at {}", path.display()))? == found {
        return Ok(file);
    }
    Err(Error::new(ErrorKind::Conflict, "the file was replaced by another one during the copy"))
}
