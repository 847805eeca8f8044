//! Gives new files and links their names, also names that are taken. Readers see the old entry or the new one.

use crate::error::{Error, ErrorKind, Result};
use crate::ids::InodeId;
use crate::namespace::{Namespace, staging_name};
use futures::future::{BoxFuture, join_all};
use futures::{StreamExt, stream};
use std::sync::atomic::{AtomicBool, Ordering};
use torchfs_protocol::meta::publish::{ExpectedEntry, FilePublication, PublishOp};
use torchfs_protocol::meta::{Attr, DeferredOp, FileKind, IfExists, MetaOp, Name, NewKind, RenameMode};
use torchfs_protocol::settings::BATCH_OPS_MAX;

/// Batches in flight.
const BATCHES_AT_A_TIME: usize = 4;

/// A name to create.
#[derive(Clone, Debug)]
pub struct EntryCreation {
    /// A `Create`, `CreateLazy` or `Link`, or the publication of a file.
    pub op: MetaOp,
    /// What has to leave the name.
    pub occupant: NameOccupant,
}

/// What has a name before its creation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameOccupant {
    /// The operation is sent as it is.
    Nothing,
    /// The new entry gets a temporary name and is renamed. So further names of the old one keep their content.
    FileOrLink,
    /// It is removed first.
    EmptyDirectory,
}

/// Whether a copy takes over mode and owner of the file that it replaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExistingPermissions {
    /// The copy takes them over, like cp(1).
    Keep,
    /// The copy gets those of its source.
    Ignore,
}

/// Creates different names in batches. Each succeeds or fails by itself.
pub async fn create_entries(namespace: &Namespace, entries: &[EntryCreation]) -> Result<Vec<Result<Attr>>> {
    let ops_each = if entries.iter().all(|entry| entry.occupant == NameOccupant::Nothing) { 1 } else { 2 };
    let batches: Vec<_> =
        entries.chunks(BATCH_OPS_MAX / ops_each).map(|batch| create_batch(namespace, batch)).collect();

    // After a failure, the batches in flight are awaited. Otherwise their outcome is unknown, and their stripes stay.
    let has_failed = AtomicBool::new(false);
    let batches = batches.into_iter().take_while(|_| !has_failed.load(Ordering::Relaxed));
    let mut replies = stream::iter(batches).buffered(BATCHES_AT_A_TIME).boxed();
    let (mut results, mut failure) = (Vec::new(), None);
    while let Some(reply) = replies.next().await {
        match reply {
            Ok(some) => results.extend(some),
            Err(error) => {
                has_failed.store(true, Ordering::Relaxed);
                failure.get_or_insert(error);
            }
        }
    }
    failure.map_or(Ok(results), Err)
}

/// Repeats operations that have found their names taken, and replaces what has them. A file that keeps the permissions
/// of a file also keeps its hard links, like with cp(1). The caller bounds the operations, which may need a lookup each.
pub async fn replace_entries(
    namespace: &Namespace,
    ops: Vec<MetaOp>,
    permissions: ExistingPermissions,
) -> Result<Vec<Result<Attr>>> {
    let (mut entries, mut settled) = (Vec::new(), Vec::new());
    for replacement in join_all(ops.into_iter().map(|op| replacement(namespace, op, permissions))).await {
        settled.push(replacement.map(|entry| entries.push(entry)).err());
    }
    let mut created = create_entries(namespace, &entries).await?.into_iter();
    Ok(settled.into_iter().filter_map(|settled| settled.or_else(|| created.next())).collect())
}

/// How an operation replaces the entry with its name, or its result if nothing has to be sent.
async fn replacement(
    namespace: &Namespace,
    mut op: MetaOp,
    permissions: ExistingPermissions,
) -> Result<EntryCreation, Result<Attr>> {
    if let (Some(PublishOp::File(file)), ExistingPermissions::Keep) = (op.publishing(), permissions)
        && let Ok(there) = namespace.lookup(file.parent, file.name.clone()).await
        && there.kind == FileKind::File
    {
        let (inode, expected) = (file.inode.clone().with_permissions_of(&there), ExpectedEntry::Anything);
        let op = PublishOp::File(Box::new(FilePublication { inode, expected, ..*file.clone() })).into();
        return Ok(EntryCreation { op, occupant: NameOccupant::Nothing });
    }
    match &mut op {
        MetaOp::Create { parent, name, inode, if_exists, .. }
            if inode.kind == NewKind::File && permissions == ExistingPermissions::Keep =>
        {
            if let Ok(there) = namespace.lookup(*parent, name.clone()).await
                && there.kind == FileKind::File
            {
                (*inode, *if_exists) = (inode.clone().with_permissions_of(&there), IfExists::Replace);
                return Ok(EntryCreation { op, occupant: NameOccupant::Nothing });
            }
        }
        // A rename between two names of one inode changes nothing, so the temporary name would stay.
        MetaOp::Link { ino, parent, name } => match namespace.lookup(*parent, name.clone()).await {
            Ok(there) if there.ino != *ino => {}
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            settled => return Err(settled),
        },
        _ => {}
    }
    Ok(EntryCreation { op, occupant: NameOccupant::FileOrLink })
}

