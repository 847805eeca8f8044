//! [`MemoryGroup`]: a cache group inside one process. Its links see each change at once.

use super::{CacheNode, CacheNodeId, CacheNodeService, GroupAnswer, GroupLink, GroupRequest};
use crate::error::{Error, ErrorKind, Result};
use async_trait::async_trait;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use tokio::time::Instant;

/// A group without a network.
#[derive(Debug, Default)]
pub struct MemoryGroup(Mutex<MemoryGroupNodes>);

#[derive(Debug, Default)]
struct MemoryGroupNodes {
    joins: u64,
    listed: Arc<[CacheNode]>,
    /// Their links own them.
    services: BTreeMap<CacheNodeId, Weak<dyn CacheNodeService>>,
}

#[derive(Debug)]
struct MemoryLink {
    group: Arc<MemoryGroup>,
    served: OnceLock<(CacheNodeId, Arc<dyn CacheNodeService>)>,
    received_bytes: Arc<AtomicU64>,
}

#[derive(Debug)]
struct MemoryNodeClient {
    group: Arc<MemoryGroup>,
    id: CacheNodeId,
    received_bytes: Arc<AtomicU64>,
}

impl MemoryGroup {
    /// Creates a group without nodes.
    pub fn new() -> Arc<Self> {
        Arc::default()
    }

    /// Returns the link of another client.
    pub fn link(self: &Arc<Self>) -> Arc<dyn GroupLink> {
        Arc::new(MemoryLink { group: self.clone(), served: OnceLock::new(), received_bytes: Arc::default() })
    }
}

#[async_trait]
impl GroupLink for MemoryLink {
    fn nodes(&self) -> Arc<[CacheNode]> {
        self.group.0.lock().listed.clone()
    }

    fn node(&self, node: &CacheNode) -> Arc<dyn CacheNodeService> {
        let (group, received_bytes) = (self.group.clone(), self.received_bytes.clone());
        Arc::new(MemoryNodeClient { group, id: node.id, received_bytes })
    }

    fn last_progress(&self, _node: CacheNodeId) -> Option<Instant> {
        None
    }

    fn received_bytes(&self) -> u64 {
        self.received_bytes.load(Ordering::Relaxed)
    }

    async fn serve(
        &self,
        id: CacheNodeId,
        size_bytes: u64,
        _listen: Option<String>,
        service: Arc<dyn CacheNodeService>,
    ) -> Result<()> {
        let mut nodes = self.group.0.lock();
        if nodes.services.contains_key(&id) {
            return Err(Error::new(ErrorKind::Exists, format!("cache node {id} runs already")));
        }
        let weak = Arc::downgrade(&service);
        if self.served.set((id, service)).is_err() {
            return Err(Error::new(ErrorKind::InvalidInput, "this client is a cache node already"));
        }
        nodes.services.insert(id, weak);
        nodes.joins += 1;
        let node = CacheNode { id, addr: format!("memory-{id}:1"), size_bytes, joined: nodes.joins };
        let listed = nodes.listed.iter().cloned().chain([node]).collect();
        nodes.listed = listed;
        Ok(())
    }
}

impl Drop for MemoryLink {
    fn drop(&mut self) {
        let Some((id, _)) = self.served.get() else { return };
        let mut nodes = self.group.0.lock();
        nodes.services.remove(id);
        let listed = nodes.listed.iter().filter(|node| node.id != *id).cloned().collect();
        nodes.listed = listed;
    }
}

#[async_trait]
impl CacheNodeService for MemoryNodeClient {
    async fn read(&self, request: GroupRequest) -> Result<Vec<GroupAnswer>> {
        request.check()?;
        let service = self.group.0.lock().services.get(&self.id).and_then(Weak::upgrade);
        let has_left = || Error::new(ErrorKind::Unavailable, format!("cache node {} has left", self.id));
        let service = service.ok_or_else(has_left)?;
        let answers = service.read(request).await?;
        for answer in &answers {
            if let GroupAnswer::Blocks(blocks) = answer {
                self.received_bytes.fetch_add(blocks.data.len() as u64, Ordering::Relaxed);
            }
        }
        Ok(answers)
    }
}
