//! [`SnapshotDigest`]: the BLAKE3 hash of the manifest of a snapshot.
//!
//! Metadata keeps the hash of each frozen file, and snapshots share unchanged files. So each file is read only once.

use super::sorted_walk::{SortedEntry, SortedWalk};
use crate::AsPath;
use crate::client::Client;
use crate::error::{Context, Error, ErrorKind, Result};
use crate::ids::InodeId;
use crate::messages::hinted;
use crate::namespace::TreeRoot;
use crate::namespace::shown;
use crate::remote_path::RemotePath;
use blake3::{Hash, Hasher};
use bytes::Bytes;
use futures::future::{BoxFuture, try_join};
use std::collections::{HashMap, HashSet, VecDeque};
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use tokio_util::task::AbortOnDropHandle;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::meta::{ContentHash, FeatureOp, FileKind, SnapshotOp};
use torchfs_protocol::text::{printable, shell_quoted_bytes};
use torchfs_protocol::waits::WaitCause;

/// Most bytes that are read together: one full shard.
const GROUP_BYTES_MAX: u64 = 4 << 20;

/// Most files that are read together.
const GROUP_FILES_MAX: usize = 256;

/// Identifies the content of a snapshot, or of a directory in one. It is displayed as 64 hexadecimal digits.
///
/// It is the BLAKE3 hash of a *manifest*. That has one record for each entry below the directory, sorted by the bytes of
/// the paths. A record is `KIND HASH PATH`, with single spaces between them and a NUL at the end:
///
/// - `KIND` is the letter of `find -printf %y`: `f`, `d`, `l`, `p`, `s`, `c` or `b`.
/// - `HASH` is the BLAKE3 hash, in lower-case hexadecimal, of the bytes of a file or of the target of a link. All other
///   entries have the hash of no bytes.
/// - `PATH` leads from the directory to the entry, like `train/0.png`.
///
/// So it does not depend on owners, permissions, times, the cluster, or the way in which files are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SnapshotDigest {
    /// The hash of the manifest.
    pub digest: [u8; 32],
    /// The entries that are not directories.
    pub files: u64,
    /// The files that this call has read. Empty ones need no read.
    pub files_read: u64,
    /// Their sizes.
    pub bytes_read: u64,
}

impl fmt::Display for SnapshotDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(Hash::from_bytes(self.digest).to_hex().as_str())
    }
}

/// Settings of [`Client::snapshot_digest_with`].
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct DigestOptions {
    /// Reads all files again, and fails with `Corrupt` if a stored hash differs. Otherwise the hashes that other clients
    /// have stored are trusted.
    pub verifies: bool,
    /// Walks the tree even if its digest is stored, so that the caller gets the manifest.
    pub wants_manifest: bool,
}

impl Client {
    /// The digest of a snapshot, or of a directory in one. Only the files whose hashes no client has stored are read, past
    /// the cache. The call stores their hashes and the digest of a whole snapshot, if this client may.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, `InvalidInput` for a directory that is in no snapshot, and the errors of reads.
    /// `Corrupt` if a hash differs from a stored one.
    pub async fn snapshot_digest<F>(&self, path: impl AsPath<F>) -> Result<SnapshotDigest> {
        self.snapshot_digest_with(path, DigestOptions::default(), |_, _| {}, |_| {}).await
    }

    /// [`Client::snapshot_digest`] with settings. `progress` gets the number of finished files, and the bytes read so far.
    /// `manifest` gets each record with its NUL, in order. Neither is called if the stored digest is the answer.
    ///
    /// # Errors
    /// As [`Client::snapshot_digest`].
    pub async fn snapshot_digest_with<F>(
        &self,
        path: impl AsPath<F>,
        options: DigestOptions,
        progress: impl FnMut(u64, u64) + Send,
        manifest: impl FnMut(&[u8]) + Send,
    ) -> Result<SnapshotDigest> {
        let call = async {
            let path = path.path_bytes();
            let run = DigestRun {
                options,
                progress: Box::new(progress),
                manifest: Box::new(manifest),
                ..DigestRun::new(self)
            };
            Box::pin(run.digest(path)).await.context(|| shown(path))
        };
        self.home().run(call).await
    }
}

