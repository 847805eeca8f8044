//! [`StoredFiles`]: the files below a path with their stripes, for all checks. [`affected_files`] is the simplest one.

use super::faults::confirm_loss;
use crate::IfFound;
use crate::client::Client;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{InodeId, StripeId};
use crate::layout::{Extent, Stripe};
use crate::meta::{Attr, FileKind, OriginObjectId, StripeCondition};
use crate::namespace::origin_bytes;
use crate::namespace::walk::{TreePage, TreePages, TreeRoot};
use crate::remote_path::RemotePath;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryFutureExt, TryStreamExt};
use std::collections::{BTreeMap, BTreeSet};

/// Some files with the numbers of their stripes, and these stripes.
#[derive(Debug)]
pub(super) struct StoredPage {
    /// Whether the one file is the index of the snapshot with its path.
    pub is_index: bool,
    pub files: Vec<(RemotePath, BTreeSet<StripeId>)>,
    pub stripes: Vec<Stripe>,
    /// For each file, the bytes that exist only at an origin.
    pub origin_bytes: Vec<u64>,
    /// For each file, the object that has these bytes.
    pub origin_objects: Vec<Option<OriginObjectId>>,
}

/// A file, or all files below a directory.
#[derive(Debug)]
pub(super) enum StoredFiles {
    File(Option<StoredPage>),
    /// With the snapshots that were met, and whose indexes come next.
    Directory(TreePages, Client, Vec<(RemotePath, InodeId)>),
}

impl StoredFiles {
    pub async fn below(client: &Client, path: &[u8]) -> Result<Self> {
        let path = RemotePath::new(path);
        let attr = client.stat(&path).await?;
        match attr.kind {
            FileKind::Directory => {
                let snapshots = Vec::from_iter(is_snapshot(&path, &attr).then(|| (path.clone(), attr.ino)));
                let pages = TreePages::with_extents(client.namespace(), TreeRoot::whole(attr.ino), path);
                Ok(StoredFiles::Directory(pages, client.clone(), snapshots))
            }
            FileKind::File => {
                let (_, content) = client.namespace().open(attr.ino).await?;
                let files = vec![(path, stripes_of(&content.extents))];
                let origin_bytes = vec![origin_bytes(&content.extents)];
                let origin_objects = vec![object_of(&content.extents)];
                Ok(StoredFiles::File(Some(StoredPage {
                    files,
                    stripes: content.stripes,
                    origin_bytes,
                    origin_objects,
                    is_index: false,
                })))
            }
            _ => Err(Error::new(ErrorKind::InvalidInput, format!("{path}: is neither a file nor a directory"))),
        }
    }

    pub async fn next_page(&mut self) -> Result<Option<StoredPage>> {
        let (pages, client, snapshots) = match self {
            StoredFiles::File(page) => return Ok(page.take()),
            StoredFiles::Directory(pages, client, snapshots) => (pages, client, snapshots),
        };
        while let Some((path, ino)) = snapshots.pop() {
            if let Some((_, content)) = client.meta().snapshot_index(ino).await.if_found()?.and_then(|index| index.file)
            {
                let (files, stripes) = (vec![(path, stripes_of(&content.extents))], content.stripes);
                return Ok(Some(StoredPage {
                    is_index: true,
                    files,
                    stripes,
                    origin_bytes: vec![0],
                    origin_objects: vec![None],
                }));
            }
        }
        Ok(pages.next_page().await?.map(|TreePage { directory, listing, .. }| {
            for entry in listing.entries.iter().filter(|entry| entry.attr.kind == FileKind::Directory) {
                let path = directory.join(entry.name.as_bytes());
                snapshots.extend(is_snapshot(&path, &entry.attr).then_some((path, entry.attr.ino)));
            }
            let files = listing.entries.iter().filter(|entry| entry.attr.kind == FileKind::File);
            let origin_bytes = files.clone().map(|entry| origin_bytes(&entry.extents)).collect();
            let origin_objects = files.clone().map(|entry| object_of(&entry.extents)).collect();
            let files =
                files.map(|entry| (directory.join(entry.name.as_bytes()), stripes_of(&entry.extents))).collect();
            StoredPage { files, stripes: listing.stripes, origin_bytes, origin_objects, is_index: false }
        }))
    }
}

fn is_snapshot(path: &RemotePath, directory: &Attr) -> bool {
    directory.is_frozen() && path.bytes().iter().rev().take_while(|byte| **byte != b'/').any(|byte| *byte == b'@')
}

fn object_of(extents: &[Extent]) -> Option<OriginObjectId> {
    extents.iter().find_map(|extent| OriginObjectId::of(extent.stripe))
}

fn stripes_of(extents: &[Extent]) -> BTreeSet<StripeId> {
    extents.iter().map(|extent| extent.stripe).collect()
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
        let pages = StoredFiles::below(&client, b"/").await?;
        let found = stream::try_unfold((client, pages, BTreeMap::new()), async |(client, mut pages, mut confirmed)| {
            let Some(page) = pages.next_page().await? else { return Ok::<_, Error>(None) };
            let affected = affected_in(&client, page, &mut confirmed).await?;
            Ok(Some((stream::iter(affected).map(Ok), (client, pages, confirmed))))
        });
        Ok(found.try_flatten())
    };
    files.try_flatten_stream().boxed()
}

/// `confirmed` has the stripes that were read: small files of many directories may share one.
async fn affected_in(
    client: &Client,
    page: StoredPage,
    confirmed: &mut BTreeMap<StripeId, StripeCondition>,
) -> Result<Vec<AffectedFile>> {
    let (stripes, mut conditions) = (Vec::from_iter(page.stripes.iter().map(|stripe| stripe.id)), BTreeMap::new());
    for (&stripe, mut condition) in stripes.iter().zip(client.meta().stripe_conditions(&stripes).await?) {
        if condition == StripeCondition::Lost {
            condition = match confirmed.get(&stripe) {
                Some(known) => *known,
                None => confirm_loss(client, stripe, &page.stripes).await?,
            };
            confirmed.insert(stripe, condition);
        }
        conditions.extend(is_affected(condition).then_some((stripe, condition)));
    }
    let affected = page.files.into_iter().filter_map(|(path, stripes)| {
        Some(AffectedFile { path, condition: *stripes.iter().filter_map(|stripe| conditions.get(stripe)).max()? })
    });
    Ok(affected.collect())
}
