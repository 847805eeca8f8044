//! A drop has no result, so the calls that declare a save complete report the writes that it has discarded.
//!
//! Those are `sync`, `shutdown`, `rename`, a snapshot and the publication of a staged directory. Another process may
//! publish, so a discarded write also leaves a *mark*: an extended attribute of its staging directory.
//!
//! Writers keep their paths as the program has spelled them. Symbolic links are resolved only when a check needs that.

use super::Client;
use super::publishing::directory::split_staged;
use super::writing::pending_saves::{DiscardedWrite, SaveTarget, is_within, shown_file};
use crate::RemotePath;
use crate::error::{Context, Error, ErrorKind, IfFound, Result};
use crate::ids::InodeId;
use crate::namespace::{plain, shown};
use futures::future::BoxFuture;
use std::time::Duration;
use tokio::time::timeout;
use torchfs_protocol::meta::{Attr, XattrMode, XattrName};

/// It ends with the version of the format.
const MARK_PREFIX: &str = "user.discarded.1.";

/// How long a round of marks, or the search for repeated saves, waits for metadata.
const METADATA_DEADLINE: Duration = Duration::from_secs(10);

pub(super) fn still_open(path: &[u8]) -> Error {
    let file = shown_file(path);
    Error::new(ErrorKind::Io, format!("writes to {file} are not stored: `close` or `commit` its writer first"))
}

/// Whether the spelling of a path shows that it is `top` or below it. A later `..` may leave `top` again.
fn is_spelled_within(path: &[u8], top: &[u8]) -> bool {
    is_within(path, top) && !path[top.len()..].split(|&byte| byte == b'/').any(|name| name == b"..")
}

impl Client {
    pub(super) fn note_discarded(&self, target: SaveTarget) {
        tracing::warn!("{}", target.discard_error());
        self.inner.writing.saves.lock().add_discarded(DiscardedWrite { target, is_reported: false, is_marked: false });
        self.inner.reporter.note_discarded();
    }

    /// The program has given up its writer. An empty new file, or a staged directory, must still not replace a good one.
    pub(super) fn note_known_loss(&self, target: SaveTarget) {
        self.inner.writing.saves.lock().add_discarded(DiscardedWrite { target, is_reported: true, is_marked: false });
        self.inner.reporter.note_discarded();
    }

    /// The program has removed a path, and no longer expects what it wrote there.
    pub(super) fn forget_discarded(&self, top: &[u8]) {
        let top = plain(top);
        // A file may have moved out before. Its inode tells, except in a staged directory, whose files are removed later.
        let is_known_by_path = |target: &SaveTarget| target.file.is_none() || split_staged(&target.path).is_some();
        self.forget_settled(|_, target| is_spelled_within(&target.path, &top) && is_known_by_path(target));
    }

    fn forget_settled(&self, is_settled: impl Fn(u64, &SaveTarget) -> bool) {
        let has_stale_marks = self.inner.writing.saves.lock().forget(is_settled);
        if has_stale_marks {
            self.inner.reporter.note_discarded();
        }
    }

