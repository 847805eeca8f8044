//! Lists the keys of a bucket: prefixes, delimiters and links on top of a [`SortedWalk`].

use crate::error::if_present;
use crate::names::{BucketName, is_key_name};
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use torchfs_core::client::{SortedStep, SortedWalk};
use torchfs_core::meta::{Attr, FileKind, Name};
use torchfs_core::namespace::TreeRoot;
use torchfs_core::{Client, ErrorKind, InodeId, Result};

/// No UTF-8 has this byte. So a text with it at the end sorts after all keys that begin with the text.
const AFTER_ALL: u8 = 0xff;

/// Links that are followed at a time.
const REQUESTS_AT_A_TIME: usize = 32;

/// After so many keys with one common prefix, a new walk begins behind it.
const SKIPPED_KEYS_MAX: usize = 256;

/// What a page of a listing has.
#[derive(Clone, Copy, Debug)]
pub struct KeyQuery<'a> {
    pub prefix: &'a str,
    /// Empty for none.
    pub delimiter: &'a str,
    pub after: &'a str,
    pub limit: usize,
}

/// A key with its file or empty directory, or a common prefix.
#[derive(Debug)]
pub struct ListedKey {
    pub key: String,
    /// `None` for a common prefix.
    pub attr: Option<Attr>,
}

impl KeyQuery<'_> {
    fn common_prefix<'k>(&self, key: &'k str) -> Option<&'k str> {
        let at = key.strip_prefix(self.prefix)?.find(self.delimiter).filter(|_| !self.delimiter.is_empty())?;
        Some(&key[..self.prefix.len() + at + self.delimiter.len()])
    }

    /// What all later keys exceed, without those that have the same common prefix.
    fn bound_after(&self, key: &str) -> Vec<u8> {
        self.common_prefix(key).map_or_else(|| key.into(), |prefix| [prefix.as_bytes(), &[AFTER_ALL]].concat())
    }
}

/// Returns the first keys and common prefixes of a query. `root` is the directory of the bucket.
pub async fn list_keys(
    client: &Client,
    bucket: &BucketName,
    root: InodeId,
    query: KeyQuery<'_>,
) -> Result<Vec<ListedKey>> {
    let (directory, name_prefix) = query.prefix.split_at(query.prefix.rfind('/').map_or(0, |slash| slash + 1));
    let (mut found, mut bound) = (Vec::new(), query.bound_after(query.after));
    let Some(top) = find_directory(client, root, directory).await? else { return Ok(found) };
    // With this delimiter no directory is entered, and a snapshot is a common prefix.
    let enters = query.delimiter != "/";
    let tree = if enters { TreeRoot::from(&top) } else { TreeRoot::from(&top).with_snapshots() };
    let start = |bound: &[u8]| {
        let inner = bound.strip_prefix(directory.as_bytes()).or((directory.as_bytes() > bound).then_some(&[]))?;
        Some(SortedWalk::after(client.namespace(), tree, inner.to_vec().max(just_before(name_prefix))))
    };
    let (mut walk, mut skipped) = (start(&bound), 0);
    let mut keys =
        Vec::from_iter((top.size == 0 && name_prefix.is_empty()).then(|| (directory.to_owned(), top.clone())));
    while found.len() < query.limit && (walk.is_some() || !keys.is_empty()) {
        let wanted = query.limit - found.len();
        while let Some(running) = walk.as_mut().filter(|_| keys.len() < wanted) {
            running.expect_entries(wanted - keys.len());
            match next_key(running, name_prefix.as_bytes(), enters).await? {
                Some((below, attr)) => keys.push((format!("{directory}{below}"), attr)),
                None => walk = None,
            }
        }
        follow_links(client, bucket, &mut keys).await?;
        for (key, attr) in keys.drain(..).filter(|(_, attr)| matches!(attr.kind, FileKind::File | FileKind::Directory))
        {
            if key.as_bytes() <= &bound[..] {
                skipped += 1;
                continue;
            }
            (bound, skipped) = (query.bound_after(&key), 0);
            found.push(match query.common_prefix(&key) {
                Some(prefix) => ListedKey { key: prefix.to_owned(), attr: None },
                None => ListedKey { key, attr: Some(attr) },
            });
        }
        if skipped >= SKIPPED_KEYS_MAX && walk.is_some() {
            (walk, skipped) = (start(&bound), 0);
        }
    }
    Ok(found)
}

/// The next path with a prefix that is no directory, or an empty one, or one that is not entered.
async fn next_key(walk: &mut SortedWalk, prefix: &[u8], enters: bool) -> Result<Option<(String, Attr)>> {
    while let Some(step) = walk.next_step().await? {
        let (path, attr) = match step {
            SortedStep::Entry(_, entry) if entry.attr.kind == FileKind::Directory => continue,
            SortedStep::Entry(path, entry) => (path, entry.attr),
            SortedStep::Content(path, attr) => (path, attr),
        };
        if !path.starts_with(prefix) {
            if &path[..] > prefix {
                break;
            }
        } else if let Ok(path) = String::from_utf8(path) {
            if attr.kind != FileKind::Directory || attr.size == 0 || !enters {
                return Ok(Some((path, attr)));
            }
            walk.enter(path.into(), &attr).await?;
        }
    }
    Ok(None)
}

/// The directory of a prefix that is empty or ends with `/`. It follows no link.
async fn find_directory(client: &Client, root: InodeId, prefix: &str) -> Result<Option<Attr>> {
    let mut found = if_present(client.namespace().attr(root).await)?;
    for name in prefix.split_terminator('/') {
        let Some(above) = found else { break };
        found = subdirectory(client, above.ino, name).await?;
    }
    Ok(found)
}

async fn subdirectory(client: &Client, parent: InodeId, name: &str) -> Result<Option<Attr>> {
    if !is_key_name(name) {
        return Ok(None);
    }
    let found = if_present(client.namespace().lookup(parent, Name::new(name)?).await)?;
    Ok(found.filter(|attr| attr.kind == FileKind::Directory))
}

/// Gives the links that lead to files the attributes of those.
async fn follow_links(client: &Client, bucket: &BucketName, keys: &mut [(String, Attr)]) -> Result<()> {
    let mut links = Vec::new();
    for (key, attr) in keys.iter_mut().filter(|(_, attr)| attr.kind == FileKind::Symlink) {
        let path = format!("{bucket}/{key}");
        let follow = async move {
            match if_present(client.stat(path).await) {
                Ok(Some(target)) if target.kind == FileKind::File => *attr = target,
                Err(error) if error.kind() != ErrorKind::PermissionDenied => return Err(error),
                _ => {}
            }
            Ok(())
        };
        links.push(follow.boxed());
    }
    stream::iter(links).buffer_unordered(REQUESTS_AT_A_TIME).try_collect().await
}

/// A bound that all names with a prefix exceed, and no other name before them.
fn just_before(prefix: &str) -> Vec<u8> {
    match prefix.as_bytes() {
        [] => Vec::new(),
        [start @ .., last] => [start, &[last.saturating_sub(1), AFTER_ALL]].concat(),
    }
}
