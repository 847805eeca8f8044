//! [`DirectoryPages`]: reads a directory page by page. No other code sends a query for a listing.

use super::Namespace;
use crate::error::Result;
use crate::ids::InodeId;
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use torchfs_protocol::meta::{DirEntry, Listing, Name};
use torchfs_protocol::settings::LIST_ENTRIES_MAX;

/// The pages of a directory, in the order of names. Entries that are created or removed meanwhile may be missing or
/// included.
#[derive(Clone, Debug)]
pub struct DirectoryPages {
    namespace: Namespace,
    ino: InodeId,
    after: Option<Name>,
    page_entries: u32,
    has_extents: bool,
    is_remembered: bool,
    has_more: bool,
}

impl Namespace {
    /// Prepares the listing of a directory. Sends no request yet.
    pub fn list(&self, ino: InodeId) -> DirectoryPages {
        let (namespace, page_entries) = (self.clone(), LIST_ENTRIES_MAX as u32);
        DirectoryPages {
            namespace,
            ino,
            after: None,
            page_entries,
            has_extents: false,
            is_remembered: true,
            has_more: true,
        }
    }
}

impl DirectoryPages {
    /// Includes extents and stripes, which are all that is needed to read the files.
    #[must_use]
    pub fn with_extents(self) -> Self {
        DirectoryPages { has_extents: true, ..self }
    }

    /// Whether the client's cache of metadata gets pages with extents.
    pub(crate) fn remembered(self, is_remembered: bool) -> Self {
        DirectoryPages { is_remembered, ..self }
    }

    /// Limits the entries of a page. The default is the maximum, 4,096.
    #[must_use]
    pub fn with_page_entries(self, page_entries: u32) -> Self {
        DirectoryPages { page_entries, ..self }
    }

    /// Begins after this name.
    #[must_use]
    pub fn after(self, after: Option<Name>) -> Self {
        DirectoryPages { after, ..self }
    }

    /// Whether [`DirectoryPages::next_page`] has another page. An empty directory has one.
    pub fn has_more(&self) -> bool {
        self.has_more
    }

    /// Returns the next page, or `None` after the last.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, or another error of metadata. The next call asks for the same page again.
    pub async fn next_page(&mut self) -> Result<Option<Listing>> {
        if !self.has_more {
            return Ok(None);
        }
        let (session, after) = (self.namespace.session(), self.after.clone());
        let mut page = match self.has_extents {
            true if self.is_remembered => session.list_with_extents(self.ino, after, self.page_entries).await?,
            true => session.list_once(self.ino, after, self.page_entries).await?,
            false => session.list(self.ino, after, self.page_entries).await?,
        };
        // An empty page that claims more entries would cause an endless loop.
        page.more &= !page.entries.is_empty();
        (self.after, self.has_more) = (page.entries.last().map(|last| last.name.clone()), page.more);
        Ok(Some(page))
    }

    /// The remaining pages. The stream ends after an error.
    pub fn pages(self) -> BoxStream<'static, Result<Listing>> {
        stream::try_unfold(self, |mut pages| async move { Ok(pages.next_page().await?.map(|page| (page, pages))) })
            .boxed()
    }

    /// The entries of the remaining pages. The stream ends after an error.
    pub fn entries(self) -> BoxStream<'static, Result<DirEntry>> {
        self.pages().map_ok(|page| stream::iter(page.entries).map(Ok)).try_flatten().boxed()
    }
}
