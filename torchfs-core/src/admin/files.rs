//! [`StoredFiles`]: walks a tree, and yields its files and snapshot indexes with their stripes, in bounded batches.
//!
//! Metadata has no index from stripes to files, so every check that names files needs this walk: `fsck`, `repair` and
//! [`affected_files`]. A batch spans directories, so small files that share a stripe also share its requests.

use super::faults::confirm_loss;
use crate::client::Client;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{InodeId, StripeId};
use crate::layout::{Extent, Stripe};
use crate::namespace::origin_bytes;
use crate::namespace::walk::{TreePage, TreePages, TreeRoot};
use crate::remote_path::RemotePath;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryFutureExt, TryStreamExt};
use std::collections::{BTreeMap, BTreeSet};
use torchfs_protocol::IfFound;
use torchfs_protocol::meta::{Attr, FileKind, OriginObjectId, StripeCondition};

/// A batch ends after the page of a directory with which it has so many stripes.
const BATCH_STRIPES: usize = if cfg!(test) { 8 } else { 1024 };

/// The same for its files, of which each counts once more for each of its stripes. They take a few megabytes.
const BATCH_ITEMS: usize = if cfg!(test) { 40 } else { 32 * 1024 };

/// A file, or the index of the snapshot with this path.
#[derive(Debug)]
pub(super) struct StoredFile {
    pub path: RemotePath,
    pub is_index: bool,
    pub stripes: BTreeSet<StripeId>,
    /// The bytes that exist only at an origin, and the object that has them.
    pub origin_bytes: u64,
    pub origin_object: Option<OriginObjectId>,
}

impl StoredFile {
    fn new(path: RemotePath, extents: &[Extent]) -> Self {
        StoredFile {
            path,
            is_index: false,
            stripes: extents.iter().map(|extent| extent.stripe).collect(),
            origin_bytes: origin_bytes(extents),
            origin_object: extents.iter().find_map(|extent| OriginObjectId::of(extent.stripe)),
        }
    }
}

/// Files of any number of directories, and each of their stripes once.
#[derive(Debug)]
pub(super) struct StoredBatch {
    pub files: Vec<StoredFile>,
    pub stripes: Vec<Stripe>,
}

/// A file, or all files below a directory. Small directories share a batch, and so the requests for its stripes.
#[derive(Debug)]
pub(super) struct StoredFiles {
    client: Client,
    /// `None` for a single file.
    pages: Option<TreePages>,
    /// The snapshots that were met, and whose indexes come next.
    snapshots: Vec<(RemotePath, InodeId)>,
    /// The next batch so far.
    files: Vec<StoredFile>,
    stripes: BTreeMap<StripeId, Stripe>,
    items: usize,
}

impl StoredFiles {
    pub async fn below(client: &Client, path: &[u8]) -> Result<Self> {
        let path = RemotePath::new(path);
        let attr = client.stat(&path).await?;
        let mut all = StoredFiles {
            client: client.clone(),
            pages: None,
            snapshots: Vec::new(),
            files: Vec::new(),
            stripes: BTreeMap::new(),
            items: 0,
        };
        match attr.kind {
            FileKind::Directory => {
                all.snapshots.extend(is_snapshot(&path, &attr).then(|| (path.clone(), attr.ino)));
                all.pages = Some(TreePages::with_extents(client.namespace(), TreeRoot::whole(attr.ino), path));
            }
            FileKind::File => {
                let (_, content) = client.namespace().open(attr.ino).await?;
                all.add(vec![StoredFile::new(path, &content.extents)], content.stripes);
            }
            _ => return Err(Error::new(ErrorKind::InvalidInput, format!("{path}: is neither a file nor a directory"))),
        }
        Ok(all)
    }

    pub async fn next_batch(&mut self) -> Result<Option<StoredBatch>> {
        while self.items < BATCH_ITEMS && self.stripes.len() < BATCH_STRIPES {
            if let Some((path, ino)) = self.snapshots.pop() {
                let index = self.client.meta().snapshot_index(ino).await.if_found()?;
                if let Some((_, content)) = index.and_then(|index| index.file) {
                    let file = StoredFile { is_index: true, ..StoredFile::new(path, &content.extents) };
                    self.add(vec![file], content.stripes);
                }
                continue;
            }
            let Some(pages) = &mut self.pages else { break };
            let Some(page) = pages.next_page().await? else { break };
            self.add_page(page);
        }

        self.items = 0;
        let files = std::mem::take(&mut self.files);
        let stripes = std::mem::take(&mut self.stripes).into_values().collect();
        Ok((!files.is_empty()).then_some(StoredBatch { files, stripes }))
    }

    fn add_page(&mut self, TreePage { directory, listing, .. }: TreePage) {
        let mut files = Vec::new();
        for entry in listing.entries {
            let path = directory.join(entry.name.as_bytes());
            match entry.attr.kind {
                FileKind::File => files.push(StoredFile::new(path, &entry.extents)),
                FileKind::Directory if is_snapshot(&path, &entry.attr) => self.snapshots.push((path, entry.attr.ino)),
                _ => {}
            }
        }
        self.add(files, listing.stripes);
    }

