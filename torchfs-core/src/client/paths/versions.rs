//! Earlier versions of files and directories: lists and drops them.

use crate::AsPath;
use crate::RemotePath;
use crate::client::Client;
use crate::error::{Context, Error, ErrorKind, IfFound, Result};
use crate::ids::InodeId;
use crate::namespace::shown;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use std::time::Duration;
use torchfs_protocol::meta::{Attr, FileKind, FileVersion, MetaOp, Name, Resolved, VERSIONS_DROPPED_MAX, VersionEnd};

/// Concurrent queries for the earlier contents of files.
const CONCURRENT_QUERIES: usize = 64;

/// An earlier version and its path.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ListedVersion {
    /// Where the file is, or was.
    pub path: RemotePath,
    /// The version.
    pub version: FileVersion,
    /// The client that has deleted or replaced it, as `USER@HOST` in its own words, or as an address. `None` for versions
    /// from before format level 11. A token with a scope learns only of its own clients.
    pub client: Option<String>,
    /// The token in the certificate of that client.
    pub token: Option<torchfs_protocol::security::TokenId>,
    /// The name of that token, if it has one.
    pub token_name: Option<String>,
}

impl ListedVersion {
    fn new(path: RemotePath, version: FileVersion) -> Self {
        ListedVersion { path, version, client: None, token: None, token_name: None }
    }
}

/// How far [`Client::list_versions`] looks below a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum VersionDepth {
    /// At the names in it.
    Entries,
    /// At everything below it, also in deleted directories.
    Tree,
}

impl Client {
    /// The earlier versions of the file or directory at a path, oldest first. The path itself may no longer exist, nor
    /// the directories that lead to it. Versions are kept for a time that [`Client::set_retention`] sets, by default for an
    /// hour.
    ///
    /// # Errors
    /// `NotFound` if a directory on the way never existed or is no longer kept.
    pub async fn versions<F>(&self, path: impl AsPath<F>) -> Result<Vec<FileVersion>> {
        let path = path.path_bytes();
        let versions = async {
            let mut places = self.resolve_deleted(path).await?;
            match self.namespace().resolve_no_follow(path).await {
                Err(error) if is_missing(&error) && !places.is_empty() => {}
                resolved => places.push(resolved?),
            }
            let mut versions = Vec::new();
            for place in &places {
                versions.extend(self.versions_of(place).await?);
            }
            versions.sort_by_key(|version| (version.ended, version.attr.ino));
            Ok(versions)
        };
        versions.await.context(|| shown(path))
    }

    /// Sets how long a directory, and those below it, keep deleted and replaced files. With `None`, it inherits the time.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`.
    pub async fn set_retention<F>(&self, path: impl AsPath<F>, retention: Option<Duration>) -> Result<()> {
        let path = path.path_bytes();
        let op = MetaOp::SetRetention { ino: self.stat(path).await?.ino, retention };
        self.namespace().apply_for_done(op).await.context(|| shown(path))
    }

    /// Resolves a path through deleted directories. Several of them may have had the same name, and so may an existing one.
    async fn resolve_deleted(&self, path: &[u8]) -> Result<Vec<Resolved>> {
        let (mut places, mut start) = (Vec::new(), 0);
        for component in path.split(|&byte| byte == b'/') {
            let above = &path[..start.max(1) - 1];
            start += component.len() + 1;
            if component.is_empty() || above.is_empty() {
                continue;
            }
            match self.namespace().resolve_no_follow(above).await {
                Err(error) if is_missing(&error) => {}
                resolved => places.push(resolved?),
            }
            for place in std::mem::take(&mut places) {
                let deleted = self.versions_of(&place).await?.into_iter();
                let deleted = deleted.filter(|version| version.attr.kind == FileKind::Directory);
                let name = Name::new(component).ok();
                places.extend(deleted.map(|version| Resolved {
                    parent: version.attr.ino,
                    name: name.clone(),
                    attr: None,
                }));
            }
        }
        Ok(places)
    }

    pub(super) async fn versions_of(&self, resolved: &Resolved) -> Result<Vec<FileVersion>> {
        let Some(name) = &resolved.name else { return Ok(Vec::new()) };
        let mut versions = self.namespace().versions(resolved.parent, Some(name.clone()), None).await?.versions;
        // Each file that had the name may have earlier content.
        let files = versions.iter().map(|version| &version.attr).chain(&resolved.attr);
        let files: Vec<InodeId> = files.filter(|attr| attr.kind == FileKind::File).map(|attr| attr.ino).collect();
        for ino in files {
            versions.extend(self.earlier_contents(ino).await?);
        }
        Ok(versions)
    }

