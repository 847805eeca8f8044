//! Restores earlier versions of files and directories, and reports what does not come back.

use super::version_check::VersionCheck;
use super::versions::is_exchanged;
use crate::AsPath;
use crate::RemotePath;
use crate::client::Client;
use crate::error::{Context, Error, ErrorKind, IfFound, Result};
use crate::ids::InodeId;
use crate::namespace::{TreePages, shown};
use futures::TryStreamExt;
use std::collections::{HashMap, HashSet};
use std::time::{Duration, SystemTime};
use torchfs_protocol::meta::maintenance::EntryLoss;
use torchfs_protocol::meta::publish::is_staging_name;
use torchfs_protocol::meta::{Attr, FileKind, FileVersion, MetaOp, Name, Resolved, Timestamp, VersionEnd};
use torchfs_protocol::settings::BATCH_OPS_MAX;

/// The longest pause between two deletions that belong to the deletion of one directory. It exceeds the time in which
/// another metadata node takes over.
const DELETION_PAUSE_MAX: Duration = Duration::from_secs(10);

/// Failures that a restoration lists. Further ones are only counted.
const LISTED_FAILURES_MAX: usize = 20;

/// What a restoration has done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RestoredFiles {
    /// Number of restored files and directories.
    pub restored: u64,
    /// Number of names that stay deleted, because they were deleted before the directory.
    pub left: u64,
}

/// What a restoration has done, and what it knows to be missing.
#[derive(Debug, Default)]
pub struct UndeleteReport {
    /// The files that were restored.
    pub files: RestoredFiles,
    /// The first names that stay deleted, and directories that lack their files.
    pub failed: Vec<(RemotePath, Error)>,
    /// The number of further failures.
    pub unlisted: u64,
    /// The number of directories that may lack files, although metadata has no record of a loss.
    pub doubtful: u64,
    /// The first of them, and the reason.
    pub first_doubt: Option<(RemotePath, &'static str)>,
    /// The first failure, other than a name that is taken.
    first_loss: Option<Error>,
}

impl UndeleteReport {
    fn fail(&mut self, path: RemotePath, error: Error) {
        if error.kind() != ErrorKind::Exists {
            self.first_loss.get_or_insert_with(|| error.clone().context(&path));
        }
        if self.failed.len() < LISTED_FAILURES_MAX {
            self.failed.push((path, error));
        } else {
            self.unlisted += 1;
        }
    }

    fn lack_files(&mut self, directory: &RemotePath, cause: EntryLoss) {
        let message = format!("some or all of its files cannot be restored: {}", loss_text(cause));
        self.fail(directory.clone(), Error::new(ErrorKind::NotFound, message));
    }

    fn doubt(&mut self, path: &RemotePath, reason: &'static str) {
        self.doubtful += 1;
        self.first_doubt.get_or_insert_with(|| (path.clone(), reason));
    }

    fn into_files(self) -> Result<RestoredFiles> {
        self.first_loss.map_or(Ok(self.files), Err)
    }
}

/// A restoration of a tree that is under way.
#[derive(Debug, Default)]
struct TreeUndelete {
    /// Names that were deleted before this time stay deleted. `None` asks for all names.
    since: Option<Timestamp>,
    /// The directories that are back and still empty, as they were when they were deleted.
    emptied: HashMap<InodeId, FileVersion>,
    /// The directories that a publication has exchanged, by their paths. They have the deleted files of their successors.
    exchanged: HashMap<RemotePath, Vec<FileVersion>>,
    origins: VersionCheck,
    report: UndeleteReport,
}

impl TreeUndelete {
    /// The lazy files among some versions in a directory whose objects are gone.
    async fn find_lost(
        &mut self,
        client: &Client,
        directory: &RemotePath,
        versions: &[&FileVersion],
    ) -> Result<HashMap<InodeId, Error>> {
        let had_given_up = self.origins.has_given_up;
        let lost = self.origins.find_lost(client, versions).await?;
        if self.origins.has_given_up && !had_given_up {
            self.report.doubt(directory, "an origin has not confirmed that it still has the objects of lazy files");
        }
        Ok(lost)
    }

    /// Notes the directories among some versions in the directory at `path`.
    fn note_exchanged<'a>(&mut self, path: &RemotePath, versions: impl Iterator<Item = &'a FileVersion>) {
        for version in versions.filter(|it| it.attr.kind == FileKind::Directory && Some(it.ended) >= self.since) {
            if let Some(name) = &version.name {
                self.exchanged.entry(path.join(name.as_bytes())).or_default().push(version.clone());
            }
        }
    }
}

