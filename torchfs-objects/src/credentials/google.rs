//! [`GoogleSigner`]: endpoint and credentials for Google Cloud Storage.

use super::renewable::{FoundCredentials, RenewableCredentials};
use super::{INSTANCE_ORIGIN, bearer_header, checked_endpoint, credentials_error, refusal_hint, token_retries};
use crate::access::{Access, read_settings};
use crate::transport::{Connections, CredentialRenewal, RequestSigner, StoreConnector};
use async_trait::async_trait;
use object_store::StaticCredentialProvider;
use object_store::client::HttpRequest;
use object_store::gcp::{GcpCredential, GcpCredentialProvider, GoogleCloudStorageBuilder};
use std::path::PathBuf;
use std::sync::Arc;
use torchfs_protocol::Result;

pub(crate) struct GoogleSigner {
    pub(crate) endpoint: String,
    credentials: RenewableCredentials<GcpCredentialProvider>,
    is_anonymous: bool,
}

impl GoogleSigner {
    pub(crate) fn new(access: &Access, connections: &Arc<Connections>) -> Result<Self> {
        let emulator = access.environment.get("STORAGE_EMULATOR_HOST");
        let emulator = emulator.map(|host| if host.contains("://") { host } else { format!("http://{host}") });
        let endpoint = access.endpoint.clone().or(emulator);
        let endpoint = checked_endpoint(endpoint.as_deref().unwrap_or("https://storage.googleapis.com"))?;
        let (own, connections) = (access.clone(), connections.clone());
        let search = move || if own.anonymous { Ok(None) } else { find_credentials(&own, &connections) };
        let credentials = RenewableCredentials::new(named_file(access).into_iter().chain(login_file(access)), search)?;
        Ok(GoogleSigner { endpoint, credentials, is_anonymous: access.anonymous })
    }
}

#[async_trait]
impl RequestSigner for GoogleSigner {
    async fn sign(&self, mut request: HttpRequest) -> Result<HttpRequest> {
        if let Some(found) = self.credentials.get() {
            let credential = found.provider.get_credential().await;
            let credential = credential.map_err(|error| credentials_error(&found.origin, &error))?;
            request.headers_mut().insert(http::header::AUTHORIZATION, bearer_header(&credential.bearer)?);
        }
        Ok(request)
    }

    fn hint(&self) -> String {
        let ways = "set GOOGLE_APPLICATION_CREDENTIALS, or run `gcloud auth application-default login`";
        refusal_hint(&self.credentials, self.is_anonymous, ways)
    }

    fn renewal(&self) -> &dyn CredentialRenewal {
        &self.credentials
    }
}

fn named_file(access: &Access) -> Option<PathBuf> {
    access.environment.path("GOOGLE_APPLICATION_CREDENTIALS")
}

fn login_file(access: &Access) -> Option<PathBuf> {
    let directory = access.environment.path("CLOUDSDK_CONFIG").or_else(|| access.environment.in_home(".config/gcloud"));
    directory.map(|path| path.join("application_default_credentials.json"))
}

fn find_credentials(
    access: &Access,
    connections: &Arc<Connections>,
) -> Result<Option<FoundCredentials<GcpCredentialProvider>>> {
    if let Some(bearer) = access.environment.get("GOOGLE_OAUTH_ACCESS_TOKEN") {
        let provider = Arc::new(StaticCredentialProvider::new(GcpCredential { bearer }));
        let origin = "GOOGLE_OAUTH_ACCESS_TOKEN".to_owned();
        return Ok(Some(FoundCredentials { provider, origin, is_issued: false }));
    }
    // A link without its file is an error, and no reason to ask the machine.
    let is_meant = |path: &PathBuf| path.exists() || (access.instance_credentials && path.is_symlink());
    let login = login_file(access).filter(is_meant);
    let builder = GoogleCloudStorageBuilder::new().with_bucket_name("unused").with_retry(token_retries());
    let (builder, origin) = match named_file(access).or(login) {
        // With a path, the builder uses that file or fails.
        Some(path) => {
            let text = read_settings(path.is_file().then(|| path.clone()))?;
            let builder = match serde_json::from_str::<serde_json::Value>(&text) {
                Ok(file) if file["type"] == "service_account" => builder.with_service_account_key(text),
                _ => {
                    super::check_unmarked(&path)?;
                    builder.with_application_credentials(path.to_string_lossy())
                }
            };
            (builder.with_http_connector(StoreConnector::Tokens(connections.clone())), path.display().to_string())
        }
        None if access.instance_credentials => (builder, INSTANCE_ORIGIN.to_owned()),
        None => return Ok(None),
    };
    let store = builder.build().map_err(|error| credentials_error(&origin, &error))?;
    Ok(Some(FoundCredentials { provider: store.credentials().clone(), origin, is_issued: true }))
}
