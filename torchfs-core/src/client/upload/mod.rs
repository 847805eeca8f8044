//! [`Upload`]: new content of a file, which has no name before its commit. So a failed or abandoned write changes nothing.

mod commit;
mod copy;
mod guard;
mod merge;
mod writer;

pub use writer::UploadWriter;

use super::bulk::{StreamRoom, StripeSender};
use super::paths::is_directory;
use super::writing::pending_saves::SaveTarget;
use crate::AsPath;
use crate::client::{Client, LinkHandling, PublishOptions};
use crate::error::{Context, Error, ErrorKind, Result};
use crate::layout::{Extent, Profile};
use crate::namespace::{plain, refuse_frozen, shown};
use crate::remote_path::without_scheme;
use crate::stripe::{StripeIo, content_bytes_per_stripe};
use bytes::Bytes;
use copy::CopiedRange;
use futures::future::BoxFuture;
use guard::UploadGuard;
use torchfs_protocol::meta::{FileKind, Resolved, XattrName};
use torchfs_protocol::settings::PACK_BYTES_MAX;

/// Buffered pieces beyond this number are joined, so that tiny writes take little more memory than their bytes.
const PIECES_MAX: usize = 1024;

/// What the commit of an [`Upload`] does with an existing file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum ExistingFile {
    /// Replaces its content. It keeps its owner, permissions and links. Open handles keep the old content.
    #[default]
    Replace,
    /// Fails with `Exists`.
    Refuse,
    /// Appends to it. Small appends are merged with earlier ones, so that the file keeps few extents.
    Append,
}

/// Settings of an [`Upload`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct UploadOptions {
    /// The treatment of an existing file. Default: it is replaced.
    pub existing: ExistingFile,
    /// Permissions of a new file, before the client's umask is applied. Default: 0666.
    pub mode: u32,
    /// Whether the commit makes missing directories. Default: no.
    pub makes_parents: bool,
    /// Default: links are followed. An append always follows them.
    pub links: LinkHandling,
}

impl Default for UploadOptions {
    fn default() -> Self {
        UploadOptions {
            existing: ExistingFile::Replace,
            mode: 0o666,
            makes_parents: false,
            links: LinkHandling::Follow,
        }
    }
}

impl UploadOptions {
    /// Sets the treatment of an existing file.
    #[must_use]
    pub fn existing(self, existing: ExistingFile) -> Self {
        UploadOptions { existing, ..self }
    }

    /// Sets the permissions of a new file.
    #[must_use]
    pub fn mode(self, mode: u32) -> Self {
        UploadOptions { mode, ..self }
    }

    /// Sets whether the commit makes missing directories.
    #[must_use]
    pub fn makes_parents(self, makes_parents: bool) -> Self {
        UploadOptions { makes_parents, ..self }
    }

    /// Sets which names get the content.
    #[must_use]
    pub fn links(self, links: LinkHandling) -> Self {
        UploadOptions { links, ..self }
    }
}

/// A staged file: content that has no name yet. Full stripes are sent while it is written.
///
/// [`Upload::abort`] discards the content. A drop does too, but then [`Client::sync`] or [`Client::shutdown`] fails, unless
/// nothing was written or a write has failed.
///
/// ```
/// use torchfs_core::{Client, UploadOptions};
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> torchfs_core::Result<()> {
/// # let client = Client::in_memory().await?;
/// let mut upload = client.upload("/model", UploadOptions::default()).await?;
/// upload.write("weights".into()).await?;
/// assert!(client.stat("/model").await.is_err());
/// assert_eq!(upload.commit().await?.size, 7);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Upload {
    client: Client,
    path: Vec<u8>,
    options: UploadOptions,
    /// Whether the name was in use at the beginning.
    has_existed: bool,
    profile: Profile,
    /// The bytes after those of `sender`.
    buffered: Vec<Bytes>,
    buffered_bytes: u64,
    sender: StripeSender,
    /// `None` if the caller has the whole content in memory. The commit then decides.
    room: Option<StreamRoom>,
    /// For a copy: the ranges whose extents `sender` has, in order.
    sources: Vec<CopiedRange>,
    /// For a copy of a whole file: the attributes of its content.
    copied_attributes: Vec<(XattrName, Vec<u8>)>,
    publication: PublishOptions,
    /// Why a part of the content is missing.
    failure: Option<Error>,
    /// Owns the stripe that a small upload shares with others.
    shared_stripe: Option<StripeIo>,
    guard: UploadGuard,
}

