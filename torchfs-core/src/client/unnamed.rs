//! Files without a name, as open(2) creates them with `O_TMPFILE`.

use super::content::CommittedVersion;
use super::{Client, File, OpenMode};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::InodeId;
use crate::meta::{Content, IfExists, MetaOp, Name, NewInode};
use std::sync::Arc;

impl Client {
    /// Creates an empty file without a name and opens it. It is deleted after it is closed, unless
    /// [`MetaOp::Link`] gives it a name first. It gets the profile of `directory`.
    ///
    /// # Errors
    /// `NotFound` if the directory was removed, otherwise errors of metadata.
    pub async fn create_unnamed(&self, directory: InodeId, inode: NewInode) -> Result<File> {
        let name = Name::new(format!(".torchfs-unnamed-{:032x}", rand::random::<u128>()))?;
        let create =
            MetaOp::Create { parent: directory, name: name.clone(), inode, if_exists: IfExists::Fail, content: None };
        // In one batch, so that no other client sees the name.
        let replies = self.meta().batch(vec![create, MetaOp::Unlink { parent: directory, name }]).await?;
        let unlinked = replies.into_iter().reduce(|created, unlinked| created.and(unlinked));
        let attr = unlinked.and_then(|reply| reply.map(|reply| reply.attr().cloned()).transpose());
        let attr = attr.ok_or_else(|| Error::new(ErrorKind::Protocol, "metadata returned no inode"))??;
        self.inner.reporter.note_unlinked(attr.ino);
        let open = self.open_files().get_or_insert(&Arc::new(CommittedVersion::new(attr, Content::default())));
        Ok(File::new(self.clone(), open, OpenMode::ReadWrite))
    }
}
