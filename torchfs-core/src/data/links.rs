//! [`LinkedTree`]: what is below a directory if symbolic links are followed.

use crate::client::Client;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::InodeId;
use crate::namespace::TreeRoot;
use crate::remote_path::RemotePath;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use std::collections::BTreeSet;
use torchfs_protocol::meta::{Attr, DirEntry, FileKind};

/// Concurrent metadata requests.
const LINKS_AT_A_TIME: usize = 32;

/// A few links to shared directories can make any number of paths.
const DIRECTORIES_MAX: usize = 1 << 20;

#[derive(Debug, Default)]
pub(super) struct LinkedTree {
    /// Their paths without the first `/`. The root is one of them.
    pub directories: BTreeSet<Vec<u8>>,
    /// Special files, and links that dangle or loop.
    pub skipped: Vec<RemotePath>,
    /// Those of them that are links to neither a file nor a directory.
    pub dangling: Vec<RemotePath>,
}

impl LinkedTree {
    pub async fn walk(client: &Client, root: &RemotePath) -> Result<LinkedTree> {
        // A link to a directory that contains it loops.
        let (mut above, mut path) = (Vec::<InodeId>::new(), root.clone());
        while path.bytes() != b"/" {
            path = path.parent();
            above.push(client.stat(&path).await?.ino);
        }
        let (mut tree, mut unread) =
            (LinkedTree::default(), vec![(root.clone(), client.stat(root).await?, above.len())]);
        while let Some((directory, attr, depth)) = unread.pop() {
            above.truncate(depth);
            above.push(attr.ino);
            let mut pages = client.namespace().list(attr.ino);
            while let Some(mut page) = pages.next_page().await? {
                TreeRoot::from(&attr).omit(&mut page);
                page.entries.retain(|entry| entry.attr.kind != FileKind::File);
                let are_links = Vec::from_iter(page.entries.iter().map(|entry| entry.attr.kind == FileKind::Symlink));
                let following: Vec<_> =
                    page.entries.into_iter().map(|it| follow(client, &directory, it).boxed()).collect();
                let entries: Vec<_> = stream::iter(following).buffered(LINKS_AT_A_TIME).try_collect().await?;
                for ((path, attr), is_link) in entries.into_iter().zip(are_links) {
                    match attr.kind {
                        FileKind::File => {}
                        FileKind::Directory if !above.contains(&attr.ino) => unread.push((path, attr, above.len())),
                        kind => {
                            if is_link && kind != FileKind::Directory {
                                tree.dangling.push(path.clone());
                            }
                            tree.skipped.push(path);
                        }
                    }
                }
            }
            tree.directories.insert(directory.bytes()[1..].to_vec());
            if tree.directories.len() + unread.len() > DIRECTORIES_MAX {
                let message = format!("{root}: with its links, it has more than {DIRECTORIES_MAX} directories");
                return Err(Error::new(ErrorKind::TooLarge, message));
            }
        }
        tree.skipped.sort();
        tree.dangling.sort();
        Ok(tree)
    }
}

/// A link that leads nowhere stays a link.
async fn follow(client: &Client, directory: &RemotePath, entry: DirEntry) -> Result<(RemotePath, Attr)> {
    use ErrorKind::{NameTooLong, NotDirectory, NotFound, SymlinkLoop};
    let path = directory.join(entry.name.as_bytes());
    if entry.attr.kind != FileKind::Symlink {
        return Ok((path, entry.attr));
    }
    match client.stat(&path).await {
        Err(error) if matches!(error.kind(), NotFound | NotDirectory | SymlinkLoop | NameTooLong) => {
            Ok((path, entry.attr))
        }
        target => Ok((path, target?)),
    }
}
