//! [`PeriodicCommits`]: commits data that is appended to files that stay open. Other machines then see the data, and it
//! survives a crash of this process.
//!
//! Only appends are committed, so readers on other machines see a prefix of the file. Files with other changes keep
//! their old version until the application commits them.

use super::shared::SharedFile;
use crate::client::{Client, File, Inner, OpenMode};
use crate::gather::GROUP_MAX;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;
use torchfs_protocol::meta::Attr;

/// Files that are committed at a time: the number that can share one stripe and one metadata request.
const COMMITS_MAX: usize = GROUP_MAX;

/// Called with the new attributes of a file after each periodic commit.
type CommitListener = dyn Fn(&Attr) + Send + Sync;

/// Periodic commits of a client's open files. They stop when this is dropped.
#[derive(Debug)]
pub struct PeriodicCommits {
    _task: AbortOnDropHandle<()>,
}

impl Client {
    /// Commits data that was appended to open files every `interval`, and calls `committed` after each commit. Files
    /// with changes before their committed end are skipped until [`File::commit`]. A failed commit loses no data and is
    /// tried again. One that exceeds a quota waits until [`File::write_at`] finds space.
    #[must_use = "the commits stop when this is dropped"]
    pub fn commit_appended_every(
        &self,
        interval: Duration,
        committed: impl Fn(&Attr) + Send + Sync + 'static,
    ) -> PeriodicCommits {
        let _entered = self.home().enter();
        let task = tokio::spawn(run(Arc::downgrade(&self.inner), interval, Arc::new(committed)));
        PeriodicCommits { _task: AbortOnDropHandle::new(task) }
    }

    /// Files with data for a periodic commit. They may be closed before they are committed.
    fn appended_files(&self) -> Vec<Weak<SharedFile>> {
        let files = self.open_files().all();
        files.iter().filter(|open| open.state().periodic_end().is_some()).map(Arc::downgrade).collect()
    }
}

async fn run(client: Weak<Inner>, interval: Duration, committed: Arc<CommitListener>) {
    let mut commits = JoinSet::new();
    loop {
        tokio::time::sleep(interval).await;
        let Some(inner) = client.upgrade() else { return };
        let client = Client::of(inner);
        for open in client.appended_files() {
            while commits.len() >= COMMITS_MAX {
                commits.join_next().await;
            }
            let Some(open) = open.upgrade() else { continue };
            commits.spawn(commit(File::new(client.clone(), open, OpenMode::ReadWrite), committed.clone()));
        }
        while commits.try_join_next().is_some() {}
    }
}

async fn commit(file: File, committed: Arc<CommitListener>) {
    if let Err(error) = file.commit_appended(&*committed).await {
        tracing::debug!("data appended to file {} stays uncommitted until the next attempt: {error}", file.ino());
    }
}