impl Client {
    /// Begins new content for the file at a path.
    ///
    /// # Errors
    /// What the commit would report now: `NotFound` or `NotDirectory` for the directory, `IsDirectory`, `Exists`.
    pub async fn upload<F>(&self, path: impl AsPath<F>, options: UploadOptions) -> Result<Upload> {
        let path = path.path_bytes();
        self.begin_upload(path, options).await.context(|| shown(path))
    }

    /// The name that gets the content.
    async fn resolve_target(&self, path: &[u8], options: UploadOptions) -> Result<Resolved> {
        let is_replaced = options.links == LinkHandling::Replace && options.existing != ExistingFile::Append;
        if is_replaced { self.namespace().resolve_no_follow(path).await } else { self.namespace().resolve(path).await }
    }

    fn begin_upload<'a>(&'a self, path: &'a [u8], options: UploadOptions) -> BoxFuture<'a, Result<Upload>> {
        Box::pin(async move {
            let mut nearest = split_path(path)?.0;
            let (mut resolved, mut is_path) = (self.resolve_target(path, options).await, true);
            // New directories inherit the erasure code of the nearest one that exists.
            while options.makes_parents && resolved.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
                (resolved, is_path) = (self.namespace().resolve(nearest).await, false);
                let Some(slash) = nearest.iter().rposition(|&byte| byte == b'/') else { break };
                nearest = &nearest[..slash];
            }
            let resolved = resolved?;
            match &resolved.attr {
                Some(attr) => refuse_frozen(attr)?,
                // Without a cache this is a request, so only a path that may name a snapshot pays for it. The commit
                // refuses the others.
                None if self.namespace().has_cached_names(path) || path.contains(&b'@') => {
                    refuse_frozen(&self.namespace().attr(resolved.parent).await?)?;
                }
                None => {}
            }
            let existing = resolved.attr.clone().filter(|_| is_path);
            match existing.as_ref().map(|attr| attr.kind) {
                // The commit looks at what it leads to.
                Some(FileKind::Symlink) => {}
                Some(_) if options.existing == ExistingFile::Refuse => return Err(name_taken()),
                Some(FileKind::Directory) => return Err(is_directory()),
                _ => {}
            }
            let (profile, _) = self.namespace().profile(resolved.parent).await?;
            let directory = match &resolved.attr {
                Some(nearest) if !is_path => nearest.ino,
                _ => resolved.parent,
            };
            let replaced = existing.as_ref().filter(|_| options.existing == ExistingFile::Replace);
            let room = Some(StreamRoom::new(directory, profile, replaced));
            let target = SaveTarget {
                path: plain(path).into_owned(),
                file: existing.as_ref().map(|attr| (attr.ino, attr.version)),
                is_whole: options.existing != ExistingFile::Append,
            };
            self.note_next_write(&target).await?;
            let guard = UploadGuard::new(self.clone(), target);
            Ok(Upload {
                has_existed: existing.is_some(),
                room,
                guard,
                ..Upload::new(self, path.to_vec(), options, profile)
            })
        })
    }
}

fn name_taken() -> Error {
    Error::new(ErrorKind::Exists, "the name is taken")
}

/// The directory and the name of a file.
fn split_path(path: &[u8]) -> Result<(&[u8], &[u8])> {
    let path = without_scheme(path);
    let start = path.iter().rposition(|&byte| byte == b'/').map_or(0, |slash| slash + 1);
    match &path[start..] {
        b"" | b"." | b".." => Err(is_directory()),
        name => Ok((if start <= 1 { b"/" } else { &path[..start - 1] }, name)),
    }
}

impl Upload {
    fn new(client: &Client, path: Vec<u8>, options: UploadOptions, profile: Profile) -> Upload {
        let client = &client.for_upload();
        Upload {
            client: client.clone(),
            path,
            options,
            has_existed: false,
            profile,
            buffered: Vec::new(),
            buffered_bytes: 0,
            sender: StripeSender::new(client, profile),
            room: None,
            sources: Vec::new(),
            copied_attributes: Vec::new(),
            publication: PublishOptions::default(),
            failure: None,
            shared_stripe: None,
            guard: UploadGuard::default(),
        }
    }

    /// Discards the content on purpose, without a later error.
    pub fn abort(mut self) {
        self.guard.disarm();
    }

    /// Counts it as written, for bytes that wait in a buffer of the caller.
    pub(crate) fn expect_bytes(&mut self) {
        self.guard.note_write();
    }

