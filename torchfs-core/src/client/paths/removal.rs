//! [`TreeRemoval`]: removes trees in batches, for `rm -r` and `sync --delete`.
//!
//! The rule: a directory is removed right after its content. A restoration takes a long pause between two deletions for
//! the end of another removal, and would bring the directory back empty.

use crate::client::Client;
use crate::error::{Error, ErrorKind, IfFound, Result};
use crate::ids::InodeId;
use crate::messages::hinted;
use crate::namespace::{TreePage, TreePages, refuse_frozen};
use crate::remote_path::RemotePath;
use futures::future::BoxFuture;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use torchfs_protocol::meta::{Attr, DirEntry, FileKind, MetaOp, Name, OpReply};
use torchfs_protocol::settings::BATCH_OPS_MAX;

/// Pages that one batch waits for. Small directories would take long to fill it.
const PAGES_PER_BATCH_MAX: usize = 64;

/// What happens to removed files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disposal {
    /// They stay for the retention of their directory.
    Keep,
    /// They are deleted at once.
    Drop,
    /// Nothing is removed, and the names are only counted.
    DryRun,
}

/// One pass over a tree. Its paths have no `/` at the beginning.
pub struct TreeRemoval<'a> {
    /// The client that removes.
    pub client: &'a Client,
    /// What happens to the files.
    pub disposal: Disposal,
    /// Whether an entry stays, with everything below it and the directories that lead to it.
    pub is_kept: &'a (dyn Fn(&Path, &Attr) -> bool + Sync),
    /// Receives the entries that cannot be removed, such as snapshots. Its error ends the removal.
    pub on_failure: &'a mut (dyn FnMut(&Path, Error) -> Result<()> + Send),
}

/// A directory whose content is being removed.
struct EmptiedDirectory {
    ino: InodeId,
    path: RemotePath,
    has_kept_entries: bool,
}

impl TreeRemoval<'_> {
    /// Removes some entries of the directory `parent`, whose path is `path`. Returns the number of removed names.
    /// Fails if a listing, a whole batch or `on_failure` does.
    pub async fn remove(&mut self, parent: InodeId, path: &Path, entries: Vec<DirEntry>) -> Result<u64> {
        let path = RemotePath::new(path.as_os_str().as_bytes());
        self.remove_pages(TreePages::of_entries(self.client.namespace(), parent, path, entries)).await
    }

    /// Removes everything that a walk finds.
    pub(in crate::client) async fn remove_pages(&mut self, tree: TreePages) -> Result<u64> {
        let (mut tree, is_kept) = (tree.depth_first(), self.is_kept);
        // The size of a directory is the number of its entries.
        let enters =
            |path: &RemotePath, attr: &Attr| attr.size > 0 && !attr.is_frozen() && !is_kept(relative(path), attr);
        let (mut open, mut ops, mut pages, mut removed) = (Vec::new(), Vec::new(), 0, 0);
        let mut moved: Option<(InodeId, usize)> = None;
        while let Some(page) = tree.next_page_entering(&enters).await {
            let TreePage { ino, directory, depth, listing, .. } =
                page.map_err(|(path, error)| match path.file_name() {
                    Some(_) => error.context(relative(&path).display()),
                    None => error,
                })?;
            moved = moved.filter(|&(top, top_depth)| ino == top || depth > top_depth);
            if moved.is_some() {
                continue;
            }
            let is_open = open.get(depth - 1).is_some_and(|open: &EmptiedDirectory| open.ino == ino);
            close(&mut open, if is_open { depth } else { depth - 1 }, &mut ops)?;
            // The walk may have seen the entry long ago. A directory that has been moved away since keeps its content.
            if let Some(parent) = open.last().filter(|_| !is_open) {
                let found = self.client.namespace().lookup(parent.ino, last_name(&directory)?).await.if_found()?;
                if found.is_none_or(|found| found.ino != ino) {
                    moved = Some((ino, depth));
                    continue;
                }
            }
            open.extend((!is_open).then(|| EmptiedDirectory { ino, path: directory.clone(), has_kept_entries: false }));
            for DirEntry { name, attr, .. } in listing.entries {
                let path = directory.join(name.as_bytes());
                if is_kept(relative(&path), &attr) {
                    open.iter_mut().for_each(|above| above.has_kept_entries = true);
                } else if let Err(error) = check_removable(&attr) {
                    open.iter_mut().for_each(|above| above.has_kept_entries = true);
                    (self.on_failure)(relative(&path), error)?;
                } else if attr.kind != FileKind::Directory {
                    ops.push((path, MetaOp::Unlink { parent: ino, name }));
                } else if attr.size == 0 {
                    ops.push((path, MetaOp::Rmdir { parent: ino, name }));
                }
            }
            pages += 1;
            if ops.len() >= BATCH_OPS_MAX || pages == PAGES_PER_BATCH_MAX {
                (removed, pages) = (removed + self.apply(std::mem::take(&mut ops)).await?, 0);
            }
        }
        close(&mut open, 0, &mut ops)?;
        Ok(removed + self.apply(ops).await?)
    }

    /// Applies operations in their order. Returns how many have succeeded.
    fn apply(&mut self, ops: Vec<(RemotePath, MetaOp)>) -> BoxFuture<'_, Result<u64>> {
        Box::pin(async move {
            if self.disposal == Disposal::DryRun {
                return Ok(ops.len() as u64);
            }
            let mut removed = 0;
            for batch in ops.chunks(BATCH_OPS_MAX) {
                let replies = self.client.namespace().batch(batch.iter().map(|(_, op)| op.clone()).collect()).await?;
                let files = replies.iter().flatten().filter_map(OpReply::attr);
                let files: Vec<InodeId> =
                    files.filter(|attr| attr.kind != FileKind::Directory).map(|attr| attr.ino).collect();
                for &ino in &files {
                    self.client.vfs().name_removed(ino).await;
                }
                self.client.dispose(files, self.disposal).await?;
                for ((path, _), reply) in batch.iter().zip(replies) {
                    match reply {
                        Ok(_) => removed += 1,
                        Err(error) if error.kind() == ErrorKind::NotFound => {}
                        Err(error) => (self.on_failure)(relative(path), error)?,
                    }
                }
            }
            Ok(removed)
        })
    }
}

