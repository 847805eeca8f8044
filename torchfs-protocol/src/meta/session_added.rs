//! The methods of [`MetaSession`] for the operations and queries of the extended service.
//!
//! These queries bypass the cache, because watching does not report when their answers change.

#[cfg(doc)]
use super::AddedQuery;
use super::machines::MachineHealth;
use super::publish::FailedSave;
use super::session::{expect_variant, unexpected};
use super::{
    AddedOp, DelegationHolder, DelegationId, ExtendedAnswer, ExtendedQuery, MetaSession, OriginId, OriginObject,
    OriginObjectId, OriginRecord, OriginTotals, QuotaRoom, QuotaUsage, TOTALS_MAX, TreeTotals, WriteBackSetting,
    WriteRoom,
};
use crate::error::{ErrorKind, Result};
use crate::ids::InodeId;
use crate::layout::Profile;
use crate::security::{TokenDescription, TokenId};
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of queries in flight for one call.
const QUERIES_MAX: usize = 16;

/// So many ids fit into the old encoding, which a leader of release 0.2 needs.
const QUERY_OBJECTS_MAX: usize = 12;

impl MetaSession {
    /// [`AddedOp::CreateOrigin`]. If the origin exists, nothing is sent that needs an administrator.
    ///
    /// # Errors
    /// `PermissionDenied` for other roles.
    pub async fn create_origin(&self, origin: OriginRecord) -> Result<OriginId> {
        let id = origin.id();
        match self.origin(id).await {
            Ok(known) if known == origin => Ok(id),
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => self.apply_for_done(AddedOp::CreateOrigin(origin).into()).await.map(|()| id),
        }
    }

    /// [`AddedQuery::Origin`].
    ///
    /// # Errors
    /// The error of the query.
    pub async fn origin(&self, id: OriginId) -> Result<OriginRecord> {
        let answer = self.query_extended(ExtendedQuery::Origin(id)).await?;
        expect_variant!(answer, ExtendedAnswer::Origin(record) => record)
    }

    /// Returns the records of objects. An object is left out if no extent names it any more, because its file was
    /// filled, replaced or collected.
    ///
    /// # Errors
    /// The error of a query.
    pub async fn origin_objects(
        &self,
        ids: &BTreeSet<OriginObjectId>,
    ) -> Result<BTreeMap<OriginObjectId, OriginObject>> {
        let ids = Vec::from_iter(ids.iter().copied());
        let queries =
            Vec::from_iter(ids.chunks(QUERY_OBJECTS_MAX).map(|ids| ExtendedQuery::OriginObjects(ids.to_vec())));
        let read = |query| self.query_extended(query);
        let (mut pages, mut objects) = (stream::iter(queries).map(read).buffer_unordered(QUERIES_MAX), BTreeMap::new());
        while let Some(page) = pages.try_next().await? {
            objects.extend(expect_variant!(page, ExtendedAnswer::OriginObjects(page) => page)?);
        }
        Ok(objects)
    }

    /// [`AddedQuery::OriginTotals`].
    ///
    /// # Errors
    /// The error of the query.
    pub async fn origin_totals(&self) -> Result<OriginTotals> {
        let answer = self.query_extended(ExtendedQuery::OriginTotals).await?;
        expect_variant!(answer, ExtendedAnswer::OriginTotals(totals) => totals)
    }

    /// [`AddedQuery::WriteBack`]. It does not wait for queued changes.
    ///
    /// # Errors
    /// The error of the query.
    pub async fn write_back_setting(&self, ino: InodeId) -> Result<WriteBackSetting> {
        let answer = self.query_extended(ExtendedQuery::WriteBack(ino)).await?;
        expect_variant!(answer, ExtendedAnswer::WriteBack(setting) => setting)
    }

    /// [`AddedQuery::Holders`].
    ///
    /// # Errors
    /// The error of the query.
    pub async fn delegation_holders(&self) -> Result<Vec<DelegationHolder>> {
        let answer = self.query_extended(ExtendedQuery::Holders).await?;
        expect_variant!(answer, ExtendedAnswer::Holders(holders) => holders)
    }

    /// [`AddedQuery::IsDelegated`].
    ///
    /// # Errors
    /// The error of the query.
    #[doc(hidden)]
    pub async fn is_delegated(&self, delegation: DelegationId) -> Result<bool> {
        let answer = self.query_extended(ExtendedQuery::IsDelegated(delegation)).await?;
        expect_variant!(answer, ExtendedAnswer::IsDelegated(exists) => exists)
    }

    /// [`ExtendedQuery::TreeTotals`] for any number of directories.
    ///
    /// # Errors
    /// The error of a query.
    #[doc(hidden)]
    pub async fn tree_totals(&self, directories: &[InodeId]) -> Result<Vec<Option<TreeTotals>>> {
        let mut totals = Vec::with_capacity(directories.len());
        for page in directories.chunks(TOTALS_MAX) {
            let answer = self.query_extended(ExtendedQuery::TreeTotals(page.to_vec())).await?;
            totals.extend(expect_variant!(answer, ExtendedAnswer::TreeTotals(page) => page)?);
        }
        Ok(totals)
    }

