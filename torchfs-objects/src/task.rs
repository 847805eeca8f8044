//! Tasks for requests that proceed while their reader is busy. Each ends with its handle.

use tokio_util::task::AbortOnDropHandle;
use torchfs_protocol::{Error, ErrorKind, Result};

pub(crate) fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> AbortOnDropHandle<T> {
    AbortOnDropHandle::new(tokio::spawn(future))
}

pub(crate) async fn join<T>(task: AbortOnDropHandle<Result<T>>) -> Result<T> {
    task.await.map_err(|error| Error::caused(ErrorKind::Cancelled, "a request was stopped", error))?
}
