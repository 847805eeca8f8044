//! A rename or copy declares a save complete, so it commits the flushed writers at or below its source, and no others.

use super::Client;
use super::discarded::still_open;
use super::files::shared::SharedFile;
use super::writing::pending_saves::is_within;
use crate::RemotePath;
use crate::error::{Context, IfFound, Result};
use crate::namespace::walk::{TreePages, TreeRoot};
use crate::namespace::{plain, shown};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use torchfs_protocol::meta::{Attr, FileKind};

const LOOKUPS_AT_A_TIME: usize = 64;

/// How much of a source is searched for writers that their paths do not lead to.
const SEARCHED_ENTRIES_MAX: usize = 100_000;

/// Where an open file is, seen from the source of a rename.
enum WriterPlace {
    Outside,
    /// With the end of its path, behind that of the source.
    Within(Vec<u8>),
    /// Another client has moved it, or it has further names.
    Unknown,
}

/// An open file that a rename moves.
pub(super) struct MovingWriter {
    file: Arc<SharedFile>,
    below: Vec<u8>,
}

impl MovingWriter {
    /// What it discards from now on is missing at its new path.
    pub fn note_moved(self, to: &[u8]) {
        *self.file.path.lock() = Some([&plain(to)[..], &self.below].concat());
    }
}

/// Whether a file has uncommitted writes, and none in a buffer. Those of a failed commit count. Emptying it is no write.
fn is_flushed(file: &SharedFile) -> bool {
    let state = file.state();
    !file.has_buffered_bytes() && !state.is_only_emptied() && (state.is_dirty() || state.awaits_commit())
}

impl Client {
    /// Commits the flushed writers of a rename, or refuses it if the save would lack its bytes. Returns the writers that move.
    pub(super) fn complete_renamed<'a>(
        &'a self,
        from: &'a [u8],
        to: &'a [u8],
    ) -> BoxFuture<'a, Result<Vec<MovingWriter>>> {
        Box::pin(async move {
            let from = plain(from);
            self.require_reported(&from).await?;
            let writers = self.writers_by_path();
            if writers.is_empty() {
                return Ok(Vec::new());
            }

            let Some(source) = self.lstat(&from).await.if_found()? else { return Ok(Vec::new()) };
            if source.kind != FileKind::Directory {
                let file = self.complete_file(&from, &source, to).await?;
                return Ok(Vec::from_iter(file.map(|file| MovingWriter { file, below: Vec::new() })));
            }
            let moving = self.writers_below(writers, &from, &source).await?;
            for writer in moving.iter().filter(|writer| is_flushed(&writer.file)) {
                self.commit_writer(&writer.file).await.context(|| shown(&[&from[..], &writer.below].concat()))?;
            }
            Ok(moving)
        })
    }

    /// As [`Client::complete_renamed`], for one file. Returns it if it has a writer.
    pub(super) async fn complete_file(&self, from: &[u8], source: &Attr, to: &[u8]) -> Result<Option<Arc<SharedFile>>> {
        let Some(file) = self.writers_by_path().into_iter().find(|file| file.ino == source.ino) else {
            return Ok(None);
        };
        if is_flushed(&file) {
            self.commit_writer(&file).await.context(|| shown(from))?;
        } else if file.uncommitted_path().is_some() && self.would_replace_content(&file, to).await? {
            return Err(still_open(from));
        }
        Ok(Some(file))
    }

    async fn commit_writer(&self, file: &SharedFile) -> Result<()> {
        self.vfs().open_inode(file.ino).await?.commit().await.map(drop)
    }

    /// Mounts open by inode, and commit by their own rules.
    fn writers_by_path(&self) -> Vec<Arc<SharedFile>> {
        let mut writers = self.open_files().all();
        writers.retain(|file| file.writers.load(SeqCst) > 0 && file.path.lock().is_some());
        writers
    }

    /// A log with committed content may be rotated while it is written.
    async fn would_replace_content(&self, file: &SharedFile, to: &[u8]) -> Result<bool> {
        let is_empty = file.state().visible() == 0;
        Ok(is_empty && self.lstat(to).await.if_found()?.is_some_and(|old| old.size > 0 && old.ino != file.ino))
    }

    async fn writers_below(
        &self,
        writers: Vec<Arc<SharedFile>>,
        from: &[u8],
        directory: &Attr,
    ) -> Result<Vec<MovingWriter>> {
        let top = self.without_links(from).await?;
        let lookups = Vec::from_iter(writers.iter().map(|file| self.place_of(file, &top).boxed()));
        let places: Vec<_> = stream::iter(lookups).buffered(LOOKUPS_AT_A_TIME).try_collect().await?;

        let (mut moving, mut unplaced) = (Vec::new(), Vec::new());
        for (file, place) in writers.into_iter().zip(places) {
            match place {
                WriterPlace::Within(below) => moving.push(MovingWriter { file, below }),
                WriterPlace::Unknown if is_flushed(&file) => unplaced.push(file),
                WriterPlace::Unknown | WriterPlace::Outside => {}
            }
        }
        moving.extend(self.search_writers(unplaced, directory).await?);
        Ok(moving)
    }

    async fn place_of(&self, file: &SharedFile, top: &[u8]) -> Result<WriterPlace> {
        let path = file.path.lock().clone().unwrap_or_default();
        let path = self.without_links(&path).await?;
        let links = match self.lstat(&path).await {
            Ok(attr) if attr.ino == file.ino && is_within(&path, top) => {
                return Ok(WriterPlace::Within(path[top.len()..].to_vec()));
            }
            Ok(attr) if attr.ino == file.ino => attr.nlink.saturating_sub(1),
            Err(error) if error.kind().is_transient() => return Err(error),
            _ => self.namespace().attr(file.ino).await.if_found()?.map_or(0, |attr| attr.nlink),
        };
        Ok(if links > 0 { WriterPlace::Unknown } else { WriterPlace::Outside })
    }

    /// A file does not know its directories, so only a listing tells.
    async fn search_writers(&self, mut sought: Vec<Arc<SharedFile>>, directory: &Attr) -> Result<Vec<MovingWriter>> {
        let root = TreeRoot::from(directory).with_staged();
        let mut tree = TreePages::new(self.namespace(), root, RemotePath::new(b"/"), usize::MAX);
        let (mut found, mut searched) = (Vec::new(), 0);
        while let Some(first) = sought.first()
            && let Some(page) = tree.next_page().await?
        {
            if searched >= SEARCHED_ENTRIES_MAX {
                return Err(still_open(&first.path.lock().clone().unwrap_or_default()));
            }
            searched += page.listing.entries.len();
            for entry in &page.listing.entries {
                if let Some(at) = sought.iter().position(|file| file.ino == entry.attr.ino) {
                    let below = page.directory.join(entry.name.as_bytes()).bytes().to_vec();
                    found.push(MovingWriter { file: sought.swap_remove(at), below });
                }
            }
        }
        Ok(found)
    }
}
