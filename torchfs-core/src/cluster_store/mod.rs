//! [`ClusterStore`]: translates the trait of the crate `object_store` to the rules in `keys`.

mod convert;
mod multipart;

use crate::client::{
    Client, ExistingFile, FileSnapshot, PublishCondition, PublishOptions, RangeStreamOptions, UploadOptions,
};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::FileKey;
use crate::keys::directories::{clear_prefix, make_parents, prune};
use crate::keys::object::StoredObject;
use crate::keys::walk::{KeyQuery, ListedKey, list_keys};
use crate::keys::writes::{begin_guarded_upload, begin_upload, delete_file, key_options, publish, refuse_same_file};
use crate::keys::{ATTEMPTS_MAX, below_staged, if_present, parents};
use async_trait::async_trait;
use bytes::Bytes;
use convert::{AtLocation, attributes_of, headers_of, meta_of, path_of, put_result};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use multipart::OrderedParts;
use object_store::path::Path;
use object_store::{
    CopyMode, CopyOptions, GetOptions, GetRange, GetResult, GetResultPayload, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, PutMode, PutMultipartOptions, PutOptions, PutPayload, PutResult, RenameOptions, RenameTargetMode,
};
use std::fmt;
use std::ops::Range;
use torchfs_protocol::meta::{Attr, FileKind, RenameMode};

type StoreResult<T> = object_store::Result<T>;

/// Keys in a page of a listing.
const PAGE_KEYS: usize = if cfg!(test) { 4 } else { 1000 };

/// Concurrent deletions. They share their requests to metadata.
const DELETIONS_AT_A_TIME: usize = 64;

/// The files of a [`Client`] as an `ObjectStore` of the crate `object_store` 0.14, for DataFusion, parquet or Lance.
///
/// The location `data/a.parquet` is the file `/data/a.parquet`. Directories, links, attributes and ETags follow the rules of
/// the S3 gateway. Puts are atomic and durable, also conditional ones, and copies move no data. Ranges are fetched
/// without readahead, and cached while there is space. Listings are sorted by the bytes of their locations.
///
/// Tags are ignored, and objects have no versions: read a snapshot, like `data@v1/a.parquet`. From then on, the client
/// [caches metadata](crate::namespace::Namespace::cache_metadata). The path of a [staged directory](crate::StagedDirectory)
/// is a prefix like any other.
///
/// ```
/// use object_store::ObjectStoreExt;
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let client = torchfs_core::Client::in_memory().await?;
/// let store = client.object_store();
/// store.put(&"tables/a.csv".into(), "1,2".into()).await?;
/// assert_eq!(client.read_file("/tables/a.csv").await?, "1,2");
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct ClusterStore {
    client: Client,
}

impl Client {
    /// Its files as an `object_store::ObjectStore`.
    pub fn object_store(&self) -> ClusterStore {
        ClusterStore { client: self.clone() }
    }
}

impl ClusterStore {
    /// The present version of a key, with its headers.
    async fn open(&self, path: &str) -> Result<(FileSnapshot, StoredObject)> {
        for _ in 0..ATTEMPTS_MAX {
            let file = self.open_file(path).await?;
            if let Some(object) = StoredObject::read(&self.client, file.attr(), path).await? {
                return Ok((file, object));
            }
        }
        Err(keeps_changing(path))
    }

    async fn open_file(&self, path: &str) -> Result<FileSnapshot> {
        let file = match self.client.open_snapshot(path).await {
            Err(error) if !error.kind().is_transient() => self.find_file(path).await.and(Err(error)),
            opened => opened,
        }?;
        self.note_read(file.attr()).await;
        Ok(file.caching_ranges())
    }

    /// Readers of a snapshot open its files again for each range. Cached metadata still shows when it is removed.
    async fn note_read(&self, attr: &Attr) {
        if attr.is_frozen() && self.client.may_cache_metadata() {
            self.client.namespace().cache_metadata().await;
        }
    }

    /// As [`ClusterStore::open`], without the extents.
    async fn describe(&self, path: &str) -> Result<StoredObject> {
        for _ in 0..ATTEMPTS_MAX {
            if let Some(object) = StoredObject::read(&self.client, &self.find_file(path).await?, path).await? {
                self.note_read(&object.attr).await;
                return Ok(object);
            }
        }
        Err(keeps_changing(path))
    }

    async fn find_file(&self, path: &str) -> Result<Attr> {
        let found = if_present(self.client.stat(path).await)?.filter(|attr| attr.kind == FileKind::File);
        found.ok_or_else(|| Error::new(ErrorKind::NotFound, format!("{path}: no such file")))
    }

