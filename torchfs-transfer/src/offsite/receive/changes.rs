//! Applies the removals and the attribute changes of a [`ReceivePlan`] in batches.

use crate::exclusions::Exclusions;
use crate::offsite::comparison::{PlannedRemoval, ReceivePlan};
use crate::offsite::entry::{report_path, split_path};
use crate::sync::cluster_removal::ClusterRemoval;
use torchfs_core::{Client, Context, Result};
use torchfs_protocol::meta::{DirEntry, MetaOp, Name};
use torchfs_protocol::settings::BATCH_OPS_MAX;
use torchfs_protocol::text::printable;

/// Each may have an attribute of 64 KiB.
const UPDATES_AT_A_TIME: usize = 128;

pub async fn remove_entries(client: &Client, plan: &ReceivePlan) -> Result<()> {
    let exclusions = Exclusions::default();
    let mut removal = ClusterRemoval::new(client, &exclusions, false);
    let mut planned = plan.removals.read();
    loop {
        let batch: Vec<PlannedRemoval> = planned.by_ref().take(BATCH_OPS_MAX).collect::<Result<_>>()?;
        if batch.is_empty() {
            return Ok(());
        }
        let directories = Vec::from_iter(batch.chunk_by(|one, other| one.parent == other.parent));
        for siblings in directories {
            let mut entries = Vec::new();
            for PlannedRemoval { path, attr, .. } in siblings {
                let (_, name) = split_path(path);
                entries.push(DirEntry {
                    name: Name::new(name)?,
                    attr: attr.clone(),
                    target: None,
                    extents: Vec::new(),
                });
            }
            let (directory, _) = split_path(&siblings[0].path);
            removal.remove(siblings[0].parent, &report_path(directory), entries).await?;
            if let Some((path, error)) = removal.failed.pop() {
                return Err(error.context(format!("remove {}", path.display())));
            }
        }
    }
}

pub async fn update_attributes(client: &Client, plan: &ReceivePlan) -> Result<()> {
    let mut planned = plan.updates.read();
    loop {
        let (paths, ops): (Vec<Vec<u8>>, Vec<MetaOp>) =
            planned.by_ref().take(UPDATES_AT_A_TIME).collect::<Result<_>>()?;
        if ops.is_empty() {
            return Ok(());
        }
        for (path, reply) in paths.iter().zip(client.namespace().batch(ops).await?) {
            reply.context(|| format!("set the attributes of '{}'", printable(path)))?;
        }
    }
}
