//! Keeps the introduction of a client current while it is connected.

use super::{MetaClient, MetaMessage, PROBE_DEADLINE};
use crate::error::{Error, ErrorKind};
use crate::rpc::peers::Introducing;
use futures::future::BoxFuture;

impl MetaClient {
    /// Tells the metadata node that it uses how many files have written data that is not committed yet.
    pub async fn note_unfinished_writes(&self, files: u64) {
        self.note_unfinished_writes_boxed(files).await;
    }

    fn note_unfinished_writes_boxed(&self, files: u64) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let Some(introduction) = self.endpoint.introduction() else { return };
            let node = self.target();
            if introduction.set_unfinished_writes(files) && matches!(node.knows_peers().await, Ok(true)) {
                // After a failure, the next connection begins with the number.
                let unlisted = || Error::new(ErrorKind::Unsupported, "the metadata node lists no clients");
                let introduce = |greeted| MetaMessage::introduction(introduction, greeted).ok_or_else(unlisted);
                drop(node.call_as_greeted(introduce, PROBE_DEADLINE).await);
            }
        })
    }
}
