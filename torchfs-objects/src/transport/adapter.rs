//! [`StoreConnector`]: makes `object_store` send its requests through this module, and gets their errors back.

use super::connections::read_body;
use super::{Connections, DOCUMENT_BYTES_MAX, HttpTransport};
use crate::digest::md5_of;
use async_trait::async_trait;
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_LENGTH};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use std::fmt;
use std::sync::Arc;
use torchfs_protocol::{Error, ErrorKind, Result};

#[derive(Clone)]
pub(crate) enum StoreConnector {
    /// For objects: requests are limited, signed and repeated here.
    Objects(Arc<HttpTransport>),
    /// The same with a checksum of each upload, without which S3 refuses it in buckets with Object Lock.
    S3Objects(Arc<HttpTransport>),
    /// For tokens: requests are sent as they are.
    Tokens(Arc<Connections>),
}

impl StoreConnector {
    async fn exchange(&self, request: HttpRequest) -> Result<HttpResponse> {
        let (mut head, body) = request.into_parts();
        let body = match body.as_bytes() {
            Some(bytes) => bytes.clone(),
            None => flatten(body).await?,
        };
        head.headers.insert(CONTENT_LENGTH, body.len().into());
        if matches!(self, StoreConnector::S3Objects(_)) && head.method == http::Method::PUT {
            let checksum = BASE64_STANDARD.encode(md5_of(body.clone()).await?).try_into();
            let checksum = checksum.map_err(|error| Error::caused(ErrorKind::Protocol, "encode a checksum", error))?;
            head.headers.insert("content-md5", checksum);
        }
        let (status, (headers, body)) = match self {
            StoreConnector::Objects(transport) | StoreConnector::S3Objects(transport) => {
                head.headers.remove(AUTHORIZATION);
                (http::StatusCode::OK, transport.document(&HttpRequest::from_parts(head, body.into())).await?)
            }
            StoreConnector::Tokens(connections) => {
                let mut response = connections.send(HttpRequest::from_parts(head, body.into())).await?;
                let body = read_body(&mut response, DOCUMENT_BYTES_MAX).await?;
                (response.status(), (response.headers().clone(), body))
            }
        };
        let mut response = HttpResponse::new(body.into());
        (*response.status_mut(), *response.headers_mut()) = (status, headers);
        Ok(response)
    }
}

/// Joins the pieces of a body. A single piece is not copied.
async fn flatten(body: object_store::client::HttpRequestBody) -> Result<Bytes> {
    let pieces = object_store::client::HttpResponseBody::new(body).bytes().await;
    pieces.map_err(|error| Error::caused(ErrorKind::Io, "read the body of a request", error))
}

#[async_trait]
impl HttpService for StoreConnector {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        self.exchange(request).await.map_err(|error| match self {
            StoreConnector::Tokens(_) if error.kind().is_transient() => HttpError::new(HttpErrorKind::Request, error),
            // `object_store` does not repeat this kind.
            _ => HttpError::new(HttpErrorKind::Unknown, error),
        })
    }
}

impl HttpConnector for StoreConnector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

impl fmt::Debug for StoreConnector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StoreConnector")
    }
}

/// Returns the error of this module that caused `error`, or else one of the kind `otherwise`.
pub(crate) fn store_error(error: &object_store::Error, otherwise: ErrorKind) -> Error {
    let mut causes = std::iter::successors(Some(error as &(dyn std::error::Error + 'static)), |cause| cause.source());
    let own = causes.find_map(|cause| cause.downcast_ref::<Error>());
    own.cloned().unwrap_or_else(|| Error::new(otherwise, error.to_string()))
}
