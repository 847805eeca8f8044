//! [`ObjectTarget`]: writes and deletes the objects below a prefix. An upload in parts is completed or aborted.

mod copy;

use crate::access::Access;
use crate::digest::md5_of;
use crate::object_url::{ObjectUrl, UrlRoot};
use crate::provider::bucket::{BucketProvider, CloudSigner};
use crate::provider::{LABEL_NAME, ObjectProvider, bare_etag};
use crate::source::ObjectSource;
use crate::transport::{StoreConnector, store_error};
use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryFutureExt, TryStreamExt, stream};
use object_store::aws::{AmazonS3Builder, AwsCredential};
use object_store::azure::{AzureCredential, MicrosoftAzureBuilder};
use object_store::gcp::{GcpCredential, GoogleCloudStorageBuilder};
use object_store::path::Path;
use object_store::{Attribute, Attributes, MultipartUpload, ObjectStore, PutResult, StaticCredentialProvider};
use std::fmt;
use std::ops::Range;
use std::sync::{Arc, Once};
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio_util::task::TaskTracker;
use torchfs_protocol::{Error, ErrorKind, Result};

const PART_BYTES_MIN: u64 = 8 << 20;
/// The limit of S3 and Google.
const PARTS_MAX: u64 = 10_000;
const PARTS_IN_FLIGHT: usize = 16;
const MEMORY_KIB_MAX: u64 = 256 << 10;
const ABORT_TIME_MAX: Duration = Duration::from_secs(10);

/// A prefix in a bucket, for writing. Clones share connections, memory and the limit of requests in flight.
#[derive(Clone)]
pub struct ObjectTarget {
    source: ObjectSource,
    bucket: Arc<BucketProvider>,
    store: Arc<dyn ObjectStore>,
    memory_kib: Arc<Semaphore>,
    /// Begin and abort uploads, also if the caller has gone.
    tasks: TaskTracker,
    copy_warning: Arc<Once>,
}

/// Aborts an upload when it is dropped.
struct UnfinishedUpload {
    /// `None` when it is complete.
    upload: Option<Box<dyn MultipartUpload>>,
    path: Path,
    tasks: TaskTracker,
}

impl ObjectTarget {
    /// Opens `url` as a prefix. It reads files with settings, and sends no request.
    ///
    /// # Errors
    /// `Unsupported` if the URL is not that of a bucket. Settings or credentials are invalid.
    pub fn open(url: &ObjectUrl, access: &Access) -> Result<Self> {
        let open = || {
            let UrlRoot::Bucket(cloud, name) = &url.root else {
                return Err(Error::new(ErrorKind::Unsupported, "only s3://, gs:// and az:// can be written"));
            };
            let bucket = Arc::new(BucketProvider::new(*cloud, name, url, access)?);
            Ok(ObjectTarget {
                source: ObjectSource::new(url, bucket.clone()),
                store: build_store(&bucket, name).map_err(|error| store_error(&error, ErrorKind::InvalidInput))?,
                bucket,
                memory_kib: Arc::new(Semaphore::new(MEMORY_KIB_MAX as usize)),
                tasks: TaskTracker::new(),
                copy_warning: Arc::new(Once::new()),
            })
        };
        open().map_err(|error| error.context(url.shown()))
    }

    /// The objects that are there.
    pub fn source(&self) -> &ObjectSource {
        &self.source
    }

    /// Writes an object with one request, and returns its ETag. Unless it is empty, `label` is stored in the object's
    /// metadata, for [`ObjectSource::label`]. It is a word of printable ASCII.
    ///
    /// # Errors
    /// `InvalidInput` for a key with control characters, `//`, `.`, `..`, or a slash at its start or end.
    pub async fn put(&self, key: &str, bytes: Bytes, label: &str) -> Result<String> {
        let put =
            async { etag_of(self.store.put_opts(&self.path(key)?, bytes.into(), attributes(label)?.into()).await) };
        put.await.map_err(|error| self.describe("write", key, error))
    }

