//! Stores the next files of announced orders in the kernel's page cache before they are read, for any number of readers.
//!
//! The kernel does not report reads from the page cache. So some files, the *marks*, are not stored. The kernel requests them,
//! which shows the position of the readers, and whether they read whole files.

mod window;

use crate::fs::volume::Volume;
use futures::future::join_all;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use torchfs_core::policy::{DataFile, OrderName, OrderPosition};
use window::PrefetchWindow;

/// Number of threads that store files. One alone is slower than a reader that does not compute.
const THREADS: usize = 2;

/// Maximum number of orders with a window.
const ORDERS_MAX: usize = 64;

/// The windows of a read-only mount.
#[derive(Debug, Default)]
pub struct PagePrefetcher {
    /// The one that was read last is the last.
    windows: Mutex<VecDeque<(Option<OrderName>, PrefetchWindow)>>,
    due: Notify,
}

/// A file to store, with its place in the order.
type PlacedFile = (u64, DataFile);

impl PagePrefetcher {
    /// The kernel has requested so many bytes of an announced file so far.
    pub fn note_read(&self, position: &OrderPosition, file_bytes: u64, requested_bytes: u64) {
        let mut windows = self.windows.lock();
        let known = windows.iter().rposition(|(order, _)| *order == position.order).and_then(|at| windows.remove(at));
        let (order, mut window) = known.unwrap_or_else(|| (position.order.clone(), PrefetchWindow::default()));
        window.note_read(position, file_bytes, requested_bytes);
        if window.due_places().is_some() {
            self.due.notify_one();
        }
        if windows.len() == ORDERS_MAX {
            windows.pop_front();
        }
        windows.push_back((order, window));
    }

    fn with_window<T>(&self, order: &Option<OrderName>, change: impl FnOnce(&mut PrefetchWindow) -> T) -> Option<T> {
        self.windows.lock().iter_mut().rfind(|(other, _)| other == order).map(|(_, window)| change(window))
    }

    fn due_orders(&self) -> Vec<Option<OrderName>> {
        let windows = self.windows.lock();
        windows.iter().filter(|(_, window)| window.due_places().is_some()).map(|(order, _)| order.clone()).collect()
    }
}

/// Runs until it is dropped.
pub async fn run(volume: &Arc<Volume>) {
    loop {
        volume.pages.due.notified().await;
        for order in volume.pages.due_orders() {
            let files = Arc::new(volume.choose_files(&order));
            let taken = Arc::new(AtomicUsize::new(0));
            // Blocking threads, because the kernel waits for reads of the same pages. They panic only if the mount has a
            // bug.
            let store = |_| {
                let (volume, order, files, taken) = (volume.clone(), order.clone(), files.clone(), taken.clone());
                spawn_blocking(move || {
                    let next = || files.get(taken.fetch_add(1, Ordering::Relaxed)).copied();
                    std::iter::from_fn(next).for_each(|file| volume.store_announced(&order, file));
                })
            };
            join_all((0..THREADS.min(files.len())).map(store)).await;
        }
    }
}

impl Volume {
    /// Extends the window of an order. Returns the files to store.
    fn choose_files(&self, order: &Option<OrderName>) -> Vec<PlacedFile> {
        let Some(places) = self.pages.with_window(order, |window| window.due_places()).flatten() else {
            return Vec::new();
        };
        let files = self.client.vfs().unread_files(order.as_ref(), places.clone());
        let mut chosen = self.pages.with_window(order, |window| window.extend(places.start, files)).unwrap_or_default();
        self.kernel.retain_storable(&mut chosen, |(_, file)| *file);
        chosen
    }

    /// Takes the bytes from the memory of the order, or from the cache. If they have not arrived, the file becomes a mark.
    fn store_announced(&self, order: &Option<OrderName>, (place, file): PlacedFile) {
        // A store waits for a request of the same pages. The reader has then counted the file.
        if !self.kernel.store_pages(&self.client, file) {
            return;
        }
        // A fast reader may have had the pages, and moved the window past them. The order still expects the file then.
        let is_expected = || self.client.vfs().unread_files(order.as_ref(), place..place + 1) == [Some(file)];
        if self.pages.with_window(order, |window| window.note_stored(place)) == Some(true) || is_expected() {
            self.client.vfs().count_as_read(file);
            self.opens.add(1);
        }
    }
}
