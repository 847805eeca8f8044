//! Compares the entries that two trees have under one path: by their listings, their extended attributes and their bytes.

use super::change::{TreeChange, TreeChangeKind};
use super::side::DiffEntry;
use crate::xattr::{self, Xattrs};
use futures::future::{BoxFuture, try_join, try_join_all};
use std::collections::{HashMap, VecDeque};
use std::path::PathBuf;
use torchfs_core::content::FileContent;
use torchfs_core::{Client, Context, InodeId, Result};
use torchfs_protocol::meta::{Attr, FileKind};

/// Files whose extents one task requests at a time, on each side.
const OPENS_MAX: usize = 32;

/// Bytes of one file that are compared at a time.
const PIECE_BYTES: u64 = 4 << 20;

/// Bytes that one task reads at a time on each side, approximately.
const ROUND_BYTES: u64 = 16 << 20;

/// The entries with one path. At least one tree has it.
#[derive(Debug)]
pub struct EntryPair {
    pub path: PathBuf,
    pub old: Option<DiffEntry>,
    pub new: Option<DiffEntry>,
}

/// Whether the listings prove that two entries are equal.
pub fn are_listed_equal(old: &DiffEntry, new: &DiffEntry) -> bool {
    let (one, other) = (&old.entry.attr, &new.entry.attr);
    (one.is_frozen() && one.ino == other.ino)
        || (listed_change(old, new).is_none()
            && (one.xattr_bytes, other.xattr_bytes) == (0, 0)
            && have_same_attributes(one, other)
            && !needs_reading(old, new))
}

/// The change of type or content that the listings show.
fn listed_change(old: &DiffEntry, new: &DiffEntry) -> Option<TreeChangeKind> {
    let (one, other) = (&old.entry.attr, &new.entry.attr);
    if one.kind != other.kind {
        return Some(TreeChangeKind::Type);
    }
    let is_resized = one.kind == FileKind::File && one.size != other.size;
    (is_resized || one.rdev != other.rdev || old.entry.target != new.entry.target).then_some(TreeChangeKind::Content)
}

/// For entries of one type and size: whether they are files that may not share all their bytes.
fn needs_reading(old: &DiffEntry, new: &DiffEntry) -> bool {
    let has_all_extents = |file: &DiffEntry| {
        let bytes: u64 = file.entry.extents.iter().map(|extent| u64::from(extent.len)).sum();
        bytes == file.entry.attr.allocated
    };
    old.entry.attr.kind == FileKind::File
        && !(old.entry.extents == new.entry.extents && has_all_extents(old) && has_all_extents(new))
}

/// The time of a directory only repeats that its entries have changed.
fn have_same_attributes(one: &Attr, other: &Attr) -> bool {
    (one.uid, one.gid) == (other.uid, other.gid)
        && (one.kind == FileKind::Symlink || one.mode == other.mode)
        && (one.kind == FileKind::Directory || one.mtime == other.mtime)
}

