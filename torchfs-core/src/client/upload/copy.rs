//! Copies files and joins ranges of files: an [`Upload`] gets the extents of one version of each source, and stores nothing.
//!
//! Its commit brings the records of all their stripes, whose hashes prove that a token with a scope may use them.
//! Metadata refuses extents in a stripe that no file uses any more. The copy then stores these bytes anew.

use super::{Upload, UploadOptions};
use crate::AsPath;
use crate::client::bulk::WrittenContent;
use crate::client::lazy::FillPace;
use crate::client::paths::is_directory;
use crate::client::{Client, SharedCopy};
use crate::content::FileContent;
use crate::error::{Context, Error, ErrorKind, IfFound, Result};
use crate::ids::{InodeId, StripeId};
use crate::layout::Extent;
use crate::namespace::{plain, shown};
use futures::TryFutureExt;
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use torchfs_protocol::meta::publish::is_content_attribute;
use torchfs_protocol::meta::{Attr, FileKind};
use torchfs_protocol::settings::BATCH_OPS_MAX;

/// Commits of a copy whose source keeps releasing stripes. Each needs fewer of them than the one before.
const REWRITES_MAX: usize = 8;

/// A range of one version of a source, and its offset in the copy.
#[derive(Clone, Debug)]
pub(super) struct CopiedRange {
    file: Arc<FileContent>,
    range: Range<u64>,
    offset: u64,
}

impl CopiedRange {
    /// Its range in the copy.
    pub fn target(&self) -> Range<u64> {
        self.offset..self.offset + (self.range.end - self.range.start)
    }
}

impl Client {
    /// Copies a file, like [`std::fs::copy`], and returns the attributes of the copy. It shares the stored bytes of the
    /// source, so no data is moved. Later changes of one file do not affect the other.
    ///
    /// The copy is one committed version of the source, with its holes, and appears atomically. A new file gets the
    /// permissions of the source without the umask. A replaced one keeps its own. Symbolic links are followed. A lazily
    /// imported source is [filled](crate::File::fill) first. If the token may only read it, the copy stores the bytes itself.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> torchfs_core::Result<()> {
    /// # let client = torchfs_core::Client::in_memory().await?;
    /// client.write_file("/last.ckpt", "weights").await?;
    /// client.copy_file("/last.ckpt", "/best.ckpt").await?;
    /// client.unlink("/last.ckpt").await?;
    /// assert_eq!(client.read_file("/best.ckpt").await?, "weights");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// `NotFound` for the source or the directory of the target, `IsDirectory` for either path, and those of a fill.
    pub async fn copy_file<F, G>(&self, from: impl AsPath<F>, to: impl AsPath<G>) -> Result<Attr> {
        let options = UploadOptions { mode: 0o777, ..UploadOptions::default() };
        let upload = Box::pin(self.upload_copy(from.path_bytes(), to.path_bytes(), options)).await?;
        Box::pin(upload.abort_on_drop().commit()).await
    }

    /// Prepares a [copy](Client::copy_file) of the present version. Nothing may be written to the upload. The mode of
    /// the options limits the permissions that a new file takes from the source.
    ///
    /// # Errors
    /// As [`Client::copy_file`].
    pub async fn upload_copy(&self, from: &[u8], to: &[u8], options: UploadOptions) -> Result<Upload> {
        self.begin_copy(from, to, options, None, FillPace::AtOnce).await
    }

    /// Like [`Client::upload_copy`], but a new file gets `mode` in place of the permissions of the source.
    ///
    /// # Errors
    /// As [`Client::copy_file`].
    pub async fn upload_copy_with_mode(
        &self,
        from: &[u8],
        to: &[u8],
        options: UploadOptions,
        mode: u32,
    ) -> Result<Upload> {
        self.begin_copy(from, to, options, Some(mode), FillPace::AtOnce).await
    }

    /// Commits an [`upload_copy`](Client::upload_copy) for each pair of source and target, in batches. Each succeeds or
    /// fails by itself.
    pub async fn copy_files(&self, paths: &[(Vec<u8>, Vec<u8>)], options: UploadOptions) -> Vec<Result<Attr>> {
        let (pace, mut results) = (FillPace::for_files(paths.len()), Vec::with_capacity(paths.len()));
        for batch in paths.chunks(BATCH_OPS_MAX) {
            let beginning: Vec<_> = batch
                .iter()
                .map(|(from, to)| self.begin_copy(from, to, options, None, pace).map_ok(Upload::abort_on_drop))
                .collect();
            let (mut uploads, mut failures) = (Vec::new(), Vec::new());
            for begun in join_all(beginning).await {
                failures.push(begun.map(|upload| uploads.push(upload)).err());
            }
            let mut committed = Box::pin(self.commit_uploads(uploads)).await.into_iter();
            results.extend(failures.into_iter().filter_map(|failure| failure.map(Err).or_else(|| committed.next())));
        }
        results
    }