    /// What was deleted and replaced in a directory, sorted by name. The directory may itself be an earlier version.
    pub async fn versions_in(&self, directory: InodeId) -> Result<Vec<FileVersion>> {
        self.version_pages(directory).try_concat().await
    }

    /// [`Client::versions_in`], page by page. All versions of a name are on one page.
    pub(super) fn version_pages(&self, directory: InodeId) -> BoxStream<'_, Result<Vec<FileVersion>>> {
        let pages = stream::try_unfold(Some(None), move |next| async move {
            let Some(after) = next else { return Ok(None) };
            let page = self.namespace().versions(directory, None, after).await?;
            let next = page.more.then(|| page.versions.last().and_then(|last| last.name.clone()));
            Ok(Some((page.versions, next)))
        });
        pages.boxed()
    }

    /// The [versions](Client::versions) of a path and of the files in it, each with its path, as `torchfs versions`
    /// lists them.
    ///
    /// # Errors
    /// `NotFound` if a directory on the way never existed or is no longer kept.
    pub async fn list_versions(&self, path: &RemotePath, depth: VersionDepth) -> Result<Vec<ListedVersion>> {
        let is_recursive = depth == VersionDepth::Tree;
        let existing = self.stat(path.bytes()).await.if_found()?.filter(|attr| attr.kind == FileKind::Directory);
        let listed = |version| ListedVersion::new(path.clone(), version);
        let mut found: Vec<ListedVersion> = self.versions(path.bytes()).await?.into_iter().map(listed).collect();
        let mut directories: Vec<_> = existing.map(|attr| (attr.ino, path.clone())).into_iter().collect();
        let is_entered = |it: &FileVersion| is_exchanged(it) || (is_recursive && it.attr.kind == FileKind::Directory);
        let deleted = found.iter().filter(|found| is_entered(&found.version));
        directories.extend(deleted.map(|found| (found.version.attr.ino, path.clone())));
        while let Some((directory, path)) = directories.pop() {
            let deleted =
                self.versions_in(directory).await?.into_iter().filter_map(|version| {
                    Some(ListedVersion::new(path.join(version.name.as_ref()?.as_bytes()), version))
                });
            let mut below: Vec<ListedVersion> = deleted.collect();
            // A deleted directory has no entries.
            let entries = self.namespace().list(directory).entries().try_collect::<Vec<_>>().await.if_found()?;
            let deleted = below.iter().map(|found| (&found.version.attr, found.path.clone()));
            // Snapshots have no earlier versions.
            let existing = entries.iter().flatten().filter(|entry| !entry.attr.is_frozen());
            let existing = existing.map(|entry| (&entry.attr, path.join(entry.name.as_bytes())));
            let mut queries = Vec::new();
            for (&Attr { ino, kind, .. }, path) in deleted.chain(existing) {
                match kind {
                    FileKind::File => queries.push(async move { (self.earlier_contents(ino).await, path) }),
                    FileKind::Directory if is_recursive => directories.push((ino, path)),
                    _ => {}
                }
            }
            let mut answers = stream::iter(queries).buffered(CONCURRENT_QUERIES);
            while let Some((versions, path)) = answers.next().await {
                below.extend(versions?.into_iter().map(|version| ListedVersion::new(path.clone(), version)));
            }
            below.sort_by_cached_key(|found| (found.path.bytes().to_vec(), found.version.ended));
            found.append(&mut below);
        }
        self.add_authors(&mut found).await?;
        Ok(found)
    }

    async fn add_authors(&self, versions: &mut [ListedVersion]) -> Result<()> {
        for some in versions.chunks_mut(torchfs_protocol::meta::STRIPE_CONDITIONS_MAX) {
            let authors =
                self.meta().version_authors(some.iter().map(|listed| listed.version.attr.ino).collect()).await?;
            for (listed, author) in some.iter_mut().zip(authors) {
                (listed.token, listed.client) =
                    author.map_or((None, None), |author| (author.token, Some(author.client)));
            }
        }
        if versions.iter().any(|listed| listed.token.is_some()) {
            let descriptions = self.meta().token_descriptions().await?;
            for listed in versions {
                listed.token_name = listed.token.and_then(|token| descriptions.get(&token)?.name.clone());
            }
        }
        Ok(())
    }

    /// The content that a file had before it was overwritten. It has none if it was deleted for good meanwhile.
    async fn earlier_contents(&self, ino: InodeId) -> Result<Vec<FileVersion>> {
        let listing = self.namespace().versions(ino, None, None).await.if_found()?;
        Ok(listing.map(|listing| listing.versions).unwrap_or_default())
    }

    /// Deletes earlier versions for good, with their earlier contents and everything that was deleted below them. Their
    /// space is free within seconds, unless a client reports them as open. Returns the number of versions.
    pub async fn drop_versions(&self, versions: Vec<FileVersion>) -> Result<u64> {
        let (mut dropped, mut pages, mut directories) = (0, vec![versions], Vec::new());
        while let Some(versions) = pages.pop() {
            let mut files = Vec::new();
            for FileVersion { attr, .. } in &versions {
                if attr.kind == FileKind::Directory {
                    pages.extend(self.versions_in(attr.ino).await.if_found()?);
                    directories.push(attr.ino);
                } else {
                    files.push(attr.ino);
                }
            }
            self.drop_inodes(&files).await?;
            dropped += versions.len() as u64;
        }
        // A directory goes after all that was in it, because it is their way into the scope of a token.
        directories.reverse();
        self.drop_inodes(&directories).await.map(|()| dropped)
    }

    async fn drop_inodes(&self, inodes: &[InodeId]) -> Result<()> {
        for inodes in inodes.chunks(VERSIONS_DROPPED_MAX) {
            self.namespace().apply_for_done(MetaOp::DropVersions(inodes.to_vec())).await?;
        }
        Ok(())
    }

    /// Resolves `PATH@VERSION` to the version. Returns `None` if there is no such version, or if a file has exactly this
    /// name.
    pub async fn named_version<F>(&self, path: impl AsPath<F>) -> Result<Option<FileVersion>> {
        let path = path.path_bytes();
        let Some((file, version)) = split_version(path) else { return Ok(None) };
        if self.namespace().resolve_no_follow(path).await.is_ok_and(|resolved| resolved.attr.is_some()) {
            return Ok(None);
        }
        Ok(self.versions(file).await.if_found()?.into_iter().flatten().find(|known| known.id() == version))
    }
}