    /// Writes an object of any size, and returns its ETag. `read` supplies the bytes of each part. Parts are sent in
    /// parallel, with at most 256 MiB or one part in memory for all uploads of this target. If the upload fails or is
    /// dropped, the old object stays and the parts are deleted.
    ///
    /// # Errors
    /// As for [`put`](Self::put), and those of `read`.
    pub async fn upload<F, R>(&self, key: &str, size: u64, label: &str, read: F) -> Result<String>
    where
        F: Fn(Range<u64>) -> R + Send + Sync,
        R: Future<Output = Result<Bytes>> + Send,
    {
        let describe = |error| self.describe("write", key, error);
        let path = self.path(key).map_err(describe)?;
        if size <= PART_BYTES_MIN {
            let (_memory, bytes) = self.read_part(&read, 0..size).await?;
            return self.put(key, bytes, label).await;
        }
        // An error of `read` does not get the URL, which would blame the bucket.
        let upload = async {
            let mut unfinished = self.begin(path, label).await.map_err(describe)?;
            let Some(upload) = &mut unfinished.upload else { unreachable!("it is taken only when it ends") };
            // The order of the calls of `put_part` is the order of the parts.
            let parts =
                stream::iter(part_ranges(size)).then(|range| self.read_part(&read, range)).map_ok(|(memory, bytes)| {
                    upload.put_part(bytes.into()).map_ok(|()| drop(memory)).map_err(protocol_error).map_err(describe)
                });
            // Without the box, the compiler cannot prove that callers are `Send`.
            parts.try_buffer_unordered(PARTS_IN_FLIGHT).try_collect::<()>().boxed().await?;
            let etag = etag_of(upload.complete().await).map_err(describe)?;
            unfinished.upload = None;
            Ok(etag)
        };
        Box::pin(upload).await
    }

    /// Waits up to ten seconds until failed and dropped uploads are aborted. Call it before the process exits.
    pub async fn finish_aborts(&self) {
        self.tasks.close();
        if tokio::time::timeout(ABORT_TIME_MAX, self.tasks.wait()).await.is_err() {
            tracing::warn!("parts of unfinished uploads may remain in {}", self.source.url().shown());
        }
    }

    /// Deletes an object, if it exists.
    pub async fn delete(&self, key: &str) -> Result<()> {
        let delete = async {
            match self.bucket.transport.fetch(&self.bucket.request(http::Method::DELETE, key)?).await? {
                Ok(_) => Ok(()),
                Err(refusal) if matches!(refusal.code.as_str(), "NoSuchKey" | "BlobNotFound") => Ok(()),
                Err(refusal) => Err(self.bucket.transport.error(&refusal)),
            }
        };
        Box::pin(delete).await.map_err(|error| self.describe("delete", key, error))
    }

    async fn begin(&self, path: Path, label: &str) -> Result<UnfinishedUpload> {
        let (store, tasks, options) = (self.store.clone(), self.tasks.clone(), attributes(label)?.into());
        let task = self.tasks.spawn(async move {
            let upload = store.put_multipart_opts(&path, options).await.map_err(protocol_error)?;
            Ok(UnfinishedUpload { upload: Some(upload), path, tasks })
        });
        task.await.map_err(|error| Error::caused(ErrorKind::Cancelled, "begin the upload", error))?
    }

    async fn read_part<R: Future<Output = Result<Bytes>>>(
        &self,
        read: &impl Fn(Range<u64>) -> R,
        range: Range<u64>,
    ) -> Result<(Option<SemaphorePermit<'_>>, Bytes)> {
        let length = range.end - range.start;
        let memory = self.memory_kib.acquire_many(length.div_ceil(1024).min(MEMORY_KIB_MAX) as u32).await.ok();
        let bytes = read(range).await?;
        if bytes.len() as u64 != length {
            return Err(Error::new(ErrorKind::Stale, format!("a part has {} bytes, not {length}", bytes.len())));
        }
        Ok((memory, bytes))
    }

    fn path(&self, key: &str) -> Result<Path> {
        let whole = format!("{}{key}", self.bucket.prefix);
        // The parser would remove slashes at both ends.
        let path = Path::parse(&whole).ok().filter(|path| !key.is_empty() && path.as_ref() == whole);
        let message = "a key with control characters, //, . or .., or with a slash at one end, cannot be written";
        path.ok_or_else(|| Error::new(ErrorKind::InvalidInput, message))
    }

    fn describe(&self, action: &str, key: &str, error: Error) -> Error {
        error.context(format!("{action} {}", self.bucket.shown(key)))
    }
}

#[doc(hidden)]
impl ObjectTarget {
    /// The objects whose keys begin with `directory/`.
    pub fn source_below(&self, directory: &str) -> ObjectSource {
        self.source_at(&self.source.url().join(&format!("{directory}/")))
    }

    /// The objects below any prefix of this bucket.
    pub fn source_at(&self, url: &ObjectUrl) -> ObjectSource {
        ObjectSource::new(url, Arc::new(self.bucket.with_url(url)))
    }

