//! [`import_lazy`]: makes a file for each object, whose bytes stay at the origin until they are read.

#[cfg(test)]
mod large_file_test;
mod listing;

pub use listing::import_listing;

use crate::import_check::ImportCheck;
use crate::objects::comparison::is_excluded;
use crate::objects::download::{FileMaker, ObstaclePolicy, download_object, download_tree};
use crate::objects::etag::has_size_and_time_of;
use crate::objects::fetch::ObjectFetcher;
use crate::objects::report::ObjectReport;
use crate::options::{Progress, TreeOptions};
use crate::sync::options::SyncOptions;
use crate::walk::EntryContent;
use listing::ListingState;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::{OnceCell, Semaphore};
use torchfs_core::content::{ORIGIN_PART_BYTES, origin_record};
use torchfs_core::layout::Profile;
use torchfs_core::{Client, Error, ErrorKind, Result};
use torchfs_objects::{Delivery, LazySource, ObjectInfo, ObjectSource, ObjectUrl};
use torchfs_protocol::IfFound;
use torchfs_protocol::meta::{DirEntry, OriginId, OriginObject, OriginObjectId, OriginRecord};

/// Large objects that are copied at a time, because their server has no ranges.
const COPIES_MAX: usize = 2;

/// Like [`sync_from_objects`](crate::sync_from_objects), but it fetches no bytes. Clients read them from the origin
/// with their own credentials, and store them in the cluster. [`Client::fill_tree`] stores the rest.
///
/// Objects that turn out to be unreadable are failures in the report. Those that cannot be read in parts are
/// [copied](ObjectReport::copied_at_once).
///
/// ```no_run
/// use torchfs_objects::{Access, ObjectSource, ObjectUrl};
/// use torchfs_transfer::{SyncOptions, import_lazy};
///
/// # async fn run(client: torchfs_core::Client) -> torchfs_core::Result<()> {
/// let source = ObjectSource::open(&ObjectUrl::parse("s3://datasets/train")?, &Access::default())?;
/// import_lazy(&client, &source, "/train", SyncOptions::default()).await?;
/// let labels = client.read_file("/train/labels.csv").await?;
/// client.fill_tree("/train", Default::default()).await?;
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// As [`sync_from_objects`](crate::sync_from_objects). `PermissionDenied` unless the client is an administrator, or
/// the URL or a prefix above it is an origin already. `Unsupported` for URLs with secrets.
pub async fn import_lazy(
    client: &Client,
    source: &ObjectSource,
    target: impl AsRef<[u8]>,
    options: SyncOptions,
) -> Result<ObjectReport> {
    let objects = LazySource::new(source, ORIGIN_PART_BYTES);
    let maker = LazyFileMaker::new(client, &objects, &options.copy).await?;
    let copies = Arc::clone(&maker.copies);
    let report =
        download_tree(client, objects.source(), target.as_ref(), &options, ObstaclePolicy::Remove, maker).await?;
    Ok(ObjectReport { copied_at_once: copies.load(Relaxed), ..report })
}

/// Makes the file `target` for one object of `source`, like [`import_lazy`].
///
/// # Errors
/// As [`import_lazy`], and if the target is a directory.
pub async fn import_object_lazy(
    client: &Client,
    source: &ObjectSource,
    object: ObjectInfo,
    target: impl AsRef<[u8]>,
    options: TreeOptions,
) -> Result<ObjectReport> {
    let maker = LazyFileMaker::new(client, &LazySource::new(source, ORIGIN_PART_BYTES), &options).await?;
    let copies = Arc::clone(&maker.copies);
    let report = download_object(client, object, target.as_ref(), options, maker).await?;
    Ok(ObjectReport { copied_at_once: copies.load(Relaxed), ..report })
}

