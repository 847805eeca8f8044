//! Creates files and links in batches. An existing entry is replaced by a rename, and never written to: it may have
//! further names outside of the target.

use futures::{StreamExt, TryStreamExt, stream};
use torchfs_core::meta::{ContentChange, IfExists, MetaOp, Name, NewInode, RenameMode};
use torchfs_core::namespace::Namespace;
use torchfs_core::settings::BATCH_OPS_MAX;
use torchfs_core::{Error, ErrorKind, InodeId, Result};

/// Batches in flight.
const BATCHES_AT_ONCE: usize = 4;

/// A name to create.
#[derive(Debug)]
pub struct EntryCreation {
    pub parent: InodeId,
    pub name: Name,
    pub inode: EntryInode,
    pub occupant: NameOccupant,
}

/// What a new name leads to.
#[derive(Clone, Debug)]
pub enum EntryInode {
    New(NewInode, Option<ContentChange>),
    Linked(InodeId),
}

/// What has a name before its creation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameOccupant {
    Nothing,
    FileOrLink,
    EmptyDirectory,
}

/// Creates different names. Returns for each what it has replaced.
///
/// # Errors
/// If a whole batch fails.
pub async fn create_all(namespace: &Namespace, mut entries: Vec<EntryCreation>) -> Result<Vec<Result<NameOccupant>>> {
    let mut results = send_all(namespace, &entries.iter().collect::<Vec<_>>()).await?;
    // Another client has taken these names meanwhile.
    let is_taken = |at: &usize| results[*at].as_ref().is_err_and(|error| error.kind() == ErrorKind::Exists);
    let taken: Vec<usize> = (0..entries.len()).filter(is_taken).collect();
    taken.iter().for_each(|&at| entries[at].occupant = NameOccupant::FileOrLink);
    let again = send_all(namespace, &taken.iter().map(|&at| &entries[at]).collect::<Vec<_>>()).await?;
    taken.into_iter().zip(again).for_each(|(at, result)| results[at] = result);
    Ok(results)
}

async fn send_all(namespace: &Namespace, entries: &[&EntryCreation]) -> Result<Vec<Result<NameOccupant>>> {
    let ops_each = if entries.iter().all(|entry| entry.occupant == NameOccupant::Nothing) { 1 } else { 2 };
    let batches: Vec<_> = entries.chunks(BATCH_OPS_MAX / ops_each).map(|batch| send(namespace, batch)).collect();
    stream::iter(batches).buffered(BATCHES_AT_ONCE).try_concat().await
}

/// Both operations of a replacement are in one batch, so an interruption leaves no temporary name.
async fn send(namespace: &Namespace, entries: &[&EntryCreation]) -> Result<Vec<Result<NameOccupant>>> {
    let (mut ops, random) = (Vec::new(), rand::random::<u64>());
    let temporary = |at: usize| Name::new(format!(".torchfs-{:016x}", random.wrapping_add(at as u64)));
    for (at, entry) in entries.iter().enumerate() {
        let (parent, name) = (entry.parent, entry.name.clone());
        let create = |name| match entry.inode.clone() {
            EntryInode::New(inode, content) => {
                MetaOp::Create { parent, name, inode, if_exists: IfExists::Fail, content }
            }
            EntryInode::Linked(ino) => MetaOp::Link { ino, parent, name },
        };
        match entry.occupant {
            NameOccupant::Nothing => ops.push(create(name)),
            NameOccupant::EmptyDirectory => ops.extend([MetaOp::Rmdir { parent, name: name.clone() }, create(name)]),
            NameOccupant::FileOrLink => {
                let (new_name, name, mode) = (name, temporary(at)?, RenameMode::Replace);
                ops.extend([create(name.clone()), MetaOp::Rename { parent, name, new_parent: parent, new_name, mode }]);
            }
        }
    }
    let mut replies = namespace.batch(ops).await?.into_iter();
    let missing = || Error::new(ErrorKind::Protocol, "metadata sent fewer replies than operations");
    let mut results = Vec::with_capacity(entries.len());
    for (at, entry) in entries.iter().enumerate() {
        let first = replies.next().ok_or_else(missing)?.map(drop);
        let has_second = entry.occupant != NameOccupant::Nothing;
        let second = if has_second { replies.next().ok_or_else(missing)?.map(drop) } else { Ok(()) };
        if entry.occupant == NameOccupant::FileOrLink && first.is_ok() && second.is_err() {
            namespace.unlink(entry.parent, temporary(at)?).await?;
        }
        results.push(first.and(second).map(|()| entry.occupant));
    }
    Ok(results)
}
