//! [`RecodeWalk`]: visits the files below a directory and in its snapshots, each with the erasure code that it should have.

use super::upwards;
use futures::future::BoxFuture;
use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use torchfs_core::content::{FileContent, ListedStripes};
use torchfs_core::layout::Profile;
use torchfs_core::namespace::{TreePage, TreePages, TreeRoot};
use torchfs_core::{Client, Error, ErrorKind, InodeId, RemotePath, Result};
use torchfs_protocol::IfFound;
use torchfs_protocol::meta::{Attr, FileKind, Name, SnapshotState};

pub(super) struct RecodeWalk<'a> {
    client: &'a Client,
    /// The directory, and its counterparts in the snapshots of itself and of the directories above.
    roots: Vec<RecodedTree>,
    /// The paths of the snapshots that walks have entered.
    pub snapshots: BTreeMap<InodeId, RemotePath>,
    /// The directories that could not be listed.
    pub failed: BTreeMap<String, Error>,
}

#[derive(Clone)]
struct RecodedTree {
    path: RemotePath,
    ino: InodeId,
    /// The root of the snapshot that it is in.
    snapshot: Option<InodeId>,
}

pub(super) struct VisitedFile<'a> {
    pub directory: &'a RemotePath,
    pub name: &'a Name,
    pub content: FileContent,
    pub profile: Profile,
    pub snapshot: Option<InodeId>,
}

type FileVisitor<'a> = dyn FnMut(VisitedFile<'_>) -> Result<()> + Send + 'a;

impl<'a> RecodeWalk<'a> {
    pub async fn new(client: &'a Client, path: RemotePath, root: &Attr) -> Result<Self> {
        // The way down from each directory above.
        let mut descents = HashMap::new();
        for above in upwards(&path) {
            let descent = path.bytes().strip_prefix(above.bytes()).unwrap_or_default();
            descents.entry(client.stat(&above).await?.ino).or_insert(descent);
        }

        let mut roots = vec![RecodedTree { path: path.clone(), ino: root.ino, snapshot: None }];
        let mut snapshots = BTreeMap::new();
        for snapshot in client.snapshots().await?.iter().filter(|snapshot| snapshot.state == SnapshotState::Ready) {
            let top = RemotePath::new(&snapshot.path);
            let Some(ino) = frozen_directory(client, &top).await? else { continue };
            if descents.contains_key(&ino) {
                roots[0].snapshot = Some(ino);
            } else {
                let source = client.meta().snapshot_source(ino).await.if_found()?;
                let Some(descent) = source.and_then(|source| descents.get(&source)) else { continue };
                let names = descent.split(|&byte| byte == b'/').filter(|name| !name.is_empty());
                let path = names.fold(top.clone(), |path, name| path.join(name));
                let Some(counterpart) = frozen_directory(client, &path).await? else { continue };
                roots.push(RecodedTree { path, ino: counterpart, snapshot: Some(ino) });
            }
            snapshots.insert(ino, top);
        }
        Ok(RecodeWalk { client, roots, snapshots, failed: BTreeMap::new() })
    }

    pub fn run<'b>(&'b mut self, visit: &'b mut FileVisitor<'_>) -> BoxFuture<'b, Result<()>> {
        Box::pin(async move {
            let mut queue = VecDeque::from(self.roots.clone());
            let mut entered = HashSet::new();
            while let Some(RecodedTree { path, ino, snapshot }) = queue.pop_front() {
                let Some(root) = self.client.namespace().attr(ino).await.if_found()? else { continue };
                if !entered.insert(ino) {
                    continue;
                }
                let is_snapshot = |attr: &Attr| attr.is_frozen() && !root.is_frozen();
                let enters = |_: &RemotePath, attr: &Attr| !is_snapshot(attr);
                let mut tree = TreePages::with_extents(self.client.namespace(), TreeRoot::whole(ino), path)
                    .depth_first()
                    .one_at_a_time();
                while let Some(page) = tree.next_page_entering(&enters).await {
                    let page = match page {
                        Ok(page) => page,
                        Err((directory, error)) => {
                            self.failed.insert(directory.to_string(), error);
                            continue;
                        }
                    };
                    for entry in page.listing.entries.iter().filter(|entry| is_snapshot(&entry.attr)) {
                        let path = page.directory.join(entry.name.as_bytes());
                        self.snapshots.insert(entry.attr.ino, path.clone());
                        queue.push_back(RecodedTree { path, ino: entry.attr.ino, snapshot: Some(entry.attr.ino) });
                    }
                    self.visit_page(page, snapshot, visit).await.if_found()?;
                }
            }
            Ok(())
        })
    }

    async fn visit_page(&self, page: TreePage, snapshot: Option<InodeId>, visit: &mut FileVisitor<'_>) -> Result<()> {
        let meta = self.client.meta();
        let stripes = ListedStripes::new(page.listing.stripes);
        let of_directory = meta.content_profile(page.ino).await?;
        for entry in page.listing.entries.iter().filter(|entry| entry.attr.kind == FileKind::File) {
            // Of several directories, always the same one decides.
            let is_linked = entry.attr.nlink > 1 && !entry.attr.is_frozen();
            let own = if is_linked { meta.content_profile(entry.attr.ino).await.if_found()? } else { None };
            let profile = own.unwrap_or(of_directory);
            let content = FileContent::of_entry(entry, &stripes);
            visit(VisitedFile { directory: &page.directory, name: &entry.name, content, profile, snapshot })?;
        }
        Ok(())
    }
}

async fn frozen_directory(client: &Client, path: &RemotePath) -> Result<Option<InodeId>> {
    match client.stat(path).await {
        Ok(attr) => Ok((attr.kind == FileKind::Directory && attr.is_frozen()).then_some(attr.ino)),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotDirectory) => Ok(None),
        Err(error) => Err(error),
    }
}