    /// A writer begins. Its version makes up for the discarded writes of its file only if it is a whole new content.
    pub(super) fn note_next_write<'a>(&'a self, next: &'a SaveTarget) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let is_other_kind = |target: &SaveTarget| target.path == next.path && target.is_whole != next.is_whole;
            self.forget_repeated(|write| is_other_kind(&write.target) && write.target.file.is_some()).await?;
            let next_ino = next.file.map(|(ino, _)| ino);
            for write in self.inner.writing.saves.lock().discarded.values_mut() {
                if is_other_kind(&write.target) && write.target.file.is_none_or(|(ino, _)| Some(ino) == next_ino) {
                    write.target = next.clone();
                    write.is_marked = false;
                }
            }
            Ok(())
        })
    }

    /// A path has a whole new content in this inode.
    pub(super) fn note_replaced(&self, path: &[u8], ino: InodeId) {
        self.forget_settled(|_, target| target.path == *plain(path) && target.file.is_none_or(|(own, _)| own == ino));
    }

    /// A path has a file now, which makes up for discarded uploads of a new one. It may move before the next report.
    pub(super) fn note_created(&self, path: &[u8]) {
        let is_repeated = |target: &SaveTarget| target.is_whole && target.file.is_none() && target.path == *plain(path);
        self.forget_settled(|_, target| is_repeated(target));
    }

    /// Tells other clients of the discarded writes. The next call repeats what fails.
    pub(crate) fn mark_discarded(&self) -> BoxFuture<'_, ()> {
        self.home().finish(async move {
            let unmarked = self.discarded(|write| !write.is_marked);
            let stale = self.inner.writing.saves.lock().stale_marks.clone();
            if unmarked.is_empty() && stale.is_empty() {
                return;
            }
            let send = async {
                self.vfs().send_marks().await;
                for (number, target) in unmarked {
                    if let Err(error) = self.mark_staging(number, target).await.if_found() {
                        tracing::debug!("other clients do not know of a discarded write yet: {error}");
                    } else if let Some(write) = self.inner.writing.saves.lock().discarded.get_mut(&number) {
                        write.is_marked = true;
                    }
                }
                for (number, path) in stale {
                    if !self.unmark_staging(number, &path).await.is_err_and(|error| error.kind().is_transient()) {
                        self.inner.writing.saves.lock().stale_marks.retain(|(other, _)| *other != number);
                    }
                }
            };
            timeout(METADATA_DEADLINE, send).await.ok();
        })
    }

    /// Fails once for the writes that were discarded and not repeated. Without an answer of metadata, none counts as repeated.
    pub(super) async fn report_discarded(&self) -> Result<()> {
        timeout(METADATA_DEADLINE, self.forget_repeated(|write| !write.is_reported)).await.ok();
        self.mark_discarded().await;

        let mut saves = self.inner.writing.saves.lock();
        let mut count = std::mem::take(&mut saves.overflow);
        let mut first = None;
        for write in saves.discarded.values_mut().filter(|write| !write.is_reported) {
            write.is_reported = true;
            count += 1;
            first.get_or_insert_with(|| write.target.discard_error());
        }
        let summary = || format!("{count} writers have discarded their bytes");
        match (count, first) {
            (0, _) => Ok(()),
            (1, Some(error)) => Err(error),
            (_, Some(error)) => Err(error.context(summary())),
            (_, None) => Err(Error::new(ErrorKind::Io, summary())),
        }
    }

    /// Keeps other clients from publishing the staged files that still await a commit. That commit outdates each mark.
    pub(super) async fn mark_open_files(&self) -> Result<()> {
        let files = self.open_files().all();
        for file in files {
            if let Some(path) = file.uncommitted_path() {
                let version = file.state().latest.attr.version;
                let target = SaveTarget { path, file: Some((file.ino, version)), is_whole: true };
                self.mark_staging(u64::MAX - file.ino.0, target).await.if_found()?;
            }
        }
        Ok(())
    }

    /// Fails if a writer of this client has uncommitted bytes.
    pub(super) fn require_closed(&self) -> Result<()> {
        self.uncommitted_paths().first().map_or(Ok(()), |path| Err(still_open(path)))
    }

    /// Fails for a discarded write at or below a normalised path, unless the program knows of it.
    pub(super) async fn require_reported(&self, top: &[u8]) -> Result<()> {
        self.require_repeated(top, |write| !write.is_reported).await
    }

    /// Refuses the publication of a staged directory that lacks written bytes. `staging` is the directory above it.
    pub(super) async fn require_complete(&self, staged: &RemotePath, staging: &Attr) -> Result<()> {
        let top = plain(staged.bytes());
        for path in self.uncommitted_paths() {
            if self.leads_within(&path, &top).await? {
                return Err(still_open(&path));
            }
        }
        self.require_repeated(&top, |_| true).await?;
        if staging.xattr_bytes == 0 {
            return Ok(());
        }

        // This client knows better what has become of its own writes.
        let own = self.own_mark_prefix();
        for name in self.namespace().xattrs(staging.ino).await? {
            if !name.as_bytes().starts_with(MARK_PREFIX.as_bytes()) || name.as_bytes().starts_with(own.as_bytes()) {
                continue;
            }
            let value = match self.namespace().xattr(staging.ino, name).await {
                // Its client has repeated the write meanwhile.
                Err(error) if error.kind() == ErrorKind::NoAttribute => continue,
                value => value?,
            };
            let mut target: SaveTarget = postcard::from_bytes(&value)
                .map_err(|error| Error::caused(ErrorKind::Corrupt, "read the mark of a discarded write", error))?;
            target.path = [&top[..], b"/", &target.path].concat();
            if self.lacks_bytes(&target).await? {
                return Err(target.discard_error());
            }
        }
        Ok(())
    }

    async fn mark_staging(&self, number: u64, target: SaveTarget) -> Result<()> {
        let path = self.staged_spelling(&target.path).await?;
        let Some((staged, below)) = split_staged(&path) else { return Ok(()) };
        let staging = self.stat(RemotePath::new(staged).parent()).await?;
        let name = XattrName::new(format!("{}{number}", self.own_mark_prefix()))?;
        let value = postcard::to_vec(&SaveTarget { path: below.to_vec(), ..target })
            .map_err(|error| Error::caused(ErrorKind::Io, "encode the mark", error))?;
        self.namespace().set_xattr(staging.ino, name, value, XattrMode::Either).await
    }

    async fn unmark_staging(&self, number: u64, path: &[u8]) -> Result<()> {
        let path = self.staged_spelling(path).await?;
        let Some((staged, _)) = split_staged(&path) else { return Ok(()) };
        let staging = self.stat(RemotePath::new(staged).parent()).await?;
        self.namespace().remove_xattr(staging.ino, XattrName::new(format!("{}{number}", self.own_mark_prefix()))?).await
    }

    /// A spelling of a path that names its staged directory, if it is in one.
    async fn staged_spelling(&self, path: &[u8]) -> Result<Vec<u8>> {
        if split_staged(path).is_some() { Ok(path.to_vec()) } else { self.without_links(path).await }
    }

    /// Whether a path is `top` or below it, as it is spelled or where its links lead. Both are normalised.
    async fn leads_within(&self, path: &[u8], top: &[u8]) -> Result<bool> {
        if is_spelled_within(path, top) {
            return Ok(true);
        }
        Ok(is_within(&self.without_links(path).await?, &self.without_links(top).await?))
    }

    /// A path that leads nowhere any more has only its own spelling.
    pub(super) async fn without_links(&self, path: &[u8]) -> Result<Vec<u8>> {
        match self.real_path(&RemotePath::new(path)).await {
            Ok(real) => Ok(plain(real.bytes()).into_owned()),
            Err(error) if error.kind().is_transient() => Err(error),
            Err(_) => Ok(path.to_vec()),
        }
    }

    fn uncommitted_paths(&self) -> Vec<Vec<u8>> {
        let files = self.open_files().all();
        let mut paths = Vec::from_iter(files.iter().filter_map(|file| file.uncommitted_path()));
        paths.extend(self.inner.writing.saves.lock().uploads.values().cloned());
        paths
    }

    fn own_mark_prefix(&self) -> String {
        format!("{MARK_PREFIX}{}.", self.namespace().client_id())
    }

    fn discarded(&self, is_wanted: impl Fn(&DiscardedWrite) -> bool) -> Vec<(u64, SaveTarget)> {
        let saves = self.inner.writing.saves.lock();
        let wanted = saves.discarded.iter().filter(|(_, write)| is_wanted(write));
        wanted.map(|(number, write)| (*number, write.target.clone())).collect()
    }

    async fn require_repeated(&self, top: &[u8], is_wanted: impl Fn(&DiscardedWrite) -> bool) -> Result<()> {
        for (number, target) in self.discarded(is_wanted) {
            if !self.leads_within(&target.path, top).await? {
                continue;
            }
            if self.lacks_bytes(&target).await.context(|| shown(&target.path))? {
                return Err(target.discard_error());
            }
            self.forget_settled(|other, _| other == number);
        }
        Ok(())
    }

    async fn forget_repeated(&self, is_wanted: impl Fn(&DiscardedWrite) -> bool) -> Result<()> {
        for (number, target) in self.discarded(is_wanted) {
            if !self.lacks_bytes(&target).await.context(|| shown(&target.path))? {
                self.forget_settled(|other, _| other == number);
            }
        }
        Ok(())
    }

    /// Whether the target of a discarded write was neither written again nor removed.
    async fn lacks_bytes(&self, target: &SaveTarget) -> Result<bool> {
        let Some((ino, version)) = target.file else {
            return Ok(!target.is_whole || self.stat(&target.path).await.if_found()?.is_none());
        };
        let attr = self.namespace().attr(ino).await.if_found()?;
        Ok(attr.is_some_and(|attr| attr.nlink > 0 && (attr.version == version || !target.is_whole)))
    }
}