    async fn begin_copy(
        &self,
        from: &[u8],
        to: &[u8],
        options: UploadOptions,
        mode: Option<u32>,
        pace: FillPace,
    ) -> Result<Upload> {
        self.require_reported(&plain(from)).await?;
        let attr = self.stat(from).await?;
        if attr.kind == FileKind::Directory {
            return Err(is_directory().context(shown(from)));
        }
        Box::pin(self.complete_file(from, &attr, to)).await?;
        let mode = mode.unwrap_or(options.mode & attr.mode);
        // A wrong target fails before anything is fetched from an origin.
        let mut upload = self.upload(to, UploadOptions { mode, ..options }).await?;
        let source = self.home().run(self.stored_version(attr.ino, pace)).await.context(|| shown(from))?;
        if source.attr().xattr_bytes > 0 {
            for name in self.namespace().xattrs(attr.ino).await?.into_iter().filter(is_content_attribute) {
                match self.namespace().xattr(attr.ino, name.clone()).await {
                    // The source was written in place meanwhile.
                    Err(error) if error.kind() == ErrorKind::NoAttribute => {}
                    value => upload.copied_attributes.push((name, value?)),
                }
            }
        }
        let whole = 0..source.attr().size;
        upload.share(vec![(source, whole)]).context(|| shown(from))?;
        Ok(upload)
    }
}

impl Upload {
    /// Makes these ranges of [stored versions](Client::stored_versions) the content, one after the other. Nothing may be
    /// written to the upload.
    ///
    /// # Errors
    /// `InvalidInput` for a range that is not inside its file, `Unsupported` for bytes that are only at an origin.
    pub fn share(&mut self, ranges: Vec<(FileContent, Range<u64>)>) -> Result<()> {
        let at_origin = || Error::new(ErrorKind::Unsupported, "bytes that are only at their origin cannot be shared");
        let (mut extents, mut stripes, mut sources) = (Vec::new(), BTreeMap::new(), Vec::<CopiedRange>::new());
        for (file, range) in ranges {
            let offset = sources.last().map_or(0, |last| last.target().end);
            extents.extend(file.range(range.clone())?.shared_extents(offset).ok_or_else(at_origin)?);
            for (extent, stripe) in file.stripe_extents()? {
                if extent.offset < range.end && extent.end() > range.start && !range.is_empty() {
                    stripes.entry(stripe.id).or_insert_with(|| Arc::unwrap_or_clone(stripe));
                }
            }
            sources.push(CopiedRange { file: Arc::new(file), range, offset });
        }
        self.sender.written = WrittenContent { extents, stripes: stripes.into_values().collect() };
        self.sources = sources;
        self.guard.note_write();
        Ok(())
    }

    /// `None` unless it is a copy.
    pub(super) fn copy_into(&mut self, directory: InodeId) -> Option<SharedCopy<'_>> {
        let sources: Vec<InodeId> = self.sources.iter().map(|source| source.file.attr().ino).collect();
        let WrittenContent { extents, stripes } = &mut self.sender.written;
        (!sources.is_empty()).then_some(SharedCopy { sources, directory, extents, stripes })
    }

    /// Commits a copy that metadata has refused, because a source has released stripes.
    pub(super) async fn commit_outdated_copy(&mut self) -> Result<Attr> {
        let mut rewrites = 0;
        loop {
            for source in self.sources.clone() {
                self.rewrite_released(&source).await.context(|| "the source has changed during the copy")?;
            }
            let written = &mut self.sender.written;
            let named: BTreeSet<StripeId> = written.extents.iter().map(|extent| extent.stripe).collect();
            written.stripes.retain(|stripe| named.contains(&stripe.id));
            rewrites += 1;
            match self.change_existing().await {
                Err(error) if error.kind() == ErrorKind::Stale && rewrites < REWRITES_MAX => {}
                committed => return committed,
            }
        }
    }

    /// Stores the bytes anew whose stripes the present version of a source lacks. They stay readable for ten minutes.
    async fn rewrite_released(&mut self, source: &CopiedRange) -> Result<()> {
        let (client, written, file) = (&self.client, &mut self.sender.written, &source.file);
        client.namespace().forget(file.attr().ino);
        let mut gone: BTreeSet<StripeId> = file.extents().extents().iter().map(|extent| extent.stripe).collect();
        if let Some(present) = client.content().open(file.attr().ino).await.if_found()? {
            for extent in present.extents().extents() {
                gone.remove(&extent.stripe);
            }
        }
        let is_released = |extent: &Extent| gone.contains(&extent.stripe) && source.target().contains(&extent.offset);
        let (released, kept): (Vec<Extent>, Vec<Extent>) = written.extents.iter().copied().partition(is_released);
        written.extents = kept;
        for extent in released {
            let start = source.range.start + (extent.offset - source.offset);
            let range = file.range(start..start + u64::from(extent.len))?;
            let pieces = client.content().without_group().read_pieces(range).await?;
            let stripes = client.stripes().write_all(self.profile, pieces.concat().into()).await?;
            written.extend(WrittenContent::in_stripes(stripes, extent.offset));
        }
        Ok(())
    }
}