/// A summary of the versions in one directory.
#[derive(Debug, Default)]
struct KeptEntries {
    first_end: Option<Timestamp>,
    last_end: Option<Timestamp>,
    /// Whether any that are to be restored are no directories.
    has_files: bool,
}

impl Client {
    /// Gives an earlier version the name `path`. An existing file with this name becomes an earlier version. A directory
    /// comes back as it was when its deletion began: files that were deleted earlier stay deleted.
    ///
    /// # Errors
    /// `NotFound` if the version is no longer kept; `NotEmpty`, `IsDirectory` or `NotDirectory` if it cannot replace what
    /// has the name; `Exists` if that would be lost, because the retention of its directory is zero, or because the
    /// version is lazy and its origin does not confirm the object. `DataLoss` for a lazy file whose object is gone.
    ///
    /// Also `NotFound`, `NoSpace`, `PermissionDenied` or `DataLoss` if a file of a directory stays deleted. All others
    /// are restored then.
    pub async fn restore_version<F>(&self, version: &FileVersion, path: impl AsPath<F>) -> Result<RestoredFiles> {
        let path = path.path_bytes();
        self.undelete(version, path).await?.into_files()
    }

    /// Restores everything that was deleted in an existing directory and below it. Names that exist are left alone.
    ///
    /// # Errors
    /// `NotFound`, or other errors of metadata. Also if a file stays deleted as for [`Client::restore_version`], or has
    /// given way to a full cluster before its time. All others are restored then.
    pub async fn restore_contents<F>(&self, path: impl AsPath<F>) -> Result<RestoredFiles> {
        let path = path.path_bytes();
        self.undelete_contents(path).await?.into_files()
    }

    /// The earlier directories at a path that were exchanged, or were in one that was.
    async fn exchanged_at(&self, path: &RemotePath) -> Result<Vec<FileVersion>> {
        let mut found: Vec<FileVersion> = Vec::new();
        let mut above = RemotePath::new(b"/");
        for name in path.bytes().split(|&byte| byte == b'/').filter(|name| !name.is_empty()) {
            above = above.join(name);
            let place = self.namespace().resolve_no_follow(above.bytes()).await?;
            for earlier in std::mem::take(&mut found) {
                found.extend(self.versions_of(&Resolved { parent: earlier.attr.ino, ..place.clone() }).await?);
            }
            found.retain(|version| version.attr.kind == FileKind::Directory);
            found.extend(self.versions_of(&place).await?.into_iter().filter(is_exchanged));
        }
        Ok(found)
    }

    /// Restores the names that a directory lacks from those that it was exchanged for, the latest first.
    async fn restore_exchanged(
        &self,
        directory: InodeId,
        path: &RemotePath,
        undelete: &mut TreeUndelete,
    ) -> Result<()> {
        let mut earlier = undelete.exchanged.remove(path).unwrap_or_default();
        earlier.retain(|version| version.attr.ino != directory);
        earlier.sort_by_key(|version| version.ended);
        while let Some(exchanged) = earlier.pop() {
            let taken: HashSet<Name> =
                self.namespace().list(directory).entries().map_ok(|it| it.name).try_collect().await?;
            let mut pages = self.version_pages(exchanged.attr.ino);
            while let Some(page) = pages.try_next().await? {
                undelete.note_exchanged(path, page.iter());
                let mut wanted = deleted_names(&page);
                wanted.retain(|(name, version)| !taken.contains(*name) && Some(version.ended) >= undelete.since);
                for batch in wanted.chunks(BATCH_OPS_MAX) {
                    self.restore_names(directory, path, batch, undelete).await?;
                }
            }
        }
        Ok(())
    }

    /// When the deletion of a directory began: deletions below it belong together if there is no long pause between them.
    async fn deletion_start(&self, version: &FileVersion) -> Result<Timestamp> {
        let (mut times, mut directories) = (Vec::new(), vec![version.attr.ino]);
        while let Some(directory) = directories.pop() {
            for below in self.versions_in(directory).await? {
                directories.extend((below.attr.kind == FileKind::Directory).then_some(below.attr.ino));
                times.push(below.ended);
            }
        }
        times.sort_unstable_by_key(|time| std::cmp::Reverse(*time));
        let belongs = |start: Timestamp, time: Timestamp| start.since(time) <= DELETION_PAUSE_MAX;
        let mut start = version.ended;
        for time in times {
            if !belongs(start, time) {
                break;
            }
            start = start.min(time);
        }
        Ok(start)
    }

