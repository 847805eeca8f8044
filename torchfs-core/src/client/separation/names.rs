//! Separates what a rename or a link is about to bring into a scope. The operation itself stays one atomic step.

use crate::client::Client;
use crate::error::{Context, IfFound, Result};
use crate::ids::InodeId;
use crate::progress::Progress;
use futures::future::BoxFuture;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use torchfs_protocol::meta::{MetaOp, Name, RenameMode};

/// A name that an operation adds to a directory.
struct AddedName<'a> {
    directory: InodeId,
    /// The inode, or the directory in which it has `old_name`.
    source: InodeId,
    old_name: Option<&'a Name>,
}

impl Client {
    /// Call this before the operations are sent. It does nothing unless one of them gives an inode a new reader.
    /// Returns the bytes that it has stored again.
    #[doc(hidden)]
    pub fn separate_for<'a>(&'a self, ops: &'a [MetaOp]) -> BoxFuture<'a, Result<u64>> {
        self.home().boxed(async move {
            let added: Vec<AddedName<'_>> = ops.iter().flat_map(added_names).collect();
            let moves: Vec<_> = added.iter().map(|name| (name.source, name.directory)).collect();
            let are_wider = self.widens_access(&moves).await?;

            let mut exposed = BTreeMap::<InodeId, Vec<InodeId>>::new();
            for (name, is_wider) in added.into_iter().zip(are_wider) {
                let ino = match name.old_name {
                    _ if !is_wider => None,
                    Some(old) => self.namespace().lookup(name.source, old.clone()).await.if_found()?.map(|it| it.ino),
                    None => Some(name.source),
                };
                if let Some(ino) = ino {
                    exposed.entry(name.directory).or_default().push(ino);
                }
            }
            let progress = Progress::default();
            for inodes in exposed.into_values() {
                let separated = self.separate_trees(inodes, &progress).await;
                separated.context(|| "give the files their own stripes, because they enter the scope of a token")?;
            }
            Ok(progress.bytes.load(Relaxed))
        })
    }
}

fn added_names(op: &MetaOp) -> Vec<AddedName<'_>> {
    match op {
        MetaOp::Link { ino, parent, .. } | MetaOp::RestoreVersion { version: ino, parent, .. } => {
            vec![AddedName { directory: *parent, source: *ino, old_name: None }]
        }
        MetaOp::Rename { parent, name, new_parent, new_name, mode } if parent != new_parent => {
            let moved = AddedName { directory: *new_parent, source: *parent, old_name: Some(name) };
            let exchanged = AddedName { directory: *parent, source: *new_parent, old_name: Some(new_name) };
            if *mode == RenameMode::Exchange { vec![moved, exchanged] } else { vec![moved] }
        }
        _ => Vec::new(),
    }
}