/// Whether it is a directory whose name another one has taken in one step.
pub(super) fn is_exchanged(version: &FileVersion) -> bool {
    version.attr.kind == FileKind::Directory && version.end == VersionEnd::Replaced
}

fn is_missing(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotDirectory)
}

/// Splits `PATH@VERSION`.
fn split_version(path: &[u8]) -> Option<(&[u8], u64)> {
    let at = path.iter().rposition(|&byte| byte == b'@')?;
    let version =
        std::str::from_utf8(&path[at + 1..]).ok().filter(|text| text.bytes().all(|byte| byte.is_ascii_digit()))?;
    Some((&path[..at], version.parse().ok()?))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use std::sync::Arc;
    use torchfs_meta::state::StandaloneMetaStore;
    use torchfs_protocol::shard::memory::MemoryStores;

    /// A client whose clock stands still until it is set.
    pub async fn client() -> (Client, Arc<StandaloneMetaStore>) {
        let (meta, stores) = (Arc::new(StandaloneMetaStore::with_nodes(6)), Arc::new(MemoryStores::with_nodes(6)));
        let client = Client::builder().build_with(meta.clone(), stores).await.expect("builds");
        (client, meta)
    }

    #[tokio::test]
    async fn versions_are_named_also_in_deleted_directories() {
        let (client, _) = client().await;
        client.mkdir_all("/d/below").await.expect("creates");
        client.write_file("/d/below/b", "b").await.expect("writes");
        client.write_file("/a@12", "a").await.expect("writes");
        client.remove_all("/d").await.expect("removes");
        client.unlink("/a@12").await.expect("removes");
        let version = client.versions("/d/below/b").await.expect("lists").remove(0);
        let name = format!("/d/below/b@{}", version.id());
        assert_eq!(client.named_version(&name).await.expect("finds"), Some(version));
        assert_eq!(client.named_version("/a@12").await.expect("finds"), None, "it is a name");
        assert_eq!(client.versions("/a@12").await.expect("lists").len(), 1);
        assert_eq!(client.versions("/d/other/b").await.expect_err("never existed").kind(), ErrorKind::NotFound);
    }

    #[test]
    fn a_version_is_the_number_after_the_last_at_sign() {
        assert_eq!(split_version(b"/a@b@17"), Some((&b"/a@b"[..], 17)));
        for path in ["/a", "/a@", "/a@x", "/a@1/b", "/a@+1", "/a@99999999999999999999"] {
            assert_eq!(split_version(path.as_bytes()), None, "{path}");
        }
    }
}
