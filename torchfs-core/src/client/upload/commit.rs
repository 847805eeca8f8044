//! Commits uploads: small ones share stripes, and new names share requests to metadata.

use super::{ExistingFile, Upload, UploadOptions, name_taken, split_path};
use crate::client::bulk::{EntryCreation, NameOccupant, create_entries};
use crate::client::paths::is_directory;
use crate::client::writing::small_writes::{SmallContent, write_group};
use crate::client::{Client, LinkHandling, PublishCondition, PublishOptions, ReceiptState};
use crate::error::{Context, Error, ErrorKind, Result};
use crate::ids::{FileKey, InodeId};
use crate::layout::Profile;
use crate::namespace::shown;
use crate::stripe::content_bytes_per_stripe;
use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use futures::{FutureExt, StreamExt, stream};
use rustc_hash::{FxHashMap, FxHashSet};
use torchfs_protocol::meta::publish::{
    ExpectedEntry, FilePublication, PublicationReceipt, PublishOp, PublishedContent,
};
use torchfs_protocol::meta::{Attr, ContentChange, FileKind, IfExists, MetaOp, Name, NewInode, NewKind};
use torchfs_protocol::settings::BATCH_OPS_MAX;
use torchfs_protocol::waits::WaitCause;

/// Most files that are stored and then committed together.
const GROUP_FILES_MAX: usize = 4 * BATCH_OPS_MAX;

/// Groups that are stored at a time.
const GROUPS_AT_A_TIME: usize = 3;

/// Concurrent metadata requests for directories and for existing files.
const REQUESTS_AT_A_TIME: usize = 128;

/// How often a commit is repeated while other clients change the file.
const COMMIT_ATTEMPTS: usize = 64;

/// An upload whose content is stored, with its directory and name.
type StoredUpload = (Upload, InodeId, Name);

impl Client {
    /// Creates many files, or atomically replaces their content. Small files share stripes and requests, as in
    /// `torchfs put -r`. Each file succeeds or fails by itself. If a path occurs twice, the later content is written last.
    pub async fn write_files(&self, files: Vec<(Vec<u8>, Bytes)>, options: UploadOptions) -> Vec<Result<Attr>> {
        let directories = self.find_directories(files.iter().map(|(path, _)| (&path[..], options)).collect()).await;
        let mut uploads = Vec::with_capacity(files.len());
        for ((path, data), directory) in files.into_iter().zip(directories) {
            let begin = async {
                let (parent, profile, name) = directory?;
                let mut upload = Upload::new(self, path, options, profile);
                upload.write(data).await?;
                Ok((upload, parent, name))
            };
            uploads.push(begin.await);
        }
        self.commit_in_groups(uploads).await
    }

    /// Commits uploads of this client, like [`Client::write_files`].
    pub async fn commit_uploads(&self, mut uploads: Vec<Upload>) -> Vec<Result<Attr>> {
        let guards: Vec<_> = uploads.iter_mut().map(|upload| std::mem::take(&mut upload.guard)).collect();
        let paths = uploads.iter().map(|upload| (&upload.path[..], upload.options)).collect();
        let directories = self.find_directories(paths).await;
        let locate = |(upload, directory): (Upload, Result<(InodeId, Profile, Name)>)| {
            directory.map(|(parent, _, name)| (upload, parent, name))
        };
        let results = self.commit_in_groups(uploads.into_iter().zip(directories).map(locate).collect()).await;
        guards.into_iter().for_each(|mut guard| guard.disarm());
        results
    }

