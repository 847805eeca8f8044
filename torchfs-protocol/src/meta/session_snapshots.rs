//! The methods of [`MetaSession`] for snapshots.

use super::session::{expect_variant, unexpected};
use super::{
    ContentHash, FROZEN_HASHES_MAX, FeatureAnswer, FeatureOp, FeatureQuery, MetaSession, Name, OpReply,
    SNAPSHOT_DETAILS_MAX, SnapshotAnswer, SnapshotIndex, SnapshotInfo, SnapshotOp, SnapshotQuery, SnapshotTotals,
};
use crate::error::Result;
use crate::ids::InodeId;

impl MetaSession {
    /// [`SnapshotOp::Begin`]. Returns the number of the snapshot.
    pub async fn begin_snapshot(
        &self,
        (parent, parent_path): (InodeId, String),
        source: Option<Name>,
        label: String,
    ) -> Result<u64> {
        self.queue_snapshot(SnapshotOp::Begin { parent, source, label, parent_path }).await
    }

    /// Applies an operation that begins a snapshot, and returns its number.
    pub async fn queue_snapshot(&self, op: SnapshotOp) -> Result<u64> {
        let response = self.apply(FeatureOp::Snapshot(op).into()).await?;
        expect_variant!(response, OpReply::SnapshotBegun(number) => number)
    }

    /// Adds their [details](SnapshotQuery::Details) to snapshots.
    pub async fn add_snapshot_details(&self, snapshots: &mut [SnapshotInfo]) -> Result<()> {
        for page in snapshots.chunks_mut(SNAPSHOT_DETAILS_MAX) {
            let query = SnapshotQuery::Details(page.iter().map(|snapshot| snapshot.number).collect());
            let all = expect_variant!(self.query_snapshots(query).await?, SnapshotAnswer::Details(all) => all)?;
            for (snapshot, details) in page.iter_mut().zip(all) {
                snapshot.set_details(details.unwrap_or_default());
            }
        }
        Ok(())
    }

    /// The answer to a query that answers with snapshots.
    pub async fn find_snapshots(&self, query: SnapshotQuery) -> Result<Vec<SnapshotInfo>> {
        expect_variant!(self.query_snapshots(query).await?, SnapshotAnswer::Snapshots(found) => found)
    }

    /// [`SnapshotQuery::Index`].
    pub async fn snapshot_index(&self, directory: InodeId) -> Result<SnapshotIndex> {
        let answer = self.query_snapshots(SnapshotQuery::Index(directory)).await?;
        expect_variant!(answer, SnapshotAnswer::Index(index) => *index)
    }

    /// [`FeatureQuery::SnapshotSource`].
    pub async fn snapshot_source(&self, directory: InodeId) -> Result<InodeId> {
        let answer = self.query_feature(FeatureQuery::SnapshotSource(directory)).await?;
        expect_variant!(answer, FeatureAnswer::SnapshotSource(source) => source)
    }

    /// All pages of [`SnapshotQuery::List`]. Fails with `Unsupported` for the client of a subdirectory.
    pub async fn snapshots(&self) -> Result<Vec<SnapshotInfo>> {
        let mut all: Vec<SnapshotInfo> = Vec::new();
        loop {
            match self.find_snapshots(SnapshotQuery::List { after: all.last().map(|last| last.number) }).await? {
                page if page.is_empty() => return Ok(all),
                page => all.extend(page),
            }
        }
    }

    /// [`SnapshotQuery::Totals`].
    pub async fn snapshot_totals(&self) -> Result<SnapshotTotals> {
        expect_variant!(self.query_snapshots(SnapshotQuery::Totals).await?, SnapshotAnswer::Totals(totals) => totals)
    }

    /// [`SnapshotQuery::Hashes`] for any number of files.
    pub async fn frozen_hashes(&self, files: &[InodeId]) -> Result<Vec<Option<ContentHash>>> {
        let mut hashes = Vec::with_capacity(files.len());
        for page in files.chunks(FROZEN_HASHES_MAX) {
            let answer = self.query_snapshots(SnapshotQuery::Hashes(page.to_vec())).await?;
            hashes.extend(expect_variant!(answer, SnapshotAnswer::Hashes(page) => page)?);
        }
        Ok(hashes)
    }

    async fn query_snapshots(&self, query: SnapshotQuery) -> Result<SnapshotAnswer> {
        let answer = self.query_feature(FeatureQuery::Snapshots(query)).await?;
        expect_variant!(answer, FeatureAnswer::Snapshots(answer) => answer)
    }
}