#[derive(Debug)]
struct LazyFileMaker {
    client: Client,
    record: OriginRecord,
    record_id: OriginId,
    /// All origins that would contain the objects, the nearest first.
    enclosing: Vec<EnclosingOrigin>,
    /// The origin is created when there are objects, so a dry run and a mistyped URL leave none.
    origin: OnceCell<Result<EnclosingOrigin>>,
    check: ImportCheck,
    fetcher: ObjectFetcher,
    copying: Semaphore,
    copies: Arc<AtomicU64>,
    progress: Arc<Progress>,
    /// Set for [`import_listing`], which copies no object.
    listing: Option<Arc<ListingState>>,
}

/// An origin whose URL is that of the import, or a prefix above it.
#[derive(Clone, Debug)]
struct EnclosingOrigin {
    id: OriginId,
    /// What the keys of the import begin with there.
    prefix: String,
}

impl LazyFileMaker {
    async fn new(client: &Client, objects: &LazySource, options: &TreeOptions) -> Result<Self> {
        let record = origin_record(objects.source()).await?;
        Ok(LazyFileMaker {
            client: client.clone(),
            enclosing: enclosing_origins(&record)?,
            record_id: record.id(),
            record,
            origin: OnceCell::new(),
            check: ImportCheck::new(objects.clone()),
            fetcher: ObjectFetcher::new(client, objects.source(), options),
            copying: Semaphore::new(COPIES_MAX),
            copies: Arc::default(),
            progress: Arc::clone(&options.progress),
            listing: None,
        })
    }

    async fn origin(&self) -> Result<EnclosingOrigin> {
        self.origin.get_or_init(|| Box::pin(self.find_origin())).await.clone()
    }

    /// Whether a record names this object at the origin of this import, and the object can still be read from there.
    async fn is_record_of(&self, record: &OriginObject, object: &ObjectInfo) -> bool {
        let has_object = |origin: &EnclosingOrigin| {
            origin.id == record.origin && record.key.strip_prefix(&origin.prefix) == Some(&object.key)
        };
        let is_same = record.origin == self.record_id && record.key == object.key;
        (is_same || self.enclosing.iter().any(has_object)) && Box::pin(self.check.admits_again(object)).await
    }

    fn count_listed(&self) {
        if let Some(listing) = &self.listing {
            listing.progress.files.fetch_add(1, Relaxed);
        }
    }

    /// Creates the origin. A client that may not do so uses one that an administrator has created.
    async fn find_origin(&self) -> Result<EnclosingOrigin> {
        let denied = match self.client.namespace().create_origin(self.record.clone()).await {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => error,
            created => return Ok(EnclosingOrigin { id: created?, prefix: String::new() }),
        };
        for origin in &self.enclosing {
            if self.client.namespace().origin(origin.id).await.if_found()?.is_some() {
                return Ok(origin.clone());
            }
        }
        Err(denied.context(
            "the first lazy import of a URL needs an administrator; others can then import that URL and those below it, \
             with the same endpoint, region and --anonymous",
        ))
    }
}

fn enclosing_origins(record: &OriginRecord) -> Result<Vec<EnclosingOrigin>> {
    let url = ObjectUrl::parse(&record.url)?;
    let (mut found, mut prefix) = (Vec::new(), String::new());
    for above in std::iter::successors(Some(url.clone()), ObjectUrl::parent) {
        // An empty component has no name.
        if above.join(&prefix) != url.join("") {
            break;
        }
        let text = above.to_string();
        let bare = text.strip_suffix('/').filter(|bare| !bare.ends_with('/'));
        let other = bare.map(str::to_owned).or_else(|| (!text.ends_with('/')).then(|| format!("{text}/")));
        for text in std::iter::once(text).chain(other) {
            found.push(EnclosingOrigin { id: OriginRecord::new(text, &record.options).id(), prefix: prefix.clone() });
        }
        prefix = format!("{}/{prefix}", above.name().unwrap_or_default());
    }
    Ok(found)
}

impl FileMaker for LazyFileMaker {
    async fn prepare(&self) -> Result<()> {
        self.origin().await.map(drop)
    }

    fn wants(&self, key: &str) -> bool {
        self.listing.as_ref().is_none_or(|listing| !is_excluded(&listing.exclusions, key))
    }

