//! The methods of [`MetaSession`] for each [`MaintenanceQuery`].

#![expect(missing_docs, reason = "messages of the wire: a comment would repeat the name")]

use super::maintenance::{
    ChangeAuthor, ClusterOverview, EarlyExpiry, LAYOUTS_MAX, LostEntries, MaintenanceAnswer, MaintenanceOp,
    MaintenanceQuery, NodeOrders, PeerLoad, PeerUsage, StopEffects,
};
use super::moves::StripeFate;
use super::session::{expect_variant, unexpected};
use super::tolerance::ToleranceReport;
use super::{FeatureAnswer, FeatureOp, FeatureQuery, MetaSession, STRIPE_CONDITIONS_MAX};
use crate::error::{ErrorKind, Result};
use crate::ids::{InodeId, NodeUuid, StripeId};
use crate::integrity::ShardHash;
use crate::layout::{Profile, Stripe};
use crate::security::{AuthorityFingerprint, TokenId};
use std::collections::{BTreeMap, BTreeSet};

impl MetaSession {
    pub async fn maintain(&self, op: MaintenanceOp) -> Result<()> {
        self.apply_for_done(FeatureOp::Maintenance(op).into()).await
    }

    async fn inquire(&self, query: MaintenanceQuery) -> Result<MaintenanceAnswer> {
        let answer = self.query_feature(FeatureQuery::Maintenance(query)).await?;
        expect_variant!(answer, FeatureAnswer::Maintenance(answer) => answer)
    }

    pub async fn overview(&self) -> Result<ClusterOverview> {
        expect_variant!(self.inquire(MaintenanceQuery::Overview).await?, MaintenanceAnswer::Overview(found) => *found)
    }

    pub async fn tolerance(&self) -> Result<Option<ToleranceReport>> {
        expect_variant!(self.inquire(MaintenanceQuery::Tolerance).await?, MaintenanceAnswer::Tolerance(found) => found)
    }

    pub async fn early_expiry(&self) -> Result<Option<EarlyExpiry>> {
        let answer = self.inquire(MaintenanceQuery::EarlyExpiry).await?;
        expect_variant!(answer, MaintenanceAnswer::EarlyExpiry(found) => found)
    }

    pub async fn writable_bytes(&self, profile: Profile) -> Result<Option<u64>> {
        let answer = self.inquire(MaintenanceQuery::WritableBytes(profile)).await?;
        expect_variant!(answer, MaintenanceAnswer::WritableBytes(bytes) => bytes)
    }

    pub async fn stop_effects(&self, name: &str) -> Result<StopEffects> {
        let answer = self.inquire(MaintenanceQuery::Stop(name.to_owned())).await?;
        expect_variant!(answer, MaintenanceAnswer::Stop(effects) => effects)
    }

    pub async fn node_orders(&self, node: NodeUuid) -> Result<NodeOrders> {
        let answer = self.inquire(MaintenanceQuery::NodeOrders(node)).await?;
        expect_variant!(answer, MaintenanceAnswer::NodeOrders(orders) => orders)
    }

    pub async fn report_usage(&self, usage: PeerUsage) -> Result<Option<AuthorityFingerprint>> {
        let answer = self.inquire(MaintenanceQuery::Report(usage)).await?;
        expect_variant!(answer, MaintenanceAnswer::Report(authority) => authority)
    }

    /// Tells the leader where the uncommitted stripes are, from `oldest` on.
    pub async fn report_uncommitted(&self, oldest: StripeId) -> Result<()> {
        for layouts in self.uncommitted().layouts_from(oldest).chunks(LAYOUTS_MAX) {
            self.inquire(MaintenanceQuery::Uncommitted(layouts.to_vec())).await?;
        }
        Ok(())
    }

    pub async fn peer_loads(&self) -> Result<Vec<PeerLoad>> {
        expect_variant!(self.inquire(MaintenanceQuery::Peers).await?, MaintenanceAnswer::Peers(peers) => peers)
    }

    pub async fn stripe_copies(&self, stripes: Vec<StripeId>) -> Result<Vec<Vec<(u32, Stripe)>>> {
        let answer = self.inquire(MaintenanceQuery::StripeCopies(stripes)).await?;
        expect_variant!(answer, MaintenanceAnswer::StripeCopies(copies) => copies)
    }

    pub async fn stripe_fates(&self, stripes: Vec<(StripeId, Option<ShardHash>)>) -> Result<Vec<StripeFate>> {
        let answer = self.inquire(MaintenanceQuery::StripeFates(stripes)).await?;
        expect_variant!(answer, MaintenanceAnswer::StripeFates(fates) => fates)
    }

    pub async fn backup_boundary(&self) -> Result<StripeId> {
        let answer = self.inquire(MaintenanceQuery::BackupBoundary).await?;
        expect_variant!(answer, MaintenanceAnswer::BackupBoundary(boundary) => boundary)
    }

    pub async fn lost_entries(&self, directory: InodeId) -> Result<Option<LostEntries>> {
        let answer = self.inquire(MaintenanceQuery::LostEntries(directory)).await?;
        expect_variant!(answer, MaintenanceAnswer::LostEntries(lost) => lost)
    }

