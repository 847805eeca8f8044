//! [`DirectoryReader`]: reads a directory of the cluster in the order of its names, a page ahead.

use crate::cluster_page::PageWithXattrs;
use crate::tasks::joined;
use crate::xattr::Xattrs;
use std::collections::VecDeque;
use tokio::task::JoinSet;
use torchfs_core::Result;
use torchfs_core::meta::{DirEntry, Name};
use torchfs_core::namespace::{DirectoryPages, Namespace};

/// An entry with its extended attributes.
pub type EntryWithXattrs = (DirEntry, Option<Xattrs>);

/// Reads the entries of one directory. A request is sent when the reader is started or used.
#[derive(Debug)]
pub struct DirectoryReader {
    entries: VecDeque<EntryWithXattrs>,
    /// The further pages, unless one is requested.
    pages: Option<(Namespace, DirectoryPages)>,
    request: JoinSet<Result<Option<RequestedPage>>>,
}

/// A page, and the pages after it.
type RequestedPage = (PageWithXattrs, (Namespace, DirectoryPages));

impl DirectoryReader {
    /// Prepares reading a directory.
    pub fn new(namespace: &Namespace, pages: DirectoryPages) -> Self {
        DirectoryReader { pages: Some((namespace.clone(), pages)), ..DirectoryReader::of(None) }
    }

    /// A reader that has all entries already.
    pub fn of(entries: impl IntoIterator<Item = EntryWithXattrs>) -> Self {
        DirectoryReader { entries: entries.into_iter().collect(), pages: None, request: JoinSet::new() }
    }

    /// Requests the next page, unless that was done.
    pub fn start(&mut self) {
        if let Some((namespace, mut pages)) = self.pages.take().filter(|(_, pages)| pages.has_more()) {
            self.request.spawn(async move {
                let Some(page) = pages.next_page().await? else { return Ok(None) };
                Ok(Some((PageWithXattrs::complete(&namespace, page).await?, (namespace, pages))))
            });
        }
    }

    /// Returns the next entries up to the one with this name, or all, but at most `count_max`.
    ///
    /// # Errors
    /// Errors of metadata.
    pub async fn take_through(&mut self, last: Option<&Name>, count_max: usize) -> Result<Vec<EntryWithXattrs>> {
        let mut taken = Vec::new();
        loop {
            while let Some((entry, _)) = self.entries.front() {
                if taken.len() == count_max || last.is_some_and(|last| entry.name > *last) {
                    return Ok(taken);
                }
                taken.extend(self.entries.pop_front());
            }
            self.start();
            let Some(page) = self.request.join_next().await else { return Ok(taken) };
            let Some((PageWithXattrs { listing, xattrs }, pages)) = joined(page)?? else { return Ok(taken) };
            self.pages = Some(pages);
            self.start();
            // Further names of a file get its attributes, too.
            let with_xattrs = |entry: DirEntry| {
                let found = xattrs.get(&entry.attr.ino).cloned();
                (entry, found)
            };
            self.entries = listing.entries.into_iter().map(with_xattrs).collect();
        }
    }
}
