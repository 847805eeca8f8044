//! [`LazySource`]: the objects of a lazy import, which are read long after their listing while a program waits.

use crate::download::ObjectDownload;
use crate::object_info::ObjectInfo;
use crate::object_url::UrlRoot;
use crate::provider::error_page::START_BYTES;
use crate::provider::object_headers;
use crate::source::ObjectSource;
use crate::transport::header;
use crate::verification::{self, ChecksumCache, ChecksumLookup, ContentVerifier, PassRead};
use bytes::Bytes;
use futures::future::try_join_all;
use std::ops::Range;
use std::sync::Arc;
use torchfs_protocol::{Error, ErrorKind, Result};

/// A check holds so many bytes of an object at a time.
const CHECKED_PIECE_BYTES: u64 = 256 << 10;

/// Concurrent requests that look for mirrors. Each has its own connection, so a load balancer spreads them.
const MIRROR_PROBES: usize = 16;

/// Reads the versions of objects that were listed, also if a bucket has newer ones. It gives a dead server up within a
/// minute.
#[derive(Clone, Debug)]
pub struct LazySource {
    source: ObjectSource,
    /// Larger objects are read in parts.
    part_bytes: u64,
    checksums: Arc<ChecksumCache>,
}

/// How the server delivers an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// Each part costs its size.
    ByParts,
    /// It has several parts, and each answer begins at its first byte.
    OnlyWhole,
}

impl LazySource {
    /// Listings of the result have version ids if the bucket tells them.
    pub fn new(source: &ObjectSource, part_bytes: u64) -> Self {
        let provider = source.provider.with_version_ids().unwrap_or_else(|| source.provider.clone());
        LazySource { source: ObjectSource::new(source.url(), provider), part_bytes, checksums: Arc::default() }
    }

    /// The source to list.
    pub fn source(&self) -> &ObjectSource {
        &self.source
    }

    /// Like [`ObjectSource::read`]. In a whole part, it also verifies the parts of a multipart upload that lie inside.
    /// Late responses and stalled bodies are hedged.
    /// Fails with `Stale` if the version is gone, and `Unsupported` if it is archived.
    pub async fn read(&self, object: &ObjectInfo, range: Range<u64>) -> Result<Bytes> {
        self.read_range(object, range).await.map(|(bytes, _)| bytes)
    }

    /// Like [`LazySource::read`], for an object of several parts. The read that completes a pass verifies it, and the
    /// inner error is a mismatch.
    pub async fn read_in_pass(&self, object: &ObjectInfo, read: PassRead) -> Result<Result<Bytes>> {
        let (bytes, lookup) = self.read_range(object, read.range()).await?;
        let verdict = Box::pin(read.finish(&bytes, &lookup)).await?;
        Ok(verdict.map(|()| bytes))
    }

    async fn read_range(&self, object: &ObjectInfo, range: Range<u64>) -> Result<(Bytes, ChecksumLookup<'_>)> {
        self.source.check_range(object, &range)?;
        let part_end = object.size.min(range.start.saturating_add(self.part_bytes));
        let is_part = range.start.is_multiple_of(self.part_bytes) && range.end == part_end;
        let cache = &*self.checksums;
        let read = |download: ObjectDownload| async move {
            let mut download = download.hedged();
            let bytes = verification::read(&mut download, is_part.then_some(cache)).await?;
            Ok((bytes, ChecksumLookup { download, cache, part_bytes: is_part.then_some(self.part_bytes) }))
        };
        self.with_download(object, range, read).await
    }

    /// A verifier for all bytes of an object of several parts. `None` if it has no checksum beyond those that
    /// [reads](Self::read) of its parts verify. Finding the checksums can take a request for one byte, and a HEAD.
    pub async fn verifier(&self, object: &ObjectInfo) -> Result<Option<ContentVerifier>> {
        if self.source.provider.checksum_use().is_none() {
            return Ok(None);
        }
        let find = |download| verification::across_parts(download, &self.checksums, self.part_bytes);
        self.with_download(object, 0..1, find).await
    }

    /// Finds out whether reads succeed, by reading one byte. Of a web server, it reads enough to recognize a page.
    pub async fn check(&self, object: &ObjectInfo) -> Result<Delivery> {
        let (size, part_bytes) = (object.size, self.part_bytes);
        if size == 0 {
            return Ok(Delivery::ByParts);
        }
        let check = |mut download: ObjectDownload| async move {
            if download.start().await? {
                if size > part_bytes {
                    return Ok(Delivery::OnlyWhole);
                }
                // An answer without a length proves it only at its end.
                if !download.has_stated_size() {
                    download.range.end = size;
                }
            }
            while !download.read(CHECKED_PIECE_BYTES).await?.is_empty() {}
            Ok(Delivery::ByParts)
        };
        let bytes = if self.source.is_on_web() { START_BYTES.min(size) } else { 1 };
        self.with_download(object, 0..bytes, check).await
    }

