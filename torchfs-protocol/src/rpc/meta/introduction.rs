//! Keeps the introduction of a client current while it is connected.

use super::{MetaClient, MetaMessage, PROBE_DEADLINE};
use futures::future::BoxFuture;

impl MetaClient {
    /// Tells the metadata node that it uses how many files have written data that is not committed yet.
    pub async fn note_unfinished_writes(&self, files: u64) {
        self.note_unfinished_writes_boxed(files).await;
    }

    fn note_unfinished_writes_boxed(&self, files: u64) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let Some(introduction) = self.endpoint.introduction() else { return };
            if introduction.set_unfinished_writes(files) {
                // After a failure, the next connection begins with the number.
                drop(self.target().call(|| MetaMessage::New(introduction.into()), PROBE_DEADLINE).await);
            }
        })
    }
}