    /// The directory of each path with its erasure code, and the name in it.
    fn find_directories<'a>(
        &'a self,
        paths: Vec<(&'a [u8], UploadOptions)>,
    ) -> BoxFuture<'a, Vec<Result<(InodeId, Profile, Name)>>> {
        Box::pin(async move {
            let mut distinct = FxHashSet::default();
            for (path, options) in &paths {
                distinct.extend(split_path(path).map(|(directory, _)| (directory, options.makes_parents)));
            }
            let find =
                |(path, is_made)| async move { ((path, is_made), self.find_directory(path, is_made).await) }.boxed();
            let finding: Vec<_> = distinct.into_iter().map(find).collect();
            let found: FxHashMap<_, _> = stream::iter(finding).buffer_unordered(REQUESTS_AT_A_TIME).collect().await;
            let locate = |path, options: UploadOptions| {
                let (directory, name) = split_path(path)?;
                let (parent, profile) = found[&(directory, options.makes_parents)].clone()?;
                Ok((parent, profile, Name::new(name)?))
            };
            paths.into_iter().map(|(path, options)| Context::context(locate(path, options), || shown(path))).collect()
        })
    }

    async fn find_directory(&self, path: &[u8], is_made: bool) -> Result<(InodeId, Profile)> {
        let found = if is_made { self.mkdir_all(path).await } else { self.stat(path).await };
        let not_directory = || Error::new(ErrorKind::NotDirectory, "a parent is not a directory");
        match found {
            Ok(attr) if attr.kind == FileKind::Directory => Ok((attr.ino, self.namespace().profile(attr.ino).await?.0)),
            Err(error) if error.kind() != ErrorKind::Exists => Err(error),
            _ => Err(not_directory()),
        }
    }

    fn commit_in_groups(&self, uploads: Vec<Result<StoredUpload>>) -> BoxFuture<'_, Vec<Result<Attr>>> {
        self.home().each(uploads.len(), async move {
            // Many files share their stripes and requests anyway.
            if let [Ok((upload, parent, name))] = &uploads[..]
                && upload.is_small()
                && upload.check().is_ok()
                && let Some(attr) = self.queue_file((*parent, name.clone()), upload.new_inode(), &upload.buffered).await
            {
                return vec![Ok(attr)];
            }
            let mut results = Vec::with_capacity(uploads.len());
            let storing: Vec<_> = group(uploads).into_iter().map(|group| self.store_group(group).boxed()).collect();
            let (sender, mut stored) = tokio::sync::mpsc::channel(1);
            let store = async move {
                let mut storing = stream::iter(storing).buffered(GROUPS_AT_A_TIME);
                while let Some(group) = storing.next().await {
                    sender.send(group).await.ok();
                }
            };
            let commit = async {
                while let Some(group) = stored.recv().await {
                    results.extend(self.commit_group(group).await);
                }
            };
            tokio::join!(store, commit);
            results
        })
    }

    /// Stores what the uploads have buffered.
    async fn store_group(&self, mut group: Vec<Result<StoredUpload>>) -> Vec<Result<StoredUpload>> {
        Box::pin(self.separate_group(&mut group)).await;
        let (mut small, mut large, mut contents) = (Vec::new(), Vec::new(), Vec::new());
        for (upload, parent, _) in group.iter_mut().flatten() {
            if upload.is_small() && upload.buffered_bytes > 0 {
                contents.push(SmallContent {
                    profile: upload.profile,
                    data: upload.joined_buffer(),
                    destination: *parent,
                });
                upload.buffered.clear();
                small.push(upload);
            } else {
                large.push(upload);
            }
        }
        let write = || async {
            let places = match &contents[..] {
                // It may share a stripe with the files of other callers.
                [only] => vec![self.inner.writing.small.write(only.clone()).await],
                _ => write_group(&self.stripes().with_new_owner(), contents.clone()).await,
            };
            places.into_iter().collect::<Result<Vec<_>>>()
        };
        let packing = self.inner.retry_timeout.repeat(WaitCause::Storage, write);
        // An upload remembers its failure.
        let (places, _) = tokio::join!(packing, join_all(large.into_iter().map(Upload::flush)));
        match places {
            Ok(places) => small.into_iter().zip(places).for_each(|(upload, place)| {
                upload.shared_stripe = Some(place.owner.clone());
                upload.sender.written = place.written(upload.buffered_bytes as usize);
            }),
            Err(error) => small.into_iter().for_each(|upload| upload.failure = Some(error.clone())),
        }
        group.into_iter().map(|stored| stored.and_then(|stored| stored.0.check().map(|()| stored))).collect()
    }

    /// Copies remember a failure, and the owner of the stripes that they now share.
    async fn separate_group(&self, group: &mut [Result<StoredUpload>]) {
        let mut copies = Vec::new();
        for (upload, parent, _) in group.iter_mut().flatten() {
            copies.extend(upload.copy_into(*parent));
        }
        if copies.is_empty() {
            return;
        }
        let writer = self.for_upload();
        let separated = writer.separate_copies(copies).await;
        for (upload, ..) in group.iter_mut().flatten().filter(|(upload, ..)| !upload.sources.is_empty()) {
            upload.shared_stripe = Some(writer.stripes().clone());
            upload.failure = upload.failure.take().or(separated.clone().err());
        }
    }

    /// Creates the files in batches. Those whose names are taken need a request each.
    async fn commit_group(&self, group: Vec<Result<StoredUpload>>) -> Vec<Result<Attr>> {
        let new = group.iter().flatten().filter(|(upload, ..)| !upload.has_existed);
        let new: Vec<_> = new.map(|(upload, parent, name)| upload.creation(*parent, name.clone())).collect();
        let created = join_all(new.chunks(BATCH_OPS_MAX).map(|entries| self.create_all(entries))).await;
        let (mut created, mut finishing) = (created.into_iter().flatten(), Vec::new());
        for stored in group {
            let is_sent = stored.as_ref().is_ok_and(|(upload, ..)| !upload.has_existed);
            let created = is_sent.then(|| created.next()).flatten().unwrap_or_else(|| Err(name_taken()));
            finishing.push(async move { stored?.0.finish(created).await }.boxed());
        }
        stream::iter(finishing).buffered(REQUESTS_AT_A_TIME).collect().await
    }

    async fn create_all(&self, entries: &[EntryCreation]) -> Vec<Result<Attr>> {
        // It may share a request with the files of other callers.
        if let [only] = entries {
            return vec![self.namespace().publish(only.op.clone()).await];
        }
        create_entries(self.namespace(), entries).await.unwrap_or_else(|error| vec![Err(error); entries.len()])
    }
}

