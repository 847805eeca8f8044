//! Encodes and decodes a refused queue: the data file of its entry in the cache's `recover` directory.
//!
//! The file has the changes with their contents, and then the programs that made them. It is stored data, so every
//! format that was ever written must stay readable.

use super::change::QueuedChange;
use crate::client::UnsavedWrite;
use crate::client::recovery::record::RecoveryRecord;
use crate::client::recovery::store::RecoveryStore;
use crate::client::writing::staging::Staging;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{InodeId, Version};
use crate::messages::counted;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::meta::{Name, WRITE_BACK_INODE};

/// Another format gets another variant. The programs that have made the changes follow it, except in a queue of 0.4.
#[derive(Serialize, Deserialize)]
enum SavedQueue {
    First {
        /// The number in the cluster of the directory that the changes call the root.
        root: InodeId,
        changes: Vec<QueuedChange>,
    },
}

/// Returns the id of the record.
pub(super) async fn save(
    recovery: Arc<RecoveryStore>,
    staging: Arc<Staging>,
    root: InodeId,
    changes: Vec<QueuedChange>,
    programs: BTreeSet<u64>,
    why: &Error,
) -> Result<String> {
    let (why, (at, pid)) = (why.to_string(), crate::client::recovery::record::time_and_pid());
    blocking(move || {
        let name = Some((root, Name::new(counted_changes(changes.len()))?));
        let bytes = postcard::to_vec(&(SavedQueue::First { root, changes }, programs));
        let bytes = bytes.map_err(|error| Error::caused(ErrorKind::Io, "encode queued changes", error))?;
        let (cluster, ino, size, parts) = (recovery.cluster, WRITE_BACK_INODE, bytes.len() as u64, Vec::new());
        let record =
            RecoveryRecord { cluster, ino, name, version: Version::NEW, visible: size, size, at, pid, why, parts };
        recovery.save_bytes(&staging, record, &bytes)
    })
    .await
}

/// Returns the root, the changes and their programs.
pub(super) async fn load(unsaved: &UnsavedWrite) -> Result<(InodeId, Vec<QueuedChange>, BTreeSet<u64>)> {
    let unsaved = unsaved.clone();
    blocking(move || {
        let (bytes, damaged) =
            (unsaved.read_all()?, |error| Error::caused(ErrorKind::Corrupt, "decode queued changes", error));
        let (SavedQueue::First { root, changes }, rest) = postcard::take_from_bytes(&bytes).map_err(damaged)?;
        Ok((
            root,
            changes,
            if rest.is_empty() { BTreeSet::new() } else { postcard::from_bytes(rest).map_err(damaged)? },
        ))
    })
    .await
}

pub(super) fn counted_changes(count: usize) -> String {
    counted(count as u64, "queued change", "queued changes")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::Profile;
    use torchfs_corpus::Corpus;
    use torchfs_protocol::meta::{
        Attr, AttrChange, ContentChange, FileKind, IfExists, MetaOp, NewInode, NewKind, SetTime, Timestamp,
    };

    #[test]
    fn no_bytes_of_a_saved_queue_crash_a_process() {
        let (time, name) = (Timestamp::default(), Name::new("file").expect("a name"));
        let attr = Attr {
            ino: InodeId(7),
            kind: FileKind::File,
            mode: 0o644,
            nlink: 1,
            uid: 1,
            gid: 2,
            size: 7,
            allocated: 7,
            atime: time,
            mtime: time,
            ctime: time,
            version: Version::NEW,
            rdev: 0,
            xattr_bytes: 0,
            profile: Some(Profile::DEFAULT),
        };
        let inode = NewInode { kind: NewKind::File, mode: 0o644, uid: 1, gid: 2, mtime: None };
        let parent = InodeId::ROOT;
        let at = Some(SetTime::At(time));
        let all = AttrChange { mode: Some(attr.mode), uid: Some(attr.uid), gid: Some(attr.gid), atime: at, mtime: at };
        let ops = [
            MetaOp::Create { parent, name: name.clone(), inode, if_exists: IfExists::Fail, content: None },
            MetaOp::Commit { ino: attr.ino, change: ContentChange::nothing() },
            MetaOp::SetAttr { ino: attr.ino, change: all },
            MetaOp::Unlink { parent, name: name.clone() },
        ];
        let changes = ops.map(|op| {
            let (attr, content, name) = (attr.clone(), "content".into(), Some((parent, name.clone())));
            QueuedChange { op, time, attr, is_shown: true, content, replaced: None, name }
        });
        let bytes = postcard::to_vec(&SavedQueue::First { root: parent, changes: changes.into() }).expect("encodes");
        assert!(postcard::from_bytes::<SavedQueue>(&bytes).is_ok());
        Corpus::of("saved_queue", [bytes]).fuzz(|bytes| drop(postcard::from_bytes::<SavedQueue>(bytes)));
    }
}
