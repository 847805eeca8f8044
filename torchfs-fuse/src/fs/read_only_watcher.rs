//! The watcher of read-only mounts: invalidates the kernel's caches before it confirms changes.
//!
//! Asking for the next changes confirms the previous ones, so the caches are invalidated in between. Metadata
//! acknowledges a change only after the confirmation, or after this mount has been silent for the length of a lease.
//! A mount that is cut off for so long makes the kernel ask for everything outside of snapshots.

use super::volume::page_prefetcher;
use super::watcher::drop_damaged_pages;
use crate::fs::kernel_cache::LiveState;
use crate::fs::volume::Volume;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use torchfs_core::InodeId;
use torchfs_protocol::meta::{ChangedObject, FileKind, WatchAnswer};
use torchfs_protocol::settings::LEASE;

/// Maximum number of invalidations that wait for the kernel. At this number, the watcher confirms no change until one
/// of them is done.
const PENDING_INVALIDATIONS_MAX: usize = 8;

/// Maximum number of waiting lists of files that may have lost their last name.
const UNLINKED_LISTS_MAX: usize = 64;

/// Runs until it is dropped.
pub async fn run(volume: &Arc<Volume>) {
    volume.note_first_token().await;
    let (unlinked, maybe_unlinked) = mpsc::channel(UNLINKED_LISTS_MAX);
    let prefetcher = page_prefetcher::run(volume);
    tokio::join!(
        watch(volume, &unlinked),
        keep_unlinked(volume, maybe_unlinked),
        close_idle(volume),
        expire_when_cut_off(volume),
        drop_damaged_pages(volume),
        prefetcher
    );
}

async fn watch(volume: &Arc<Volume>, unlinked: &mpsc::Sender<Vec<InodeId>>) {
    let mut subscription = volume.client.namespace().subscribe();
    subscription.keep_lease();
    let mut late: Vec<JoinHandle<()>> = Vec::new();
    loop {
        let changes = subscription.next().await;
        let renamed = with_names(volume, &changes);
        let volume = volume.clone();
        // A blocking thread, because the kernel waits for requests in progress.
        let mut work = spawn_blocking(move || invalidate_changed(&volume, changes));
        // After a lease, the leader no longer waits for this mount either.
        if timeout(LEASE, &mut work).await.is_err() {
            late.push(work);
            late.retain(|work| !work.is_finished());
        }
        if late.len() >= PENDING_INVALIDATIONS_MAX {
            let _ = late.swap_remove(0).await;
        }
        if !renamed.is_empty() && unlinked.try_send(renamed).is_err() {
            tracing::debug!("too many files lose their names: open ones may be deleted");
        }
    }
}

async fn expire_when_cut_off(volume: &Arc<Volume>) {
    loop {
        match volume.client.namespace().watched_until() {
            Some(until) if Instant::now() < until => sleep_until(until).await,
            Some(_) => {
                let volume = volume.clone();
                // It panics only if the mount has a bug.
                let _ = spawn_blocking(move || expire_live(&volume)).await;
                // Queries may get answers while watches get none.
                sleep(LEASE / 2).await;
            }
            None => sleep(LEASE / 2).await,
        }
    }
}

/// Directories come first, because each of them stops all paths through it. Links come last: the kernel would wait for a
/// request of a target.
fn expire_live(volume: &Volume) {
    for ino in volume.kernel.take_live(LiveState::Listing) {
        volume.listings.lock().changed(ino);
        volume.kernel.invalidate(ino, 0, 0);
    }
    for ino in volume.kernel.take_live(LiveState::Attributes) {
        volume.kernel.invalidate_attributes(ino);
    }
    for ino in volume.kernel.take_live(LiveState::Target) {
        volume.kernel.invalidate(ino, 0, 0);
    }
}

