//! [`BucketProvider`]: a prefix in a bucket of S3, Google or Azure.

use super::checksum_offer::{ChecksumOffer, ChecksumUse};
use super::{ObjectPage, ObjectProvider, bare_etag, bucket_page, check_addressable, is_partial, require_etag};
use crate::access::Access;
use crate::credentials::aws::AwsSigner;
use crate::credentials::azure::AzureSigner;
use crate::credentials::google::GoogleSigner;
use crate::object_info::ObjectInfo;
use crate::object_url::{Cloud, ObjectUrl, encode_component, encode_path};
use crate::transport::{Connections, HttpTransport, RequestSigner, header, new_request, parse_uri};
use async_trait::async_trait;
use http::{HeaderMap, HeaderValue, Method};
use object_store::client::HttpRequest;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use torchfs_protocol::{Error, ErrorKind, Result};

type PageParser = fn(&[u8], &str) -> Result<ObjectPage>;

#[derive(Clone)]
pub(crate) struct BucketProvider {
    url: ObjectUrl,
    access: Access,
    pub(crate) prefix: String,
    /// The URL of the bucket, without a slash at its end.
    pub(crate) bucket_url: String,
    pub(crate) signer: CloudSigner,
    pub(crate) transport: Arc<HttpTransport>,
    /// Whether listings ask for versions. The first refusal ends that.
    lists_versions: Arc<AtomicBool>,
    /// Whether a listing has named that server.
    pub(crate) is_seaweedfs: Arc<AtomicBool>,
    checksum_use: Option<Arc<ChecksumUse>>,
}

#[derive(Clone)]
pub(crate) enum CloudSigner {
    S3(Arc<AwsSigner>),
    Google(Arc<GoogleSigner>),
    Azure(Arc<AzureSigner>),
}

impl BucketProvider {
    pub(crate) fn new(cloud: Cloud, bucket: &str, url: &ObjectUrl, access: &Access) -> Result<Self> {
        let mut connections = Arc::new(Connections::default());
        let (bucket_url, any_signer, signer): (_, Arc<dyn RequestSigner>, _) = match cloud {
            Cloud::S3 => {
                let signer = Arc::new(AwsSigner::new(bucket, access)?);
                connections = signer.connections.clone();
                (signer.bucket_url(), signer.clone(), CloudSigner::S3(signer))
            }
            Cloud::Google => {
                let signer = Arc::new(GoogleSigner::new(access, &connections)?);
                (format!("{}/{bucket}", signer.endpoint), signer.clone(), CloudSigner::Google(signer))
            }
            Cloud::Azure => {
                let signer = Arc::new(AzureSigner::new(access, &connections)?);
                (format!("{}/{bucket}", signer.endpoint), signer.clone(), CloudSigner::Azure(signer))
            }
        };
        let transport = Arc::new(HttpTransport::new(connections, Some(any_signer), access.requests_max));
        let needs_mode = AtomicBool::new(matches!(cloud, Cloud::S3));
        Ok(BucketProvider {
            url: url.clone(),
            access: access.clone(),
            prefix: url.prefix(),
            bucket_url,
            signer,
            transport,
            lists_versions: Arc::default(),
            is_seaweedfs: Arc::default(),
            checksum_use: ChecksumUse::of(access).map(|usage| Arc::new(ChecksumUse { needs_mode, ..usage })),
        })
    }

    /// Another prefix of the same bucket.
    pub(crate) fn with_url(&self, url: &ObjectUrl) -> Self {
        BucketProvider { url: url.clone(), prefix: url.prefix(), ..self.clone() }
    }

    pub(crate) fn request(&self, method: Method, key: &str) -> Result<HttpRequest> {
        let key = format!("{}{key}", self.prefix);
        check_addressable(&key)?;
        new_request(method, &format!("{}/{}", self.bucket_url, encode_path(&key)))
    }

    async fn plain_page(&self, cursor: Option<&str>) -> Result<ObjectPage> {
        let (query, parse): (_, PageParser) = match self.signer {
            // Later pages have 5,000 objects. A smaller first one arrives sooner.
            CloudSigner::Azure(_) if cursor.is_none() => {
                ("restype=container&comp=list&maxresults=1000", bucket_page::parse_azure)
            }
            CloudSigner::Azure(_) => ("restype=container&comp=list", bucket_page::parse_azure),
            // XML cannot contain all characters of keys.
            _ => ("list-type=2&encoding-type=url", bucket_page::parse_s3),
        };
        let prefix = self.prefix.clone();
        let filter = bucket_page::parameter("prefix", &prefix).unwrap_or_default();
        let url = format!("{}?{query}{filter}{}", self.bucket_url, cursor.unwrap_or_default());
        let (headers, document) = self.transport.document(&new_request(Method::GET, &url)?).await?;
        self.is_seaweedfs.store(is_of_seaweedfs(&headers), Ordering::Relaxed);
        super::parse_page(move || parse(&document, &prefix)).await
    }

    /// Lists the present versions with their ids.
    async fn version_page(&self, cursor: Option<&str>) -> Result<ObjectPage> {
        let (prefix, markers) = (self.prefix.clone(), cursor.unwrap_or_default());
        let url =
            format!("{}?versions=&encoding-type=url&prefix={}{markers}", self.bucket_url, encode_component(&prefix));
        let (headers, document) = self.transport.document(&new_request(Method::GET, &url)?).await?;
        let page = super::parse_page(move || bucket_page::parse_s3_versions(&document, &prefix)).await?;
        if cursor.is_none() && !self.trusts_versions(&headers, &page).await? {
            return Err(Error::new(ErrorKind::Unsupported, "its listing of versions differs from its plain listing"));
        }
        Ok(page)
    }