    /// Finds out whether all mirrors behind a URL name the listed version.
    pub async fn check_mirrors(&self, object: &ObjectInfo) -> Result<()> {
        let probe = |mut download: ObjectDownload| async move { download.start().await.map(drop) };
        try_join_all((0..MIRROR_PROBES).map(|_| self.with_download(object, 0..1, probe))).await.map(drop)
    }

    /// Whether only a check in a later second shows that the version of an object lasts.
    pub fn has_present_time(&self, object: &ObjectInfo) -> bool {
        object.has_present_time
    }

    /// Whether its listing is a reason to [confirm](Self::confirm) an object.
    pub fn may_be_archived(&self, object: &ObjectInfo) -> bool {
        object.may_be_archived
    }

    /// Whether its listing is a reason to [check](Self::check) an object.
    pub fn is_doubtful(&self, object: &ObjectInfo) -> bool {
        object.is_archived || (self.source.is_on_web() && object.size > self.part_bytes)
    }

    /// Whether the Hub has hidden the hash of an object, as it does without access to a gated repository.
    pub fn is_gated(&self, object: &ObjectInfo) -> bool {
        matches!(self.source.url().root, UrlRoot::Hub(_)) && !object.etag.bytes().all(|byte| byte.is_ascii_hexdigit())
    }

    /// Asks for the headers of an object, and adds its version id if it has none. Returns whether they agree with the
    /// listing, and promise that it can be read. Otherwise a [check](Self::check) tells.
    pub async fn confirm(&self, object: &mut ObjectInfo) -> bool {
        let provider = &*self.source.provider;
        let Ok((headers, size)) = object_headers(provider, &object.key).await else { return false };
        if size != object.size || provider.etag(&headers).is_some_and(|etag| etag != object.etag) {
            return false;
        }
        if object.version.is_none() && self.source.url().is_writable() {
            let names = ["x-amz-version-id", "x-ms-version-id"];
            object.version = names.into_iter().find_map(|name| header(&headers, name)).map(str::to_owned);
        }
        let obstacles = ["content-encoding", "x-goog-stored-content-encoding", "x-amz-archive-status"];
        let has_obstacle = |name| header(&headers, name).is_some_and(|value| value != "identity");
        let has_ranges = size <= self.part_bytes || header(&headers, "accept-ranges") == Some("bytes");
        has_ranges && !obstacles.into_iter().any(has_obstacle)
    }

    /// Runs `read` on the present version, and then on the listed one, which needs a further permission at Amazon.
    async fn with_download<T, F: Future<Output = Result<T>>>(
        &self,
        object: &ObjectInfo,
        range: Range<u64>,
        read: impl Fn(ObjectDownload) -> F,
    ) -> Result<T> {
        let provider = &self.source.provider;
        let mut object = object.clone();
        if self.is_gated(&object) {
            // Earlier releases have imported such objects. The commit names their version.
            object.etag.clear();
        }
        let download = || ObjectDownload::new(provider.clone(), object.clone(), range.clone());
        let attempts = async {
            // Without the right to list, a deleted object is denied.
            let error = match Box::pin(read(download())).await {
                Err(error) if matches!(error.kind(), ErrorKind::Stale | ErrorKind::PermissionDenied) => error,
                answer => return answer,
            };
            let Some(version) = &object.version else { return Err(error) };
            Box::pin(read(download().of_version(version))).await.map_err(|second| of_both(error, second))
        };
        let answer = provider.transport().outage.watch(attempts).await;
        answer.map_err(|error| error.context(format!("read {}", provider.shown(&object.key))))?
    }
}

/// The error for an object of which neither the present version nor the listed one could be read.
fn of_both(present: Error, listed: Error) -> Error {
    match listed.kind() {
        ErrorKind::PermissionDenied if present.kind() == ErrorKind::Stale => listed
            .context("the object has changed, and its imported version is denied (at Amazon: s3:GetObjectVersion)"),
        kind if kind.is_transient() || matches!(kind, ErrorKind::Unsupported | ErrorKind::Corrupt) => listed,
        _ => present,
    }
}
