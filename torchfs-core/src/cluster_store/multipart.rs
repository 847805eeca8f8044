//! [`OrderedParts`]: a multipart upload as one [`Upload`]. Parts count in the order of the calls, whichever is awaited first.

use super::StoreResult;
use super::convert::{AtLocation, path_of, put_result};
use crate::client::{Client, PublishOptions, Upload};
use crate::error::{Error, ErrorKind, Result};
use crate::keys::headers::ObjectHeaders;
use crate::keys::writes::publish;
use async_trait::async_trait;
use bytes::Bytes;
use object_store::path::Path;
use object_store::{MultipartUpload, PutPayload, PutResult, UploadPart};
use std::sync::Arc;
use tokio::sync::Mutex;

#[derive(Debug)]
pub(super) struct OrderedParts {
    client: Client,
    headers: ObjectHeaders,
    queue: Arc<PartQueue>,
}

#[derive(Debug)]
struct PartQueue {
    location: Path,
    /// Each belongs to a part whose future has not ended, so the caller bounds them.
    unwritten: parking_lot::Mutex<Vec<Bytes>>,
    upload: Mutex<Option<Upload>>,
}

fn ended() -> Error {
    Error::new(ErrorKind::InvalidInput, "the upload is completed or aborted")
}

impl OrderedParts {
    pub fn new(client: Client, location: Path, headers: ObjectHeaders, upload: Upload) -> Self {
        let queue = Arc::new(PartQueue { location, unwritten: Default::default(), upload: Some(upload).into() });
        OrderedParts { client, headers, queue }
    }
}

impl PartQueue {
    /// After a failed or cancelled write, the upload refuses its commit.
    async fn write(&self, upload: &mut Upload) -> Result<()> {
        let pieces = std::mem::take(&mut *self.unwritten.lock());
        for piece in pieces {
            upload.write(piece).await?;
        }
        Ok(())
    }
}

#[async_trait]
impl MultipartUpload for OrderedParts {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        let queue = self.queue.clone();
        queue.unwritten.lock().extend(data);
        Box::pin(async move {
            let mut upload = queue.upload.lock().await;
            queue.write(upload.as_mut().ok_or_else(ended).at(&queue.location)?).await.at(&queue.location)
        })
    }

    async fn complete(&mut self) -> StoreResult<PutResult> {
        let (path, mut open) = (path_of(&self.queue.location)?, self.queue.upload.lock().await);
        let complete = async {
            let upload = open.as_mut().ok_or_else(ended)?;
            self.queue.write(upload).await?;
            let attributes = self.headers.attributes(&path, upload.size())?;
            publish(&self.client, upload, &path, PublishOptions { attributes, ..PublishOptions::default() }).await
        };
        let attr = complete.await.at(&self.queue.location)?;
        *open = None;
        Ok(put_result(&attr))
    }

    async fn abort(&mut self) -> StoreResult<()> {
        self.queue.unwritten.lock().clear();
        if let Some(upload) = self.queue.upload.lock().await.take() {
            upload.abort();
        }
        Ok(())
    }
}