    /// Whether an object is safe under a key that was a directory a moment ago. SeaweedFS 4.18 removes empty directories
    /// in the background, and then deletes such an object. It is known after a listing.
    pub fn can_replace_directories(&self) -> bool {
        !self.bucket.is_seaweedfs.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Whether `etag` proves that [`upload`](Self::upload) has written the bytes that `read` supplies. That needs an ETag
    /// of MD5 hashes, as S3 gives it. For other ETags the answer is no.
    pub async fn is_etag_of<F, R>(&self, etag: &str, size: u64, read: F) -> Result<bool>
    where
        F: Fn(Range<u64>) -> R + Send + Sync,
        R: Future<Output = Result<Bytes>> + Send,
    {
        let parts = part_ranges(size);
        let suffix = if parts.len() > 1 { format!("-{}", parts.len()) } else { String::new() };
        let digits = etag.strip_suffix(&suffix).filter(|digits| digits.len() == 32);
        let Some(expected) = digits.and_then(|digits| u128::from_str_radix(digits, 16).ok()) else { return Ok(false) };
        let mut hashes = Vec::new();
        for range in parts {
            let (_memory, bytes) = self.read_part(&read, range).await?;
            hashes.push(md5_of(bytes).await?);
        }
        let whole = if let [only] = hashes[..] { only } else { md5_of(hashes.concat().into()).await? };
        Ok(whole == expected.to_be_bytes())
    }
}

impl fmt::Debug for ObjectTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ObjectTarget({:?})", self.source.url())
    }
}

impl Drop for UnfinishedUpload {
    fn drop(&mut self) {
        let (Some(mut upload), Ok(runtime)) = (self.upload.take(), tokio::runtime::Handle::try_current()) else {
            return;
        };
        let path = self.path.clone();
        let abort = async move {
            if let Err(error) = upload.abort().await.map_err(protocol_error) {
                tracing::warn!("parts of the unfinished upload of {path} may remain in the bucket: {error}");
            }
        };
        self.tasks.spawn_on(abort, &runtime);
    }
}

/// The parts of an upload: at least one.
fn part_ranges(size: u64) -> Vec<Range<u64>> {
    let part_bytes = size.div_ceil(PARTS_MAX).next_multiple_of(1 << 20).max(PART_BYTES_MIN);
    (0..size.div_ceil(part_bytes).max(1)).map(|index| index * part_bytes..size.min((index + 1) * part_bytes)).collect()
}

fn attributes(label: &str) -> Result<Attributes> {
    if !label.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(Error::new(
            ErrorKind::InvalidInput,
            format!("the label {label:?} is not a word of printable ASCII"),
        ));
    }
    Ok((!label.is_empty()).then(|| (Attribute::Metadata(LABEL_NAME.into()), label.to_owned())).into_iter().collect())
}

fn protocol_error(error: object_store::Error) -> Error {
    store_error(&error, ErrorKind::Protocol)
}

fn etag_of(result: object_store::Result<PutResult>) -> Result<String> {
    let result = result.map_err(protocol_error)?;
    result.e_tag.as_deref().map(bare_etag).ok_or_else(|| Error::new(ErrorKind::Protocol, "the response has no ETag"))
}

/// The transport signs the requests of the store. The store has empty credentials, so it never looks for any.
fn build_store(bucket: &BucketProvider, name: &str) -> object_store::Result<Arc<dyn ObjectStore>> {
    let connector = StoreConnector::Objects(bucket.transport.clone());
    Ok(match &bucket.signer {
        CloudSigner::S3(_) => {
            let connector = StoreConnector::S3Objects(bucket.transport.clone());
            let empty = AwsCredential { key_id: String::new(), secret_key: String::new(), token: None };
            let builder = AmazonS3Builder::new().with_credentials(Arc::new(StaticCredentialProvider::new(empty)));
            let builder = builder.with_bucket_name(name).with_endpoint(&bucket.bucket_url);
            let builder = builder.with_virtual_hosted_style_request(true).with_unsigned_payload(true);
            Arc::new(builder.with_skip_signature(true).with_http_connector(connector).build()?)
        }
        CloudSigner::Google(signer) => {
            let empty = Arc::new(StaticCredentialProvider::new(GcpCredential { bearer: String::new() }));
            let builder = GoogleCloudStorageBuilder::new().with_credentials(empty);
            let builder = builder.with_bucket_name(name).with_base_url(&signer.endpoint);
            Arc::new(builder.with_skip_signature(true).with_http_connector(connector).build()?)
        }
        CloudSigner::Azure(signer) => {
            let empty = Arc::new(StaticCredentialProvider::new(AzureCredential::BearerToken(String::new())));
            let builder = MicrosoftAzureBuilder::new().with_credentials(empty).with_account(&signer.account);
            let builder = builder.with_container_name(name).with_endpoint(signer.endpoint.clone());
            Arc::new(builder.with_skip_signature(true).with_http_connector(connector).build()?)
        }
    })
}
