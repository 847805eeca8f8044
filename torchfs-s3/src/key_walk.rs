//! Lists the keys of a bucket in the order of their bytes, from any key on.
//!
//! A directory `a` sorts as `a/`, so `a.b` precedes its keys although its name comes later. A page costs the same wherever it
//! begins: it reads each directory on the way from its start key on, and looks up the few that sort earlier by name.

use crate::error::if_present;
use crate::names::{BucketName, is_key_name};
use futures::future::{BoxFuture, try_join, try_join_all};
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use std::collections::{HashMap, VecDeque};
use torchfs_core::meta::{Attr, FileKind, Name};
use torchfs_core::namespace::DirectoryPages;
use torchfs_core::settings::NAME_BYTES_MAX;
use torchfs_core::{Client, ErrorKind, InodeId, Result};

/// No UTF-8 has this byte. So a text with it at the end sorts after all keys that begin with the text.
const AFTER_ALL: u8 = 0xff;

/// Directories that are listed, and links that are followed, at a time.
const REQUESTS_AT_A_TIME: usize = 32;

/// Entries that are asked for at least, because some may not be keys.
const PAGE_ENTRIES_MIN: usize = 16;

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
    let start = |bound: &[u8]| {
        let mut walk =
            KeyWalk { client, bucket, enters: query.delimiter != "/", levels: Vec::new(), ahead: HashMap::new() };
        walk.levels.extend(KeyLevel::new(client, &top, directory.to_owned(), name_prefix, bound));
        walk
    };
    let (mut walk, mut skipped) = (start(&bound), 0);
    while found.len() < query.limit
        && let Some((key, attr)) = walk.next_key(&bound, query.limit - found.len()).await?
    {
        if key.as_bytes() <= &bound[..] {
            skipped += 1;
            if skipped == SKIPPED_KEYS_MAX {
                (walk, skipped) = (start(&bound), 0);
            }
            continue;
        }
        found.push(match query.common_prefix(&key) {
            Some(prefix) => {
                (bound, skipped) = (query.bound_after(prefix), 0);
                ListedKey { key: prefix.to_owned(), attr: None }
            }
            None => ListedKey { key, attr: Some(attr) },
        });
    }
    Ok(found)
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

struct KeyWalk<'a> {
    client: &'a Client,
    bucket: &'a BucketName,
    /// Otherwise a subdirectory is one key with `/` at its end.
    enters: bool,
    /// The directories of the present key, outermost first.
    levels: Vec<KeyLevel>,
    /// Small directories that were listed before their turn.
    ahead: HashMap<InodeId, KeyLevel>,
}

/// What is left of one directory.
struct KeyLevel {
    attr: Attr,
    /// The beginning of its keys.
    key: String,
    /// The beginning of the names that count.
    name_prefix: String,
    /// `None` after the last page that can have such names.
    pages: Option<DirectoryPages>,
    /// The names that precede the first page, and whose keys would not if they are directories.
    earlier_names: Vec<String>,
    /// Whether it is a key itself, if its first page is empty.
    may_be_key: bool,
    entries: VecDeque<(String, Attr)>,
    /// Subdirectories whose turn has not come, each with `/` behind its name. The last one sorts first.
    postponed: Vec<(String, Attr)>,
}

impl KeyWalk<'_> {
    /// Returns the next key. It may precede `bound`, but directories that do so as a whole are not read.
    async fn next_key(&mut self, bound: &[u8], wanted: usize) -> Result<Option<(String, Attr)>> {
        while let Some(level) = self.levels.last_mut() {
            while level.entries.is_empty() && level.pages.is_some() {
                level.read_page(self.client, self.bucket, wanted).await?;
            }
            if std::mem::take(&mut level.may_be_key) {
                return Ok(Some((level.key.clone(), level.attr.clone())));
            }
            let next = level.entries.front().map(|(name, _)| name);
            if let Some((name, attr)) = level.postponed.pop_if(|(name, _)| next.is_none_or(|next| *name < *next)) {
                let key = format!("{}{name}", level.key);
                if !self.enters {
                    return Ok(Some((key, attr)));
                }
                // Like `torchfs sync`, it leaves out snapshots below its start.
                if level.attr.is_frozen() || !attr.is_frozen() {
                    self.enter(&attr, key, bound, wanted).await?;
                }
            } else if let Some((name, attr)) = level.entries.pop_front() {
                if attr.kind != FileKind::Directory {
                    return Ok(Some(([&level.key[..], &name].concat(), attr)));
                }
                level.postponed.push((name + "/", attr));
            } else {
                self.levels.pop();
            }
        }
        Ok(None)
    }

    /// Enters a subdirectory. The next ones are listed with it if the page has room for them, which hides their round trips.
    async fn enter(&mut self, attr: &Attr, key: String, bound: &[u8], wanted: usize) -> Result<()> {
        if let Some(level) = self.ahead.remove(&attr.ino).filter(|level| level.key == key) {
            self.levels.push(level);
            return Ok(());
        }
        let Some(mut entered) = KeyLevel::new(self.client, attr, key, "", bound) else { return Ok(()) };
        let (mut following, mut entries) = (Vec::new(), attr.size);
        if let Some(parent) = self.levels.last().filter(|_| self.ahead.len() < 8 * REQUESTS_AT_A_TIME) {
            let next = parent.entries.iter().take(REQUESTS_AT_A_TIME - 1);
            for (name, attr) in next.filter(|(_, attr)| attr.kind == FileKind::Directory) {
                if entries >= wanted as u64 {
                    break;
                }
                entries += attr.size;
                following.extend(KeyLevel::new(self.client, attr, format!("{}{name}/", parent.key), "", bound));
            }
        }
        let levels = following.iter_mut().chain([&mut entered]);
        let reads: Vec<_> = levels.map(|level| level.read_page(self.client, self.bucket, wanted)).collect();
        try_join_all(reads).await?;
        self.ahead.extend(following.into_iter().map(|level| (level.attr.ino, level)));
        self.levels.push(entered);
        Ok(())
    }
}