    async fn write(&self, path: &str, payload: PutPayload, given: PutOptions) -> Result<Attr> {
        let (mut options, mut publication) = (UploadOptions::default(), PublishOptions::default());
        publication.attributes =
            headers_of(&given.attributes, path)?.attributes(path, payload.content_length() as u64)?;
        match given.mode {
            PutMode::Overwrite => {}
            PutMode::Create => options.existing = ExistingFile::Refuse,
            PutMode::Update(expected) => {
                let expected =
                    expected.e_tag.ok_or_else(|| Error::new(ErrorKind::InvalidInput, "an update needs an ETag"))?;
                let object = self.describe(path).await?;
                if object.etag() != expected {
                    return Err(Error::new(
                        ErrorKind::Exists,
                        format!("its ETag is {}, not {expected}", object.etag()),
                    ));
                }
                let Attr { ino, version, .. } = object.attr;
                publication.condition = PublishCondition::Unchanged(FileKey { ino, version });
            }
        }
        let mut upload = begin_upload(&self.client, path, options).await?;
        for piece in payload {
            upload.write(piece).await?;
        }
        publish(&self.client, &mut upload, path, publication).await
    }

    async fn copy_file(&self, from: &str, to: &str, existing: ExistingFile) -> Result<()> {
        refuse_same_file(&self.client, from, to).await?;
        let options = key_options(UploadOptions { existing, ..UploadOptions::default() });
        let upload = Box::pin(self.client.upload_copy(from.as_bytes(), to.as_bytes(), options)).await?;
        publish(&self.client, &mut upload.abort_on_drop(), to, PublishOptions::default()).await.map(drop)
    }

    async fn move_file(&self, from: &str, to: &str, existing: ExistingFile) -> Result<()> {
        let (client, source) = (&self.client, self.client.lstat(from).await?);
        // rename(2) would move a symbolic link away from its target, and does nothing between two hard links.
        if from != to && (source.kind != FileKind::File || source.nlink > 1) {
            self.copy_file(from, to, existing).await?;
            return self.remove(from).await;
        }
        let mode = if existing == ExistingFile::Refuse { RenameMode::NoReplace } else { RenameMode::Replace };
        let mut moved = client.rename_as(from.as_bytes(), to.as_bytes(), mode).await;
        for _ in 0..ATTEMPTS_MAX {
            if moved.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
                if_present(make_parents(client, to).await)?;
                moved = client.rename_as(from.as_bytes(), to.as_bytes(), mode).await;
            }
        }
        match moved {
            Ok(()) => clear_prefix(client, parents(from)).await,
            Err(error) => prune(client, parents(to)).await.and(Err(error)),
        }
    }

    async fn remove(&self, path: &str) -> Result<()> {
        match delete_file(&self.client, path).await? {
            true => clear_prefix(&self.client, parents(path)).await,
            // An earlier attempt may have ended between both steps.
            false => prune(&self.client, parents(path)).await.map(drop),
        }
    }

    /// The keys of files and the common prefixes, sorted.
    fn keys(
        &self,
        prefix: Option<&Path>,
        delimiter: &'static str,
        after: &str,
    ) -> BoxStream<'static, StoreResult<ListedKey>> {
        let (client, location) = (self.client.clone(), prefix.cloned().unwrap_or_default());
        let next_page = move |after: Option<String>| {
            let (client, location) = (client.clone(), location.clone());
            async move {
                let Some(after) = after else { return StoreResult::Ok(None) };
                let mut keys = list_page(&client, &location, delimiter, &after).await.at(&location)?;
                let next = keys.last().filter(|_| keys.len() >= PAGE_KEYS).map(|last| last.key.clone());
                keys.retain(|listed| listed.attr.as_ref().is_none_or(|attr| attr.kind == FileKind::File));
                Ok(Some((stream::iter(keys).map(Ok), next)))
            }
        };
        stream::try_unfold(Some(after.to_owned()), next_page).try_flatten().boxed()
    }
}

async fn list_page(client: &Client, location: &Path, delimiter: &str, after: &str) -> Result<Vec<ListedKey>> {
    let whole = if location.as_ref().is_empty() { String::new() } else { format!("{location}/") };
    // No key has a staging name, so a staged directory is listed as a bucket.
    let prefix = below_staged(&whole);
    let bucket = &whole[..whole.len() - prefix.len()];
    let after = match after.strip_prefix(bucket) {
        Some(below) => below,
        None if after < bucket => "",
        None => return Ok(Vec::new()),
    };
    let query = KeyQuery { prefix, delimiter, after, limit: PAGE_KEYS };
    let mut keys = list_keys(client, bucket.trim_end_matches('/'), query).await?;
    keys.iter_mut().for_each(|listed| listed.key.insert_str(0, bucket));
    Ok(keys)
}

fn keeps_changing(path: &str) -> Error {
    Error::new(ErrorKind::Conflict, format!("{path}: other clients keep changing the file"))
}

fn within(range: &GetRange, size: u64) -> Result<Range<u64>> {
    range.as_range(size).map_err(|error| Error::new(ErrorKind::InvalidInput, error.to_string()))
}

