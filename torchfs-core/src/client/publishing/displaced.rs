//! Turns the old trees that a publication has moved into its staging directory into earlier versions, with the paths and
//! the retention that they had.
//!
//! The staging directory records each path before the move. So its removal finishes the work of a killed client.

use super::plan::{NamedDirectory, rename};
use crate::RemotePath;
use crate::client::{Client, Disposal, TreeRemoval};
use crate::error::{Error, ErrorKind, IfFound, Result};
use crate::ids::InodeId;
use crate::namespace::{TreePages, TreeRoot};
use futures::future::BoxFuture;
use std::collections::BTreeSet;
use std::path::Path;
use torchfs_protocol::meta::publish::PublishOp;
use torchfs_protocol::meta::{DirEntry, FileKind, MetaOp, Name, RenameMode, XattrMode, XattrName};

/// The attribute of a staging directory with the former path of a tree, relative to the staging directory's parent.
fn path_attribute(tree: InodeId) -> Result<XattrName> {
    XattrName::new(format!("user.old.{:x}", tree.0))
}

/// The operation that records the path of a tree.
pub(super) fn record_path(staging: &NamedDirectory, tree: &NamedDirectory) -> Result<MetaOp> {
    let outside = || Error::new(ErrorKind::InvalidInput, format!("{} was not staged for it", staging.path));
    let value = tree.path.bytes().strip_prefix(staging.path.parent().bytes()).ok_or_else(outside)?.to_vec();
    Ok(MetaOp::SetXattr { ino: staging.ino, name: path_attribute(tree.ino)?, value, mode: XattrMode::Either })
}

impl Client {
    /// Retires all displaced trees below a staging name. A further call continues after a failure.
    pub(super) fn retire_displaced<'a>(&'a self, path: &'a RemotePath) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let staging = self.lstat(path).await.if_found()?;
            let Some(staging) = staging.filter(|it| it.kind == FileKind::Directory && it.xattr_bytes > 0) else {
                return Ok(());
            };
            let base = self.stat(path.parent()).await?.ino;
            let recorded = BTreeSet::from_iter(self.namespace().xattrs(staging.ino).await?);
            for tree in self.list(path).await? {
                let attribute = path_attribute(tree.attr.ino)?;
                if recorded.contains(&attribute) {
                    let former = self.namespace().xattr(staging.ino, attribute).await?;
                    let (parent, name) = self.former_entry(base, &RemotePath::new(&former)).await?;
                    self.empty_as_in(parent, tree.attr.ino).await?;
                    self.remove_as((parent, &name), staging.ino, &tree).await?;
                }
            }
            Ok(())
        })
    }

    /// The directory and name of a path below `base`, or the nearest directory that still exists. It follows neither links
    /// nor `..`, because a client with fewer rights may have recorded the path.
    async fn former_entry(&self, base: InodeId, path: &RemotePath) -> Result<(InodeId, Name)> {
        let mut parent = base;
        for name in path.parent().bytes().split(|&byte| byte == b'/').filter_map(|name| Name::new(name).ok()) {
            match self.namespace().lookup(parent, name).await.if_found()? {
                Some(found) if found.kind == FileKind::Directory => parent = found.ino,
                _ => break,
            }
        }
        Ok((parent, Name::new(path.file_name().unwrap_or_default().as_encoded_bytes())?))
    }

    /// Removes everything below a directory, with the retention that it would inherit from `parent`.
    async fn empty_as_in(&self, parent: InodeId, ino: InodeId) -> Result<()> {
        let namespace = self.namespace();
        let (wanted, _) = namespace.retention(parent).await?;
        let (present, is_own) = namespace.retention(ino).await?;
        if present != wanted {
            namespace.apply_for_done(MetaOp::SetRetention { ino, retention: Some(wanted) }).await?;
        }

        let on_failure = &mut |_: &Path, error: Error| Err(error);
        let mut removal = TreeRemoval { client: self, disposal: Disposal::Keep, is_kept: &|_, _| false, on_failure };
        removal
            .remove_pages(TreePages::new(namespace, TreeRoot::whole(ino), RemotePath::new(b"/"), usize::MAX))
            .await?;

        if present != wanted || is_own {
            namespace.apply_for_done(MetaOp::SetRetention { ino, retention: None }).await?;
        }
        Ok(())
    }

    /// Removes an empty directory under its former name. It has that only within a transaction, so no reader sees it.
    async fn remove_as(&self, former: (InodeId, &Name), staging: InodeId, tree: &DirEntry) -> Result<()> {
        let (parent, name) = former;
        let displaced = (staging, &tree.name);
        let rmdir = MetaOp::Rmdir { parent, name: name.clone() };
        let exchange = rename(displaced, former, RenameMode::Exchange);
        let mut ops = vec![PublishOp::Transaction { without_settings: None, expected: Vec::new() }.into()];
        match self.namespace().lookup(parent, name.clone()).await.if_found()?.map(|successor| successor.kind) {
            Some(FileKind::Directory) => ops.extend([exchange, rename(displaced, former, RenameMode::Replace)]),
            Some(_) => ops.extend([exchange, rmdir, rename(displaced, former, RenameMode::NoReplace)]),
            None => ops.extend([rename(displaced, former, RenameMode::NoReplace), rmdir]),
        }
        self.namespace().batch(ops).await?.into_iter().try_for_each(|reply| reply.map(drop))
    }
}