/// The steps of a digest, for copies between sites.
#[doc(hidden)]
impl Client {
    /// The hashes that metadata has for frozen inodes, in order.
    pub async fn stored_hashes(&self, inodes: &[InodeId]) -> Result<Vec<Option<ContentHash>>> {
        let stored = self.meta().frozen_hashes(inodes).await?;
        if stored.len() != inodes.len() {
            let message = format!("metadata sent {} hashes for {} files", stored.len(), inodes.len());
            return Err(Error::new(ErrorKind::Protocol, message));
        }
        Ok(stored)
    }

    /// The hashes of the files of a batch that are not empty. Missing ones are computed and stored.
    pub fn frozen_file_hashes<'a>(
        &'a self,
        batch: &'a [Arc<SortedEntry>],
    ) -> BoxFuture<'a, Result<HashMap<InodeId, ContentHash>>> {
        Box::pin(async move { DigestRun::new(self).file_hashes(batch).await })
    }

    /// Reads files that are not empty, and returns their hashes in order.
    pub fn hash_files<'a>(&'a self, files: &'a [Arc<SortedEntry>]) -> BoxFuture<'a, Result<Vec<ContentHash>>> {
        Box::pin(async move { DigestRun::new(self).hash_files(files).await })
    }

    /// Stores hashes or a digest, if this client may. Fails with `Corrupt` if metadata has others.
    pub fn store_hashes(&self, op: SnapshotOp) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move { DigestRun::new(self).store(op).await })
    }
}

/// What an entry adds to a [`SnapshotDigest`]. Without a hash, it has that of `target`, which only links have.
pub fn digest_record(kind: FileKind, hash: Option<ContentHash>, target: &[u8], path: &[u8]) -> Vec<u8> {
    let hash = hash.map_or_else(|| blake3::hash(target), Hash::from_bytes);
    [&[kind_letter(kind), b' '], hash.to_hex().as_bytes(), b" ", path, b"\0"].concat()
}

type RecordSink<'a> = Box<dyn FnMut(&[u8]) + Send + 'a>;

/// One computation of a digest.
struct DigestRun<'a> {
    client: &'a Client,
    options: DigestOptions,
    progress: Box<dyn FnMut(u64, u64) + Send + 'a>,
    manifest: RecordSink<'a>,
    /// False once metadata has refused to store a hash.
    may_store: bool,
    result: SnapshotDigest,
}

impl<'a> DigestRun<'a> {
    fn new(client: &'a Client) -> Self {
        DigestRun {
            client,
            options: DigestOptions::default(),
            progress: Box::new(|_, _| {}),
            manifest: Box::new(|_| {}),
            may_store: true,
            result: SnapshotDigest { digest: [0; 32], files: 0, files_read: 0, bytes_read: 0 },
        }
    }

    async fn digest(mut self, path: &[u8]) -> Result<SnapshotDigest> {
        let attr = self.client.existing(path).await?;
        if attr.kind != FileKind::Directory {
            return Err(Error::new(ErrorKind::NotDirectory, "only a directory has a digest"));
        } else if !attr.is_frozen() {
            let error = Error::new(ErrorKind::InvalidInput, "this directory is in no snapshot");
            let source = shell_quoted_bytes(RemotePath::new(path).bytes());
            return Err(hinted(error, format!("make one with `torchfs snapshot {source} LABEL`")));
        }
        let snapshot = self.client.snapshot_of_root(attr.ino).await?;
        if let Some(snapshot) = &snapshot
            && let Some(digest) = snapshot.digest
            && !self.options.verifies
            && !self.options.wants_manifest
        {
            return Ok(SnapshotDigest { digest, files: snapshot.files, ..self.result });
        }
        let digest = self.hash_tree(attr.ino).await?;
        match snapshot.map(|snapshot| snapshot.digest) {
            Some(Some(stored)) => check_hash(digest, stored).context(|| "the manifest")?,
            Some(None) => self.store(SnapshotOp::SetDigest { root: attr.ino, digest }).await?,
            None => {}
        }
        Ok(SnapshotDigest { digest, ..self.result })
    }

