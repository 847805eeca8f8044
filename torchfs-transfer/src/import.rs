//! [`import_lazy`]: makes a file for each object, whose bytes stay at the origin until they are read.

use crate::objects::download::{FileMaker, ObstaclePolicy, download_object, download_tree};
use crate::objects::report::ObjectReport;
use crate::options::{Progress, TreeOptions};
use crate::sync::options::SyncOptions;
use crate::walk::EntryContent;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::OnceCell;
use torchfs_core::content::origin_record;
use torchfs_core::layout::Profile;
use torchfs_core::meta::{DirEntry, OriginId, OriginObject, OriginObjectId, OriginRecord};
use torchfs_core::namespace::Namespace;
use torchfs_core::{Client, Error, ErrorKind, Result};
use torchfs_objects::{ObjectInfo, ObjectSource};

/// Like [`sync_from_objects`](crate::sync_from_objects), but it fetches no bytes. Clients read them from the origin
/// with their own credentials, and store them in the cluster. [`Client::fill_tree`] stores the rest.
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
/// As [`sync_from_objects`](crate::sync_from_objects). `PermissionDenied` for a new origin unless the client is an
/// administrator. `Unsupported` for URLs with secrets, and until all metadata nodes are upgraded.
pub async fn import_lazy(
    client: &Client,
    source: &ObjectSource,
    target: impl AsRef<[u8]>,
    options: SyncOptions,
) -> Result<ObjectReport> {
    let maker = LazyFileMaker::new(client, source, &options.copy).await?;
    download_tree(client, source, target.as_ref(), &options, ObstaclePolicy::Remove, maker).await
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
    let maker = LazyFileMaker::new(client, source, &options).await?;
    download_object(client, object, target.as_ref(), options, maker).await
}

#[derive(Debug)]
struct LazyFileMaker {
    namespace: Namespace,
    record: OriginRecord,
    /// The origin is created with the first file, so a dry run and a mistyped URL leave none.
    origin: OnceCell<Result<OriginId>>,
    progress: Arc<Progress>,
}

impl LazyFileMaker {
    async fn new(client: &Client, source: &ObjectSource, options: &TreeOptions) -> Result<Self> {
        let (namespace, progress) = (client.namespace().clone(), Arc::clone(&options.progress));
        Ok(LazyFileMaker { namespace, record: origin_record(source).await?, origin: OnceCell::new(), progress })
    }

    async fn create_origin(&self) -> Result<OriginId> {
        self.namespace.create_origin(self.record.clone()).await.map_err(|error| match error.kind() {
            ErrorKind::PermissionDenied => error.context("the first lazy import of a URL needs an administrator"),
            _ => error,
        })
    }
}

impl FileMaker for LazyFileMaker {
    /// A file that still needs another origin is replaced, so a second import corrects the URL or the endpoint.
    async fn accepts(&self, there: &DirEntry, object: &ObjectInfo) -> Result<bool> {
        let Some(id) = there.extents.iter().find_map(|extent| OriginObjectId::of(extent.stripe)) else {
            return Ok(true);
        };
        let needed = self.namespace.origin_objects(&[id].into()).await?.remove(&id);
        Ok(needed.is_none_or(|needed| needed.origin == self.record.id() && needed.key == object.key))
    }

    fn memory_bytes(&self, _: &ObjectInfo) -> u64 {
        0
    }

    async fn content(&self, object: &mut ObjectInfo, _: Profile) -> Result<Result<EntryContent>> {
        if object.etag.is_empty() && object.size > 0 {
            let message = "its server sends neither an ETag nor a time, so changes would go unnoticed: \
                           import it without --lazy";
            return Ok(Err(Error::new(ErrorKind::InvalidInput, message)));
        }
        let origin = self.origin.get_or_init(|| self.create_origin()).await.clone()?;
        let mut record = OriginObject::new(origin, &object.key, object.size);
        (record.etag, record.modified) = (Some(object.etag.clone()), object.modified.map(Into::into));
        self.progress.bytes_total.fetch_add(object.size, Relaxed);
        Ok(Ok(EntryContent::Lazy(Box::new(record))))
    }
}
