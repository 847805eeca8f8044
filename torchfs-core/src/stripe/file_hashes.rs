//! Records and finds the [hashes of small files](FileHashes). They only make reads cheaper: without them, nodes send proofs.

use super::{StripeIo, offload};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::StripeId;
use crate::layout::Stripe;
use bytes::Bytes;
use std::collections::BTreeMap;
use torchfs_protocol::integrity::{FileHash, FileHashes};
use torchfs_protocol::meta::{FeatureAnswer, FeatureOp, FeatureQuery, MetaSession};

/// Stripes in one query.
const STRIPES_AT_A_TIME: usize = 256;

/// The table of a stripe is fetched for files that are at least this part of it.
const STRIPE_PART: u64 = 64;

impl StripeIo {
    /// Hashes the contents of a stripe that is not committed yet. They are sorted by their offsets.
    pub(crate) async fn record_file_hashes(&self, stripe: &Stripe, contents: Vec<(u32, Bytes)>) -> Result<()> {
        if stripe.shape.data_bytes < FileHashes::STRIPE_BYTES_MIN || contents.len() < 2 {
            return Ok(());
        }
        let hashes = offload(stripe.shape.data_bytes as usize, move || FileHashes::of(&contents)).await?;
        if hashes.files() == 0 {
            return Ok(());
        }
        self.shared.meta.apply_for_done(FeatureOp::RecordFileHashes(stripe.id, hashes).into()).await
    }
}

/// The hash of each file that is one piece of a stripe, with its offset and length.
pub(crate) async fn find_file_hashes(
    meta: &MetaSession,
    files: &[Option<(&Stripe, u32, u64)>],
) -> Result<Vec<Option<FileHash>>> {
    let (mut by_stripe, mut found) = (BTreeMap::<StripeId, (&Stripe, Vec<_>)>::new(), vec![None; files.len()]);
    for (number, file) in files.iter().enumerate() {
        if let &Some((stripe, at, bytes)) = file
            && stripe.shape.data_bytes >= FileHashes::STRIPE_BYTES_MIN
            && FileHash::FILE_BYTES.contains(&bytes)
            && bytes < stripe.shape.data_bytes.into()
        {
            by_stripe
                .entry(stripe.id)
                .or_insert((stripe, Vec::new()))
                .1
                .push((number, at..at.saturating_add(bytes as u32)));
        }
    }
    by_stripe.retain(|_, (stripe, files)| {
        files.iter().map(|(_, range)| range.len() as u64).sum::<u64>() * STRIPE_PART >= stripe.shape.data_bytes.into()
    });
    let stripes: Vec<_> = by_stripe.iter().filter_map(|(id, (stripe, _))| Some((*id, stripe.hash(0)?))).collect();
    let mut rest = &stripes[..];
    while !rest.is_empty() {
        let asked = &rest[..rest.len().min(STRIPES_AT_A_TIME)];
        let tables = match meta.store().query_feature(FeatureQuery::FileHashes(asked.to_vec())).await? {
            FeatureAnswer::FileHashes(tables) if (1..=asked.len()).contains(&tables.len()) => tables,
            _ => return Err(Error::new(ErrorKind::Protocol, "metadata has not responded with hashes of files")),
        };
        for ((id, _), table) in asked.iter().zip(&tables) {
            by_stripe[id].1.iter().for_each(|(number, range)| found[*number] = table.find(range.clone()));
        }
        rest = &rest[tables.len()..];
    }
    Ok(found)
}