    fn hash_tree(&mut self, root: InodeId) -> BoxFuture<'_, Result<ContentHash>> {
        Box::pin(async move {
            let (mut walk, mut hasher) =
                (SortedWalk::of_snapshot(self.client.namespace(), TreeRoot::whole(root)), Box::new(Hasher::new()));
            let mut batch = walk.next_batch().await?;
            while !batch.is_empty() {
                let (next, records) = try_join(walk.next_batch(), Box::pin(self.records(&batch))).await?;
                let update = move || {
                    hasher.update(&records);
                    Ok(hasher)
                };
                hasher = blocking(update).await?;
                batch = next;
            }
            Ok(hasher.finalize().into())
        })
    }

    /// The part of the manifest that has these entries.
    async fn records(&mut self, batch: &[Arc<SortedEntry>]) -> Result<Vec<u8>> {
        let hashes = self.file_hashes(batch).await?;
        let mut records = Vec::new();
        for entry in batch {
            let attr = entry.content.attr();
            let target = entry.target.as_deref().unwrap_or_default();
            let record = digest_record(attr.kind, hashes.get(&attr.ino).copied(), target, &entry.path);
            (self.manifest)(&record);
            records.extend(record);
            self.result.files += u64::from(attr.kind != FileKind::Directory);
        }
        (self.progress)(self.result.files, self.result.bytes_read);
        Ok(records)
    }

    /// The hashes of all regular files of a batch that are not empty.
    async fn file_hashes(&mut self, batch: &[Arc<SortedEntry>]) -> Result<HashMap<InodeId, ContentHash>> {
        let (mut files, mut inodes, mut seen) = (Vec::new(), Vec::new(), HashSet::new());
        for entry in batch {
            let attr = entry.content.attr();
            if attr.kind == FileKind::File && attr.size > 0 && seen.insert(attr.ino) {
                files.push(entry.clone());
                inodes.push(attr.ino);
            }
        }
        let stored = self.client.stored_hashes(&inodes).await?;
        let (mut hashes, mut unread) = (HashMap::new(), Vec::new());
        for ((file, ino), stored) in files.into_iter().zip(inodes).zip(stored) {
            hashes.extend(stored.map(|hash| (ino, hash)));
            if stored.is_none() || self.options.verifies {
                unread.push(file);
            }
        }
        let (computed, mut new) = (self.hash_files(&unread).await?, Vec::new());
        for (file, hash) in unread.iter().zip(computed) {
            let ino = file.content.attr().ino;
            match hashes.insert(ino, hash) {
                Some(stored) => check_hash(hash, stored).context(|| printable(&file.path))?,
                None => new.push((ino, hash)),
            }
        }
        if !new.is_empty() {
            self.store(SnapshotOp::SetHashes(new)).await?;
        }
        Ok(hashes)
    }

    /// Reads files that are not empty, and returns their hashes in order. Tasks read ahead, within the client's window.
    async fn hash_files(&mut self, files: &[Arc<SortedEntry>]) -> Result<Vec<ContentHash>> {
        let (mut groups, mut reads) = (DigestBatches { files, offset: 0 }, VecDeque::new());
        let (mut hasher, mut hashes) = (Box::new(Hasher::new()), Vec::new());
        loop {
            let reads_max = (self.client.stripes().read_window_bytes() / GROUP_BYTES_MAX).max(1) as usize;
            while reads.len() < reads_max && !groups.files.is_empty() {
                reads.push_back(AbortOnDropHandle::new(tokio::spawn(read_group(self.client.clone(), groups.take()))));
            }
            let Some(read) = reads.pop_front() else { return Ok(hashes) };
            let pieces = read.await.map_err(|error| Error::caused(ErrorKind::Cancelled, "read files", error))??;
            let bytes: u64 = pieces.iter().map(|piece| piece.bytes.len() as u64).sum();
            self.result.files_read += pieces.iter().filter(|piece| piece.is_last).count() as u64;
            self.result.bytes_read += bytes;
            self.client.stripes().note_used(bytes);
            let update = move || {
                for piece in pieces {
                    hasher.update(&piece.bytes);
                    if piece.is_last {
                        hashes.push(*hasher.finalize().as_bytes());
                        hasher.reset();
                    }
                }
                Ok((hasher, hashes))
            };
            (hasher, hashes) = blocking(update).await?;
            (self.progress)(self.result.files + hashes.len() as u64, self.result.bytes_read);
        }
    }

    async fn store(&mut self, op: SnapshotOp) -> Result<()> {
        if !self.may_store {
            return Ok(());
        }
        let applied = Box::pin(self.client.namespace().apply_for_done(FeatureOp::Snapshot(op).into())).await;
        let Err(error) = applied else { return Ok(()) };
        match error.kind() {
            ErrorKind::PermissionDenied | ErrorKind::ReadOnly | ErrorKind::NoSpace => {
                tracing::debug!("hashes are not stored, so the next digest reads the files again: {error}");
                self.may_store = false;
                Ok(())
            }
            // Another client has stored another hash meanwhile.
            ErrorKind::Conflict => Err(error.with_kind(ErrorKind::Corrupt)),
            _ => Err(error),
        }
    }
}

