//! [`PagedListing`]: the pages of a listing in the order of its server, fetched ahead of their reader.

mod key_guess;
#[cfg(test)]
mod listing_test;
mod speculation;

use crate::object_info::ObjectInfo;
use crate::provider::{ObjectPage, ObjectProvider};
use crate::task::{join, spawn};
use speculation::SpeculativePages;
use std::collections::HashSet;
use std::sync::Arc;
use tokio_util::task::AbortOnDropHandle;
use torchfs_protocol::{Error, ErrorKind, Result};

pub(crate) struct PagedListing {
    provider: Arc<dyn ObjectProvider>,
    next: NextPage,
    speculation: SpeculativePages,
    cursors: HashSet<String>,
    first_failure: Option<Error>,
    failures: usize,
}

enum NextPage {
    First,
    Requested(AbortOnDropHandle<Result<ObjectPage>>),
    /// A speculative page may make the request with this cursor unnecessary.
    Speculative(String),
    End,
}

impl PagedListing {
    pub(crate) fn new(provider: Arc<dyn ObjectProvider>) -> Self {
        PagedListing {
            speculation: SpeculativePages::new(provider.clone()),
            provider,
            next: NextPage::First,
            cursors: HashSet::new(),
            first_failure: None,
            failures: 0,
        }
    }

    pub(crate) async fn next_page(&mut self) -> Result<Option<Vec<ObjectInfo>>> {
        let page = match std::mem::replace(&mut self.next, NextPage::End) {
            NextPage::First => self.provider.page(None).await?,
            NextPage::Requested(task) => self.speculation.run_during(join(task)).await?,
            NextPage::Speculative(cursor) => match self.speculation.take().await {
                Some(page) => page,
                None => self.speculation.run_during(self.provider.page(Some(&cursor))).await?,
            },
            NextPage::End => {
                let summary = |first: Error| first.context(format!("{} of the URLs failed, such as", self.failures));
                return self.first_failure.take().map(summary).map_or(Ok(None), Err);
            }
        };

        if let Some(cursor) = page.next {
            if !self.cursors.insert(cursor.clone()) {
                return Err(Error::new(ErrorKind::Protocol, "the server sends the same page again"));
            }
            self.speculation.advance(&page.objects);
            self.next = if self.speculation.has_candidate() {
                NextPage::Speculative(cursor)
            } else {
                let provider = self.provider.clone();
                NextPage::Requested(spawn(async move { provider.page(Some(&cursor)).await }))
            };
        }
        self.failures += page.failures.len();
        self.first_failure = self.first_failure.take().or(page.failures.into_iter().next());
        Ok(Some(page.objects))
    }
}