    /// Restores what was deleted in a directory and in all directories below it.
    async fn restore_below(&self, root: &Attr, path: &[u8], undelete: &mut TreeUndelete) -> Result<()> {
        let path = RemotePath::new(path);
        self.restore_in(root, &path, undelete).await?;
        let mut tree = TreePages::new(self.namespace(), root, path, usize::MAX);
        while let Some(page) = tree.next_page_entering(&|_, _| true).await {
            let page = page.map_err(|(_, error)| error)?;
            // The walk lists these later, and so also enters the directories that come back in them.
            for entry in page.listing.entries {
                if entry.attr.kind == FileKind::Directory {
                    self.restore_in(&entry.attr, &page.directory.join(entry.name.as_bytes()), undelete).await?;
                }
            }
        }
        Ok(())
    }

    async fn restore_in(&self, directory: &Attr, path: &RemotePath, undelete: &mut TreeUndelete) -> Result<()> {
        let mut pages = self.version_pages(directory.ino);
        let mut kept = KeptEntries::default();
        while let Some(page) = pages.try_next().await? {
            let ends = page.iter().map(|version| version.ended);
            kept.first_end = ends.clone().chain(kept.first_end).min();
            kept.last_end = ends.chain(kept.last_end).max();
            undelete.note_exchanged(path, page.iter().filter(|version| is_exchanged(version)));
            let named = deleted_names(&page).into_iter();
            let (wanted, others): (Vec<_>, Vec<_>) =
                named.partition(|(_, version)| Some(version.ended) >= undelete.since);
            undelete.report.files.left += others.len() as u64;
            kept.has_files |= wanted.iter().any(|(_, version)| version.attr.kind != FileKind::Directory);
            for batch in wanted.chunks(BATCH_OPS_MAX) {
                self.restore_names(directory.ino, path, batch, undelete).await?;
            }
        }
        Box::pin(self.restore_exchanged(directory.ino, path, undelete)).await?;

        // After the restoration, so that it includes the versions that were dropped meanwhile.
        let lost = self.meta().lost_entries(directory.ino).await?;
        let deleted = undelete.emptied.remove(&directory.ino);
        // Links that were removed long ago have lost no content.
        let first_end = kept.first_end.filter(|_| lost.is_some_and(|lost| lost.cause != EntryLoss::HardLink));
        let deletion_start = deleted.as_ref().map(|it| undelete.since.or(first_end).unwrap_or(it.ended));
        let is_reclaimed = |until| undelete.since.is_none() && until > Timestamp::from(SystemTime::now());
        match (lost, deleted) {
            (Some(lost), _) if lost.reclaimed_until.is_some_and(is_reclaimed) => {
                undelete.report.lack_files(path, EntryLoss::Reclaimed);
            }
            (Some(lost), _) if deletion_start.is_some_and(|start| start.since(lost.deleted) <= DELETION_PAUSE_MAX) => {
                undelete.report.lack_files(path, lost.cause);
            }
            (_, Some(deleted)) => self.infer_loss((directory, path), &deleted, &kept, &mut undelete.report).await?,
            (_, None) => {}
        }
        Ok(())
    }

    /// Judges a restored directory by its times. Metadata records no entry that was moved away, and none below format
    /// level 13.
    async fn infer_loss(
        &self,
        (directory, path): (&Attr, &RemotePath),
        deleted: &FileVersion,
        kept: &KeptEntries,
        report: &mut UndeleteReport,
    ) -> Result<()> {
        // The time of a directory is that of the last removal in it. A new one has the same time of access.
        let emptied = deleted.attr.mtime;
        let lacks_last_entry = emptied != deleted.attr.atime
            && deleted.ended.since(emptied) <= DELETION_PAUSE_MAX
            && kept.last_end.is_none_or(|last_end| last_end < emptied);
        if kept.has_files && !lacks_last_entry {
            return Ok(());
        }
        // The restoration has just changed the directory, so this is the present time of the cluster.
        let now = directory.ctime;
        let (retention, _) = self.namespace().retention(directory.ino).await?;
        let expiry = if retention.is_zero() { EntryLoss::NoRetention } else { EntryLoss::Expired };
        match (lacks_last_entry, now.since(deleted.ended) >= retention) {
            (true, true) => report.lack_files(path, expiry),
            (true, false) => report.doubt(
                path,
                "its last entry is not kept: it was a hard link of a file with another name, was moved away, or was \
                 deleted for good",
            ),
            (false, true) => report.doubt(path, loss_text(expiry)),
            (false, false) => {}
        }
        Ok(())
    }

