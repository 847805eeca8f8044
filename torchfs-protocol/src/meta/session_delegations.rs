//! The methods of [`MetaSession`] for write-back and its delegations.

use super::session::{expect_variant, unexpected};
use super::{DelegationHolder, DelegationId, FeatureAnswer, FeatureQuery, MetaSession, WriteBackSetting};
use crate::error::Result;
use crate::ids::InodeId;

impl MetaSession {
    /// [`FeatureQuery::WriteBack`]. It does not wait for queued changes.
    pub async fn write_back_setting(&self, ino: InodeId) -> Result<WriteBackSetting> {
        let answer = self.query_feature(FeatureQuery::WriteBack(ino)).await?;
        expect_variant!(answer, FeatureAnswer::WriteBack(setting) => setting)
    }

    /// [`FeatureQuery::Holders`].
    pub async fn delegation_holders(&self) -> Result<Vec<DelegationHolder>> {
        let answer = self.query_feature(FeatureQuery::Holders).await?;
        expect_variant!(answer, FeatureAnswer::Holders(holders) => holders)
    }

    /// [`FeatureQuery::IsDelegated`].
    pub async fn is_delegated(&self, delegation: DelegationId) -> Result<bool> {
        let answer = self.query_feature(FeatureQuery::IsDelegated(delegation)).await?;
        expect_variant!(answer, FeatureAnswer::IsDelegated(exists) => exists)
    }
}
