//! The watcher: invalidates the kernel's caches as soon as another client changes a file, before they expire.
//!
//! To invalidate a name, the kernel locks the directory, and waits for requests in it. So a separate thread does that,
//! and only for names that the kernel may still cache: a thread that waits in the kernel keeps a killed process from
//! ending.

use crate::fs::volume::Volume;
use futures::StreamExt;
use std::sync::Arc;
use tokio::sync::{Notify, mpsc};
use torchfs_core::InodeId;
use torchfs_protocol::meta::{ChangedObject, Name, WatchAnswer};

/// Maximum number of change lists that wait for the kernel. Further changes become visible when the caches expire.
const PENDING_LISTS_MAX: usize = 64;

/// Runs until it is dropped.
pub async fn run(volume: &Arc<Volume>) {
    volume.note_first_token().await;
    let is_all_changed = Notify::new();
    let (inodes, changed_inodes) = mpsc::channel(PENDING_LISTS_MAX);
    let (names, changed_names) = mpsc::channel(PENDING_LISTS_MAX);
    tokio::join!(
        watch(volume, &inodes, &names, &is_all_changed),
        follow_tokens(volume, &is_all_changed),
        invalidate_inodes(volume, changed_inodes),
        invalidate_names(volume, changed_names),
        volume.client.vfs().on_refusals(|refused| forget_refused(volume, refused)),
        volume.client.allow_write_back(),
        drop_damaged_pages(volume),
    );
}

/// Drops the pages of files that have failed their checksum. Their version may stay, so no change does that.
pub(super) async fn drop_damaged_pages(volume: &Volume) {
    let mut damaged = volume.client.vfs().damaged_files();
    while let Some(ino) = damaged.next().await {
        let kernel = volume.kernel.clone();
        // A blocking thread, because the kernel waits for reads in progress.
        if tokio::task::spawn_blocking(move || kernel.invalidate(ino, 0, 0)).await.is_err() {
            return;
        }
    }
}

/// Makes the kernel forget changes that the write-back queue has given up. Older kernels keep names until they expire.
fn forget_refused(volume: &Volume, inodes: &[InodeId]) {
    for &ino in inodes.iter().filter(|ino| volume.kernel.has(**ino)) {
        volume.kernel.mark_unknown(ino);
        volume.kernel.invalidate_attributes(ino);
    }
    volume.kernel.expire_all_names();
}

/// The client reports a new token as a change of everything.
async fn follow_tokens(volume: &Arc<Volume>, is_all_changed: &Notify) {
    loop {
        is_all_changed.notified().await;
        volume.follow_token().await;
    }
}

async fn watch(
    volume: &Volume,
    inodes: &mpsc::Sender<Vec<InodeId>>,
    names: &mpsc::Sender<Vec<(InodeId, Name)>>,
    is_all_changed: &Notify,
) {
    let mut changes = volume.client.namespace().subscribe();
    loop {
        let changes = changes.next().await;
        if changes.changed.is_none() {
            is_all_changed.notify_one();
        }
        let (changed_inodes, changed_names) = cached(volume, changes);
        if !changed_inodes.is_empty() {
            let _ = inodes.try_send(changed_inodes);
        }
        if !changed_names.is_empty() {
            let _ = names.try_send(changed_names);
        }
    }
}

/// The inodes and names that other clients changed and the kernel may cache. If the list of changes is incomplete,
/// returns all open files.
fn cached(volume: &Volume, changes: WatchAnswer) -> (Vec<InodeId>, Vec<(InodeId, Name)>) {
    let own = volume.client.namespace().client_id();
    let Some(changed) = changes.changed else { return (volume.kernel.open_inodes(), Vec::new()) };
    let (mut inodes, mut names) = (Vec::new(), Vec::new());
    let others = changed.into_iter().filter(|changed| changed.by.client != own);
    for change in others.flat_map(|changed| changed.what).filter(|change| volume.kernel.is_cached(change)) {
        match change {
            ChangedObject::Inode(ino) => inodes.push(ino),
            ChangedObject::Name(parent, name) => names.push((parent, name)),
        }
    }
    (inodes, names)
}

async fn invalidate_inodes(volume: &Volume, mut changed: mpsc::Receiver<Vec<InodeId>>) {
    while let Some(inodes) = changed.recv().await {
        for ino in inodes {
            if volume.kernel.open_attr(ino).is_some() {
                volume.refresh(ino).await;
                volume.client.namespace().locks().check(ino).await;
            } else {
                // Pages stay cached: the next open compares their version.
                volume.kernel.invalidate_attributes(ino);
            }
        }
    }
}

async fn invalidate_names(volume: &Volume, mut changed: mpsc::Receiver<Vec<(InodeId, Name)>>) {
    while let Some(names) = changed.recv().await {
        let kernel = volume.kernel.clone();
        let work = move || names.iter().for_each(|(parent, name)| kernel.expire_name(*parent, name));
        // One list at a time, so that at most one thread waits in the kernel.
        if tokio::task::spawn_blocking(work).await.is_err() {
            return;
        }
    }
}
