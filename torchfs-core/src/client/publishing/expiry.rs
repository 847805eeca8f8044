//! Removes unfinished work. A tree gets a new staging name first, so that no client reads or publishes a part of it.

use crate::RemotePath;
use crate::client::Client;
use crate::error::{Context, IfFound, Result};
use crate::namespace::{TreePages, TreeRoot, staging_name};
use futures::TryStreamExt;
use futures::future::BoxFuture;
use std::time::{Duration, SystemTime};
use torchfs_protocol::meta::publish::{MULTIPART_NAME, is_staging_name};
use torchfs_protocol::meta::{Attr, AttrChange, FileKind, Name, RenameMode, Timestamp};

/// After this time without a change, staged work counts as that of a killed process.
const IDLE_MAX: Duration = Duration::from_secs(24 * 3600);

/// The same for a multipart upload, which any process may continue.
const MULTIPART_IDLE_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

impl Client {
    /// Removes the [unfinished work](crate::StagedDirectory) in a directory that has expired by `now`. Staging a
    /// directory there does that too, and so does compaction. `now` is a time of this machine's clock. If that is ahead of
    /// the cluster's, nothing expires earlier.
    ///
    /// # Errors
    /// `NotFound`, `PermissionDenied`, or other errors of metadata.
    pub fn expire_staged<'a>(&'a self, directory: &'a RemotePath, now: Timestamp) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let is_multipart = directory.file_name().is_some_and(|name| name == MULTIPART_NAME);
            let idle_since = now.minus(if is_multipart { MULTIPART_IDLE_MAX } else { IDLE_MAX });
            // All staging names lie between `.c` and `.u`.
            let pages = self.namespace().list(self.stat(directory).await?.ino).after(Some(Name::new(".c")?));
            let mut entries = pages.with_page_entries(64).entries();
            while let Some(entry) = entries.try_next().await?
                && (is_multipart || entry.name.as_bytes() < &b".u"[..])
            {
                let (name, path) = (entry.name.as_bytes(), directory.join(entry.name.as_bytes()));
                if name == MULTIPART_NAME.as_bytes() && entry.attr.kind == FileKind::Directory {
                    self.expire_staged(&path, now).await.if_found()?;
                } else if (is_multipart || is_staging_name(name))
                    && self.is_idle(&entry.attr, idle_since).await.if_found()? == Some(true)
                {
                    self.discard_staged(&path).await?;
                    if !is_multipart {
                        tracing::warn!("removed {path}: it is unfinished work that has expired");
                    }
                }
            }
            Ok(())
        })
    }

    /// [`Client::remove_all`], but the whole tree leaves its name at once. What an interruption leaves of it is
    /// [unfinished work](crate::StagedDirectory).
    ///
    /// # Errors
    /// As [`Client::remove_all`].
    pub fn unpublish<'a>(&'a self, path: &'a RemotePath) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move { self.remove_all(self.hide(path).await.context(|| path)?).await })
    }

    /// Removes a staging name and its tree for good, if it exists. What a publication has displaced stays as earlier versions.
    pub(super) async fn discard_staged(&self, path: &RemotePath) -> Result<()> {
        let Some(hidden) = self.hide(path).await.if_found()? else { return Ok(()) };
        self.retire_displaced(&hidden).await?;
        self.purge_staged(&hidden).await
    }

    pub(super) fn purge_staged<'a>(&'a self, path: &'a RemotePath) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.purge(path).await.if_found()?;
            let Some(versions) = self.versions(path).await.if_found()? else { return Ok(()) };
            self.drop_versions(versions).await.if_found().map(drop)
        })
    }

    async fn hide(&self, path: &RemotePath) -> Result<RemotePath> {
        let (parent, name) = self.entry(path.bytes()).await?;
        let hidden = staging_name(name.as_bytes())?;
        self.namespace().rename((parent, name), (parent, hidden.clone()), RenameMode::NoReplace).await?;
        self.forget_discarded(path.bytes());
        Ok(path.parent().join(hidden.as_bytes()))
    }

    /// `since` is a time of this machine's clock.
    async fn is_idle(&self, top: &Attr, since: Timestamp) -> Result<bool> {
        if top.mtime >= since || top.is_frozen() {
            return Ok(false);
        }
        // An empty change reads the clock that has set the times.
        let cluster_now = self.namespace().set_attr(top.ino, AttrChange::default()).await?.ctime;
        let since = since.minus(Timestamp::from(SystemTime::now()).since(cluster_now));
        if top.mtime >= since {
            return Ok(false);
        }
        // Programs may have set the times of their source. A new name changes the ctime of its directory, and a write
        // both times of its file.
        let is_active = |it: &Attr| it.ctime >= since && (it.kind == FileKind::Directory || it.mtime >= since);
        let depth = if top.kind == FileKind::Directory { usize::MAX } else { 0 };
        let mut pages = TreePages::new(self.namespace(), TreeRoot::whole(top.ino), RemotePath::new(b"/"), depth);
        while let Some(page) = pages.next_page().await? {
            if page.listing.entries.iter().any(|it| is_active(&it.attr)) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
