//! Gives each file of a copy the erasure code of its directory. Only a directory that existed before can have its own.
//! The same holds for scopes, whose files share no stripe with others.

use super::TreeUpload;
use crate::compact::recode_entries;
use crate::scratch::ScratchTable;
use crate::walk::{EntryContent, InodeSlot, SourceEntry, WalkEvent};
use serde::{Deserialize, Serialize};
use torchfs_core::layout::Profile;
use torchfs_core::stripe::StripePacker;
use torchfs_core::{InodeId, Result};
use torchfs_protocol::IfFound;
use torchfs_protocol::meta::{FileKind, Name, NewKind};

/// So many files wait for their code at a time.
const WEAKER_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct TreeCodes {
    directories: ScratchTable<InodeSlot, DirectoryCode>,
    /// Files that are made of stripes with less parity than the present code.
    weaker: Vec<(InodeSlot, Name)>,
    /// The [`DirectoryCode::existing`] of the last file.
    last_existing: Option<InodeId>,
    /// Whether the cluster has scopes. The first copy within the cluster asks.
    has_scopes: Option<bool>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct DirectoryCode {
    profile: Profile,
    /// The directory, if it had subdirectories before the copy.
    to_search: Option<InodeId>,
    /// The nearest directory at or above it that existed before the copy.
    existing: Option<InodeId>,
}

impl TreeUpload<'_> {
    /// Call this before an entry is added. For another code or scope, all earlier entries are finished first.
    pub(super) async fn choose_code(&mut self, found: &WalkEvent) -> Result<()> {
        let WalkEvent::Entry(entry) = found else { return Ok(()) };
        if let (NewKind::Directory, Some(slot)) = (&entry.inode.kind, entry.slot) {
            let code = Box::pin(self.code_of_directory(entry)).await?;
            return self.codes.directories.insert(&slot, &code);
        }
        let stripes = match &entry.what {
            EntryContent::Plain | EntryContent::LinkTo(_) | EntryContent::Lazy(_) => return Ok(()),
            EntryContent::Stored { written, .. } => &written.stripes[..],
            EntryContent::Shared(shared) => shared.stored.as_ref().map_or(&[][..], |stored| &stored.stripes),
            _ => &[],
        };
        let DirectoryCode { profile, existing, .. } = self.code_in(entry.parent).await?;
        if matches!(entry.what, EntryContent::Shared(_)) && self.codes.has_scopes.is_none() {
            self.codes.has_scopes = Some(!Box::pin(self.client.meta().scope_directories()).await?.is_empty());
        }
        let leaves_scope = self.leaves_scope(existing).await?;
        if leaves_scope || profile != self.profile || self.codes.weaker.len() >= WEAKER_MAX {
            Box::pin(self.finish_begun()).await?;
            self.recode_weaker().await?;
            (self.profile, self.packer, self.memory_packer) =
                (profile, StripePacker::new(profile), StripePacker::new(profile));
        }
        if stripes.iter().any(|stripe| stripe.shape.profile.parity < profile.parity) {
            self.codes.weaker.push((entry.parent, entry.name.clone()));
        }
        Ok(())
    }

    /// A directory with the readers of the last file. `None` if the cluster has no scopes.
    pub(super) fn directory_for_scopes(&self) -> Option<InodeId> {
        self.codes.last_existing.filter(|_| self.codes.has_scopes == Some(true))
    }

    /// Whether the next file may have other readers than the last one.
    async fn leaves_scope(&mut self, existing: Option<InodeId>) -> Result<bool> {
        let Some(next) = existing else { return Ok(false) };
        let Some(last) = self.codes.last_existing.replace(next).filter(|last| *last != next) else { return Ok(false) };
        let borders = Box::pin(self.client.meta().scope_borders(&[last, next])).await?;
        Ok(borders.first() != borders.last())
    }

    /// All entries so far must be committed.
    pub(super) async fn recode_weaker(&mut self) -> Result<()> {
        let entries = self.codes.weaker.drain(..).filter_map(|(parent, name)| Some((self.ops.known(parent)?, name)));
        recode_entries(self.client, entries.collect(), self.profile).await
    }

    async fn code_of_directory(&mut self, entry: &SourceEntry) -> Result<DirectoryCode> {
        if let Some(ino) = self.existing_target {
            return self.ask_for_code(ino).await;
        }
        let above = self.code_in(entry.parent).await?;
        let existing = match above.to_search {
            Some(parent) => self.client.namespace().lookup(parent, entry.name.clone()).await.if_found()?,
            None => None,
        };
        match existing.filter(|attr| attr.kind == FileKind::Directory) {
            Some(attr) => self.ask_for_code(attr.ino).await,
            None => Ok(DirectoryCode { to_search: None, ..above }),
        }
    }

    async fn code_in(&mut self, directory: InodeSlot) -> Result<DirectoryCode> {
        let code = match (self.codes.directories.get(&directory)?, self.ops.known(directory)) {
            (Some(code), _) => return Ok(code),
            (None, Some(ino)) => Box::pin(self.ask_for_code(ino)).await?,
            // It has failed, which its entries will report.
            (None, None) => DirectoryCode { profile: self.profile, to_search: None, existing: None },
        };
        self.codes.directories.insert(&directory, &code)?;
        Ok(code)
    }

    /// A directory that was removed meanwhile fails its entries later.
    async fn ask_for_code(&self, ino: InodeId) -> Result<DirectoryCode> {
        let namespace = self.client.namespace();
        let found = tokio::try_join!(namespace.profile(ino), namespace.attr(ino)).if_found()?;
        let (profile, links) = found.map_or((self.profile, 0), |((profile, _), attr)| (profile, attr.nlink));
        Ok(DirectoryCode { profile, to_search: (links > 2).then_some(ino), existing: Some(ino) })
    }
}
