//! [`ExportGuard`]: only its own export changes the objects of an exported snapshot. Otherwise it could not be restored.

use super::comparison::is_excluded;
use super::file_bytes::has_same_bytes;
use super::report::MANIFEST_KEY;
use crate::exclusions::Exclusions;
use crate::links::leads_nowhere;
use crate::sync::options::SyncOptions;
use futures::future::{join_all, try_join_all};
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use std::cmp::Ordering;
use std::iter::{once, successors};
use std::sync::Arc;
use torchfs_core::{Client, Error, ErrorKind, RemotePath, Result};
use torchfs_objects::{ObjectInfo, ObjectTarget, ObjectUrl};
use torchfs_protocol::IfFound;
use torchfs_protocol::meta::{Attr, FileKind};

/// Listed objects whose prefixes are checked concurrently. The transport limits their requests.
const CHECKED_OBJECTS_MAX: usize = 1000;

/// Fails if a prefix above `url`, which is in the bucket of `target`, has an export.
pub async fn refuse_export_above(target: &ObjectTarget, url: &ObjectUrl) -> Result<()> {
    let check = |prefix: ObjectUrl| async move {
        if has_manifest(target, &prefix).await? { Err(refusal(&prefix)) } else { Ok(()) }
    };
    try_join_all(successors(url.parent(), ObjectUrl::parent).map(check)).await.map(drop)
}

/// The exports of which the source has a copy, and whose manifest stays. So their other objects must stay too.
#[derive(Clone, Default)]
pub struct KeptExports(Arc<Mutex<Vec<(String, ObjectUrl)>>>);

impl KeptExports {
    /// Fails if a key, which the [listing](ExportGuard::listing) has returned, is in one of them.
    pub fn check(&self, key: &str) -> Result<()> {
        self.0.lock().iter().find(|(prefix, _)| key.starts_with(prefix)).map_or(Ok(()), |(_, url)| Err(refusal(url)))
    }
}

/// Protects the exports at and below the target of a copy of a directory.
pub struct ExportGuard {
    client: Client,
    source: RemotePath,
    target: ObjectTarget,
    is_delete: bool,
    exclusions: Exclusions,
    pub kept: KeptExports,
}

impl ExportGuard {
    pub fn new(client: &Client, source: &[u8], target: &ObjectTarget, options: &SyncOptions) -> Self {
        ExportGuard {
            client: client.clone(),
            source: RemotePath::new(source),
            target: target.clone(),
            is_delete: options.is_delete,
            exclusions: options.exclusions.clone(),
            kept: KeptExports::default(),
        }
    }

    /// Lists the target. An error takes the place of the first object of an export that the copy would change.
    pub fn listing(self) -> BoxStream<'static, Result<ObjectInfo>> {
        let pages = self.target.source().list().ready_chunks(CHECKED_OBJECTS_MAX);
        let guard = Arc::new(self);
        let mut last_key = None::<String>;
        // A page ends before its objects are returned, because a request that is not polled would keep its permit.
        let checked = pages.then(move |page| {
            let mut checks = Vec::with_capacity(page.len());
            for object in page {
                // The marker of a directory says nothing about its other objects.
                let key = object.as_ref().map_or("", |object| object.key.trim_end_matches('/')).to_owned();
                let previous = last_key.replace(key.clone());
                let guard = Arc::clone(&guard);
                let check = async move {
                    let object = object?;
                    guard.check_new_prefixes(previous.as_deref(), &key).await.map(|()| object)
                };
                checks.push(check.boxed());
            }
            join_all(checks)
        });
        checked.flat_map(stream::iter).boxed()
    }

    /// Checks each prefix whose first key this is. Most such keys show that no manifest follows them.
    async fn check_new_prefixes(&self, previous: Option<&str>, key: &str) -> Result<()> {
        let ends = once(0).chain(key.match_indices('/').map(|(slash, _)| slash + 1));
        for end in Vec::from_iter(ends) {
            let (prefix, rest) = key.split_at(end);
            if previous.is_some_and(|previous| previous.starts_with(prefix)) {
                continue;
            }
            let is_export = match rest.cmp(MANIFEST_KEY) {
                Ordering::Less => has_manifest(&self.target, &self.target.source().url().join(prefix)).await?,
                order => order.is_eq(),
            };
            if is_export {
                self.check_export(prefix).await?;
                if !Box::pin(self.replaces_manifest(prefix)).await? {
                    self.kept.0.lock().push((prefix.to_owned(), self.target.source().url().join(prefix)));
                }
            }
        }
        Ok(())
    }

    async fn replaces_manifest(&self, prefix: &str) -> Result<bool> {
        let key = format!("{prefix}{MANIFEST_KEY}");
        if self.leaves_alone(prefix).await? || is_excluded(&self.exclusions, &key) {
            return Ok(false);
        }
        let copy = self.client.lstat(self.source.join(key.as_bytes()).bytes()).await?;
        if copy.kind != FileKind::File {
            return Ok(false);
        }
        let (content, object) = (self.client.content().open(copy.ino).await?, self.target.source().head(&key).await?);
        Ok(!has_same_bytes(&self.client, &self.target, &content, &object).await?)
    }

    /// Fails if the copy would change the export at `prefix`, which is empty or ends with a slash.
    async fn check_export(&self, prefix: &str) -> Result<()> {
        // A source with a manifest is the copy of an export, and is mirrored whole.
        if self.manifest_in_source(prefix).await?.is_some() {
            return Ok(());
        }
        self.check_left_alone(prefix).await
    }

    /// The entry of the source in the place of the manifest of the export at `prefix`.
    pub async fn manifest_in_source(&self, prefix: &str) -> Result<Option<Attr>> {
        let manifest = self.source.join(format!("{prefix}{MANIFEST_KEY}").as_bytes());
        match self.client.lstat(manifest.bytes()).await {
            Err(error) if leads_nowhere(error.kind()) => Ok(None),
            found => found.map(Some),
        }
    }

    /// Fails if the source has an entry at the `prefix` of an export, or if the copy would delete its objects.
    pub async fn check_left_alone(&self, prefix: &str) -> Result<()> {
        if self.leaves_alone(prefix).await? {
            return Ok(());
        }
        Err(refusal(&self.target.source().url().join(prefix)))
    }

    async fn leaves_alone(&self, prefix: &str) -> Result<bool> {
        let Some(directory) = prefix.strip_suffix('/') else { return Ok(false) };
        if is_excluded(&self.exclusions, prefix) {
            return Ok(true);
        }
        let there = match self.client.lstat(self.source.join(directory.as_bytes()).bytes()).await {
            Err(error) if error.kind() == ErrorKind::NotDirectory => None,
            there => there.if_found()?,
        };
        let Some(there) = there else { return Ok(!self.is_delete) };
        // A copy leaves out the snapshots below its source.
        Ok(there.is_frozen() && !self.client.stat(self.source.bytes()).await?.is_frozen())
    }
}

/// Credentials may be limited to the target, so a refusal counts as no.
async fn has_manifest(target: &ObjectTarget, prefix: &ObjectUrl) -> Result<bool> {
    match target.source_at(prefix).head(MANIFEST_KEY).await {
        Err(error) if error.kind().is_transient() => Err(error),
        found => Ok(found.is_ok()),
    }
}

fn refusal(export: &ObjectUrl) -> Error {
    let message = format!(
        "{export} has an exported snapshot, which this copy would ruin: choose another prefix, or copy a whole DIR@LABEL \
         to exactly that one; to give it up, delete its object {MANIFEST_KEY}"
    );
    Error::new(ErrorKind::Exists, message)
}