    fn add(&mut self, files: Vec<StoredFile>, stripes: Vec<Stripe>) {
        self.items += files.iter().map(|file| 1 + file.stripes.len()).sum::<usize>();
        self.files.extend(files);
        self.stripes.extend(stripes.into_iter().map(|stripe| (stripe.id, stripe)));
    }
}

fn is_snapshot(path: &RemotePath, directory: &Attr) -> bool {
    directory.is_frozen() && path.bytes().iter().rev().take_while(|byte| **byte != b'/').any(|byte| *byte == b'@')
}

/// Whether a stripe has lost redundancy or content. Stripes that were deleted meanwhile no longer belong to a file.
pub(super) fn is_affected(condition: StripeCondition) -> bool {
    (StripeCondition::Degraded..=StripeCondition::Lost).contains(&condition)
}

/// A file that has lost redundancy or content.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AffectedFile {
    /// The path. That of a snapshot stands for its index.
    pub path: RemotePath,
    /// The worst condition of its stripes: `Degraded`, `Unavailable` or `Lost`.
    pub condition: StripeCondition,
}

/// The files of which metadata knows that they are not whole. Lists all directories, and reads stripes that may be lost.
pub fn affected_files(client: &Client) -> BoxStream<'static, Result<AffectedFile>> {
    let client = client.clone();
    let files = async move {
        let files = StoredFiles::below(&client, b"/").await?;
        let found = stream::try_unfold((client, files, BTreeMap::new()), async |(client, mut files, mut confirmed)| {
            let Some(batch) = files.next_batch().await? else { return Ok::<_, Error>(None) };
            let affected = affected_in(&client, batch, &mut confirmed).await?;
            Ok(Some((stream::iter(affected).map(Ok), (client, files, confirmed))))
        });
        Ok(found.try_flatten())
    };
    files.try_flatten_stream().boxed()
}

/// `confirmed` has the stripes that were read: small files of many directories may share one.
async fn affected_in(
    client: &Client,
    batch: StoredBatch,
    confirmed: &mut BTreeMap<StripeId, StripeCondition>,
) -> Result<Vec<AffectedFile>> {
    let stripes = Vec::from_iter(batch.stripes.iter().map(|stripe| stripe.id));
    let mut conditions = BTreeMap::new();
    for (&stripe, mut condition) in stripes.iter().zip(client.meta().stripe_conditions(&stripes).await?) {
        if condition == StripeCondition::Lost {
            condition = match confirmed.get(&stripe) {
                Some(known) => *known,
                None => confirm_loss(client, stripe, &batch.stripes).await?,
            };
            confirmed.insert(stripe, condition);
        }
        conditions.extend(is_affected(condition).then_some((stripe, condition)));
    }
    let affected = batch.files.into_iter().filter_map(|StoredFile { path, stripes, .. }| {
        Some(AffectedFile { path, condition: *stripes.iter().filter_map(|stripe| conditions.get(stripe)).max()? })
    });
    Ok(affected.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of files in each batch of 50 directories with one file. Checks that each comes once, with its stripes.
    async fn batch_sizes(client: &Client, top: &str) -> Vec<usize> {
        let mut files = StoredFiles::below(client, top.as_bytes()).await.expect("exists");
        let mut paths = Vec::new();
        let mut sizes = Vec::new();
        while let Some(batch) = files.next_batch().await.expect("lists") {
            let needed: BTreeSet<StripeId> = batch.files.iter().flat_map(|file| file.stripes.clone()).collect();
            assert!(batch.stripes.iter().map(|stripe| stripe.id).eq(needed));
            sizes.push(batch.files.len());
            paths.extend(batch.files.iter().map(|file| file.path.to_string()));
        }
        assert_eq!(paths, Vec::from_iter((10..60).map(|number| format!("{top}/{number}/file"))));
        sizes
    }

    #[tokio::test]
    async fn small_directories_share_batches_of_bounded_size() {
        let client = Client::in_memory().await.expect("builds");
        client.write_file("/shared", "content").await.expect("writes");
        for number in 10..60 {
            for top in ["/own", "/linked", "/empty"] {
                client.mkdir_all(format!("{top}/{number}/no_files")).await.expect("creates");
            }
            client.write_file(format!("/own/{number}/file"), "content").await.expect("writes");
            client.link("/shared", format!("/linked/{number}/file")).await.expect("links");
            client.write_file(format!("/empty/{number}/file"), "").await.expect("writes");
        }
        assert_eq!(batch_sizes(&client, "/own").await, [8, 8, 8, 8, 8, 8, 2]);
        assert_eq!(batch_sizes(&client, "/linked").await, [20, 20, 10]);
        assert_eq!(batch_sizes(&client, "/empty").await, [40, 10]);
    }
}