/// Ranges of files that are read together.
type DigestBatch = Vec<(Arc<SortedEntry>, Range<u64>)>;

/// Divides files into groups. Small files share one, and a large file has many.
struct DigestBatches<'a> {
    files: &'a [Arc<SortedEntry>],
    /// Earlier groups have this many bytes of the first file.
    offset: u64,
}

impl DigestBatches<'_> {
    fn take(&mut self) -> DigestBatch {
        let (mut group, mut bytes) = (Vec::new(), 0);
        while let Some((file, rest)) = self.files.split_first() {
            let size = file.content.attr().size;
            let len = (size - self.offset).min(GROUP_BYTES_MAX);
            if bytes + len > GROUP_BYTES_MAX || group.len() == GROUP_FILES_MAX {
                break;
            }
            group.push((file.clone(), self.offset..self.offset + len));
            (bytes, self.offset) = (bytes + len, self.offset + len);
            if self.offset == size {
                (self.files, self.offset) = (rest, 0);
            }
        }
        group
    }
}

/// Consecutive bytes of a file.
struct HashedPiece {
    bytes: Bytes,
    is_last: bool,
}

async fn read_group(client: Client, group: DigestBatch) -> Result<Vec<HashedPiece>> {
    let attempt = || Box::pin(try_read_group(&client, &group));
    client.inner.retry_timeout.repeat(WaitCause::Storage, attempt).await
}

async fn try_read_group(client: &Client, group: &[(Arc<SortedEntry>, Range<u64>)]) -> Result<Vec<HashedPiece>> {
    let mut ranges = Vec::with_capacity(group.len());
    for (file, range) in group {
        ranges.push(file.content.range(range.clone()).context(|| printable(&file.path))?);
    }
    let (answers, mut pieces) =
        (client.content().without_group().read_many(ranges).await, Vec::with_capacity(group.len()));
    for ((file, range), answer) in group.iter().zip(answers) {
        let bytes = answer.context(|| printable(&file.path))?;
        pieces.push(HashedPiece { bytes, is_last: range.end == file.content.attr().size });
    }
    Ok(pieces)
}

fn check_hash(computed: ContentHash, stored: ContentHash) -> Result<()> {
    if computed == stored {
        return Ok(());
    }
    let (computed, stored) = (Hash::from_bytes(computed), Hash::from_bytes(stored));
    Err(Error::new(ErrorKind::Corrupt, format!("has the hash {computed}, but {stored} is stored for it")))
}

fn kind_letter(kind: FileKind) -> u8 {
    match kind {
        FileKind::File => b'f',
        FileKind::Directory => b'd',
        FileKind::Symlink => b'l',
        FileKind::Fifo => b'p',
        FileKind::Socket => b's',
        FileKind::CharDevice => b'c',
        FileKind::BlockDevice => b'b',
    }
}
