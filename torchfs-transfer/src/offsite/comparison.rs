//! [`ManifestComparison`]: merges a manifest with a tree of the cluster. It plans a receive, and verifies its result.
//!
//! The rule: no size or time proves content. Stripes never change, so a file is read unless its extents have a known hash.

use super::base::BaseSnapshot;
use super::entry::ManifestEntry;
use super::manifest::Manifest;
use super::walk::{ManifestWalk, WalkHashes, WalkedEntry, hash_readable};
use crate::scratch::{ScratchList, ScratchTable};
use crate::sharing::LayoutKey;
use crate::walk::OwnerPolicy;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use std::cmp::Ordering;
use torchfs_core::{Client, InodeId, Result};
use torchfs_protocol::meta::{Attr, AttrChange, FROZEN_HASHES_MAX, MetaOp, NewKind, SetTime, SnapshotOp, XattrMode};

/// What makes a tree equal to a manifest.
pub struct ReceivePlan {
    /// For each entry of the manifest: the inode that stays, if any.
    pub kept: ScratchList<Option<KeptInode>>,
    /// Without the entries below them.
    pub removals: ScratchList<PlannedRemoval>,
    /// Changes of the attributes of kept inodes, with their paths.
    pub updates: ScratchList<(Vec<u8>, MetaOp)>,
    /// The names that the manifest lacks.
    pub extra_names: u64,
    /// The first path that must be created or removed.
    pub first_difference: Option<Vec<u8>>,
    /// The first path whose content would be lost, because the base lacks it.
    pub first_unsaved: Option<Vec<u8>>,
}

#[derive(Serialize, Deserialize)]
pub struct KeptInode {
    pub ino: InodeId,
    pub is_updated: bool,
}

#[derive(Serialize, Deserialize)]
pub struct PlannedRemoval {
    pub parent: InodeId,
    pub path: Vec<u8>,
    pub attr: Attr,
    pub is_replaced: bool,
}

/// The entries with one path.
struct ManifestPair {
    wanted: Option<ManifestEntry>,
    present: Option<WalkedEntry>,
    has_same_content: bool,
}

pub struct ManifestComparison<'a> {
    client: &'a Client,
    base: &'a BaseSnapshot,
    /// The files that have the content of the manifest's entry with their path.
    verified: &'a ScratchTable<LayoutKey, ()>,
    has_owners: bool,
    stage: ReceiveStage,
    /// Kept inodes with several names, each with its first name in the manifest.
    linked: ScratchTable<InodeId, Vec<u8>>,
    removed_directories: ScratchTable<InodeId, ()>,
    plan: ReceivePlan,
}

/// How far the receiver has changed the tree, which tells whether it has made a hard link itself.
#[derive(Clone, Copy)]
pub enum ReceiveStage {
    New,
    Resumed,
    Filled,
}

