//! Operations on many paths: walk, glob and usage.

use crate::AsPath;
use crate::client::Client;
use crate::error::{Error, ErrorKind, Result};
use crate::namespace::glob::{PatternMatches, PatternUse, check_matches, unless_missing};
use crate::namespace::walk::{TreePage, TreePages, TreeRoot};
use crate::namespace::{TreeUsage, UsageCounter, WalkEntry, has_source_syntax, may_be_pattern};
use crate::remote_path::RemotePath;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryFutureExt, TryStreamExt};
use std::collections::BTreeSet;
use torchfs_protocol::meta::FileKind;

/// Which files [`Client::expand_pattern`] finds. The directories of the pattern always have to exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PatternScope {
    /// Names that exist.
    Existing,
    /// Names that do not exist and can be restored.
    Deleted,
    /// Both.
    ExistingAndDeleted,
}

impl Client {
    /// All entries below a directory, each after its parent. Symbolic links below it are not followed, and snapshots are
    /// entered like other directories. Entries that are created or removed meanwhile may be missing or included.
    /// [Unfinished work](crate::StagedDirectory) is left out. For the samples below a directory, use [`Client::dataset`]: a
    /// walk has them again in each snapshot.
    ///
    /// # Errors
    /// The stream ends after an error: `NotFound`, `NotDirectory`, or another error of metadata.
    pub fn walk<F>(&self, path: impl AsPath<F>) -> BoxStream<'static, Result<WalkEntry>> {
        self.walk_to_depth(path, usize::MAX)
    }

    /// As [`Client::walk`], but only entries up to this [depth](WalkEntry::depth).
    pub fn walk_to_depth<F>(&self, path: impl AsPath<F>, max_depth: usize) -> BoxStream<'static, Result<WalkEntry>> {
        let (client, root) = (self.clone(), RemotePath::new(path.path_bytes()));
        let entries = |TreePage { directory, depth, listing, .. }| {
            stream::iter(listing.entries).map(move |entry| {
                Ok(WalkEntry { path: directory.join(entry.name.as_bytes()), depth, attr: entry.attr })
            })
        };
        let walk = async move {
            let top = TreeRoot::from(&client.stat(&root).await?).with_snapshots();
            let tree = TreePages::new(client.namespace(), top, root, max_depth);
            let pages = stream::try_unfold(tree, async |mut tree| {
                Ok::<_, Error>(tree.next_page().await?.map(|page| (page, tree)))
            });
            Ok(pages.map_ok(entries).try_flatten())
        };
        walk.try_flatten_stream().boxed()
    }

    /// The paths that match a pattern, sorted. `*`, `?` and `[a-z]` match as in a shell: within one name, and no leading
    /// dot. A backslash makes the next character literal, and a `/` at the end matches only directories and links. If a
    /// file or directory has the very name of a pattern, only that one matches.
    ///
    /// `**/` is any number of directories, except hidden ones and snapshots. `{a,b}` and `{000..099}` are alternatives.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> torchfs_core::Result<()> {
    /// # let client = torchfs_core::Client::in_memory().await?;
    /// client.mkdir_all("/runs/a").await?;
    /// client.write_file("/runs/a/1.ckpt", "weights").await?;
    /// client.write_file("/runs/a/log", "loss").await?;
    /// let checkpoints = client.glob("/runs/*/*.ckpt").await?;
    /// assert_eq!(client.read_file(&checkpoints[0]).await?, "weights");
    /// assert_eq!(client.usage("/runs").await?.bytes, 11);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// `InvalidInput` for more than 100,000 matches; errors of metadata.
    pub async fn glob<F>(&self, pattern: impl AsPath<F>) -> Result<Vec<RemotePath>> {
        let path = RemotePath::new(pattern.path_bytes());
        Ok(match self.namespace().match_sources(&path, PatternUse::Read).await? {
            Some(matches) if has_source_syntax(path.bytes()) => {
                BTreeSet::from_iter(matches.paths).into_iter().collect()
            }
            Some(matches) => matches.paths,
            None => self.namespace().exists(&path).await?.then_some(path).into_iter().collect(),
        })
    }

    /// [`Client::expand_pattern`] for commands that only read. It takes `**/`, and braces in their written order.
    /// Fails with `NotFound` if the pattern or one of its alternatives matches nothing.
    #[doc(hidden)]
    pub async fn expand_sources(&self, path: &RemotePath) -> Result<Vec<RemotePath>> {
        let is_pattern = may_be_pattern(path.bytes()) && !self.is_version(path, PatternScope::Existing).await?;
        let matches = if is_pattern { self.namespace().match_sources(path, PatternUse::Read).await? } else { None };
        let Some(matches) = matches else { return Ok(vec![path.clone()]) };
        Ok(matches.complete()?.into_iter().map(|found| found.with_trailing_slash(path.has_trailing_slash())).collect())
    }

    /// [`Client::glob`] for commands that remove or change files: `**` is `*`, and braces are literal. It also finds deleted
    /// files. A path that is no pattern is returned unchanged, whether it exists or not. So is one that names an earlier version.
    ///
    /// # Errors
    /// As [`Client::glob`], and `NotFound` if nothing matches.
    pub async fn expand_pattern(&self, path: &RemotePath, scope: PatternScope) -> Result<Vec<RemotePath>> {
        let is_pattern = crate::namespace::has_wildcards(path.bytes()) && !self.is_version(path, scope).await?;
        let matches = if is_pattern { self.namespace().match_pattern(path).await? } else { None };
        let Some(matches) = matches else { return Ok(vec![path.clone()]) };
        let found: Vec<RemotePath> = if scope == PatternScope::Existing {
            matches.paths
        } else {
            let deleted = self.match_versions(&matches, path.has_trailing_slash()).await?;
            let existing = matches.paths.into_iter().collect();
            Vec::from_iter(if scope == PatternScope::Deleted { &deleted - &existing } else { &deleted | &existing })
        };
        if found.is_empty() {
            let file = if scope == PatternScope::Deleted { "deleted file" } else { "file" };
            return Err(Error::new(ErrorKind::NotFound, format!("no {file} matches this pattern")));
        }
        Ok(found.into_iter().map(|found| found.with_trailing_slash(path.has_trailing_slash())).collect())
    }

    /// Whether an earlier version has exactly this path. Otherwise `rm --now 'a[1]'` could remove `a1`.
    async fn is_version(&self, path: &RemotePath, scope: PatternScope) -> Result<bool> {
        Ok(scope != PatternScope::Existing
            && unless_missing(self.versions(path).await)?.is_some_and(|versions| !versions.is_empty())
            || unless_missing(self.named_version(path).await)?.flatten().is_some())
    }

    /// The matching names that have earlier versions.
    async fn match_versions(&self, matches: &PatternMatches, only_directories: bool) -> Result<BTreeSet<RemotePath>> {
        let mut found = BTreeSet::new();
        for directory in &matches.directories {
            let Some(ino) = self.namespace().directory_inode(directory).await? else { continue };
            let versions = self.versions_in(ino).await?.into_iter();
            let versions = versions.filter(|version| version.attr.kind == FileKind::Directory || !only_directories);
            let names =
                versions.filter_map(|version| version.name).filter(|name| matches.last.matches(name.as_bytes()));
            found.extend(names.map(|name| directory.join(name.as_bytes())));
            check_matches(found.len())?;
        }
        Ok(found)
    }

    /// The files and bytes of a path and everything below it, except for the snapshots below it. [`UsageCounter`] also
    /// counts each directory.
    pub async fn usage<F>(&self, path: impl AsPath<F>) -> Result<TreeUsage> {
        let mut counted = UsageCounter::default().count(self.namespace(), path).await?;
        Ok(counted.pop().map(|(_, usage)| usage).unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use torchfs_protocol::settings::LIST_ENTRIES_MAX;

    async fn client() -> Client {
        let client = Client::in_memory().await.expect("builds");
        client.mkdir_all("/d/e/f").await.expect("creates");
        for path in ["/d/a1", "/d/a[1]", "/d/.hidden", "/d/e/a1"] {
            client.write_file(path, "12345").await.expect("writes");
        }
        client.link("/d/a1", "/d/e/again").await.expect("links");
        client.symlink("/d/e", "/d/link").await.expect("links");
        client
    }

    #[tokio::test]
    async fn a_walk_finds_every_entry_once_and_follows_no_link() {
        let client = client().await;
        let walk = async |path, depth| {
            let entries = client.walk_to_depth(path, depth).map_ok(|entry| format!("{} {}", entry.depth, entry.path));
            entries.try_collect::<Vec<_>>().await.map_err(|error| error.kind())
        };
        let all =
            ["1 /d/.hidden", "1 /d/a1", "1 /d/a[1]", "1 /d/e", "1 /d/link", "2 /d/e/a1", "2 /d/e/again", "2 /d/e/f"];
        assert_eq!(walk("d/", 9).await.expect("walks"), all);
        assert_eq!(walk("/d", 1).await.expect("walks"), all[..5]);
        assert_eq!(
            (walk("/x", 9).await, walk("/d/a1", 9).await),
            (Err(ErrorKind::NotFound), Err(ErrorKind::NotDirectory))
        );

        let mut entries = client.walk("/d");
        entries.try_next().await.expect("lists the first directory");
        client.purge("/d/e").await.expect("removes");
        assert_eq!(entries.try_collect::<Vec<_>>().await.expect("skips the removed directory").len(), 4);
    }

    #[tokio::test]
    #[ignore = "long tier"]
    async fn directories_of_several_pages_are_complete() {
        let client = client().await;
        for number in 0..=LIST_ENTRIES_MAX {
            client.mkdir(format!("/d/e/f/{number}")).await.expect("creates");
        }
        assert_eq!(client.walk("/d/e/f").count().await, LIST_ENTRIES_MAX + 1);
        assert_eq!(client.glob("/d/e/f/*").await.expect("matches").len(), LIST_ENTRIES_MAX + 1);
    }

    #[tokio::test]
    async fn a_glob_has_only_paths_that_exist() {
        let client = client().await;
        for (pattern, expected) in [
            ("/d/a*", "/d/a1 /d/a[1]"),
            ("d/*/a1", "/d/e/a1 /d/link/a1"),
            ("/d/*/", "/d/e /d/link"),
            ("/d/a[1]", "/d/a[1]"),
            ("/d/e/a[1]", "/d/e/a1"),
            ("/d/missing", ""),
            ("/missing/*", ""),
        ] {
            let found: Vec<String> =
                client.glob(pattern).await.expect(pattern).iter().map(ToString::to_string).collect();
            assert_eq!(found.join(" "), expected, "{pattern}");
        }
    }

    #[tokio::test]
    async fn usage_counts_a_file_with_two_names_once() {
        let usage = client().await.usage("/d").await.expect("counts");
        assert_eq!(
            usage,
            TreeUsage { files: 4, directories: 3, others: 1, bytes: 20, allocated_bytes: 20, ..Default::default() }
        );
    }
}