impl KeyLevel {
    /// `None` if no key in the directory exceeds `bound`.
    fn new(client: &Client, attr: &Attr, key: String, name_prefix: &str, bound: &[u8]) -> Option<KeyLevel> {
        let inner_bound = bound.strip_prefix(key.as_bytes());
        if inner_bound.is_none() && key.as_bytes() < bound {
            return None;
        }
        let start = inner_bound.unwrap_or_default().to_vec().max(just_before(name_prefix));
        let first = start.split(|&byte| byte == b'/').next().unwrap_or_default();
        let ends = (1..=first.len().min(NAME_BYTES_MAX)).filter(|&end| first.get(end).is_none_or(|&next| next < b'/'));
        let earlier_names = ends.filter_map(|end| std::str::from_utf8(&first[..end]).ok());
        let earlier_names = earlier_names.filter(|name| name.starts_with(name_prefix)).map(str::to_owned).collect();
        // Names like `a.b` precede a start like `a/x`.
        let mut after = if first.len() < start.len() { [first, &[b'.', AFTER_ALL]].concat() } else { first.to_vec() };
        after.truncate(after.iter().position(|&byte| byte == 0).unwrap_or(usize::MAX).min(NAME_BYTES_MAX));
        Some(KeyLevel {
            attr: attr.clone(),
            name_prefix: name_prefix.to_owned(),
            pages: Some(client.namespace().list(attr.ino).after(Name::new(after).ok())),
            earlier_names,
            may_be_key: inner_bound.is_none() && name_prefix.is_empty(),
            entries: VecDeque::new(),
            postponed: Vec::new(),
            key,
        })
    }

    fn read_page<'a>(
        &'a mut self,
        client: &'a Client,
        bucket: &'a BucketName,
        wanted: usize,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let Some(pages) = self.pages.take() else { return Ok(()) };
            // One more shows whether a postponed directory comes first.
            let mut pages = pages.with_page_entries((wanted + 1).max(PAGE_ENTRIES_MIN) as u32);
            let names = std::mem::take(&mut self.earlier_names);
            let lookups: Vec<_> = names.iter().map(|name| subdirectory(client, self.attr.ino, name)).collect();
            let read = if_present(try_join(pages.next_page(), try_join_all(lookups)).await)?;
            // The directory may have been removed meanwhile.
            let Some((Some(page), earlier)) = read else {
                self.may_be_key = false;
                return Ok(());
            };
            self.postponed.extend(names.into_iter().zip(earlier).filter_map(|(name, attr)| Some((name + "/", attr?))));
            self.may_be_key &= page.entries.is_empty();
            let prefix = self.name_prefix.as_bytes();
            let is_past = |name: &[u8]| name > prefix && !name.starts_with(prefix);
            if page.more && !page.entries.last().is_some_and(|last| is_past(last.name.as_bytes())) {
                self.pages = Some(pages);
            }
            let named =
                page.entries.into_iter().filter_map(|it| Some((String::from_utf8(it.name.into()).ok()?, it.attr)));
            self.entries = named.filter(|(name, _)| name.starts_with(&self.name_prefix) && is_key_name(name)).collect();
            self.follow_links(client, bucket).await?;
            self.entries.retain(|(_, attr)| matches!(attr.kind, FileKind::File | FileKind::Directory));
            Ok(())
        })
    }

    /// Gives the links that lead to files the attributes of those.
    async fn follow_links(&mut self, client: &Client, bucket: &BucketName) -> Result<()> {
        let mut links = Vec::new();
        for (name, attr) in self.entries.iter_mut().filter(|(_, attr)| attr.kind == FileKind::Symlink) {
            let path = format!("{bucket}/{}{name}", self.key);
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
}

/// A bound that all names with a prefix exceed, and no other name before them.
fn just_before(prefix: &str) -> Vec<u8> {
    match prefix.as_bytes() {
        [] => Vec::new(),
        [start @ .., last] => [start, &[last.saturating_sub(1), AFTER_ALL]].concat(),
    }
}
