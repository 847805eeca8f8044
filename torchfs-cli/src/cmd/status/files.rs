//! Finds the files for `torchfs status --files`: those with incomplete stripes.

use crate::args::RemotePath;
use crate::cmd::repair::check::confirm_loss;
use crate::cmd::tree;
use crate::exit::CommandResult;
use std::collections::BTreeMap;
use torchfs_core::meta::{DirEntry, Listing, StripeCondition};
use torchfs_core::{Client, InodeId, StripeId};

/// Calls `found` with every file that has lost redundancy or content, directory by directory.
pub async fn for_each_affected(
    client: &Client,
    mut found: impl FnMut(&RemotePath, StripeCondition) -> CommandResult,
) -> CommandResult {
    let root = RemotePath::parse("/".as_ref())?;
    // Small files of many directories may share a stripe.
    let mut confirmed = BTreeMap::new();
    tree::walk_with_extents(client, (InodeId::ROOT, root), async |directory, page| {
        let mut conditions = conditions(client, page).await?;
        for (stripe, condition) in conditions.iter_mut().filter(|(_, condition)| **condition == StripeCondition::Lost) {
            *condition = match confirmed.get(stripe) {
                Some(known) => *known,
                None => confirm_loss(client, *stripe).await?,
            };
            confirmed.insert(*stripe, *condition);
        }
        let affected = |entry: &DirEntry| Some((directory.join(entry.name.as_bytes()), worst(entry, &conditions)?));
        page.entries.iter().filter_map(affected).try_for_each(|(path, condition)| found(&path, condition))
    })
    .await
}

async fn conditions(client: &Client, page: &Listing) -> CommandResult<BTreeMap<StripeId, StripeCondition>> {
    let stripes: Vec<StripeId> = page.stripes.iter().map(|stripe| stripe.id).collect();
    let conditions = client.meta().stripe_conditions(&stripes).await?;
    Ok(stripes.into_iter().zip(conditions).collect())
}

/// The worst condition of a file's stripes; `None` if all are complete. Stripes deleted in the meantime no longer
/// belong to the file.
fn worst(entry: &DirEntry, conditions: &BTreeMap<StripeId, StripeCondition>) -> Option<StripeCondition> {
    let stripes = entry.extents.iter().filter_map(|extent| conditions.get(&extent.stripe).copied());
    stripes.filter(|condition| (StripeCondition::Degraded..=StripeCondition::Lost).contains(condition)).max()
}