/// Returns the pairs that differ, in their order.
pub fn compare_group(client: Client, pairs: Vec<EntryPair>) -> BoxFuture<'static, Result<Vec<TreeChange>>> {
    Box::pin(async move {
        let (mut kinds, mut unread) = (Vec::with_capacity(pairs.len()), Vec::new());
        for (at, pair) in pairs.iter().enumerate() {
            let kind = match (&pair.old, &pair.new) {
                (None, _) => Some(TreeChangeKind::Added),
                (_, None) => Some(TreeChangeKind::Removed),
                (Some(old), Some(new)) => {
                    let kind = listed_change(old, new);
                    if kind.is_none() && needs_reading(old, new) {
                        unread.push(UnreadPair { at, pair, old, new });
                    }
                    kind
                }
            };
            kinds.push(kind);
        }
        for at in find_other_bytes(&client, &unread).await? {
            kinds[at] = Some(TreeChangeKind::Content);
        }
        let mut undecided = Vec::new();
        for (pair, kind) in pairs.iter().zip(&kinds) {
            if let (Some(old), Some(new), None) = (&pair.old, &pair.new, kind) {
                undecided.extend([&old.entry.attr, &new.entry.attr]);
            }
        }
        let xattrs = xattr::fetch(client.namespace(), undecided.into_iter()).await?;
        let mut changes = Vec::new();
        for (EntryPair { path, old, new }, kind) in pairs.into_iter().zip(kinds) {
            let (old, new) = (old.map(|old| old.entry.attr), new.map(|new| new.entry.attr));
            let is_same = |(one, other): (&Attr, &Attr)| {
                have_same_attributes(one, other) && sorted_xattrs(&xattrs, one.ino) == sorted_xattrs(&xattrs, other.ino)
            };
            if kind.is_some() || !old.as_ref().zip(new.as_ref()).is_some_and(is_same) {
                changes.push(TreeChange { path, kind: kind.unwrap_or(TreeChangeKind::Attributes), old, new });
            }
        }
        Ok(changes)
    })
}

fn sorted_xattrs(all: &HashMap<InodeId, Xattrs>, ino: InodeId) -> Xattrs {
    let mut xattrs = all.get(&ino).cloned().unwrap_or_default();
    xattrs.sort_unstable();
    xattrs
}

/// Two files of equal size, and the index of their pair.
struct UnreadPair<'a> {
    at: usize,
    pair: &'a EntryPair,
    old: &'a DiffEntry,
    new: &'a DiffEntry,
}

/// Returns the indices of the pairs whose bytes differ. Small files are read together, and shared ranges not at all.
async fn find_other_bytes(client: &Client, unread: &[UnreadPair<'_>]) -> Result<Vec<usize>> {
    let mut contents = Vec::with_capacity(unread.len());
    for some in unread.chunks(OPENS_MAX) {
        let opens: Vec<_> = some.iter().map(|files| open_pair(client, files)).collect();
        contents.extend(try_join_all(opens).await?);
    }
    let mut pending: VecDeque<(usize, u64)> = (0..unread.len()).map(|number| (number, 0)).collect();
    let mut differs = vec![false; unread.len()];
    while !pending.is_empty() {
        let (mut ranges, mut numbers, mut bytes) = (Vec::new(), Vec::new(), 0);
        while bytes < ROUND_BYTES
            && let Some((number, start)) = pending.pop_front()
        {
            let (old, new) = &contents[number];
            let end = old.attr().size.min(start + PIECE_BYTES);
            if differs[number] || start == end {
                continue;
            }
            pending.push_back((number, end));
            let (here, there) = (old.range(start..end)?, new.range(start..end)?);
            let shared = here.shared_extents(start);
            if shared.is_none() || shared != there.shared_extents(start) {
                ranges.extend([here, there]);
                numbers.push(number);
                bytes += end - start;
            }
        }
        let mut answers = client.content().read_many(ranges).await.into_iter();
        for number in numbers {
            let path = || unread[number].pair.path.display();
            let (here, there) = (answers.next().transpose().context(path)?, answers.next().transpose().context(path)?);
            differs[number] |= here != there;
        }
    }
    Ok(unread.iter().zip(differs).filter(|(_, differs)| *differs).map(|(files, _)| files.at).collect())
}

async fn open_pair(client: &Client, files: &UnreadPair<'_>) -> Result<(FileContent, FileContent)> {
    try_join(open(client, files.old), open(client, files.new)).await.context(|| files.pair.path.display())
}

/// The listed version of a file. Only files of snapshots are listed without extents, and they have one version.
async fn open(client: &Client, file: &DiffEntry) -> Result<FileContent> {
    match &file.stripes {
        Some(stripes) => Ok(FileContent::of_entry(&file.entry, stripes)),
        None => client.content().open(file.entry.attr.ino).await,
    }
}
