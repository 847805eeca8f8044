//! [`ObjectSource`]: lists and reads the objects below a prefix. It sends no request that changes anything.

mod web;

use crate::access::Access;
use crate::download::ObjectDownload;
use crate::listing::PagedListing;
use crate::object_info::ObjectInfo;
use crate::object_url::{ObjectUrl, UrlRoot};
use crate::provider::bucket::BucketProvider;
use crate::provider::hub::HubProvider;
use crate::provider::web::{WebProvider, no_listing};
use crate::provider::{self, ObjectProvider};
use crate::task::{join, spawn};
use crate::verification;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use torchfs_protocol::{Error, ErrorKind, Result};

const PIECE_BYTES: u64 = 8 << 20;
const PIECES_IN_FLIGHT: usize = 8;

/// The objects below a prefix. Clones share connections and the limit of requests in flight.
#[derive(Clone)]
pub struct ObjectSource {
    url: Arc<ObjectUrl>,
    pub(crate) provider: Arc<dyn ObjectProvider>,
}

impl ObjectSource {
    /// Opens `url` as a prefix. It reads files with settings, and sends no request.
    ///
    /// # Errors
    /// Settings or credentials are invalid.
    pub fn open(url: &ObjectUrl, access: &Access) -> Result<Self> {
        let provider: Result<Arc<dyn ObjectProvider>> = match &url.root {
            UrlRoot::Bucket(cloud, bucket) => {
                BucketProvider::new(*cloud, bucket, url, access).map(|p| Arc::new(p) as _)
            }
            UrlRoot::Hub(repository) => HubProvider::new(repository, url, access).map(|p| Arc::new(p) as _),
            UrlRoot::Web(_) | UrlRoot::List => Ok(Arc::new(WebProvider::new(url, access))),
        };
        Ok(Self::new(url, provider.map_err(|error| error.context(url.shown()))?))
    }

    pub(crate) fn new(url: &ObjectUrl, provider: Arc<dyn ObjectProvider>) -> Self {
        ObjectSource { url: Arc::new(url.clone()), provider }
    }

    /// Finds out whether `url` names one object. If so, returns the source of its parent and the object. Otherwise
    /// returns the source of the prefix, which may be empty.
    ///
    /// # Errors
    /// As for [`open`](Self::open) and [`head`](Self::head). `NotFound` only for a file of a web server.
    pub async fn locate(url: &ObjectUrl, access: &Access) -> Result<(Self, Option<ObjectInfo>)> {
        let (Some(parent), Some(name), false) = (url.parent(), url.name(), url.ends_with_slash()) else {
            return match url.root {
                UrlRoot::Web(_) => Err(no_listing().context(url.shown())),
                _ => Ok((Self::open(url, access)?, None)),
            };
        };
        if let UrlRoot::Web(file) = &url.root {
            let source = Self::new(&parent, Arc::new(WebProvider::new(&parent, access).with_file(name, file)));
            let object = source.head(name).await?;
            return Ok((source, Some(object)));
        }
        let (parent, prefix) = (Self::open(&parent, access)?, Self::open(url, access)?);
        match parent.head(name).await {
            Ok(object) if object.size > 0 => Ok((parent, Some(object))),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok((prefix, None)),
            Err(error) if error.kind().is_transient() => Err(error),
            // An empty object may mark a directory, and a policy may allow only the keys below the prefix.
            head => match prefix.provider.page(None).await {
                Ok(page) if !page.objects.is_empty() || page.next.is_some() => Ok((prefix, None)),
                Err(error) if error.kind().is_transient() => Err(error.context(url.shown())),
                _ => Ok((parent, Some(head?))),
            },
        }
    }

    /// The prefix.
    pub fn url(&self) -> &ObjectUrl {
        &self.url
    }