    /// Judges a listing of versions by its first page. That of SeaweedFS 4.18 has wrong ETags, and loses keys between
    /// pages. A reverse proxy may hide the name of the server, so the ETags are compared too.
    async fn trusts_versions(&self, headers: &HeaderMap, first: &ObjectPage) -> Result<bool> {
        if is_of_seaweedfs(headers) {
            return Ok(false);
        }
        let plain = match self.plain_page(None).await {
            // A policy may allow only the listing of versions.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => return Ok(true),
            plain => plain?,
        };
        let etags: HashMap<_, _> =
            plain.objects.iter().map(|object| ((&object.key, object.size), &object.etag)).collect();
        let agrees =
            |object: &ObjectInfo| etags.get(&(&object.key, object.size)).is_none_or(|etag| **etag == object.etag);
        Ok(first.objects.iter().all(agrees))
    }

    fn endpoint(&self) -> String {
        match &self.signer {
            CloudSigner::S3(signer) => signer.endpoint(),
            CloudSigner::Google(signer) => signer.endpoint.clone(),
            CloudSigner::Azure(signer) => signer.endpoint.clone(),
        }
    }
}

#[async_trait]
impl ObjectProvider for BucketProvider {
    fn transport(&self) -> &HttpTransport {
        &self.transport
    }

    async fn page(&self, cursor: Option<&str>) -> Result<ObjectPage> {
        if self.lists_versions.load(Ordering::Relaxed) {
            match Box::pin(self.version_page(cursor)).await {
                // It needs a permission of its own, and not all servers have it. Headers then tell the ids.
                Err(error) if cursor.is_none() && error.kind() != ErrorKind::Timeout => {
                    tracing::debug!(%error, "the bucket lists no versions");
                    self.lists_versions.store(false, Ordering::Relaxed);
                }
                page => return page,
            }
        }
        Box::pin(self.plain_page(cursor)).await.map_err(|error| match error.kind() {
            ErrorKind::NotFound | ErrorKind::Protocol | ErrorKind::InvalidInput | ErrorKind::Unsupported => {
                error.context(format!("at the endpoint {}", self.endpoint()))
            }
            _ => error,
        })
    }

    fn cursor_after(&self, key: &str) -> Option<String> {
        let name = match self.signer {
            CloudSigner::Azure(_) => return None,
            _ if self.lists_versions.load(Ordering::Relaxed) => "key-marker",
            _ => "start-after",
        };
        bucket_page::parameter(name, &format!("{}{key}", self.prefix))
    }

    async fn object_request(&self, key: &str, etag: Option<&str>) -> Result<HttpRequest> {
        let mut request = self.request(Method::GET, key)?;
        if let Some(etag) = etag.filter(|etag| !etag.is_empty()) {
            require_etag(&mut request, etag)?;
        }
        // Otherwise Google and Cloudflare decompress objects that are stored with gzip, and ignore ranges.
        request.headers_mut().insert(http::header::ACCEPT_ENCODING, HeaderValue::from_static("gzip"));
        Ok(request)
    }

    /// The ordinary listings of Google and Azure have the ids.
    fn with_version_ids(&self) -> Option<Arc<dyn ObjectProvider>> {
        let CloudSigner::S3(_) = self.signer else { return None };
        Some(Arc::new(BucketProvider { lists_versions: Arc::new(AtomicBool::new(true)), ..self.clone() }))
    }

    fn select_version(&self, request: &mut HttpRequest, id: &str) -> Result<()> {
        let name = match self.signer {
            CloudSigner::S3(_) => "versionId",
            CloudSigner::Google(_) => "generation",
            CloudSigner::Azure(_) => "versionid",
        };
        *request.uri_mut() = parse_uri(&format!("{}?{name}={}", request.uri(), encode_component(id)))?;
        Ok(())
    }

    fn etag(&self, headers: &HeaderMap) -> Option<String> {
        header(headers, "etag").map(bare_etag)
    }

    fn checksum_use(&self) -> Option<&ChecksumUse> {
        self.checksum_use.as_deref()
    }

    fn checksum_offer(&self, _: &ObjectInfo, response: &reqwest::Response) -> Option<ChecksumOffer> {
        let headers = response.headers();
        match (&self.signer, is_partial(response)) {
            (CloudSigner::Azure(_), false) => ChecksumOffer::of_md5_header(headers, "content-md5"),
            (CloudSigner::Azure(_), true) => ChecksumOffer::of_md5_header(headers, "x-ms-blob-content-md5"),
            // Google also serves s3:// URLs.
            (CloudSigner::S3(_), false) => ChecksumOffer::of_google(headers).or_else(|| ChecksumOffer::of_s3(headers)),
            _ => ChecksumOffer::of_google(headers),
        }
    }

    async fn portable(&self) -> Result<(ObjectUrl, Access)> {
        let mut access = self.access.clone();
        match &self.signer {
            CloudSigner::S3(signer) => {
                // The first answer corrects the region.
                if !self.transport.has_succeeded() {
                    self.page(None).await?;
                }
                access.region = Some(signer.region().to_string());
            }
            CloudSigner::Google(_) => (),
            CloudSigner::Azure(signer) => access.account = Some(signer.account.clone()),
        }
        access.endpoint = Some(self.endpoint());
        Ok((self.url.clone(), access))
    }

    fn shown(&self, key: &str) -> String {
        self.url.join(key).shown()
    }
}

fn is_of_seaweedfs(headers: &HeaderMap) -> bool {
    header(headers, "server").is_some_and(|server| server.starts_with("SeaweedFS"))
}