    /// Appends bytes. Waits while the client has too many stripes in flight.
    ///
    /// # Errors
    /// If the content passes a quota, earlier bytes could not be stored, or an earlier call was cancelled. The commit then
    /// fails too.
    pub async fn write(&mut self, data: Bytes) -> Result<()> {
        self.guard.note_write();
        let written = self.client.home().clone().boxed(self.append(data)).await;
        written.inspect_err(|_| self.guard.note_failure())
    }

    async fn append(&mut self, mut data: Bytes) -> Result<()> {
        self.check()?;
        let (stripe_bytes, given) = (content_bytes_per_stripe(self.profile), data.len());
        // It stays if this future is dropped with a part of the bytes.
        self.failure = Some(Error::new(ErrorKind::Cancelled, "a write was cancelled"));
        if let Some(room) = &mut self.room
            && let Err(error) =
                room.admit(&self.client, self.sender.sent_bytes() + self.buffered_bytes + given as u64).await
        {
            self.failure = Some(error);
            return self.check();
        }
        while self.buffered_bytes + data.len() as u64 >= stripe_bytes {
            self.buffer(data.split_to((stripe_bytes - self.buffered_bytes) as usize));
            self.send_buffered().await;
        }
        // A small rest must not keep a large buffer in memory.
        self.buffer(if data.len() < given { Bytes::copy_from_slice(&data) } else { data });
        self.failure = self.sender.wait(usize::MAX).await.err();
        self.check()
    }

    /// Checks that the quotas and the cluster have space for content of this length, before any of it is written.
    ///
    /// # Errors
    /// `NoSpace`.
    pub async fn check_room(&self, bytes: u64) -> Result<()> {
        let Some(room) = &self.room else { return Ok(()) };
        self.client.home().run(room.admit_whole(&self.client, bytes)).await.context(|| shown(&self.path))
    }

    /// The number of [buffered bytes](Upload::buffered_bytes) at which they are sent.
    pub fn stripe_bytes(&self) -> u64 {
        content_bytes_per_stripe(self.profile)
    }

    /// The size of the content so far.
    pub fn size(&self) -> u64 {
        let stored = self.sender.written.extents.last().map_or(0, Extent::end).max(self.sender.sent_bytes());
        self.sources.last().map_or(stored + self.buffered_bytes, |last| last.target().end)
    }

    /// Bytes that wait in memory for their stripe to fill.
    pub fn buffered_bytes(&self) -> u64 {
        self.buffered_bytes
    }

    /// Whether the commit would store the buffered bytes in a stripe that other small files share.
    pub fn is_small(&self) -> bool {
        self.sources.is_empty() && self.sender.sent_bytes() == 0 && self.buffered_bytes <= PACK_BYTES_MAX
    }

    /// Stores all bytes that were written, which frees their memory.
    ///
    /// # Errors
    /// As [`Upload::write`].
    pub async fn flush(&mut self) -> Result<()> {
        self.check().inspect_err(|_| self.guard.note_failure())?;
        if self.buffered_bytes > 0 {
            self.send_buffered().await;
        }
        self.failure = self.sender.wait(0).await.err();
        self.check().inspect_err(|_| self.guard.note_failure())
    }

    fn check(&self) -> Result<()> {
        self.failure.clone().map_or(Ok(()), Err).context(|| shown(&self.path))
    }

    fn buffer(&mut self, data: Bytes) {
        self.buffered_bytes += data.len() as u64;
        self.buffered.extend(Some(data).filter(|data| !data.is_empty()));
        if self.buffered.len() > PIECES_MAX {
            self.buffered = vec![self.buffered.concat().into()];
        }
    }

    async fn send_buffered(&mut self) {
        self.client.grow_upload_limit(self.profile);
        let permit = self.client.upload_permit(self.buffered_bytes).await;
        self.buffered_bytes = 0;
        let _entered = self.client.home().enter();
        self.sender.send(std::mem::take(&mut self.buffered), permit);
    }
}

#[doc(hidden)]
impl Upload {
    /// Makes its drop an [abort](Upload::abort). This is for servers, whose callers get the result of each request.
    #[must_use]
    pub fn abort_on_drop(mut self) -> Upload {
        self.guard.disarm();
        self
    }

    /// The path, options and bytes of a [small](Upload::is_small) append.
    pub fn small_append(&self) -> Option<(&[u8], UploadOptions, &[Bytes])> {
        let is_small_append =
            self.options.existing == ExistingFile::Append && self.is_small() && self.failure.is_none();
        is_small_append.then_some((&self.path, self.options, &self.buffered))
    }
}