    /// [`ExtendedQuery::WriteRoom`].
    ///
    /// # Errors
    /// The error of the query.
    #[doc(hidden)]
    pub async fn write_room(&self, ino: InodeId, profile: Profile, bytes: u64) -> Result<WriteRoom> {
        let answer = self.query_extended(ExtendedQuery::WriteRoom { ino, profile, bytes }).await?;
        expect_variant!(answer, ExtendedAnswer::WriteRoom(room) => room)
    }

    /// [`ExtendedQuery::QuotaRoom`].
    ///
    /// # Errors
    /// The error of the query.
    #[doc(hidden)]
    pub async fn quota_room(&self, directory: InodeId) -> Result<QuotaRoom> {
        let answer = self.query_extended(ExtendedQuery::QuotaRoom(directory)).await?;
        expect_variant!(answer, ExtendedAnswer::QuotaRoom(room) => room)
    }

    /// All pages of [`ExtendedQuery::Quotas`].
    ///
    /// # Errors
    /// The error of a query. `Unsupported` for the client of a subdirectory.
    #[doc(hidden)]
    pub async fn quotas(&self) -> Result<Vec<QuotaUsage>> {
        let mut quotas: Vec<QuotaUsage> = Vec::new();
        loop {
            let after = quotas.last().map(|last| last.ino);
            let answer = self.query_extended(ExtendedQuery::Quotas { after }).await?;
            match expect_variant!(answer, ExtendedAnswer::Quotas(page) => page)? {
                page if page.is_empty() => return Ok(quotas),
                page => quotas.extend(page),
            }
        }
    }

    /// [`ExtendedQuery::SnapshotUsage`] for any number of directories.
    ///
    /// # Errors
    /// The error of a query.
    #[doc(hidden)]
    pub async fn snapshot_usage(&self, directories: &[InodeId]) -> Result<Vec<Option<super::SnapshotUsage>>> {
        let mut all = Vec::with_capacity(directories.len());
        for page in directories.chunks(TOTALS_MAX) {
            let answer = self.query_extended(ExtendedQuery::SnapshotUsage(page.to_vec())).await?;
            all.extend(expect_variant!(answer, ExtendedAnswer::SnapshotUsage(page) => page)?);
        }
        Ok(all)
    }

    /// [`ExtendedQuery::FileDirectory`].
    ///
    /// # Errors
    /// The error of the query.
    #[doc(hidden)]
    pub async fn file_directory(&self, file: InodeId) -> Result<Option<InodeId>> {
        let answer = self.query_extended(ExtendedQuery::FileDirectory(file)).await?;
        expect_variant!(answer, ExtendedAnswer::FileDirectory(directory) => directory)
    }

    /// [`ExtendedQuery::FormatLevel`].
    ///
    /// # Errors
    /// The error of the query.
    #[doc(hidden)]
    pub async fn format_level(&self) -> Result<u32> {
        let answer = self.query_extended(ExtendedQuery::FormatLevel).await?;
        expect_variant!(answer, ExtendedAnswer::FormatLevel(level) => level)
    }

    /// [`ExtendedQuery::FailedSave`].
    ///
    /// # Errors
    /// The error of the query.
    #[doc(hidden)]
    pub async fn failed_save(&self, file: InodeId) -> Result<Option<FailedSave>> {
        let answer = self.query_extended(ExtendedQuery::FailedSave(file)).await?;
        expect_variant!(answer, ExtendedAnswer::FailedSave(save) => save)
    }

    /// [`ExtendedQuery::Successor`].
    ///
    /// # Errors
    /// The error of the query.
    #[doc(hidden)]
    pub async fn successor(&self, file: InodeId) -> Result<Option<InodeId>> {
        let answer = self.query_extended(ExtendedQuery::Successor(file)).await?;
        expect_variant!(answer, ExtendedAnswer::Successor(file) => file)
    }

    /// [`ExtendedQuery::ScopeDirectories`].
    ///
    /// # Errors
    /// The error of the query.
    #[doc(hidden)]
    pub async fn scope_directories(&self) -> Result<Vec<InodeId>> {
        let answer = self.query_extended(ExtendedQuery::ScopeDirectories).await?;
        expect_variant!(answer, ExtendedAnswer::ScopeDirectories(directories) => directories)
    }

    /// [`ExtendedQuery::Machines`].
    ///
    /// # Errors
    /// The error of the query.
    #[doc(hidden)]
    pub async fn machine_health(&self) -> Result<MachineHealth> {
        let answer = self.query_extended(ExtendedQuery::Machines).await?;
        expect_variant!(answer, ExtendedAnswer::Machines(health) => health)
    }

    /// [`ExtendedQuery::UnhashedStripes`].
    ///
    /// # Errors
    /// The error of the query.
    #[doc(hidden)]
    pub async fn unhashed_stripes(&self) -> Result<Option<u64>> {
        let answer = self.query_extended(ExtendedQuery::UnhashedStripes).await?;
        expect_variant!(answer, ExtendedAnswer::UnhashedStripes(stripes) => stripes)
    }

    /// [`ExtendedQuery::TokenDescriptions`].
    ///
    /// # Errors
    /// The error of the query.
    #[doc(hidden)]
    pub async fn token_descriptions(&self) -> Result<BTreeMap<TokenId, TokenDescription>> {
        let answer = self.query_extended(ExtendedQuery::TokenDescriptions).await?;
        expect_variant!(answer, ExtendedAnswer::TokenDescriptions(all) => all.into_iter().collect())
    }
}
