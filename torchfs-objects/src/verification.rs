//! Verifies downloads with the checksums that their source offers. docs/data/providers.md says which reads they cover.
//!
//! Checksums are requested only after the first bytes have arrived, so no request waits while it holds a permit.

mod ordered_hash;
mod part_list;
mod pass;
mod range_crcs;
mod verifier;

use crate::download::ObjectDownload;
use crate::provider::checksum_offer::{ChecksumOffer, is_multipart};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
pub use pass::{PassRead, ReadPasses};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::OnceCell;
use torchfs_protocol::{ErrorKind, Result};
pub use verifier::ContentVerifier;
use verifier::RangeChecksum;

/// How often content is fetched until a checksum mismatch is an error.
pub const CHECKSUM_ATTEMPTS_MAX: usize = 3;

const CACHED_OBJECTS_MAX: usize = 32;

type SharedChecksums = Arc<OnceCell<Vec<RangeChecksum>>>;

/// The checksums of the latest objects that were read in ranges, by key and ETag.
#[derive(Debug, Default)]
pub(crate) struct ChecksumCache(Mutex<VecDeque<([String; 2], SharedChecksums)>>);

impl ChecksumCache {
    fn entry(&self, download: &ObjectDownload) -> SharedChecksums {
        let name = [download.object.key.clone(), download.object.etag.clone()];
        let mut entries = self.0.lock();
        let index = entries.iter().position(|(cached, _)| *cached == name);
        let (name, checksums) = index.and_then(|index| entries.remove(index)).unwrap_or((name, Arc::default()));
        entries.push_front((name, checksums.clone()));
        entries.truncate(CACHED_OBJECTS_MAX);
        checksums
    }
}

/// Reads the range of a download, and fetches it again after a mismatch. Without a cache, it verifies only a whole object.
pub(crate) fn read<'a>(
    download: &'a mut ObjectDownload,
    cache: Option<&'a ChecksumCache>,
) -> BoxFuture<'a, Result<Bytes>> {
    Box::pin(async move {
        let range = download.range.clone();
        let is_whole = download.is_whole();
        let cache = cache.filter(|_| !is_whole && is_multipart(&download.object.etag));
        if range.is_empty() || (!is_whole && cache.is_none()) {
            return download.read(u64::MAX).await;
        }

        let mut attempts = 1;
        loop {
            let bytes = download.read(u64::MAX).await?;
            let shared = cache.map(|cache| cache.entry(download)).unwrap_or_default();
            let checksums = shared.get_or_try_init(|| find_checksums(download)).await?;
            let verifier = ContentVerifier::new(checksums, &range);
            match verifier.verify(bytes.clone()).await.map_err(|error| download.describe(error)) {
                Err(error) if error.kind() == ErrorKind::Corrupt && attempts < CHECKSUM_ATTEMPTS_MAX => {
                    tracing::warn!("fetching again: {error}");
                }
                verified => return verified.map(|_| bytes),
            }
            attempts += 1;
            download.restart(range.clone());
        }
    })
}

/// A verifier of the whole object, with the checksums that no read of a part of `part_bytes` covers.
pub(crate) async fn across_parts(
    mut download: ObjectDownload,
    cache: &ChecksumCache,
    part_bytes: u64,
) -> Result<Option<ContentVerifier>> {
    let whole = 0..download.object.size;
    let shared = cache.entry(&download);
    let find = async {
        download.read(u64::MAX).await?;
        find_checksums(&download).await
    };
    let others = beyond_parts(shared.get_or_try_init(|| find).await?, part_bytes);
    Ok((!others.is_empty()).then(|| ContentVerifier::new(&others, &whole)))
}

fn beyond_parts(checksums: &[RangeChecksum], part_bytes: u64) -> Vec<RangeChecksum> {
    let is_covered = |range: &Range<u64>| range.end <= (range.start / part_bytes + 1) * part_bytes;
    checksums.iter().filter(|checksum| !is_covered(&checksum.range)).cloned().collect()
}

/// Finds the checksums that the read of a range has left unverified.
pub(crate) struct ChecksumLookup<'a> {
    /// It has got a response.
    pub(crate) download: ObjectDownload,
    pub(crate) cache: &'a ChecksumCache,
    /// The size of a part, if the range was one.
    pub(crate) part_bytes: Option<u64>,
}

impl ChecksumLookup<'_> {
    /// The part size, if the read has verified the uploaded parts inside of its range.
    fn verified_part_bytes(&self) -> Option<u64> {
        self.part_bytes.filter(|_| is_multipart(&self.download.object.etag))
    }

    /// Whether it needs no request.
    fn is_free(&self) -> bool {
        self.download.knows_checksum_offer() || self.verified_part_bytes().is_some()
    }

    async fn find(&self) -> Result<Vec<RangeChecksum>> {
        let shared = self.cache.entry(&self.download);
        let checksums = shared.get_or_try_init(|| find_checksums(&self.download)).await?;
        Ok(self.verified_part_bytes().map_or_else(|| checksums.clone(), |bytes| beyond_parts(checksums, bytes)))
    }
}

/// Passes on all pieces of an object. `first` knows the response for the first one. A mismatch takes the place of
/// the piece that reveals it.
pub(crate) fn stream(
    first: ObjectDownload,
    pieces: BoxStream<'static, Result<Bytes>>,
) -> BoxStream<'static, Result<Bytes>> {
    let verified = stream::try_unfold((first, pieces, None), |(first, mut pieces, verifier)| async move {
        let Some(piece) = pieces.try_next().await? else { return Ok(None) };
        let verifier = match verifier {
            Some(verifier) => verifier,
            None => ContentVerifier::new(&find_checksums(&first).await?, &(0..first.object.size)),
        };
        let verifier = verifier.verify(piece.clone()).await.map_err(|error| first.describe(error))?;
        Ok(Some((piece, (first, pieces, Some(verifier)))))
    });
    verified.boxed()
}

/// The checksums of an object whose download has got a response. A server that refuses them causes a warning.
fn find_checksums(download: &ObjectDownload) -> BoxFuture<'_, Result<Vec<RangeChecksum>>> {
    Box::pin(async move {
        let Some(usage) = download.provider.checksum_use() else { return Ok(Vec::new()) };
        match request_checksums(download).await {
            Err(error) if !error.kind().is_transient() => {
                if !usage.has_warned.swap(true, Ordering::Relaxed) {
                    let url = download.provider.shown(&download.object.key);
                    tracing::warn!("{url} is not verified, and other objects may not be: {error}");
                }
                Ok(Vec::new())
            }
            found => found.map_err(|error| download.describe(error)),
        }
    })
}

async fn request_checksums(download: &ObjectDownload) -> Result<Vec<RangeChecksum>> {
    let size = download.object.size;
    let whole = |checksum, preamble| Ok(vec![RangeChecksum { range: 0..size, checksum, preamble }]);
    match download.checksum_offer().await.map_err(|error| error.context("request its checksum"))? {
        None => Ok(Vec::new()),
        Some(ChecksumOffer::Content(checksum)) => whole(checksum, String::new()),
        Some(ChecksumOffer::GitBlob(checksum)) => whole(checksum, format!("blob {size}\0")),
        Some(ChecksumOffer::Parts(checksum)) => {
            let parts = part_list::fetch(download, checksum).await;
            parts.map_err(|error| error.context("list its parts with GetObjectAttributes"))
        }
    }
}
