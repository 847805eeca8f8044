//! Replaces an existing entry of the cluster by a new one, in one step for readers.

use crate::options::ExistingPermissions;
use torchfs_core::meta::{AddedOp, FileKind, IfExists, MetaOp, Name, NewKind, OpReply, RenameMode};
use torchfs_core::namespace::Namespace;
use torchfs_core::{ErrorKind, Result};

/// Replaces an existing entry. A file that keeps the permissions of a file gets its inode, like with cp(1). Everything
/// else is created under a temporary name and renamed over the old entry.
///
/// # Errors
/// Errors of metadata.
pub async fn replace(namespace: &Namespace, op: MetaOp, permissions: ExistingPermissions) -> Result<OpReply> {
    let temporary = Name::new(format!(".torchfs-{:016x}", rand::random::<u64>()))?;
    let (parent, name, make) = match op {
        MetaOp::Create { parent, name, inode, content, .. } => {
            if inode.kind == NewKind::File
                && permissions == ExistingPermissions::Keep
                && let Ok(there) = namespace.lookup(parent, name.clone()).await
                && there.kind == FileKind::File
            {
                let (inode, if_exists) = (inode.with_permissions_of(&there), IfExists::Replace);
                return namespace.apply(MetaOp::Create { parent, name, inode, if_exists, content }).await;
            }
            let name_there = temporary.clone();
            (parent, name, MetaOp::Create { parent, name: name_there, inode, if_exists: IfExists::Fail, content })
        }
        MetaOp::Link { ino, parent, name } => {
            let there = namespace.lookup(parent, name.clone()).await?;
            if there.ino == ino {
                return Ok(OpReply::Attr(there));
            }
            (parent, name, MetaOp::Link { ino, parent, name: temporary.clone() })
        }
        other => {
            let Some(AddedOp::CreateLazy { parent, name, inode, object, xattr, .. }) = other.added().cloned() else {
                unreachable!("only what makes a name can find it taken: {other:?}")
            };
            let if_exists = IfExists::Fail;
            (
                parent,
                name,
                AddedOp::CreateLazy { parent, name: temporary.clone(), inode, if_exists, object, xattr }.into(),
            )
        }
    };
    namespace.apply(make).await?;
    match namespace.rename((parent, temporary.clone()), (parent, name), RenameMode::Replace).await {
        Ok((attr, _)) => Ok(OpReply::Attr(attr)),
        Err(error) => {
            // If this fails too, only the first error is reported.
            drop(namespace.unlink(parent, temporary).await);
            // `Exists` would make the caller retry, although the name stays occupied.
            Err(if error.kind() == ErrorKind::Exists { error.with_kind(ErrorKind::IsDirectory) } else { error })
        }
    }
}