/// Metadata limits the steps towards the root that one request may take, and each rename takes them anew. Entries that a
/// batch in a deep directory has left over are sent alone.
async fn create_batch(namespace: &Namespace, entries: &[EntryCreation]) -> Result<Vec<Result<Attr>>> {
    let mut results = send(namespace, entries).await?;
    for (entry, result) in entries.iter().zip(&mut results).skip(1) {
        if result.as_ref().is_err_and(|error| error.kind() == ErrorKind::TooLarge) {
            *result = send(namespace, std::slice::from_ref(entry)).await?.remove(0);
        }
    }
    Ok(results)
}

/// Both operations of a replacement are in one batch, so an interruption leaves no temporary name.
fn send<'a>(namespace: &'a Namespace, entries: &'a [EntryCreation]) -> BoxFuture<'a, Result<Vec<Result<Attr>>>> {
    Box::pin(async move {
        let (mut ops, mut cleanups) = (Vec::new(), Vec::new());
        for EntryCreation { op, occupant } in entries {
            let mut cleanup = None;
            match occupant {
                NameOccupant::Nothing => ops.push(op.clone()),
                NameOccupant::EmptyDirectory => {
                    let (parent, name, op) = with_name(op, None);
                    ops.extend([MetaOp::Rmdir { parent, name }, op]);
                }
                NameOccupant::FileOrLink => {
                    let (name, mode) = (staging_name(b"entry")?, RenameMode::Replace);
                    let (parent, new_name, op) = with_name(op, Some(&name));
                    cleanup = Some(MetaOp::Unlink { parent, name: name.clone() });
                    ops.extend([op, MetaOp::Rename { parent, name, new_parent: parent, new_name, mode }]);
                }
            }
            cleanups.push(cleanup);
        }
        let mut replies = namespace.publish_batch(ops).await?.into_iter();
        let unexpected = || Error::new(ErrorKind::Protocol, "metadata did not respond with the new entries");
        let (mut results, mut unlinks) = (Vec::with_capacity(entries.len()), Vec::new());
        for (entry, cleanup) in entries.iter().zip(cleanups) {
            let mut reply = replies.next().ok_or_else(unexpected)?;
            if entry.occupant != NameOccupant::Nothing {
                let second = replies.next().ok_or_else(unexpected)?;
                unlinks.extend(cleanup.filter(|_| reply.is_ok() && second.is_err()));
                // A directory that is gone already is no obstacle.
                reply = if second.is_ok() { second } else { reply.and(second) };
            }
            results.push(reply.and_then(|reply| reply.attr().cloned().ok_or_else(unexpected)));
        }
        if !unlinks.is_empty() {
            // If one fails too, only the error of its rename is reported.
            namespace.batch(unlinks).await?;
        }
        Ok(results)
    })
}

/// The directory and the name that an operation creates, and that operation. It gets the other name, if there is one, and
/// replaces nothing.
fn with_name(op: &MetaOp, other: Option<&Name>) -> (InodeId, Name, MetaOp) {
    let (if_exists, chosen) = (IfExists::Fail, |name: &Name| other.unwrap_or(name).clone());
    if let Some(PublishOp::File(file)) = op.publishing() {
        let renamed = FilePublication { name: chosen(&file.name), expected: ExpectedEntry::Nothing, ..*file.clone() };
        return (file.parent, file.name.clone(), PublishOp::File(Box::new(renamed)).into());
    }
    match (op.clone(), op.deferred().cloned()) {
        (MetaOp::Create { parent, name, inode, content, .. }, _) => {
            (parent, name.clone(), MetaOp::Create { parent, name: chosen(&name), inode, if_exists, content })
        }
        (MetaOp::Link { ino, parent, name }, _) => {
            (parent, name.clone(), MetaOp::Link { ino, parent, name: chosen(&name) })
        }
        (_, Some(DeferredOp::CreateLazy { parent, name, inode, object, xattr, .. })) => {
            let op = DeferredOp::CreateLazy { parent, name: chosen(&name), inode, if_exists, object, xattr };
            (parent, name, op.into())
        }
        _ => unreachable!("this operation creates no name: {op:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Client;

    #[tokio::test]
    async fn replacements_succeed_or_fail_by_themselves_and_leave_no_temporary_name() {
        let client = Client::in_memory().await.expect("builds");
        let ino = client.write_file("/same", "kept").await.expect("writes").ino;
        client.write_file("/file", "old").await.expect("writes");
        client.mkdir("/directory").await.expect("creates");
        let link = |name| MetaOp::Link { ino, parent: InodeId::ROOT, name: Name::new(name).expect("valid") };
        let ops = ["directory", "same", "file", "vanished"].map(link).to_vec();
        let results = replace_entries(client.namespace(), ops, ExistingPermissions::Ignore).await.expect("sends");
        let results = results.into_iter().map(|result| result.map(|attr| attr.ino).map_err(|error| error.kind()));
        assert_eq!(results.collect::<Vec<_>>(), [Err(ErrorKind::IsDirectory), Ok(ino), Ok(ino), Ok(ino)]);
        let names = client.list("/").await.expect("lists").into_iter().map(|entry| entry.name.to_string());
        assert_eq!(names.collect::<Vec<_>>(), ["directory", "file", "same", "vanished"]);
    }
}
