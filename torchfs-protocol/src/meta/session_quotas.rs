//! The methods of [`MetaSession`] for the totals of directories and their quotas.

use super::session::{expect_variant, unexpected};
use super::{
    FeatureAnswer, FeatureQuery, MetaSession, QuotaRoom, QuotaUsage, SnapshotUsage, TOTALS_MAX, TreeTotals, WriteRoom,
};
use crate::error::Result;
use crate::ids::InodeId;
use crate::layout::Profile;

impl MetaSession {
    /// [`FeatureQuery::TreeTotals`] for any number of directories.
    pub async fn tree_totals(&self, directories: &[InodeId]) -> Result<Vec<Option<TreeTotals>>> {
        let mut totals = Vec::with_capacity(directories.len());
        for page in directories.chunks(TOTALS_MAX) {
            let answer = self.query_feature(FeatureQuery::TreeTotals(page.to_vec())).await?;
            totals.extend(expect_variant!(answer, FeatureAnswer::TreeTotals(page) => page)?);
        }
        Ok(totals)
    }

    /// [`FeatureQuery::WriteRoom`].
    pub async fn write_room(&self, ino: InodeId, profile: Profile, bytes: u64) -> Result<WriteRoom> {
        let answer = self.query_feature(FeatureQuery::WriteRoom { ino, profile, bytes }).await?;
        expect_variant!(answer, FeatureAnswer::WriteRoom(room) => room)
    }

    /// [`FeatureQuery::QuotaRoom`].
    pub async fn quota_room(&self, directory: InodeId) -> Result<QuotaRoom> {
        let answer = self.query_feature(FeatureQuery::QuotaRoom(directory)).await?;
        expect_variant!(answer, FeatureAnswer::QuotaRoom(room) => room)
    }

    /// All pages of [`FeatureQuery::Quotas`]. Fails with `Unsupported` for the client of a subdirectory.
    pub async fn quotas(&self) -> Result<Vec<QuotaUsage>> {
        let mut quotas: Vec<QuotaUsage> = Vec::new();
        loop {
            let after = quotas.last().map(|last| last.ino);
            let answer = self.query_feature(FeatureQuery::Quotas { after }).await?;
            match expect_variant!(answer, FeatureAnswer::Quotas(page) => page)? {
                page if page.is_empty() => return Ok(quotas),
                page => quotas.extend(page),
            }
        }
    }

    /// [`FeatureQuery::SnapshotUsage`] for any number of directories.
    pub async fn snapshot_usage(&self, directories: &[InodeId]) -> Result<Vec<Option<SnapshotUsage>>> {
        let mut all = Vec::with_capacity(directories.len());
        for page in directories.chunks(TOTALS_MAX) {
            let answer = self.query_feature(FeatureQuery::SnapshotUsage(page.to_vec())).await?;
            all.extend(expect_variant!(answer, FeatureAnswer::SnapshotUsage(page) => page)?);
        }
        Ok(all)
    }

    /// [`FeatureQuery::FileDirectory`].
    pub async fn file_directory(&self, file: InodeId) -> Result<Option<InodeId>> {
        let answer = self.query_feature(FeatureQuery::FileDirectory(file)).await?;
        expect_variant!(answer, FeatureAnswer::FileDirectory(directory) => directory)
    }
}