/// The inodes that the kernel may cache and that changed together with a name.
fn with_names(volume: &Volume, changes: &WatchAnswer) -> Vec<InodeId> {
    let changed = changes.changed.iter().flatten();
    let renamed = changed.filter(|changed| changed.what.iter().any(|change| matches!(change, ChangedObject::Name(..))));
    let inodes = renamed.flat_map(|changed| &changed.what).filter_map(|change| match change {
        ChangedObject::Inode(ino) => Some(*ino),
        ChangedObject::Name(..) => None,
    });
    inodes.filter(|ino| volume.kernel.has(*ino)).collect()
}

/// Invalidates changed inodes and names in the kernel. If the list of changes is incomplete, invalidates everything.
fn invalidate_changed(volume: &Volume, changes: WatchAnswer) {
    let kernel = &volume.kernel;
    let Some(changed) = changes.changed else { return invalidate_all(volume) };
    for change in changed.into_iter().flat_map(|changed| changed.what) {
        match change {
            ChangedObject::Inode(ino) if kernel.has(ino) => invalidate_inode(volume, ino),
            ChangedObject::Name(parent, name) if kernel.has(parent) => kernel.invalidate_name(parent, &name),
            ChangedObject::Inode(_) | ChangedObject::Name(..) => {}
        }
    }
}

pub(super) fn invalidate_all(volume: &Volume) {
    volume.kernel.expire_all_names();
    volume.kernel.inodes().into_iter().for_each(|ino| invalidate_inode(volume, ino));
}

/// Invalidates attributes, pages and listings. Leaves out pages that are being read: the kernel would wait for them,
/// and storage may not answer for long. Their reads are repeated.
fn invalidate_inode(volume: &Volume, ino: InodeId) {
    volume.listings.lock().changed(ino);
    let locked = volume.files.changed(ino);
    volume.kernel.end_stores(ino);
    volume.kernel.invalidate_attributes(ino);
    gaps(locked).into_iter().for_each(|(offset, len)| volume.kernel.invalidate(ino, offset, len));
}

/// Offsets and lengths of the gaps between these ranges. The last gap has length 0, which means that it has no end.
fn gaps(mut ranges: Vec<Range<u64>>) -> Vec<(i64, i64)> {
    ranges.sort_unstable_by_key(|range| range.start);
    let (mut gaps, mut at) = (Vec::new(), 0);
    for range in ranges {
        if at < range.start && !range.is_empty() {
            gaps.push((at as i64, (range.start - at) as i64));
        }
        at = if range.is_empty() { at } else { at.max(range.end) };
    }
    gaps.push((at as i64, 0));
    gaps
}

/// Keeps files open that have lost their last name, as long as the kernel knows them.
async fn keep_unlinked(volume: &Volume, mut lists: mpsc::Receiver<Vec<InodeId>>) {
    while let Some(inodes) = lists.recv().await {
        for ino in inodes {
            // The kernel has already forgotten most of them.
            if volume.kernel.has(ino)
                && let Ok(attr) = volume.client.namespace().attr(ino).await
                && (attr.kind, attr.nlink) == (FileKind::File, 0)
                && let Ok(file) = volume.client.vfs().open_inode(ino).await
            {
                volume.files.keep_unlinked(file);
                volume.kernel.note_unlinked(ino);
                if !volume.kernel.has(ino) {
                    volume.files.forget(ino);
                }
            }
        }
    }
}

async fn close_idle(volume: &Volume) {
    loop {
        sleep(Duration::from_secs(1)).await;
        volume.files.close_idle();
    }
}

#[cfg(test)]
mod tests {
    use super::gaps;

    #[test]
    fn gaps_cover_everything_outside_the_ranges() {
        assert_eq!(gaps(Vec::new()), [(0, 0)]);
        assert_eq!(gaps(vec![5..5, 0..4096]), [(4096, 0)]);
        assert_eq!(gaps(vec![20..30, 5..10, 8..12]), [(0, 5), (12, 8), (30, 0)]);
    }
}