    /// Gives versions their names in a directory, with one batch.
    async fn restore_names(
        &self,
        parent: InodeId,
        path: &RemotePath,
        versions: &[(&Name, &FileVersion)],
        undelete: &mut TreeUndelete,
    ) -> Result<()> {
        let all = Vec::from_iter(versions.iter().map(|(_, version)| *version));
        let mut lost = undelete.find_lost(self, path, &all).await?;
        let mut readable = Vec::with_capacity(versions.len());
        for &(name, version) in versions {
            match lost.remove(&version.attr.ino) {
                Some(error) => undelete.report.fail(path.join(name.as_bytes()), error),
                None => readable.push((name, version)),
            }
        }
        if readable.is_empty() {
            return Ok(());
        }

        let op = |&(name, version): &(&Name, &FileVersion)| MetaOp::RestoreVersion {
            version: version.attr.ino,
            parent,
            name: name.clone(),
            may_replace: false,
        };
        let replies = self.namespace().batch(readable.iter().map(op).collect()).await?;
        for ((name, version), reply) in readable.into_iter().zip(replies) {
            let Err(error) = reply else {
                undelete.report.files.restored += 1;
                if version.attr.kind == FileKind::Directory {
                    undelete.emptied.insert(version.attr.ino, version.clone());
                }
                continue;
            };
            let error = match error.kind() {
                ErrorKind::Exists => Error::new(ErrorKind::Exists, "stays deleted: its name is taken"),
                ErrorKind::NotFound => match self.namespace().lookup(parent, name.clone()).await.if_found()? {
                    // Another client has restored it.
                    Some(there) if there.ino == version.attr.ino => continue,
                    _ => Error::new(ErrorKind::NotFound, "is no longer kept"),
                },
                ErrorKind::NoSpace | ErrorKind::PermissionDenied => error,
                _ => return Err(error),
            };
            undelete.report.fail(path.join(name.as_bytes()), error);
        }
        Ok(())
    }
}

#[doc(hidden)]
impl Client {
    /// [`Client::restore_version`], which reports the entries that do not come back.
    /// Fails if the version itself cannot be restored, or metadata fails.
    pub async fn undelete(&self, version: &FileVersion, path: &[u8]) -> Result<UndeleteReport> {
        let restore = async {
            let since = match version.attr.kind {
                FileKind::Directory => self.deletion_start(version).await?,
                _ => version.ended,
            };
            let mut tree = TreeUndelete { since: Some(since), ..TreeUndelete::default() };
            let mut lost = tree.find_lost(self, &RemotePath::new(path).parent(), &[version]).await?;
            if let Some(error) = lost.remove(&version.attr.ino) {
                return Err(error);
            }

            let (parent, name) = self.entry(path).await?;
            let obstacle = if tree.origins.has_given_up {
                Some("is not replaced: the origin has not confirmed that it still has the lazy version")
            } else if self.namespace().retention(parent).await?.0.is_zero() {
                Some("would be lost: its directory keeps no replaced files")
            } else {
                None
            };
            let may_replace = obstacle.is_none();
            let op = MetaOp::RestoreVersion { version: version.attr.ino, parent, name, may_replace };
            self.separate_for(std::slice::from_ref(&op)).await?;
            self.namespace().apply(op).await.map_err(|error| match obstacle {
                Some(obstacle) if error.kind() == ErrorKind::Exists => Error::new(ErrorKind::Exists, obstacle),
                _ => error,
            })?;
            tree.report.files.restored = 1;
            if version.attr.kind == FileKind::Directory {
                tree.emptied.insert(version.attr.ino, version.clone());
                self.restore_below(&self.namespace().attr(version.attr.ino).await?, path, &mut tree).await?;
            }
            Ok(tree.report)
        };
        restore.await.context(|| shown(path))
    }

    /// [`Client::restore_contents`], which reports the entries that do not come back.
    pub async fn undelete_contents(&self, path: &[u8]) -> Result<UndeleteReport> {
        let restore = async {
            let (root, mut tree) = (self.existing(path).await?, TreeUndelete::default());
            let top = RemotePath::new(path);
            tree.exchanged.insert(top.clone(), Box::pin(self.exchanged_at(&top)).await?);
            self.restore_below(&root, path, &mut tree).await?;
            if self.namespace().retention(root.ino).await?.0.is_zero() {
                tree.report.doubt(&RemotePath::new(path), loss_text(EntryLoss::NoRetention));
            }
            Ok(tree.report)
        };
        restore.await.context(|| shown(path))
    }
}

/// Why a directory lacks files.
fn loss_text(cause: EntryLoss) -> &'static str {
    match cause {
        EntryLoss::NoRetention => "it keeps no deleted files",
        EntryLoss::HardLink => "they were hard links of files that had other names",
        EntryLoss::Expired => "its time for keeping deleted files has passed",
        EntryLoss::Purged => "they were deleted permanently, as by `torchfs rm --now`",
        EntryLoss::Reclaimed => "their space was reclaimed early because the cluster was full, or some of its nodes",
    }
}

