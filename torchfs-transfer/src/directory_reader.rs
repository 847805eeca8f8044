//! [`DirectoryReader`]: reads a directory of the cluster entry by entry, in the order of its names.

use crate::cluster_page::PageWithXattrs;
use crate::tasks::joined;
use crate::xattr::Xattrs;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use tokio::task::JoinSet;
use torchfs_core::content::ListedStripes;
use torchfs_core::namespace::{DirectoryPages, Namespace};
use torchfs_core::{InodeId, Result};
use torchfs_protocol::meta::{DirEntry, Name};

/// An entry with its extended attributes.
pub type EntryWithXattrs = (DirEntry, Option<Xattrs>);

/// What a [`DirectoryReader`] requests beside the entries.
#[derive(Clone, Copy, Debug, Default)]
pub struct ListingOptions {
    pub has_extents: bool,
    pub has_xattrs: bool,
    /// The next page is requested as soon as one arrives, so two pages are in memory.
    pub reads_ahead: bool,
}

/// Reads the entries of one directory. A request is sent when the reader is started or used.
#[derive(Debug)]
pub struct DirectoryReader {
    /// The rest of the current page.
    entries: VecDeque<EntryWithXattrs>,
    stripes: Arc<ListedStripes>,
    /// The pages after the current one.
    cursor: Option<PageCursor>,
    request: JoinSet<Result<(Option<PageWithXattrs>, PageCursor)>>,
}

#[derive(Clone, Debug)]
struct PageCursor {
    namespace: Namespace,
    pages: DirectoryPages,
    options: ListingOptions,
}

impl DirectoryReader {
    /// Prepares reading a directory.
    pub fn new(namespace: &Namespace, directory: InodeId, options: ListingOptions) -> Self {
        let pages = namespace.list(directory);
        let pages = if options.has_extents { pages.with_extents() } else { pages };
        let cursor = PageCursor { namespace: namespace.clone(), pages, options };
        DirectoryReader { cursor: Some(cursor), ..DirectoryReader::of(None) }
    }

    /// A reader that has all entries already.
    pub fn of(entries: impl IntoIterator<Item = EntryWithXattrs>) -> Self {
        DirectoryReader {
            entries: entries.into_iter().collect(),
            stripes: Arc::new(ListedStripes::new(Vec::new())),
            cursor: None,
            request: JoinSet::new(),
        }
    }

    /// Requests the next page, unless that was done.
    pub fn start(&mut self) {
        if let Some(cursor) = &self.cursor
            && cursor.pages.has_more()
            && self.request.is_empty()
        {
            self.request.spawn(cursor.clone().next_page());
        }
    }

    /// The stripes of the page of the latest entry.
    pub fn stripes(&self) -> &Arc<ListedStripes> {
        &self.stripes
    }

    /// Returns the next entry, unless its name is greater than `last`. After an error, the next call requests the same
    /// page again.
    pub async fn next_through(&mut self, last: Option<&Name>) -> Result<Option<EntryWithXattrs>> {
        while self.entries.is_empty() {
            self.start();
            let Some(response) = self.request.join_next().await else { return Ok(None) };
            let (Some(page), cursor) = joined(response)?? else { return Ok(None) };
            self.begin_page(page, cursor);
        }
        Ok(self.entries.pop_front_if(|(entry, _)| last.is_none_or(|last| entry.name <= *last)))
    }

    /// Returns the next entries up to the one with this name, or all, but at most `count_max`.
    pub async fn take_through(&mut self, last: Option<&Name>, count_max: usize) -> Result<Vec<EntryWithXattrs>> {
        let mut taken = Vec::new();
        while taken.len() < count_max
            && let Some(entry) = self.next_through(last).await?
        {
            taken.push(entry);
        }
        Ok(taken)
    }

    fn begin_page(&mut self, PageWithXattrs { listing, xattrs }: PageWithXattrs, cursor: PageCursor) {
        let reads_ahead = cursor.options.reads_ahead;
        self.cursor = Some(cursor);
        if reads_ahead {
            self.start();
        }

        // Further names of a file get its attributes, too.
        let with_xattrs = |entry: DirEntry| {
            let found = xattrs.get(&entry.attr.ino).cloned();
            (entry, found)
        };
        self.entries = listing.entries.into_iter().map(with_xattrs).collect();
        self.stripes = Arc::new(ListedStripes::new(listing.stripes));
    }
}

impl PageCursor {
    /// Returns the next page, and the cursor after it.
    async fn next_page(mut self) -> Result<(Option<PageWithXattrs>, PageCursor)> {
        let page = match self.pages.next_page().await? {
            Some(listing) if self.options.has_xattrs => Some(PageWithXattrs::complete(&self.namespace, listing).await?),
            listing => listing.map(|listing| PageWithXattrs { listing, xattrs: HashMap::new() }),
        };
        Ok((page, self))
    }
}
