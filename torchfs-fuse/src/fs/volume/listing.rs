//! Lists directories. The kernel requests the entries after an offset, metadata returns those after a name.

use super::Volume;
use crate::fs::handles::{DOTS_END, ListingCursor, ListingPage, OpenDir, offset_after, offset_after_bytes};
use crate::fs::special::ControlInode;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::SystemTime;
use torchfs_core::{InodeId, Result};
use torchfs_protocol::meta::{Attr, FileKind, Name};

/// Number of entries per request to metadata.
const PAGE_ENTRIES: u32 = if cfg!(test) { 7 } else { 1024 };

/// Number of entries per request if only the next reply uses them: about as many as the kernel accepts in one reply.
const REPLY_ENTRIES: u32 = if cfg!(test) { 3 } else { 128 };

/// An entry in a reply to readdir(3).
#[derive(Debug)]
pub struct ReaddirEntry<'a> {
    /// The directory that is listed.
    pub dir: InodeId,
    pub ino: InodeId,
    pub kind: FileKind,
    pub name: &'a [u8],
    /// The offset at which the listing continues after this entry.
    pub next: u64,
    /// Attributes, except for `.` and `..`.
    pub attr: Option<Attr>,
}

impl Volume {
    /// Passes the entries after `offset` to `take`, until it returns true because the reply is full.
    ///
    /// The kernel caches the attributes in a reply, so they must be current. An entry of a page that was fetched for an
    /// earlier reply is sent only if a lease guarantees it. A reply holds entries of one page only. The kernel then
    /// continues at a position of that page.
    pub async fn read_dir(
        &self,
        dir: &OpenDir,
        offset: u64,
        mut take: impl FnMut(ReaddirEntry<'_>) -> bool,
    ) -> Result<()> {
        if ControlInode::of(dir.ino).is_some() {
            list_control(offset, self.began.1, take);
            return Ok(());
        }
        self.kernel.directory_accessed(dir.ino);
        if offset < DOTS_END {
            let parent = self.client.namespace().parent(dir.ino).await?.ino;
            for (next, (name, ino)) in (1..).zip([(b".".as_slice(), dir.ino), (b"..".as_slice(), parent)]) {
                let ino = self.client.vfs().cluster_inode(ino);
                let entry = ReaddirEntry { dir: dir.ino, ino, kind: FileKind::Directory, name, next, attr: None };
                if next > offset && take(entry) {
                    return Ok(());
                }
            }
        }
        let changes = self.listings.lock().changes();
        let mut cursor = dir.cursor.lock().await;
        self.send_entries(dir, &mut cursor, offset, take).await?;
        if let Some(journal) = self.journal.filter(|_| !cursor.sent.is_empty()) {
            let names = (cursor.sent.start..=cursor.sent.end).filter_map(|position| cursor.page.before(position));
            journal.listed.record(dir.slot.get().copied(), names);
        }
        let mut listings = self.listings.lock();
        listings.entries_sent(dir.ino, &cursor);
        if dir.shares_pages {
            listings.share(dir.ino, &cursor.page, changes);
        }
        Ok(())
    }

    /// [`Volume::read_dir`] after `..`. Leaves the cursor at the entries that were sent.
    async fn send_entries(
        &self,
        dir: &OpenDir,
        cursor: &mut ListingCursor,
        offset: u64,
        mut take: impl FnMut(ReaddirEntry<'_>) -> bool,
    ) -> Result<()> {
        let known = if offset <= DOTS_END { None } else { self.known_cursor(dir, cursor, offset) };
        let mut is_new = known.is_none();
        *cursor = match known {
            Some(known) => known,
            None => self.fetch_at(dir, offset).await?,
        };
        loop {
            while let Some(entry) = cursor.page.entries.get(cursor.sent.end) {
                let attr = match is_new {
                    true => Some(entry.attr.clone()),
                    false => self.client.namespace().remembered_entry(dir.ino, &entry.name),
                };
                // Ends this reply. The next one begins with a new page.
                let Some(attr) = attr else { break };
                // This does not move an open file to a newer version. That happens when the kernel requests its
                // attributes.
                let attr = self.kernel.with_uncommitted(attr);
                let (name, next) = (entry.name.as_bytes(), offset_after(&entry.name));
                if take(ReaddirEntry { dir: dir.ino, ino: attr.ino, kind: attr.kind, name, next, attr: Some(attr) }) {
                    return Ok(());
                }
                cursor.sent.end += 1;
            }
            let is_at_end = cursor.sent.end == cursor.page.entries.len();
            if !cursor.sent.is_empty() || (is_at_end && !cursor.page.has_more) {
                return Ok(());
            }
            let after = cursor.page.before(cursor.sent.end).cloned();
            *cursor = self.fetch_page(dir.ino, after, if is_at_end { PAGE_ENTRIES } else { REPLY_ENTRIES }).await?;
            is_new = true;
        }
    }

    /// The place of an offset in a page that was fetched for an earlier reply.
    fn known_cursor(&self, dir: &OpenDir, own: &ListingCursor, offset: u64) -> Option<ListingCursor> {
        if dir.shares_pages {
            let listings = self.listings.lock();
            return listings.cursor_after(dir.ino, &listings.name_before(dir.ino, offset)?);
        }
        Some(ListingCursor::at(own.page.clone(), own.position(offset)?))
    }

    /// Fetches the page at an offset.
    async fn fetch_at(&self, dir: &OpenDir, offset: u64) -> Result<ListingCursor> {
        if offset <= DOTS_END {
            return self.fetch_page(dir.ino, None, PAGE_ENTRIES).await;
        }
        let name = self.listings.lock().name_before(dir.ino, offset);
        let is_before = |name: &[u8]| offset_after_bytes(name) == offset;
        let name = name.or_else(|| self.inherited_journal()?.listed.find(dir.slot.get().copied(), is_before));
        if name.is_some() {
            return self.fetch_page(dir.ino, name, if dir.shares_pages { PAGE_ENTRIES } else { REPLY_ENTRIES }).await;
        }
        let mut after = None;
        loop {
            let page = self.fetch_page(dir.ino, after, PAGE_ENTRIES).await?.page;
            if let Some(at) = page.entries.iter().position(|entry| offset_after(&entry.name) == offset) {
                return Ok(ListingCursor::at(page, at + 1));
            }
            if !page.has_more {
                // The entry was removed. The listing starts again, because repeated entries are better than missing
                // ones.
                return self.fetch_page(dir.ino, None, PAGE_ENTRIES).await;
            }
            after = page.before(page.entries.len()).cloned();
        }
    }

    async fn fetch_page(&self, dir: InodeId, after: Option<Name>, entries: u32) -> Result<ListingCursor> {
        let mut pages = self.client.namespace().list(dir).after(after.clone()).with_page_entries(entries);
        let entries = loop {
            let mut entries = pages.next_page().await?.map(|page| page.entries).unwrap_or_default();
            if self.hides_snapshots.load(Ordering::Relaxed)
                && entries.iter().any(|entry| entry.attr.is_frozen())
                && !self.client.namespace().attr(dir).await?.is_frozen()
            {
                entries.retain(|entry| !entry.attr.is_frozen());
            }
            if !entries.is_empty() || !pages.has_more() {
                break entries;
            }
        };
        // The argument says only whether the page is the first of the directory.
        self.client.vfs().listed(u64::from(after.is_some()), &entries);
        Ok(ListingCursor::at(Arc::new(ListingPage { after, entries, has_more: pages.has_more() }), 0))
    }

    /// Call this when the kernel receives a name. On a read-only mount, it then opens the file without a request.
    pub fn name_sent(&self, attr: &Attr) {
        if self.control_dir.is_some() {
            self.kernel.readahead.before_open(attr.size);
        }
    }

    /// Call this after an entry was sent. The kernel uses it like the answer to a lookup.
    pub fn listed_entry_sent(&self, parent: InodeId, name: &[u8], attr: &Attr) {
        self.kernel.entry_sent(parent, attr);
        self.name_sent(attr);
        if self.recorder.is_recording()
            && let Ok(name) = Name::new(name)
        {
            self.recorder.name(parent, &name, attr.ino);
        }
    }
}

/// Passes the entries of `.torchfs` to `take`.
fn list_control(offset: u64, since: SystemTime, mut take: impl FnMut(ReaddirEntry<'_>) -> bool) {
    let directory = |name, ino| (name, ino, FileKind::Directory, None);
    let dots = [directory(".", ControlInode::Directory.ino()), directory("..", InodeId::ROOT)];
    let files = ControlInode::FILES.map(|(file, name)| (name, file.ino(), FileKind::File, Some(file.attr(since))));
    for (next, (name, ino, kind, attr)) in (1..).zip(dots.into_iter().chain(files)) {
        let dir = ControlInode::Directory.ino();
        if next > offset && take(ReaddirEntry { dir, ino, kind, name: name.as_bytes(), next, attr }) {
            return;
        }
    }
}

#[cfg(test)]
#[path = "listing_test.rs"]
mod tests;