    /// A file that is all at its origin has its ETag in the record of its object, and one query returns many of those.
    async fn is_unchanged(&self, there: &DirEntry, object: &ObjectInfo) -> Result<bool> {
        self.count_listed();
        let [extent] = there.extents.as_slice() else { return Ok(false) };
        let is_whole = extent.stripe_offset == 0 && u64::from(extent.len) == object.size;
        let may_be_copy = is_whole && has_size_and_time_of(&there.attr, object) && !object.etag.is_empty();
        let Some(id) = OriginObjectId::of(extent.stripe).filter(|_| may_be_copy) else { return Ok(false) };
        let Some(record) = self.client.origin_object(id).await? else { return Ok(false) };
        let has_version = record.size == object.size && record.etag.as_ref() == Some(&object.etag);
        Ok(has_version && self.is_record_of(&record, object).await)
    }

    /// A file that still needs another origin is replaced, so a second import corrects the URL or the endpoint.
    async fn accepts(&self, there: &DirEntry, object: &ObjectInfo) -> Result<bool> {
        let Some(id) = there.extents.iter().find_map(|extent| OriginObjectId::of(extent.stripe)) else {
            return Ok(true);
        };
        let Some(needed) = self.client.origin_object(id).await? else { return Ok(true) };
        Ok(self.is_record_of(&needed, object).await)
    }

    fn memory_bytes(&self, _: &ObjectInfo) -> u64 {
        0
    }

    async fn content(
        &self,
        object: &mut ObjectInfo,
        there: Option<&DirEntry>,
        profile: Profile,
    ) -> Result<Result<EntryContent>> {
        if there.is_none() {
            self.count_listed();
        }
        if self.listing.is_some() && object.key.split('/').next() == Some(listing::CONTROL_DIRECTORY) {
            let message = format!("a mount needs the name {} for itself", listing::CONTROL_DIRECTORY);
            return Ok(Err(Error::new(ErrorKind::InvalidInput, message)));
        }
        let origin = self.origin().await?;
        match Box::pin(self.check.admit(object, there)).await {
            Ok(Delivery::ByParts) => {}
            Ok(Delivery::OnlyWhole) if self.listing.is_some() => {
                let message = "it is large and its server ignores requests for ranges, so only a cluster can hold it";
                return Ok(Err(Error::new(ErrorKind::Unsupported, message)));
            }
            // Each part would transfer all bytes before it.
            Ok(Delivery::OnlyWhole) => {
                let _turn = self.copying.acquire().await;
                let content = Box::pin(self.fetcher.content(object, there, profile)).await?;
                self.copies.fetch_add(u64::from(content.is_ok()), Relaxed);
                return Ok(content);
            }
            Err(error) => match &self.listing {
                Some(listing) if listing::fails_each_read(&error) => listing.note_unreadable(object, error),
                _ => return Ok(Err(error)),
            },
        }
        let mut record = OriginObject::new(origin.id, origin.prefix + &object.key, object.size);
        (record.etag, record.modified) = (Some(object.etag.clone()), object.modified.map(Into::into));
        record.version.clone_from(&object.version);
        self.progress.bytes_total.fetch_add(object.size, Relaxed);
        Ok(Ok(EntryContent::Lazy(Box::new(record))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_prefixes_above_a_url_enclose_it() {
        let prefix_in = |url: &str, origin: &str| {
            let found = enclosing_origins(&OriginRecord::new(url, "")).unwrap();
            found.into_iter().find(|found| found.id == OriginRecord::new(origin, "").id()).map(|found| found.prefix)
        };
        for (origin, prefix) in [("s3://b/x/y/", ""), ("s3://b/x", "y/"), ("s3://b/x/", "y/"), ("s3://b", "x/y/")] {
            assert_eq!(prefix_in("s3://b/x/y", origin).as_deref(), Some(prefix), "{origin}");
        }
        assert_eq!(prefix_in("http://h/x/a%20b/", "http://h/").as_deref(), Some("x/a b/"));
        assert_eq!([prefix_in("s3://b/xy", "s3://b/x"), prefix_in("s3://b/x//y", "s3://b/x")], [None, None]);
    }
}