    /// Lists all objects below the prefix, in no particular order. An error is the last item, and means that the listing
    /// is incomplete. A prefix without objects has an empty listing, and a missing bucket is `NotFound`.
    pub fn list(&self) -> BoxStream<'static, Result<ObjectInfo>> {
        let url = self.url.clone();
        let listing = PagedListing::new(self.provider.clone());
        let pages = stream::try_unfold(listing, |mut listing| async move {
            Ok::<_, Error>(listing.next_page().await?.map(|objects| (stream::iter(objects).map(Ok), listing)))
        });
        pages.try_flatten().map_err(move |error: Error| error.context(format!("list {}", url.shown()))).boxed()
    }

    /// Asks for the present size and version of an object.
    ///
    /// # Errors
    /// `NotFound` if there is no such object.
    pub async fn head(&self, key: &str) -> Result<ObjectInfo> {
        let object = Box::pin(provider::head(&*self.provider, key)).await;
        object.map_err(|error| error.context(self.provider.shown(key)))
    }

    /// Asks for the label with which an [`ObjectTarget`](crate::ObjectTarget) wrote an object.
    ///
    /// # Errors
    /// `NotFound` if there is no such object.
    pub async fn label(&self, key: &str) -> Result<Option<String>> {
        let label = Box::pin(provider::label(&*self.provider, key)).await;
        label.map_err(|error| error.context(self.provider.shown(key)))
    }

    /// Reads exactly the bytes of `range` of that version, with one request unless it fails. An empty range needs none.
    /// A whole object is verified with the checksum that its source offers, which can take another request.
    ///
    /// # Errors
    /// `Stale` if the object was changed or deleted. `InvalidInput` if the range exceeds the object. `Corrupt` if
    /// each attempt ends with a checksum mismatch.
    pub async fn read(&self, object: &ObjectInfo, range: Range<u64>) -> Result<Bytes> {
        self.check_range(object, &range)?;
        verification::read(&mut ObjectDownload::new(self.provider.clone(), object.clone(), range), None).await
    }

    /// Like [`read`](Self::read), in order and in pieces of up to 8 MiB. Eight pieces are fetched in parallel. From a
    /// server without ranges, all pieces come from one request.
    ///
    /// A checksum mismatch ends the stream with `Corrupt`, at the latest in place of the last piece. Earlier pieces may
    /// then be wrong, so discard them.
    pub fn stream(&self, object: &ObjectInfo, range: Range<u64>) -> BoxStream<'static, Result<Bytes>> {
        let (source, object) = (self.clone(), object.clone());
        let pieces = stream::once(Box::pin(source.start_stream(object, range))).try_flatten().boxed();
        // Nothing follows an error.
        stream::try_unfold(pieces, |mut pieces| async { Ok(pieces.try_next().await?.map(|piece| (piece, pieces))) })
            .boxed()
    }

    /// Returns what another machine passes to [`open`](Self::open) to reach the same keys. Endpoint, region and account
    /// are filled in, a revision of the Hub becomes its commit, and a list of URLs becomes their common prefix.
    ///
    /// # Errors
    /// `Unsupported` for web URLs that may have secrets, and for a list with several servers.
    pub async fn portable(&self) -> Result<(ObjectUrl, Access)> {
        self.provider.portable().await.map_err(|error| error.context(self.url.shown()))
    }

    async fn start_stream(self, object: ObjectInfo, range: Range<u64>) -> Result<BoxStream<'static, Result<Bytes>>> {
        self.check_range(&object, &range)?;
        if range.is_empty() {
            return Ok(stream::empty().boxed());
        }
        let end = range.end;
        let piece = move |start: u64| start..end.min(start.saturating_add(PIECE_BYTES));
        let mut first = ObjectDownload::new(self.provider.clone(), object.clone(), piece(range.start));
        let ignores_ranges = first.start().await?;
        let of_whole = (range == (0..object.size)).then(|| first.without_body());
        let verified = |pieces: BoxStream<'static, Result<Bytes>>| match of_whole {
            Some(first) => verification::stream(first, pieces),
            None => pieces,
        };

        if ignores_ranges {
            first.range.end = end;
            let pieces = stream::try_unfold(first, |mut download| async move {
                let bytes = download.read(PIECE_BYTES).await?;
                download.release_permit();
                Ok((!bytes.is_empty()).then_some((bytes, download)))
            });
            return Ok(verified(pieces.boxed()));
        }
        let others = (first.range.end..end).step_by(PIECE_BYTES as usize);
        let others = others.map(move |start| ObjectDownload::new(self.provider.clone(), object.clone(), piece(start)));
        // Tasks receive their pieces while the reader is busy.
        let tasks =
            std::iter::once(first).chain(others).map(|mut next| spawn(async move { next.read(u64::MAX).await }));
        Ok(verified(stream::iter(tasks).map(join).buffered(PIECES_IN_FLIGHT).boxed()))
    }

    pub(crate) fn check_range(&self, object: &ObjectInfo, range: &Range<u64>) -> Result<()> {
        if range.start <= range.end && range.end <= object.size {
            return Ok(());
        }
        let message = format!("{} has {} bytes, so no range {range:?}", self.provider.shown(&object.key), object.size);
        Err(Error::new(ErrorKind::InvalidInput, message))
    }
}

impl fmt::Debug for ObjectSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ObjectSource({:?})", self.url)
    }
}