    pub async fn staged_below(&self, directory: InodeId) -> Result<Option<Vec<InodeId>>> {
        let answer = self.inquire(MaintenanceQuery::StagedBelow(directory)).await?;
        expect_variant!(answer, MaintenanceAnswer::StagedBelow(directories) => directories)
    }

    /// A value for each file or directory. Small files may share a stripe only if theirs are equal, because a reader of one
    /// file can read its whole stripe. Values of different calls are not comparable. Below format level 14, all are equal.
    pub async fn scope_borders(&self, inodes: &[InodeId]) -> Result<Vec<InodeId>> {
        let distinct = Vec::from_iter(BTreeSet::from_iter(inodes.iter().copied()));
        if distinct.len() <= 1 {
            return Ok(inodes.to_vec());
        }

        let mut borders = BTreeMap::new();
        for page in distinct.chunks(STRIPE_CONDITIONS_MAX) {
            let found = match self.inquire(MaintenanceQuery::ScopeBorders(page.to_vec())).await {
                Err(error) if error.kind() == ErrorKind::Unsupported => return Ok(vec![InodeId::ROOT; inodes.len()]),
                answer => expect_variant!(answer?, MaintenanceAnswer::ScopeBorders(found) => found)?,
            };
            borders.extend(page.iter().copied().zip(found));
        }
        Ok(inodes.iter().map(|ino| *borders.get(ino).unwrap_or(ino)).collect())
    }

    /// Below format level 14, any location may be.
    pub async fn may_be_at_origin(&self, location: &str) -> Result<bool> {
        match self.inquire(MaintenanceQuery::MayBeAtOrigin(location.to_owned())).await {
            Err(error) if error.kind() == ErrorKind::Unsupported => Ok(true),
            answer => expect_variant!(answer?, MaintenanceAnswer::MayBeAtOrigin(may_be) => may_be),
        }
    }

    /// Below format level 14, it finds none.
    pub async fn lazy_files(&self, files: &[InodeId]) -> Result<Vec<InodeId>> {
        let mut lazy = Vec::new();
        for page in files.chunks(STRIPE_CONDITIONS_MAX) {
            match self.inquire(MaintenanceQuery::LazyFiles(page.to_vec())).await {
                Err(error) if error.kind() == ErrorKind::Unsupported => break,
                answer => lazy.extend(expect_variant!(answer?, MaintenanceAnswer::LazyFiles(found) => found)?),
            }
        }
        Ok(lazy)
    }

    /// [`MaintenanceQuery::WidensAccess`]. Below format level 14, no move does.
    pub async fn widens_access(&self, moves: &[(InodeId, InodeId)]) -> Result<Vec<bool>> {
        let mut are_wider = Vec::with_capacity(moves.len());
        for page in moves.chunks(STRIPE_CONDITIONS_MAX / 2) {
            are_wider.extend(match self.inquire(MaintenanceQuery::WidensAccess(page.to_vec())).await {
                Err(error) if error.kind() == ErrorKind::Unsupported => return Ok(vec![false; moves.len()]),
                answer => expect_variant!(answer?, MaintenanceAnswer::WidensAccess(found) => found)?,
            });
        }
        Ok(are_wider)
    }

    /// All pages of [`MaintenanceQuery::UnnamedFiles`]. Below format level 14, it finds none.
    pub async fn unnamed_files(&self, owners: &[InodeId]) -> Result<Vec<InodeId>> {
        let mut files = Vec::new();
        for some in owners.chunks(STRIPE_CONDITIONS_MAX) {
            let mut next = Some(Vec::new());
            while let Some(from) = next {
                let page = match self.inquire(MaintenanceQuery::UnnamedFiles { owners: some.to_vec(), from }).await {
                    Err(error) if error.kind() == ErrorKind::Unsupported => return Ok(Vec::new()),
                    answer => expect_variant!(answer?, MaintenanceAnswer::UnnamedFiles(page) => page)?,
                };
                files.extend(page.files);
                next = page.next;
            }
        }
        Ok(files)
    }

    pub async fn exchange_revocations(&self, node: NodeUuid, stored: Vec<TokenId>) -> Result<Vec<TokenId>> {
        let answer = self.inquire(MaintenanceQuery::Revocations { node, stored }).await?;
        expect_variant!(answer, MaintenanceAnswer::Revocations(revoked) => revoked)
    }

    pub async fn content_profile(&self, ino: InodeId) -> Result<Profile> {
        let answer = self.inquire(MaintenanceQuery::ContentProfile(ino)).await?;
        expect_variant!(answer, MaintenanceAnswer::ContentProfile(profile) => profile)
    }

    pub async fn file_profiles(&self, files: Vec<InodeId>) -> Result<Vec<Option<Profile>>> {
        let answer = self.inquire(MaintenanceQuery::FileProfiles(files)).await?;
        expect_variant!(answer, MaintenanceAnswer::FileProfiles(profiles) => profiles)
    }

    pub async fn version_authors(&self, versions: Vec<InodeId>) -> Result<Vec<Option<ChangeAuthor>>> {
        let answer = self.inquire(MaintenanceQuery::Authors(versions)).await?;
        expect_variant!(answer, MaintenanceAnswer::Authors(authors) => authors)
    }
}
