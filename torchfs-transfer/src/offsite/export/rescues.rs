//! [`RescueCopies`]: copies each content of the old manifest once. Google and R2 take one write a second for a key.

use crate::scratch::ScratchTable;
use futures::FutureExt;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::OnceCell;
use torchfs_core::Result;
use torchfs_objects::{ObjectInfo, ObjectTarget};

/// The copies of one export, by their keys.
#[derive(Default)]
pub struct RescueCopies {
    running: Mutex<HashMap<String, Arc<OnceCell<Result<()>>>>>,
    complete: ScratchTable<str, ()>,
}

impl RescueCopies {
    /// Returns when `key` has a copy of this object, or of another one with its content.
    pub async fn copy(&self, target: &ObjectTarget, object: &ObjectInfo, key: &str) -> Result<()> {
        let copy = async {
            if self.complete.contains(key)? {
                return Ok(());
            }
            target.copy(object, key).await?;
            self.complete.insert(key, &())
        };
        let shared = self.running.lock().entry(key.to_owned()).or_default().clone();
        let copied = shared.get_or_init(|| copy.boxed()).await.clone();
        self.running.lock().remove(key);
        copied
    }
}