/// Cuts uploads into groups that fill about one stripe. No group has a name twice.
fn group(uploads: Vec<Result<StoredUpload>>) -> Vec<Vec<Result<StoredUpload>>> {
    let (mut groups, mut group, mut names, mut bytes) = (Vec::new(), Vec::new(), FxHashSet::default(), 0);
    for stored in uploads {
        if let Ok((upload, parent, name)) = &stored {
            // Packing leaves gaps at the ends of shards.
            let is_full = bytes + upload.buffered_bytes > content_bytes_per_stripe(upload.profile) / 16 * 15;
            if is_full || group.len() >= GROUP_FILES_MAX || names.contains(&(*parent, name.clone())) {
                groups.push(std::mem::take(&mut group));
                names.clear();
                bytes = 0;
            }
            names.insert((*parent, name.clone()));
            bytes += upload.buffered_bytes;
        }
        group.push(stored);
    }
    groups.push(group);
    groups
}

impl Upload {
    /// Makes the content durable and visible under its path, as one new version.
    ///
    /// # Errors
    /// As [`Client::upload`] and [`Upload::write`]. The file is then unchanged, unless the error is `Timeout`.
    pub async fn commit(self) -> Result<Attr> {
        self.client.clone().commit_uploads(vec![self]).await.remove(0)
    }

    /// [`Upload::commit`] with a condition and attributes, under a path that need not be that of the beginning. It makes no
    /// directory and is never queued. After a refusal, the caller may call it again.
    ///
    /// ```
    /// use torchfs_core::{ErrorKind, FileKey, PublishCondition, PublishOptions, UploadOptions};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> torchfs_core::Result<()> {
    /// # let client = torchfs_core::Client::in_memory().await?;
    /// let seen = client.write_file("/latest", "step 1").await?;
    /// let mut upload = client.upload("/latest", UploadOptions::default()).await?;
    /// upload.write("step 2".into()).await?;
    /// let mut options = PublishOptions::default();
    /// options.condition = PublishCondition::Unchanged(FileKey { ino: seen.ino, version: seen.version });
    /// upload.publish(b"/latest", options.clone()).await?;
    /// assert_eq!(upload.publish(b"/latest", options).await.unwrap_err().kind(), ErrorKind::Exists);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Upload::commit`]. `Exists` if the condition does not hold or the receipt is not open, but `NotFound` if the
    /// expected file is gone. `InvalidInput` for an [append](ExistingFile::Append).
    pub fn publish<'a>(&'a mut self, path: &'a [u8], options: PublishOptions) -> BoxFuture<'a, Result<Attr>> {
        self.client.home().clone().boxed(async move {
            let published = self.store_and_publish(path, options).await;
            self.guard.disarm();
            published
        })
    }