#[async_trait]
impl ObjectStore for ClusterStore {
    async fn put_opts(&self, location: &Path, payload: PutPayload, options: PutOptions) -> StoreResult<PutResult> {
        let is_update = matches!(options.mode, PutMode::Update(_));
        match self.write(&path_of(location)?, payload, options).await {
            Err(error) if is_update && matches!(error.kind(), ErrorKind::Exists | ErrorKind::NotFound) => {
                Err(object_store::Error::Precondition { path: location.to_string(), source: error.into() })
            }
            written => Ok(put_result(&written.at(location)?)),
        }
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        options: PutMultipartOptions,
    ) -> StoreResult<Box<dyn MultipartUpload>> {
        let path = path_of(location)?;
        let headers = headers_of(&options.attributes, &path).at(location)?;
        let mut upload = begin_guarded_upload(&self.client, &path, UploadOptions::default()).await.at(location)?;
        upload.expect_bytes();
        Ok(Box::new(OrderedParts::new(self.client.clone(), location.clone(), headers, upload)))
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> StoreResult<GetResult> {
        if options.version.is_some() {
            return Err(Error::new(ErrorKind::Unsupported, "objects have no versions: read a snapshot")).at(location);
        }
        let (file, object) = match options.head {
            true => self.describe(&path_of(location)?).await.map(|object| (None, object)),
            false => self.open(&path_of(location)?).await.map(|(file, object)| (Some(file), object)),
        }
        .at(location)?;
        let meta = meta_of(location.clone(), &object.attr, object.digests.as_ref());
        options.check_preconditions(&meta)?;
        let range = options.range.as_ref().map_or(Ok(0..meta.size), |range| within(range, meta.size)).at(location)?;
        let fetching = RangeStreamOptions { is_exact: options.range.is_some(), window_bytes: None };
        let parts = match file {
            Some(file) => file.stream_range(range.clone(), fetching),
            None => stream::empty().boxed(),
        };
        let location = location.clone();
        let payload = GetResultPayload::Stream(parts.map(move |bytes| bytes.at(&location)).boxed());
        Ok(GetResult {
            payload,
            meta,
            range,
            attributes: attributes_of(&object.headers),
            extensions: Default::default(),
        })
    }

    async fn get_ranges(&self, location: &Path, ranges: &[Range<u64>]) -> StoreResult<Vec<Bytes>> {
        let file = self.open_file(&path_of(location)?).await.at(location)?;
        for range in ranges.iter().filter(|range| range.start != range.end) {
            within(&range.clone().into(), file.attr().size).at(location)?;
        }
        file.read_ranges(ranges).await.at(location)
    }

    fn delete_stream(&self, locations: BoxStream<'static, StoreResult<Path>>) -> BoxStream<'static, StoreResult<Path>> {
        let store = self.clone();
        let delete = move |location: StoreResult<Path>| {
            let store = store.clone();
            async move {
                let location = location?;
                store.remove(&path_of(&location)?).await.at(&location).map(|()| location)
            }
        };
        locations.map(delete).buffered(DELETIONS_AT_A_TIME).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, StoreResult<ObjectMeta>> {
        self.list_with_offset(prefix, &Path::default())
    }

    fn list_with_offset(&self, prefix: Option<&Path>, offset: &Path) -> BoxStream<'static, StoreResult<ObjectMeta>> {
        let describe = async |ListedKey { key, attr, digests }| {
            attr.map(|attr| Ok(meta_of(Path::parse(key)?, &attr, digests.as_ref()))).transpose()
        };
        self.keys(prefix, "", offset.as_ref()).try_filter_map(describe).boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> StoreResult<ListResult> {
        let (mut keys, mut common_prefixes, mut objects) = (self.keys(prefix, "/", ""), Vec::new(), Vec::new());
        while let Some(ListedKey { key, attr, digests }) = keys.try_next().await? {
            match attr {
                Some(attr) => objects.push(meta_of(Path::parse(key)?, &attr, digests.as_ref())),
                None => common_prefixes.push(Path::parse(key)?),
            }
        }
        // They were sorted with a `/` at their ends.
        common_prefixes.sort_unstable();
        Ok(ListResult { common_prefixes, objects, extensions: Default::default() })
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> StoreResult<()> {
        let existing = if options.mode == CopyMode::Create { ExistingFile::Refuse } else { ExistingFile::Replace };
        self.find_file(&path_of(from)?).await.at(from)?;
        self.copy_file(&path_of(from)?, &path_of(to)?, existing).await.at(to)
    }

    async fn rename_opts(&self, from: &Path, to: &Path, options: RenameOptions) -> StoreResult<()> {
        let is_new = options.target_mode == RenameTargetMode::Create;
        let existing = if is_new { ExistingFile::Refuse } else { ExistingFile::Replace };
        self.find_file(&path_of(from)?).await.at(from)?;
        self.move_file(&path_of(from)?, &path_of(to)?, existing).await.at(to)
    }
}

impl fmt::Display for ClusterStore {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("TorchFS")
    }
}

/// Query engines print it with their plans.
impl fmt::Debug for ClusterStore {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("ClusterStore").finish_non_exhaustive()
    }
}
