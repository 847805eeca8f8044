//! A client for tests and examples.

use super::Client;
use crate::error::Result;
use std::sync::Arc;
use torchfs_protocol::meta::memory::MemoryMeta;
use torchfs_protocol::shard::memory::MemoryStores;

impl Client {
    /// A client of a new, empty cluster inside this process, for tests and examples. It has six storage nodes and lasts
    /// as long as the client. [`ClientBuilder::build_with`](super::ClientBuilder::build_with) offers more control.
    pub async fn in_memory() -> Result<Client> {
        let (meta, stores) = (MemoryMeta::with_nodes(6), MemoryStores::with_nodes(6));
        Client::builder().build_with(Arc::new(meta), Arc::new(stores)).await
    }
}