    fn store_and_publish<'a>(&'a mut self, path: &'a [u8], options: PublishOptions) -> BoxFuture<'a, Result<Attr>> {
        Box::pin(async move {
            if self.options.existing == ExistingFile::Append {
                return Err(Error::new(ErrorKind::InvalidInput, "an append is committed, not published"));
            }
            (self.path, self.publication) = (path.to_vec(), options);
            self.check()?;
            // Without its directory, it gets a stripe of its own, and the commit reports or creates what is missing.
            if self.is_small()
                && self.buffered_bytes > 0
                && let Ok((directory, _)) = split_path(path)
                && let Ok(parent) = self.client.stat(directory).await
            {
                let inner = &self.client.inner;
                let content =
                    SmallContent { profile: self.profile, data: self.joined_buffer(), destination: parent.ino };
                let write = || inner.writing.small.write(content.clone());
                let place = inner.retry_timeout.repeat(WaitCause::Storage, write).await.context(|| shown(path))?;
                self.shared_stripe = Some(place.owner.clone());
                self.sender.written = place.written(content.data.len());
                (self.buffered, self.buffered_bytes) = (Vec::new(), 0);
            }
            if !self.sources.is_empty() {
                let client = self.client.clone();
                let parent = client.stat(split_path(path)?.0).await.context(|| shown(path))?;
                let copies = Vec::from_iter(self.copy_into(parent.ino));
                client.separate_copies(copies).await.context(|| shown(path))?;
            }
            self.flush().await?;
            let committed = self.change_existing().await;
            self.repeat_outdated_copy(committed).await
        })
    }

    fn joined_buffer(&self) -> Bytes {
        match &self.buffered[..] {
            [only] => only.clone(),
            pieces => pieces.concat().into(),
        }
    }

    /// Returns the new file, or changes the one that has its name.
    async fn finish(mut self, created: Result<Attr>) -> Result<Attr> {
        let is_taken = created.as_ref().is_err_and(|error| error.kind() == ErrorKind::Exists);
        let may_change = is_taken && self.options.existing != ExistingFile::Refuse;
        let committed = if may_change { self.change_existing().await } else { created };
        self.repeat_outdated_copy(committed).await
    }

    async fn repeat_outdated_copy(&mut self, mut committed: Result<Attr>) -> Result<Attr> {
        if committed.as_ref().is_err_and(|error| error.kind() == ErrorKind::Stale) && !self.sources.is_empty() {
            committed = Box::pin(self.commit_outdated_copy()).await;
        }
        committed.inspect(|_| self.client.note_created(&self.path)).context(|| shown(&self.path))
    }

