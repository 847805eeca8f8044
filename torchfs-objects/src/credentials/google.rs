//! [`GoogleSigner`]: endpoint and credentials for Google Cloud Storage.

use super::{INSTANCE_ORIGIN, bearer_header, checked_endpoint, credentials_error, refusal_hint, token_retries};
use crate::access::Access;
use crate::transport::{Connections, RequestSigner, StoreConnector};
use async_trait::async_trait;
use object_store::StaticCredentialProvider;
use object_store::client::HttpRequest;
use object_store::gcp::{GcpCredential, GcpCredentialProvider, GoogleCloudStorageBuilder};
use std::sync::Arc;
use torchfs_protocol::Result;

pub(crate) struct GoogleSigner {
    pub(crate) endpoint: String,
    /// With their origin, for messages.
    credentials: Option<(GcpCredentialProvider, String)>,
    hint: String,
}

impl GoogleSigner {
    pub(crate) fn new(access: &Access, connections: &Arc<Connections>) -> Result<Self> {
        let emulator = access.environment.get("STORAGE_EMULATOR_HOST");
        let emulator = emulator.map(|host| if host.contains("://") { host } else { format!("http://{host}") });
        let endpoint = access.endpoint.clone().or(emulator);
        let endpoint = checked_endpoint(endpoint.as_deref().unwrap_or("https://storage.googleapis.com"))?;
        let credentials = if access.anonymous { None } else { find_credentials(access, connections)? };
        let ways = "set GOOGLE_APPLICATION_CREDENTIALS, or run `gcloud auth application-default login`";
        let hint = refusal_hint(access, credentials.as_ref().map(|(_, origin)| origin.as_str()), ways);
        Ok(GoogleSigner { endpoint, credentials, hint })
    }
}

#[async_trait]
impl RequestSigner for GoogleSigner {
    async fn sign(&self, mut request: HttpRequest) -> Result<HttpRequest> {
        if let Some((provider, origin)) = &self.credentials {
            let credential = provider.get_credential().await.map_err(|error| credentials_error(origin, &error))?;
            request.headers_mut().insert(http::header::AUTHORIZATION, bearer_header(&credential.bearer)?);
        }
        Ok(request)
    }

    fn hint(&self) -> String {
        self.hint.clone()
    }
}

fn find_credentials(
    access: &Access,
    connections: &Arc<Connections>,
) -> Result<Option<(GcpCredentialProvider, String)>> {
    let environment = &access.environment;
    if let Some(bearer) = environment.get("GOOGLE_OAUTH_ACCESS_TOKEN") {
        let provider = Arc::new(StaticCredentialProvider::new(GcpCredential { bearer }));
        return Ok(Some((provider, "GOOGLE_OAUTH_ACCESS_TOKEN".to_owned())));
    }
    let directory = environment.path("CLOUDSDK_CONFIG").or_else(|| environment.in_home(".config/gcloud"));
    let login = directory.map(|path| path.join("application_default_credentials.json")).filter(|path| path.exists());
    let builder = GoogleCloudStorageBuilder::new().with_bucket_name("unused").with_retry(token_retries());
    let (builder, origin) = match environment.path("GOOGLE_APPLICATION_CREDENTIALS").or(login) {
        // With a path, the builder uses that file or fails.
        Some(path) => {
            let builder = builder.with_application_credentials(path.to_string_lossy());
            (builder.with_http_connector(StoreConnector::Tokens(connections.clone())), path.display().to_string())
        }
        None if access.instance_credentials => (builder, INSTANCE_ORIGIN.to_owned()),
        None => return Ok(None),
    };
    let store = builder.build().map_err(|error| credentials_error(&origin, &error))?;
    Ok(Some((store.credentials().clone(), origin)))
}
