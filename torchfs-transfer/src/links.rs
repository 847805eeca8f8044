//! Symbolic links that lead out of their tree: those of a snapshot, and those that dangle after a copy.

use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use torchfs_core::namespace::TreePages;
use torchfs_core::{Client, ErrorKind, RemotePath, Result};

/// Links of one source that are looked up in the cluster.
const SUSPECTS_MAX: usize = 10_000;

/// Concurrent lookups.
const LOOKUPS_AT_ONCE: usize = 32;

/// Some symbolic links.
#[derive(Debug, Default)]
pub struct LinkCount {
    /// How many there are.
    pub count: u64,
    /// Whether further links were not examined.
    pub is_lower_bound: bool,
    /// The path and the text of the first one.
    pub example: Option<(RemotePath, Vec<u8>)>,
}

impl LinkCount {
    fn add(&mut self, path: RemotePath, text: Vec<u8>) {
        self.count += 1;
        self.example.get_or_insert((path, text));
    }
}

/// How a copy treats the symbolic links of a local source, and what it has seen of them.
#[derive(Clone, Debug, Default)]
pub struct SourceLinks {
    is_followed: bool,
    /// The links that may dangle in the cluster.
    suspects: Arc<Mutex<Vec<CopiedLink>>>,
}

/// The path of a link in its source, and its text.
type CopiedLink = (PathBuf, Vec<u8>);

impl SourceLinks {
    /// Copies what the links lead to. By default, they are copied as links.
    pub fn followed() -> Self {
        SourceLinks { is_followed: true, ..SourceLinks::default() }
    }

    pub(crate) fn is_followed(&self) -> bool {
        self.is_followed
    }

    /// Forgets the links of an earlier walk through the same source.
    pub(crate) fn for_new_walk(&self) -> Self {
        self.suspects.lock().clear();
        self.clone()
    }

    /// Takes note of a link that is copied. `below` is its path in the source, and `local` that on this machine.
    pub(crate) fn note(&self, below: &Path, local: &Path, text: &[u8]) {
        if self.suspects.lock().len() < SUSPECTS_MAX && (leads_out(below.iter().count(), text) || !local.exists()) {
            self.suspects.lock().push((below.to_owned(), text.to_vec()));
        }
    }

    /// Adds the links that lead to nothing in the copy at `target`.
    pub async fn count_dangling(&self, client: &Client, target: &RemotePath, dangling: &mut LinkCount) -> Result<()> {
        let suspects = std::mem::take(&mut *self.suspects.lock());
        dangling.is_lower_bound |= suspects.len() == SUSPECTS_MAX;
        let lookups = suspects.into_iter().map(|(below, text)| async move {
            let path = if below == Path::new("") { target.clone() } else { target.join(below.as_os_str().as_bytes()) };
            match client.stat(path.bytes()).await {
                Ok(_) => Ok(None),
                Err(error) if !leads_nowhere(error.kind()) => Err(error),
                // The link itself may not have been copied.
                Err(_) => Ok(client.lstat(path.bytes()).await.is_ok().then_some((path, text))),
            }
        });
        let mut lookups = stream::iter(lookups).buffered(LOOKUPS_AT_ONCE);
        while let Some(found) = lookups.next().await {
            if let Some((path, text)) = found? {
                dangling.add(path, text);
            }
        }
        Ok(())
    }
}

pub(crate) fn leads_nowhere(kind: ErrorKind) -> bool {
    use ErrorKind::{NameTooLong, NotDirectory, NotFound, PermissionDenied, SymlinkLoop};
    matches!(kind, NotFound | NotDirectory | SymlinkLoop | NameTooLong | PermissionDenied)
}

/// The symbolic links that lead out of a directory. It is listed only if its totals have links or special files.
pub fn links_out_of<'a>(client: &'a Client, directory: &'a [u8]) -> BoxFuture<'a, Result<LinkCount>> {
    Box::pin(async move {
        let mut links = LinkCount::default();
        if client.usage(directory).await?.others == 0 {
            return Ok(links);
        }
        let root = client.stat(directory).await?;
        let mut pages = TreePages::new(client.namespace(), &root, RemotePath::new(directory), usize::MAX);
        while let Some(page) = pages.next_page().await? {
            for entry in page.listing.entries {
                if let Some(text) = entry.target.filter(|text| leads_out(page.depth, text)) {
                    links.add(page.directory.join(entry.name.as_bytes()), text);
                }
            }
        }
        Ok(links)
    })
}

/// Whether the text of a link is absolute, or passes above the root of its tree. The entries of the root have depth 1.
pub(crate) fn leads_out(depth: usize, text: &[u8]) -> bool {
    let step = |levels: usize, name: &[u8]| match name {
        b"" | b"." => Some(levels),
        b".." => levels.checked_sub(1),
        _ => Some(levels + 1),
    };
    text.starts_with(b"/")
        || depth.checked_sub(1).and_then(|levels| text.split(|&byte| byte == b'/').try_fold(levels, step)).is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_leads_out_if_it_is_absolute_or_passes_above_the_root() {
        for (depth, text) in [(0, "a"), (1, "/a"), (1, ".."), (1, "../data/a"), (2, "./..//../a"), (1, "a/../../b")] {
            assert!(leads_out(depth, text.as_bytes()), "{depth} {text}");
        }
        for (depth, text) in [(1, "a"), (1, "."), (2, "../a"), (1, "a/../b"), (3, "../../..a")] {
            assert!(!leads_out(depth, text.as_bytes()), "{depth} {text}");
        }
    }
}