/// The names whose latest version was deleted, without unfinished work.
fn deleted_names(page: &[FileVersion]) -> Vec<(&Name, &FileVersion)> {
    let latest = page.chunk_by(|one, next| one.name == next.name).filter_map(<[_]>::last);
    let deleted = latest.filter(|version| version.end == VersionEnd::Deleted);
    let named = deleted.filter_map(|version| Some((version.name.as_ref()?, version)));
    named.filter(|(name, _)| !is_staging_name(name.as_bytes())).collect()
}

#[cfg(test)]
mod tests {
    use super::super::versions::tests::client;
    use super::*;

    fn files(restored: u64, left: u64) -> RestoredFiles {
        RestoredFiles { restored, left }
    }

    #[tokio::test]
    async fn a_directory_comes_back_without_what_was_deleted_before() {
        let (client, meta) = client().await;
        let at = |seconds| meta.set_time(Timestamp { seconds, nanos: 0 });
        client.mkdir_all("/d/below").await.expect("creates");
        for path in ["/d/a", "/d/bad", "/d/below/b"] {
            client.write_file(path, path).await.expect("writes");
        }
        at(100);
        client.unlink("/d/bad").await.expect("removes");
        for (seconds, path) in [(1000, "/d/below"), (1009, "/d/a"), (1018, "/d")] {
            at(seconds);
            client.remove_all(path).await.expect("removes");
        }
        let deleted = client.versions("/d").await.expect("lists").remove(0);
        assert_eq!(client.restore_version(&deleted, "/d").await.expect("restores"), files(4, 1));
        assert_eq!(client.read_file("/d/below/b").await.expect("reads"), "/d/below/b");
        assert!(client.stat("/d/bad").await.is_err());
        client.unlink("/d/below/b").await.expect("removes");
        assert_eq!(client.restore_contents("/d").await.expect("restores"), files(2, 0), "also below directories");
        assert_eq!(client.read_file("/d/bad").await.expect("reads"), "/d/bad");
    }

    #[tokio::test]
    async fn a_restoration_says_what_does_not_come_back() {
        let (client, meta) = client().await;
        let at = |seconds| meta.set_time(Timestamp { seconds, nanos: 0 });
        for path in ["/d/brief", "/d/empty", "/d/links", "/d/scratch", "/d/whole"] {
            client.mkdir_all(path).await.expect("creates");
        }
        for (path, seconds) in [("/d/brief", 60), ("/d/scratch", 0)] {
            client.set_retention(path, Some(Duration::from_secs(seconds))).await.expect("sets");
        }
        client.mkdir("/d/brief/kept").await.expect("creates");
        client.set_retention("/d/brief/kept", Some(Duration::from_secs(3600))).await.expect("sets");
        client.mkdir("/d/scratch/kept").await.expect("creates");
        client.set_retention("/d/scratch/kept", Some(Duration::from_secs(3600))).await.expect("sets");
        for path in ["/d/scratch/f", "/d/whole/f", "/pool"] {
            client.write_file(path, path).await.expect("writes");
        }
        client.link("/pool", "/d/links/f").await.expect("links");
        at(100);
        client.remove_all("/d/scratch/kept").await.expect("removes");
        at(101);
        client.remove_all("/d").await.expect("removes");
        at(200);
        let deleted = client.versions("/d").await.expect("lists").remove(0);
        let report = client.undelete(&deleted, b"/d").await.expect("restores");
        let failed = |report: &UndeleteReport| -> Vec<String> {
            report.failed.iter().map(|(path, error)| format!("{path} {:?}", error.kind())).collect()
        };
        assert_eq!(failed(&report), ["/d/links NotFound", "/d/scratch NotFound"]);
        assert_eq!(report.doubtful, 1, "/d/brief: {report:?}");

        for path in ["/d/whole/a", "/d/whole/b", "/d/whole/c"] {
            client.write_file(path, "old").await.expect("writes");
            client.unlink(path).await.expect("removes");
        }
        client.write_file("/d/whole/a", "new").await.expect("writes");
        client.set_quota("/d/whole", torchfs_protocol::meta::Quota::new(None, Some(3))).await.expect("sets");
        let report = client.undelete_contents(b"/d").await.expect("restores");
        assert_eq!(failed(&report), ["/d/whole/a Exists", "/d/whole/c NoSpace"]);
        assert_eq!(report.files, files(1, 0));
        assert!(client.restore_contents("/d").await.is_err_and(|error| error.is_over_quota()));
    }
}