/// Refuses a snapshot and its parts.
pub(super) fn check_removable(attr: &Attr) -> Result<()> {
    refuse_frozen(attr).map_err(|error| hinted(error, "`torchfs snapshot rm` removes a whole snapshot"))
}

/// Adds the removals of the open directories beyond the first `count`, innermost first. The top one stays.
fn close(open: &mut Vec<EmptiedDirectory>, count: usize, ops: &mut Vec<(RemotePath, MetaOp)>) -> Result<()> {
    while open.len() > count {
        if let (Some(EmptiedDirectory { path, has_kept_entries: false, .. }), Some(parent)) = (open.pop(), open.last())
        {
            let name = last_name(&path)?;
            ops.push((path, MetaOp::Rmdir { parent: parent.ino, name }));
        }
    }
    Ok(())
}

fn last_name(path: &RemotePath) -> Result<Name> {
    Name::new(path.file_name().unwrap_or_default().as_bytes())
}

fn relative(path: &RemotePath) -> &Path {
    Path::new(OsStr::from_bytes(&path.bytes()[1..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_directory_that_was_moved_away_after_its_listing_keeps_its_content() {
        let client = Client::in_memory().await.expect("builds");
        for path in ["/tree/a/moved/deep", "/tree/b/removed"] {
            client.mkdir_all(path).await.expect("creates");
        }
        let (tree, entries) = (client.stat("/tree").await.expect("exists"), client.list("/tree").await.expect("lists"));
        client.rename("/tree/a", "/kept").await.expect("renames");
        let (is_kept, on_failure) = (&|_: &Path, _: &Attr| false, &mut |_: &Path, error| Err(error));
        let mut removal = TreeRemoval { client: &client, disposal: Disposal::Keep, is_kept, on_failure };
        assert_eq!(removal.remove(tree.ino, Path::new("tree"), entries).await.expect("removes"), 2);
        client.stat("/kept/moved/deep").await.expect("is kept");
    }

    #[tokio::test]
    async fn a_directory_is_removed_before_the_walk_has_gone_far_beyond_it() {
        let client = Client::in_memory().await.expect("builds");
        for number in 100..100 + 2 * PAGES_PER_BATCH_MAX {
            client.mkdir_all(format!("/{number}/empty")).await.expect("creates");
        }
        // The removal ends after its first batch, which takes a directory for a file.
        let entries = client.list("/").await.expect("lists");
        let mut stopper = entries[0].clone();
        (stopper.attr.kind, stopper.name) = (FileKind::File, entries[entries.len() - 1].name.clone());
        let (is_kept, on_failure) = (&|_: &Path, _: &Attr| false, &mut |_: &Path, error| Err(error));
        let mut removal = TreeRemoval { client: &client, disposal: Disposal::Keep, is_kept, on_failure };
        let failed = removal.remove(InodeId::ROOT, Path::new(""), [vec![stopper], entries].concat()).await;
        assert_eq!(failed.expect_err("the first batch has an error").kind(), ErrorKind::IsDirectory);
        let left = client.list("/").await.expect("lists");
        assert!((2..2 * PAGES_PER_BATCH_MAX).contains(&left.len()), "{} are left", left.len());
        assert!(left[1..].iter().all(|entry| entry.attr.size == 1), "no directory waits empty for a later batch");
    }
}
