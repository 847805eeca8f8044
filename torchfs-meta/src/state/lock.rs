//! Stores the [`FileLocks`] of each file, and an index of the clients that have locks.
//!
//! Waiting requests are a separate record. Watching clients are notified when it changes, so that a client learns that
//! it got a lock. A change of a lock that no client waits for notifies no client.

use super::key::Key;
use super::tx::{Tx, TxResult, broken};
use super::{inode, keys};
use crate::kv::KvRead;
use serde::Serialize;
use std::collections::BTreeSet;
use torchfs_protocol::meta::{FileLock, FileLocks, LockAction, LockMode, OpReply};
use torchfs_protocol::{ClientId, InodeId, Result};

/// Maximum number of files on which one expiry releases locks.
const EXPIRE_FILES_MAX: usize = 64;

/// See [`MetaOp::SetLock`](torchfs_protocol::meta::MetaOp::SetLock).
pub(super) fn set(tx: &mut Tx<'_>, ino: InodeId, action: LockAction, lock: FileLock) -> TxResult<OpReply> {
    let inode = inode::get(tx, ino)?;
    inode::require_file(ino, &inode)?;
    let before = read(tx, ino)?;
    let mut locks = before.clone();
    let conflict = locks.apply(action, lock)?;
    write(tx, ino, &before, &locks)?;
    Ok(OpReply::Lock { attr: inode.attr(ino), conflict })
}

/// The existing lock that conflicts with a requested one.
pub(super) fn conflict(tx: &Tx<'_>, ino: InodeId, lock: &FileLock) -> TxResult<Option<FileLock>> {
    inode::require_file(ino, &inode::get(tx, ino)?)?;
    let locks = read(tx, ino)?;
    locks.check_client(lock.owner.client)?;
    Ok(locks.conflict(lock))
}

pub(super) fn is_held_exclusively(tx: &Tx<'_>, ino: InodeId) -> TxResult<bool> {
    Ok(read(tx, ino)?.held.iter().any(|lock| lock.mode == LockMode::Exclusive))
}

/// Refuses the client of the current command if it has lost a lock on the file.
pub(super) fn check_client(tx: &Tx<'_>, ino: InodeId) -> TxResult<()> {
    if let (Some(client), Some((queue, lost))) = (tx.client, tx.get(&keys::lock_queue(ino))?) {
        FileLocks { held: Vec::new(), queue, lost }.check_client(client)?;
    }
    Ok(())
}

/// Releases the locks of a silent client on a batch of files.
pub(super) fn expire(tx: &mut Tx<'_>, client: ClientId) -> TxResult<()> {
    let prefix = keys::locks_of_client(client);
    for (key, _) in tx.scan(&prefix, &keys::end_of(&prefix), EXPIRE_FILES_MAX)? {
        let Some(ino) = keys::last_number(&key).map(InodeId) else {
            return broken(format!("lock key {key:02x?} is too short"));
        };
        let before = read(tx, ino)?;
        let mut locks = before.clone();
        locks.expire(client);
        write(tx, ino, &before, &locks)?;
    }
    Ok(())
}

/// Deletes the locks of an inode that is removed.
pub(super) fn clear(tx: &mut Tx<'_>, ino: InodeId) -> TxResult<()> {
    let before = read(tx, ino)?;
    write(tx, ino, &before, &FileLocks::default())
}

/// Clients that hold or wait for locks, with higher ids than `after`, at most `limit`.
pub(crate) fn lock_holders_after(view: &dyn KvRead, after: Option<ClientId>, limit: usize) -> Result<Vec<ClientId>> {
    let mut from = after.map_or_else(|| vec![keys::CLIENT_LOCKS], |after| keys::end_of(&keys::locks_of_client(after)));
    let end = [keys::CLIENT_LOCKS + 1];
    let mut clients = Vec::new();
    while clients.len() < limit
        && let Some((key, _)) = view.scan(&from, &end, 1)?.into_iter().next()
        && let Some(client) = key.get(1..9).and_then(keys::last_number).map(ClientId)
    {
        clients.push(client);
        from = keys::end_of(&keys::locks_of_client(client));
    }
    Ok(clients)
}

pub(super) fn read(tx: &Tx<'_>, ino: InodeId) -> TxResult<FileLocks> {
    let held = tx.get(&keys::locks(ino))?.unwrap_or_default();
    let (queue, lost) = tx.get(&keys::lock_queue(ino))?.unwrap_or_default();
    Ok(FileLocks { held, queue, lost })
}

fn write(tx: &mut Tx<'_>, ino: InodeId, before: &FileLocks, locks: &FileLocks) -> TxResult<()> {
    if before.held != locks.held {
        put_or_delete(tx, keys::locks(ino), (!locks.held.is_empty()).then_some(&locks.held))?;
    }
    if (&before.queue, &before.lost) != (&locks.queue, &locks.lost) {
        let is_empty = locks.queue.is_empty() && locks.lost.is_empty();
        put_or_delete(tx, keys::lock_queue(ino), (!is_empty).then_some(&(&locks.queue, &locks.lost)))?;
    }
    let (had, have) = (clients(before), clients(locks));
    for client in had.symmetric_difference(&have) {
        put_or_delete(tx, keys::client_lock(*client, ino), have.contains(client).then_some(&()))?;
    }
    Ok(())
}

fn put_or_delete<T: Serialize>(tx: &mut Tx<'_>, key: Key, record: Option<&T>) -> TxResult<()> {
    match record {
        Some(record) => tx.put(key, record)?,
        None => tx.delete(key),
    }
    Ok(())
}

/// The clients that hold or wait for locks.
pub(super) fn clients(locks: &FileLocks) -> BTreeSet<ClientId> {
    locks.held.iter().chain(&locks.queue).map(|lock| lock.owner.client).collect()
}
