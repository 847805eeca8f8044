//! The methods of [`MetaSession`] for the origins of lazy imports.

use super::session::{expect_variant, unexpected};
use super::{
    DeferredOp, FeatureAnswer, FeatureQuery, MetaSession, ORIGIN_OBJECTS_MAX, OriginId, OriginObject, OriginObjectId,
    OriginRecord, OriginTotals,
};
use crate::error::{ErrorKind, Result};
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of queries in flight for one call.
const QUERIES_MAX: usize = 16;

impl MetaSession {
    /// [`DeferredOp::CreateOrigin`]. If the origin exists, nothing is sent that needs an administrator.
    /// Fails with `PermissionDenied` for other roles.
    pub async fn create_origin(&self, origin: OriginRecord) -> Result<OriginId> {
        let id = origin.id();
        match self.origin(id).await {
            Ok(known) if known == origin => Ok(id),
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => self.apply_for_done(DeferredOp::CreateOrigin(origin).into()).await.map(|()| id),
        }
    }

    /// [`FeatureQuery::Origin`].
    pub async fn origin(&self, id: OriginId) -> Result<OriginRecord> {
        let answer = self.query_feature(FeatureQuery::Origin(id)).await?;
        expect_variant!(answer, FeatureAnswer::Origin(record) => record)
    }

    /// Returns the records of objects. An object is left out if no extent names it any more, because its file was
    /// filled, replaced or collected.
    pub async fn origin_objects(
        &self,
        ids: &BTreeSet<OriginObjectId>,
    ) -> Result<BTreeMap<OriginObjectId, OriginObject>> {
        let ids = Vec::from_iter(ids.iter().copied());
        let queries =
            Vec::from_iter(ids.chunks(ORIGIN_OBJECTS_MAX).map(|ids| FeatureQuery::OriginObjects(ids.to_vec())));
        let read = |query| self.query_feature(query);
        let (mut pages, mut objects) = (stream::iter(queries).map(read).buffer_unordered(QUERIES_MAX), BTreeMap::new());
        while let Some(page) = pages.try_next().await? {
            objects.extend(expect_variant!(page, FeatureAnswer::OriginObjects(page) => page)?);
        }
        Ok(objects)
    }

    /// [`FeatureQuery::OriginTotals`].
    pub async fn origin_totals(&self) -> Result<OriginTotals> {
        let answer = self.query_feature(FeatureQuery::OriginTotals).await?;
        expect_variant!(answer, FeatureAnswer::OriginTotals(totals) => totals)
    }
}
