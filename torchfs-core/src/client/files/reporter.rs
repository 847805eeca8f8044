//! [`OpenFileReporter`]: reports open files and uncommitted stripes to metadata. Metadata then does not delete these
//! files when they lose their last name, nor the stripes.
//!
//! A client that opens files only briefly, like `torchfs put`, reports none of them. A file without a name may be dropped
//! at any time, so it is reported twice a second.

use super::copy::BORROWED_AGE_MAX;
use crate::client::{Client, Inner};
use crate::ids::{InodeId, StripeId};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::meta::maintenance::USAGE_INTERVAL;
use torchfs_protocol::meta::{MetaSession, OpenFilesReport};
use torchfs_protocol::settings::UNLINKED_REPORT_DEADLINE;

/// Sends reports until it is dropped.
#[derive(Debug)]
pub(in crate::client) struct OpenFileReporter {
    _reports: AbortOnDropHandle<()>,
    /// Copies stripes that open files share with other files, before the cluster may delete them.
    _copies: AbortOnDropHandle<()>,
    _layouts: AbortOnDropHandle<()>,
    unlinked: Arc<UnlinkedFiles>,
    _unlinked_reports: AbortOnDropHandle<()>,
    discarded: Arc<Notify>,
    _discard_marks: AbortOnDropHandle<()>,
}

/// Open files that have lost a name.
#[derive(Debug, Default)]
struct UnlinkedFiles {
    inodes: Mutex<BTreeSet<InodeId>>,
    added: Notify,
}

impl OpenFileReporter {
    pub fn start(client: Weak<Inner>, interval: Duration) -> Self {
        let unlinked = Arc::<UnlinkedFiles>::default();
        let discarded = Arc::<Notify>::default();
        OpenFileReporter {
            _reports: repeat(client.clone(), interval, report),
            _copies: repeat(client.clone(), interval, copy_borrowed),
            _layouts: repeat(client.clone(), USAGE_INTERVAL, report_layouts),
            _discard_marks: AbortOnDropHandle::new(tokio::spawn(mark_discarded(client.clone(), discarded.clone()))),
            discarded,
            _unlinked_reports: AbortOnDropHandle::new(tokio::spawn(report_unlinked(client, unlinked.clone()))),
            unlinked,
        }
    }

    /// Sends the marks of discarded writes soon.
    pub fn note_discarded(&self) {
        self.discarded.notify_one();
    }

    /// Reports an open file soon, because it may have no name.
    pub fn note_unlinked(&self, ino: InodeId) {
        self.unlinked.inodes.lock().insert(ino);
        self.unlinked.added.notify_one();
    }
}

async fn mark_discarded(client: Weak<Inner>, discarded: Arc<Notify>) {
    loop {
        discarded.notified().await;
        let Some(client) = client.upgrade() else { return };
        Client::of(client).mark_discarded().await;
    }
}

/// Reports the files until they are closed: a report may be lost, and a metadata node that starts again knows none.
async fn report_unlinked(client: Weak<Inner>, unlinked: Arc<UnlinkedFiles>) {
    loop {
        if unlinked.inodes.lock().is_empty() {
            unlinked.added.notified().await;
        }
        // Most files are closed meanwhile. A report would keep their space for minutes.
        tokio::time::sleep(UNLINKED_REPORT_DEADLINE / 4).await;
        let Some(client) = client.upgrade() else { return };
        let open: Vec<InodeId> = {
            let mut inodes = unlinked.inodes.lock();
            inodes.retain(|ino| client.open.lock().get(*ino).is_some());
            inodes.iter().copied().collect()
        };
        let meta = client.namespace.session().clone();
        drop(client);
        // All nodes are asked at once. One that hangs must not delay the next report.
        let _ =
            tokio::time::timeout(UNLINKED_REPORT_DEADLINE / 4, send(&meta, OpenFilesReport::split(&open, None))).await;
    }
}

pub(in crate::client) fn repeat<F: Future<Output = ()> + Send>(
    client: Weak<Inner>,
    interval: Duration,
    work: impl Fn(Arc<Inner>) -> F + Send + Sync + 'static,
) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(tokio::spawn(async move {
        loop {
            tokio::time::sleep(interval).await;
            let Some(client) = client.upgrade() else { return };
            work(client).await;
        }
    }))
}

async fn copy_borrowed(inner: Arc<Inner>) {
    let files = inner.open.lock().all();
    let client = Client::of(inner);
    for file in files {
        if let Err(error) = file.copy_borrowed(&client, BORROWED_AGE_MAX).await {
            tracing::debug!("stripes that file {} shares with other files are not copied yet: {error}", file.ino);
        }
    }
}

async fn report(client: Arc<Inner>) {
    let meta = client.namespace.session().clone();
    // There may be thousands of open files, each with many written pieces.
    let reports = blocking(move || Ok(client.open_files_reports())).await;
    send(&meta, reports.unwrap_or_default()).await;
}

/// Tells the leader which machines must not stop before the uncommitted stripes are committed.
async fn report_layouts(client: Arc<Inner>) {
    let meta = client.namespace.session().clone();
    if meta.uncommitted().oldest().is_some()
        && let Ok(Some(oldest)) = blocking(move || Ok(client.oldest_needed_stripe())).await
        && let Err(error) = meta.report_uncommitted(oldest).await
    {
        tracing::debug!("uncommitted stripes are not reported to metadata until the next attempt: {error}");
    }
}

async fn send(meta: &MetaSession, reports: Vec<OpenFilesReport>) {
    for report in reports {
        if let Err(error) = meta.store().report_open_files(report).await {
            tracing::debug!("open files are not reported to metadata until the next attempt: {error}");
            return;
        }
    }
}

impl Inner {
    fn open_files_reports(&self) -> Vec<OpenFilesReport> {
        let files = self.open.lock().all();
        let inodes: Vec<InodeId> = files.iter().map(|file| file.ino).collect();
        OpenFilesReport::split(&inodes, self.oldest_needed_stripe())
    }

    fn oldest_needed_stripe(&self) -> Option<StripeId> {
        let files = self.open.lock().all();
        let written = files.iter().filter_map(|file| file.state().overlay.oldest_stripe());
        let retained = if Arc::strong_count(&self.writing.retentions) > 1 {
            self.namespace.session().uncommitted().oldest()
        } else {
            self.namespace.session().uncommitted().oldest_owned()
        };
        written.chain(retained).min()
    }
}
