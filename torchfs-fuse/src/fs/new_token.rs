//! A new token is a new view: the kernel keeps no name, attribute or page that only the earlier token could get.
//!
//! The client forgets its own answers, and checks open files before their next read.

use super::read_only_watcher::invalidate_all;
use super::volume::Volume;
use futures::{StreamExt, stream};
use std::sync::Arc;
use tokio::task::spawn_blocking;
use torchfs_protocol::meta::ChangedObject;

/// Open files that are checked at a time.
const CHECKS_MAX: usize = 32;

impl Volume {
    /// Call this when the client has connected. The kernel has no other view to forget.
    pub async fn note_first_token(&self) {
        *self.followed_token.lock().await = self.client.namespace().token();
    }

    /// Invalidates the kernel's caches if the token has changed since the last call.
    pub async fn follow_token(self: &Arc<Self>) {
        let mut followed = self.followed_token.lock().await;
        let token = self.client.namespace().token();
        if *followed == token {
            return;
        }
        let volume = self.clone();
        // A blocking thread, because the kernel waits for requests in progress. It panics only if the mount has a bug.
        let _ = spawn_blocking(move || match volume.control_dir {
            Some(_) => invalidate_all(&volume),
            None => expire_names_and_attributes(&volume),
        })
        .await;
        // Pages of other files are used only after an open, which asks metadata.
        stream::iter(self.kernel.open_inodes()).for_each_concurrent(CHECKS_MAX, |ino| self.refresh(ino)).await;
        for ino in self.kernel.open_inodes() {
            self.kernel.pages_dropped(ino).await;
        }
        *followed = token;
    }
}

fn expire_names_and_attributes(volume: &Volume) {
    let kernel = &volume.kernel;
    kernel.expire_all_names();
    let cached = kernel.inodes().into_iter().filter(|ino| kernel.is_cached(&ChangedObject::Inode(*ino)));
    cached.for_each(|ino| kernel.invalidate_attributes(ino));
}
