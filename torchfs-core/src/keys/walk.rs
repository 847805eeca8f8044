//! Lists the keys of a bucket: prefixes, delimiters and links on top of a [`SortedWalk`].
//!
//! A link to a directory is entered only if the prefix names it. Otherwise, tools that delete what they list would reach
//! through each link below their prefix.

use super::digests::{DIGESTS_ATTRIBUTE, StoredDigests};
use super::directories::{find_emptied, keyless_tree, linked_file};
use super::{if_present, is_key_name};
use crate::client::{SortedStep, SortedWalk};
use crate::namespace::TreeRoot;
use crate::{Client, Result};
use futures::future::{BoxFuture, try_join_all};
use torchfs_protocol::meta::{Attr, FileKind};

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

/// A key with its file or directory, or a common prefix.
#[derive(Debug)]
pub struct ListedKey {
    pub key: String,
    /// `None` for a common prefix.
    pub attr: Option<Attr>,
    pub digests: Option<StoredDigests>,
}

impl KeyQuery<'_> {
    pub fn common_prefix<'k>(&self, key: &'k str) -> Option<&'k str> {
        let at = key.strip_prefix(self.prefix)?.find(self.delimiter).filter(|_| !self.delimiter.is_empty())?;
        Some(&key[..self.prefix.len() + at + self.delimiter.len()])
    }

    /// What all later keys exceed, without those that have the same common prefix.
    fn bound_after(&self, key: &str) -> Vec<u8> {
        self.common_prefix(key).map_or_else(|| key.into(), |prefix| [prefix.as_bytes(), &[AFTER_ALL]].concat())
    }
}

/// Returns the first keys and common prefixes of a query.
pub fn list_keys<'a>(
    client: &'a Client,
    bucket: &'a str,
    query: KeyQuery<'a>,
) -> BoxFuture<'a, Result<Vec<ListedKey>>> {
    Box::pin(async move {
        let mut found = Box::pin(list_below(client, bucket, query, query.prefix)).await?;
        // The prefix may name a link or a snapshot without its `/`.
        if query.prefix.split('/').all(is_key_name)
            && let Some(named) = if_present(client.lstat(format!("{bucket}/{}", query.prefix)).await)?
            && (named.kind == FileKind::Symlink || named.is_frozen())
        {
            let limit = if query.delimiter == "/" { 1 } else { query.limit };
            let inner = format!("{}/", query.prefix);
            found.extend(Box::pin(list_below(client, bucket, KeyQuery { limit, ..query }, &inner)).await?);
            found.sort_by(|one, other| one.key.cmp(&other.key));
            found.dedup_by(|one, other| one.key == other.key);
            found.truncate(query.limit);
        }
        Ok(found)
    })
}

/// The answer to a query, as far as its keys begin with `prefix`.
async fn list_below(client: &Client, bucket: &str, query: KeyQuery<'_>, prefix: &str) -> Result<Vec<ListedKey>> {
    let (directory, name_prefix) = prefix.split_at(prefix.rfind('/').map_or(0, |slash| slash + 1));
    let (mut found, mut bound) = (Vec::new(), query.bound_after(query.after));
    let Some(top) = find_directory(client, bucket, directory).await? else { return Ok(found) };
    // With this delimiter no directory is entered, and a snapshot is a common prefix.
    let enters = query.delimiter != "/";
    let tree = if enters { TreeRoot::from(&top) } else { TreeRoot::from(&top).with_snapshots() };
    let start = |bound: &[u8]| {
        let inner = bound.strip_prefix(directory.as_bytes()).or((directory.as_bytes() > bound).then_some(&[]))?;
        Some(SortedWalk::after(client.namespace(), tree, inner.to_vec().max(just_before(name_prefix))))
    };
    let (mut walk, mut skipped) = (start(&bound), 0);
    let mut keys =
        Vec::from_iter((may_be_key(&top) && name_prefix.is_empty()).then(|| (directory.to_owned(), top.clone())));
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
        keys.retain(|(_, attr)| matches!(attr.kind, FileKind::File | FileKind::Directory));
        let inodes: Vec<_> = keys.iter().map(|(_, attr)| attr).collect();
        let directories = inodes.iter().copied().filter(|attr| attr.kind == FileKind::Directory).collect();
        let (digests, emptied) =
            tokio::try_join!(StoredDigests::read_all(client, inodes), find_emptied(client, directories))?;
        for (key, attr) in keys.drain(..) {
            if key.as_bytes() <= &bound[..] {
                // Each new walk passes the directories above its start again.
                skipped += usize::from(!bound.starts_with(key.as_bytes()));
                continue;
            }
            let (digests, is_emptied) = (digests.get(&attr.ino).cloned(), emptied.contains(&attr.ino));
            let is_shown = if attr.kind == FileKind::File || digests.is_some() {
                true
            } else if enters || key == directory {
                attr.size == 0 && !is_emptied
            } else {
                !is_emptied || keyless_tree(client, &format!("{bucket}/{key}"), &attr).await?.is_none()
            };
            if is_shown {
                (bound, skipped) = (query.bound_after(&key), 0);
                found.push(match query.common_prefix(&key) {
                    Some(prefix) => ListedKey { key: prefix.to_owned(), attr: None, digests: None },
                    None => ListedKey { key, attr: Some(attr), digests },
                });
            }
        }
        if skipped >= SKIPPED_KEYS_MAX && walk.is_some() {
            (walk, skipped) = (start(&bound), 0);
        }
    }
    Ok(found)
}

/// The next path with a prefix that is no directory, or one that may be a key, or one that is not entered.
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
            let is_entered = attr.kind == FileKind::Directory && attr.size > 0 && enters;
            if is_entered {
                walk.enter(path.clone().into(), &attr).await?;
            }
            if !is_entered || may_be_key(&attr) {
                return Ok(Some((path, attr)));
            }
        }
    }
    Ok(None)
}

fn may_be_key(directory: &Attr) -> bool {
    directory.size == 0 || directory.xattr_bytes as usize > DIGESTS_ATTRIBUTE.len()
}

/// The directory of a prefix that is empty or ends with `/`. It follows links, as a read does.
async fn find_directory(client: &Client, bucket: &str, prefix: &str) -> Result<Option<Attr>> {
    if !prefix.split_terminator('/').all(is_key_name) {
        return Ok(None);
    }
    Ok(if_present(client.stat(format!("{bucket}/{prefix}")).await)?.filter(|attr| attr.kind == FileKind::Directory))
}

/// Gives the links that lead to files the attributes of those.
async fn follow_links(client: &Client, bucket: &str, keys: &mut [(String, Attr)]) -> Result<()> {
    let mut links: Vec<_> = keys.iter_mut().filter(|(_, attr)| attr.kind == FileKind::Symlink).collect();
    for group in links.chunks_mut(REQUESTS_AT_A_TIME) {
        let paths: Vec<_> = group.iter().map(|(key, _)| format!("{bucket}/{key}")).collect();
        let lookups: Vec<_> = paths.iter().map(|path| linked_file(client, path.as_bytes())).collect();
        for (link, target) in group.iter_mut().zip(try_join_all(lookups).await?) {
            target.into_iter().for_each(|file| link.1 = file);
        }
    }
    Ok(())
}

/// A bound that all names with a prefix exceed, and no other name before them.
fn just_before(prefix: &str) -> Vec<u8> {
    match prefix.as_bytes() {
        [] => Vec::new(),
        [start @ .., last] => [start, &[last.saturating_sub(1), AFTER_ALL]].concat(),
    }
}
