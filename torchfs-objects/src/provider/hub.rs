//! [`HubProvider`]: a directory of one commit on the Hugging Face Hub. The Hub limits calls of its API much more than
//! downloads, so the revision is resolved once, and reads make no calls of the API.

use super::checksum_offer::{ChecksumOffer, ChecksumUse};
use super::{ObjectPage, ObjectProvider, bare_etag, check_addressable, parse_page, relative_key};
use crate::access::{Access, read_settings};
use crate::credentials::renewable::{FoundCredentials, RenewableCredentials};
use crate::credentials::{ANONYMOUS_HINT, bearer_header, checked_endpoint};
use crate::object_info::ObjectInfo;
use crate::object_url::{HubRepository, ObjectUrl, UrlRoot, encode_component, encode_path};
use crate::transport::{
    CredentialRenewal, HttpTransport, LINKED_ETAG, RequestSigner, ServedByHub, header, new_request, origin, parse_uri,
};
use async_trait::async_trait;
use http::{HeaderMap, HeaderValue, Method};
use object_store::client::HttpRequest;
use serde::Deserialize;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::OnceCell;
use torchfs_protocol::{Error, ErrorKind, Result};

pub(crate) struct HubProvider {
    url: ObjectUrl,
    access: Access,
    repository: HubRepository,
    endpoint: String,
    commit: OnceCell<String>,
    transport: HttpTransport,
    checksum_use: Option<ChecksumUse>,
}

/// Sends the token to the Hub, and to no other server.
struct HubSigner {
    origin: String,
    token: RenewableCredentials<HeaderValue>,
    is_anonymous: bool,
}

#[derive(Deserialize)]
struct HubRevision {
    sha: String,
}

#[derive(Deserialize)]
struct HubTreeEntry {
    #[serde(rename = "type")]
    kind: String,
    path: String,
    size: u64,
    oid: String,
    lfs: Option<HubLargeFile>,
}

#[derive(Deserialize)]
struct HubLargeFile {
    oid: String,
}

impl HubProvider {
    pub(crate) fn new(repository: &HubRepository, url: &ObjectUrl, access: &Access) -> Result<Self> {
        let endpoint = access.endpoint.clone().or_else(|| access.environment.get("HF_ENDPOINT"));
        let endpoint = checked_endpoint(endpoint.as_deref().unwrap_or("https://huggingface.co"))?;
        let own = access.clone();
        let token = RenewableCredentials::new(token_file(access), move || find_token(&own))?;
        let signer =
            Arc::new(HubSigner { origin: origin(&parse_uri(&endpoint)?), token, is_anonymous: access.anonymous });
        Ok(HubProvider {
            url: url.clone(),
            access: access.clone(),
            repository: repository.clone(),
            endpoint,
            commit: OnceCell::new(),
            transport: HttpTransport::new(Arc::default(), Some(signer), access.requests_max).for_hub(),
            checksum_use: ChecksumUse::of(access),
        })
    }

    fn api_url(&self) -> String {
        format!("{}/api/{}/{}", self.endpoint, self.repository.kind, self.repository.id)
    }

    async fn commit(&self) -> Result<&str> {
        let resolve = || async {
            let revision = self.repository.revision.as_deref().unwrap_or("main");
            if is_hash(revision) && revision.len() == 40 {
                return Ok(revision.to_owned());
            }
            let url = format!("{}/revision/{}?expand=sha", self.api_url(), encode_component(revision));
            let (_, document) = self.transport.document(&new_request(Method::GET, &url)?).await?;
            let commit = serde_json::from_slice::<HubRevision>(&document).map_err(unexpected)?.sha;
            if is_hash(&commit) { Ok(commit) } else { Err(unexpected("it names no commit")) }
        };
        Ok(self.commit.get_or_try_init(resolve).await?)
    }
}

#[async_trait]
impl ObjectProvider for HubProvider {
    fn transport(&self) -> &HttpTransport {
        &self.transport
    }

    async fn page(&self, cursor: Option<&str>) -> Result<ObjectPage> {
        let prefix = self.url.prefix();
        let mut first = format!("{}/tree/{}", self.api_url(), self.commit().await?);
        if let Some(directory) = prefix.strip_suffix('/') {
            check_addressable(directory)?;
            first += &format!("/{}", encode_component(directory));
        }
        let request = new_request(Method::GET, cursor.unwrap_or(&format!("{first}?recursive=true")))?;
        let (headers, document) = match self.transport.fetch(&request).await? {
            Ok(answer) => answer,
            Err(refusal) if cursor.is_none() && refusal.code == "EntryNotFound" => return Ok(ObjectPage::default()),
            Err(refusal) => return Err(self.transport.error(&refusal)),
        };
        let next =
            next_link(&headers).map(|link| url::Url::parse(&first)?.join(link)).transpose().map_err(unexpected)?;
        parse_page(move || {
            let entries: Vec<HubTreeEntry> = serde_json::from_slice(&document).map_err(unexpected)?;
            let files = entries.into_iter().filter(|entry| entry.kind == "file").map(|entry| {
                let etag = entry.lfs.map_or(entry.oid, |large| large.oid);
                Ok(ObjectInfo::new(relative_key(&entry.path, &prefix)?, entry.size, etag))
            });
            Ok(ObjectPage { objects: files.collect::<Result<_>>()?, failures: Vec::new(), next: next.map(Into::into) })
        })
        .await
    }