impl<'a> ManifestComparison<'a> {
    /// `root` is `None` for a directory that does not exist. The equal files of a snapshot get their hashes stored.
    pub fn run(
        client: &'a Client,
        manifest: &'a Manifest,
        root: Option<Attr>,
        base: &'a BaseSnapshot,
        verified: &'a ScratchTable<LayoutKey, ()>,
        stage: ReceiveStage,
    ) -> BoxFuture<'a, Result<ReceivePlan>> {
        Box::pin(async move {
            let count = manifest.entries.count();
            let mut plan = ReceivePlan {
                kept: ScratchList::default(),
                removals: ScratchList::default(),
                updates: ScratchList::default(),
                extra_names: 0,
                first_difference: None,
                first_unsaved: None,
            };
            let Some(root) = root else {
                (0..count).try_for_each(|_| plan.kept.push(&None))?;
                return Ok(plan);
            };
            let mut comparison = ManifestComparison {
                client,
                base,
                verified,
                has_owners: matches!(OwnerPolicy::of(client), OwnerPolicy::Kept),
                stage,
                linked: ScratchTable::default(),
                removed_directories: ScratchTable::default(),
                plan,
            };
            let hashes = if root.is_frozen() { WalkHashes::Stored } else { WalkHashes::Omitted };
            comparison.merge(manifest, ManifestWalk::new(client, &root, hashes)?).await?;
            Ok(comparison.plan)
        })
    }

    async fn merge(&mut self, manifest: &Manifest, mut walk: ManifestWalk) -> Result<()> {
        let mut entries = manifest.entries.read();
        let mut wanted = entries.next().transpose()?;
        let mut present = walk.next().await?;
        let mut batch = Vec::new();
        loop {
            let order = match (&wanted, &present) {
                (Some(wanted), Some(present)) => wanted.path.cmp(&present.entry.path),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (None, None) => return self.compare(batch).await,
            };
            let mut pair = ManifestPair { wanted: None, present: None, has_same_content: false };
            if order.is_le() {
                pair.wanted = std::mem::replace(&mut wanted, entries.next().transpose()?);
            }
            if order.is_ge() {
                pair.present = std::mem::replace(&mut present, walk.next().await?);
            }
            batch.push(pair);
            if batch.len() == FROZEN_HASHES_MAX {
                self.compare(std::mem::take(&mut batch)).await?;
                tokio::task::yield_now().await;
            }
        }
    }

    async fn compare(&mut self, mut batch: Vec<ManifestPair>) -> Result<()> {
        self.compare_content(&mut batch).await?;
        let mut new_hashes = Vec::new();
        for pair in &batch {
            let mut kept = None;
            if let (Some(wanted), Some(present)) = (&pair.wanted, &pair.present)
                && self.may_keep(wanted, present, pair)?
            {
                kept = Some(self.keep(wanted, present)?);
                if present.attr().is_frozen() && present.entry.hash.is_none() {
                    new_hashes.extend(wanted.hash.map(|hash| (present.attr().ino, hash)));
                }
            } else if let Some(present) = &pair.present {
                self.remove(present, pair)?;
            } else if let Some(wanted) = &pair.wanted {
                self.plan.first_difference.get_or_insert_with(|| wanted.path.clone());
            }
            if pair.wanted.is_some() {
                self.plan.kept.push(&kept)?;
            }
        }
        if !new_hashes.is_empty() {
            self.client.store_hashes(SnapshotOp::SetHashes(new_hashes)).await?;
        }
        Ok(())
    }

    /// Leaves out further names, for which the inode decides.
    async fn compare_content(&self, batch: &mut [ManifestPair]) -> Result<()> {
        let mut unread = Vec::new();
        let mut undecided = Vec::new();
        for ManifestPair { wanted, present, has_same_content } in batch {
            let (Some(wanted), Some(present)) = (wanted, present) else { continue };
            if wanted.inode.kind != present.entry.inode.kind
                || wanted.size != present.entry.size
                || wanted.link_to().is_some()
            {
                continue;
            }
            let Some(layout) = present.layout()? else { continue };
            if wanted.size == 0 || self.verified.contains(&layout)? {
                *has_same_content = true;
            } else if let Some((_, hash)) = self.base.entries.get(&layout)? {
                *has_same_content = hash == wanted.hash;
            } else {
                unread.push(present.listed.clone());
                undecided.push((has_same_content, wanted.hash, layout));
            }
        }

        let hashes = hash_readable(self.client, &unread).await?;
        for ((has_same_content, expected, layout), hash) in undecided.into_iter().zip(hashes) {
            if hash.is_some() && hash == expected {
                *has_same_content = true;
                self.verified.insert(&layout, &())?;
            }
        }
        Ok(())
    }

    fn may_keep(&self, wanted: &ManifestEntry, present: &WalkedEntry, pair: &ManifestPair) -> Result<bool> {
        let is_linked = present.entry.first_name.is_some();
        let first_name = if is_linked { self.linked.get(&present.attr().ino)? } else { None };
        if wanted.link_to().is_some() {
            return Ok(wanted.link_to() == first_name.as_deref());
        }
        // Its other names may be outside the tree, and must keep their attributes.
        let is_from_before = match self.stage {
            ReceiveStage::New => true,
            ReceiveStage::Resumed => match present.layout()? {
                Some(layout) => self.base.entries.contains(&layout)?,
                None => false,
            },
            ReceiveStage::Filled => false,
        };
        let may_be_linked_outside = is_linked && (is_from_before || wanted.first_name.is_none());
        let would_change_others = may_be_linked_outside && !self.attribute_ops(wanted, present).is_empty();
        Ok(pair.has_same_content && first_name.is_none() && !would_change_others)
    }

    fn keep(&mut self, wanted: &ManifestEntry, present: &WalkedEntry) -> Result<KeptInode> {
        let ino = present.attr().ino;
        if wanted.link_to().is_some() {
            return Ok(KeptInode { ino, is_updated: false });
        }
        if present.entry.first_name.is_some() {
            self.linked.insert(&ino, &wanted.path)?;
        }
        let ops = self.attribute_ops(wanted, present);
        let is_updated = !ops.is_empty();
        for op in ops {
            self.plan.updates.push(&(wanted.path.clone(), op))?;
        }
        Ok(KeptInode { ino, is_updated })
    }

    fn remove(&mut self, present: &WalkedEntry, pair: &ManifestPair) -> Result<()> {
        let WalkedEntry { entry, listed } = present;
        self.plan.first_difference.get_or_insert_with(|| entry.path.clone());
        self.plan.extra_names += u64::from(pair.wanted.is_none());
        // An interrupted receive may have made this link. The first name of its inode decides whether content is lost.
        let is_wanted_link = entry.link_to().is_some() && pair.wanted.as_ref().is_some_and(|it| it.link_to().is_some());
        if self.plan.first_unsaved.is_none() && !pair.has_same_content && !is_wanted_link {
            let saved = present.layout()?.map(|layout| self.base.entries.get(&layout)).transpose()?.flatten();
            if saved.is_none_or(|(kind, _)| kind != entry.inode.kind) {
                self.plan.first_unsaved = Some(entry.path.clone());
            }
        }

        if entry.is_directory() {
            self.removed_directories.insert(&present.attr().ino, &())?;
        }
        if self.removed_directories.contains(&listed.parent)? {
            return Ok(());
        }
        self.plan.removals.push(&PlannedRemoval {
            parent: listed.parent,
            path: entry.path.clone(),
            attr: present.attr().clone(),
            is_replaced: pair.wanted.is_some(),
        })
    }

    fn attribute_ops(&self, wanted: &ManifestEntry, present: &WalkedEntry) -> Vec<MetaOp> {
        let attr = present.attr();
        let ino = attr.ino;
        let mut ops = Vec::new();
        for (name, _) in &present.entry.xattrs {
            if wanted.xattrs.iter().all(|(kept, _)| kept != name) {
                ops.push(MetaOp::RemoveXattr { ino, name: name.clone() });
            }
        }
        for (name, value) in wanted.xattrs.iter().filter(|xattr| !present.entry.xattrs.contains(xattr)) {
            ops.push(MetaOp::SetXattr { ino, name: name.clone(), value: value.clone(), mode: XattrMode::Either });
        }

        let inode = &wanted.inode;
        let change = AttrChange {
            mode: (!matches!(inode.kind, NewKind::Symlink(_))).then_some(inode.mode),
            uid: self.has_owners.then_some(inode.uid),
            gid: self.has_owners.then_some(inode.gid),
            mtime: inode.mtime.map(SetTime::At),
            atime: None,
        };
        let has_other_owner = self.has_owners && (inode.uid != attr.uid || inode.gid != attr.gid);
        if has_other_owner || change.mode.is_some_and(|mode| mode != attr.mode) || inode.mtime != Some(attr.mtime) {
            ops.push(MetaOp::SetAttr { ino, change });
        }
        ops
    }
}