    pub(super) fn change_existing(&self) -> BoxFuture<'_, Result<Attr>> {
        Box::pin(async move {
            let changed = commit_at_path(self).await?;
            Ok(self.merge_appends(changed).await)
        })
    }

    /// The change that writes the content from this offset of the file on. A copy may end with a hole.
    fn change(&self, start: u64) -> ContentChange {
        let size_min = self.sources.last().map_or(0, |last| start + last.target().end);
        ContentChange { size_min, ..self.sender.written.clone().into_change(start) }
    }

    fn new_inode(&self) -> NewInode {
        NewInode { mode: self.options.mode & !self.client.umask() & 0o7777, ..self.client.new_inode(NewKind::File) }
    }

    fn creation(&self, parent: InodeId, name: Name) -> EntryCreation {
        let op = self.operation((parent, name), self.new_inode(), ExpectedEntry::Nothing);
        EntryCreation { op, occupant: NameOccupant::Nothing }
    }

    /// The operation that gives a name this content.
    fn operation(&self, (parent, name): (InodeId, Name), inode: NewInode, expected: ExpectedEntry) -> MetaOp {
        let PublishOptions { attributes, receipt, .. } = self.publication.clone();
        let attributes = [self.copied_attributes.clone(), attributes].concat();
        if expected == ExpectedEntry::Nothing && attributes.is_empty() && receipt.is_none() {
            return MetaOp::Create { parent, name, inode, if_exists: IfExists::Fail, content: Some(self.change(0)) };
        }
        let (content, breaks_links) =
            (PublishedContent::Stored(self.change(0)), self.options.links == LinkHandling::Replace);
        let receipt = receipt.map(|(directory, label)| PublicationReceipt { directory, label });
        let file = FilePublication { parent, name, inode, content, attributes, expected, breaks_links, receipt };
        PublishOp::File(Box::new(file)).into()
    }

    /// Checks the condition. Returns what metadata must find in place of `found`.
    async fn expectation(&self, found: Option<&Attr>) -> Result<ExpectedEntry> {
        let expected = match self.publication.condition {
            PublishCondition::Unchanged(FileKey { ino, version }) => ExpectedEntry::Version(ino, version),
            PublishCondition::Always if found.is_some() && self.options.existing != ExistingFile::Refuse => {
                ExpectedEntry::Anything
            }
            _ => ExpectedEntry::Nothing,
        };
        match found {
            // The condition is about the file that a reader of the path gets.
            Some(link) if link.kind == FileKind::Symlink && expected != ExpectedEntry::Anything => {
                expected.check(self.client.namespace().resolve(&self.path).await?.attr.as_ref())?;
                Ok(ExpectedEntry::Version(link.ino, link.version))
            }
            _ => expected.check(found).map(|()| expected),
        }
    }
}

/// Creates the file of an upload, or changes the content of the one that is there. That file keeps the owner and
/// permissions that it has now, however long the content took to write.
/// Fails with `IsDirectory` or `Exists` if something else has the name.
async fn commit_at_path(upload: &Upload) -> Result<Attr> {
    let (namespace, inode, existing) = (upload.client.namespace(), upload.new_inode(), upload.options.existing);
    for _ in 0..COMMIT_ATTEMPTS {
        let resolved = upload.client.resolve_target(&upload.path, upload.options).await?;
        let (location, found) = ((resolved.parent, resolved.name.ok_or_else(is_directory)?), resolved.attr.as_ref());
        match found.map(|attr| attr.kind) {
            None | Some(FileKind::File | FileKind::Symlink) => {}
            Some(FileKind::Directory) => return Err(is_directory()),
            Some(_) => return Err(name_taken()),
        }
        let expected = upload.expectation(found).await?;
        let op = match found.filter(|attr| attr.kind == FileKind::File) {
            Some(attr) if existing == ExistingFile::Append => {
                MetaOp::CommitIfVersion { ino: attr.ino, version: attr.version, change: upload.change(attr.size) }
            }
            Some(attr) => upload.operation(location, inode.clone().with_permissions_of(attr), expected),
            None => upload.operation(location, inode.clone(), expected),
        };
        let is_conditional = matches!(op, MetaOp::CommitIfVersion { .. });
        match namespace.publish(op).await {
            // For the others, `Stale` says that the stripes are gone.
            Err(error) if error.kind() == ErrorKind::Stale && is_conditional => {}
            Err(error) if error.kind() == ErrorKind::Exists => {
                if let Some((directory, _)) = upload.publication.receipt
                    && upload.client.receipt(directory).await? != ReceiptState::Open
                {
                    return Err(Error::new(ErrorKind::Exists, "this publication has happened before, or is cancelled"));
                }
            }
            changed => return changed,
        }
    }
    Err(Error::new(ErrorKind::Conflict, "other clients keep changing the file"))
}