    /// The commit in the URL is the condition.
    async fn object_request(&self, key: &str, etag: Option<&str>) -> Result<HttpRequest> {
        let path = self.url.prefix() + key;
        check_addressable(&path)?;
        let HubRepository { kind, id, .. } = &self.repository;
        let repository = if *kind == "models" { id.clone() } else { format!("{kind}/{id}") };
        let url = format!("{}/{repository}/resolve/{}/{}", self.endpoint, self.commit().await?, encode_path(&path));
        let mut request = new_request(Method::GET, &url)?;
        request.headers_mut().insert(http::header::ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        // Files in Git have a SHA-1, and those in large file storage a SHA-256.
        if etag.is_some_and(|etag| etag.len() == 40) {
            request.extensions_mut().insert(ServedByHub);
        }
        Ok(request)
    }

    fn etag(&self, headers: &HeaderMap) -> Option<String> {
        let etag = header(headers, LINKED_ETAG).or_else(|| header(headers, "etag"));
        etag.map(bare_etag).filter(|etag| is_hash(etag))
    }

    fn checksum_use(&self) -> Option<&ChecksumUse> {
        self.checksum_use.as_ref()
    }

    fn checksum_offer(&self, object: &ObjectInfo, response: &reqwest::Response) -> Option<ChecksumOffer> {
        ChecksumOffer::of_hub(&object.etag).or_else(|| ChecksumOffer::of_hub(&self.etag(response.headers())?))
    }

    async fn portable(&self) -> Result<(ObjectUrl, Access)> {
        let repository = HubRepository { revision: Some(self.commit().await?.to_owned()), ..self.repository.clone() };
        let access = Access { endpoint: Some(self.endpoint.clone()), ..self.access.clone() };
        Ok((ObjectUrl { root: UrlRoot::Hub(repository), path: self.url.path.clone() }, access))
    }

    fn shown(&self, key: &str) -> String {
        self.url.join(key).shown()
    }
}

#[async_trait]
impl RequestSigner for HubSigner {
    async fn sign(&self, mut request: HttpRequest) -> Result<HttpRequest> {
        if let Some(token) = self.token.get().filter(|_| origin(request.uri()) == self.origin) {
            request.headers_mut().insert(http::header::AUTHORIZATION, token.provider.clone());
        }
        Ok(request)
    }

    fn renewal(&self) -> &dyn CredentialRenewal {
        &self.token
    }

    fn hint(&self) -> String {
        let remedy = match self.token.get() {
            Some(_) => "check the token in HF_TOKEN or of `hf auth login`, and accept the terms of a gated repository",
            None if self.is_anonymous => ANONYMOUS_HINT,
            None => "a private or gated repository needs HF_TOKEN or `hf auth login`",
        };
        format!("check the name, which begins with hf://datasets/ for a dataset; {remedy}")
    }
}

fn token_file(access: &Access) -> Option<PathBuf> {
    let environment = &access.environment;
    let cache = || environment.path("XDG_CACHE_HOME").or_else(|| environment.in_home(".cache"));
    let home = || environment.path("HF_HOME").or_else(|| Some(cache()?.join("huggingface")));
    environment.path("HF_TOKEN_PATH").or_else(|| Some(home()?.join("token")))
}

fn find_token(access: &Access) -> Result<Option<FoundCredentials<HeaderValue>>> {
    let (token, origin) = match access.environment.first(&["HF_TOKEN", "HUGGING_FACE_HUB_TOKEN"]) {
        _ if access.anonymous => return Ok(None),
        Some(token) => (token, "HF_TOKEN"),
        None => (read_settings(token_file(access))?, "`hf auth login`"),
    };
    let header = (!token.trim().is_empty()).then(|| bearer_header(&token)).transpose()?;
    Ok(header.map(|provider| FoundCredentials { provider, origin: origin.to_owned(), is_issued: false }))
}

/// The URL in `Link: <URL>; rel="next"`.
fn next_link(headers: &HeaderMap) -> Option<&str> {
    let links = headers.get_all("link").iter().filter_map(|value| value.to_str().ok()).flat_map(|text| text.split('<'));
    let is_next = |parameters: &str| parameters.contains("rel=\"next\"") || parameters.contains("rel=next");
    links.filter_map(|link| link.split_once('>')).find(|(_, parameters)| is_next(parameters)).map(|(url, _)| url)
}

/// Whether a text is a SHA-1 or a SHA-256.
fn is_hash(text: &str) -> bool {
    matches!(text.len(), 40 | 64) && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn unexpected(reason: impl std::fmt::Display) -> Error {
    Error::new(ErrorKind::Protocol, format!("the response is not that of a Hugging Face Hub: {reason}"))
}
