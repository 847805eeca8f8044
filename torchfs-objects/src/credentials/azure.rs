//! [`AzureSigner`]: account, endpoint and credentials for Azure Blob Storage.

use super::renewable::{FoundCredentials, RenewableCredentials};
use super::{
    INSTANCE_ORIGIN, check_no_other_kind, checked_endpoint, checked_secret, credentials_error, refusal_hint,
    token_retries,
};
use crate::access::{Access, read_settings};
use crate::object_url::is_plain_name;
use crate::transport::{AZURE_COPY_SOURCE, Connections, CredentialRenewal, RequestSigner, StoreConnector, store_error};
use async_trait::async_trait;
use http::HeaderValue;
use object_store::azure::{
    AzureAuthorizer, AzureConfigKey, AzureCredential, AzureCredentialProvider, MicrosoftAzureBuilder,
};
use object_store::client::HttpRequest;
use std::path::PathBuf;
use std::sync::Arc;
use torchfs_protocol::{Error, ErrorKind, Result};

/// Without a version, Azure answers anonymous requests in the format of 2009.
const API_VERSION: HeaderValue = HeaderValue::from_static("2023-11-03");

pub(crate) struct AzureSigner {
    pub(crate) account: String,
    pub(crate) endpoint: String,
    credentials: RenewableCredentials<AzureCredentialProvider>,
    is_anonymous: bool,
}

/// The value of AZURE_STORAGE_CONNECTION_STRING.
struct ConnectionString(String);

impl ConnectionString {
    fn get(&self, wanted: &str) -> Option<String> {
        let mut fields = self.0.split(';').filter_map(|field| field.split_once('='));
        fields.find(|(name, _)| name.trim().eq_ignore_ascii_case(wanted)).map(|(_, value)| value.trim().to_owned())
    }

    fn account(&self) -> Option<String> {
        self.get("AccountName")
            .or_else(|| Some(self.get("BlobEndpoint")?.split_once("://")?.1.split_once('.')?.0.into()))
    }
}

impl AzureSigner {
    pub(crate) fn new(access: &Access, connections: &Arc<Connections>) -> Result<Self> {
        let environment = &access.environment;
        let mut connection = ConnectionString(environment.get("AZURE_STORAGE_CONNECTION_STRING").unwrap_or_default());
        let account = access.account.clone().or_else(|| connection.account());
        let account = account.or_else(|| environment.first(&["AZURE_STORAGE_ACCOUNT", "AZURE_STORAGE_ACCOUNT_NAME"]));
        let Some(account) = account.filter(|account| is_plain_name(account)) else {
            let message = "az:// needs the name of a storage account: set AZURE_STORAGE_ACCOUNT or \
                           AZURE_STORAGE_CONNECTION_STRING";
            return Err(Error::new(ErrorKind::InvalidInput, message));
        };
        if connection.account().is_some_and(|other| other != account) {
            connection.0.clear();
        }
        let endpoint = access.endpoint.clone().or_else(|| connection.get("BlobEndpoint"));
        let endpoint = endpoint.or_else(|| environment.get("AZURE_STORAGE_ENDPOINT")).unwrap_or_else(|| {
            let suffix = connection.get("EndpointSuffix");
            format!("https://{account}.blob.{}", suffix.as_deref().unwrap_or("core.windows.net"))
        });
        let (own, connections) = (access.clone(), connections.clone());
        let search = move || if own.anonymous { Ok(None) } else { find_credentials(&own, &connection, &connections) };
        let credentials = RenewableCredentials::new(login_file(access), search)?;
        Ok(AzureSigner { account, endpoint: checked_endpoint(&endpoint)?, credentials, is_anonymous: access.anonymous })
    }
}

#[async_trait]
impl RequestSigner for AzureSigner {
    async fn sign(&self, mut request: HttpRequest) -> Result<HttpRequest> {
        request.headers_mut().entry("x-ms-version").or_insert(API_VERSION);
        if let Some(found) = self.credentials.get() {
            let credential = found.provider.get_credential().await;
            let credential = credential.map_err(|error| credentials_error(&found.origin, &error))?;
            if let AzureCredential::SASToken(pairs) = &*credential {
                authorize_copy_source(&mut request, pairs)?;
            }
            let signed = AzureAuthorizer::new(&credential, &self.account).try_authorize(&mut request);
            signed.map_err(|error| store_error(&error, ErrorKind::InvalidInput))?;
        }
        Ok(request)
    }

    fn hint(&self) -> String {
        let ways =
            "set AZURE_STORAGE_KEY, AZURE_STORAGE_SAS_TOKEN or AZURE_STORAGE_CONNECTION_STRING, or run `az login`";
        refusal_hint(&self.credentials, self.is_anonymous, ways)
    }

    fn renewal(&self) -> &dyn CredentialRenewal {
        &self.credentials
    }
}

/// A shared access signature covers only the URL that has it, and a copy names two.
fn authorize_copy_source(request: &mut HttpRequest, signature: &[(String, String)]) -> Result<()> {
    let Some(source) = request.headers_mut().get_mut(AZURE_COPY_SOURCE) else { return Ok(()) };
    let query = url::form_urlencoded::Serializer::new(String::new()).extend_pairs(signature).finish();
    *source = HeaderValue::from_bytes(&[source.as_bytes(), b"?", query.as_bytes()].concat())
        .map_err(|error| Error::caused(ErrorKind::InvalidInput, "the source of a copy", error))?;
    Ok(())
}

fn find_credentials(
    access: &Access,
    connection: &ConnectionString,
    connections: &Arc<Connections>,
) -> Result<Option<FoundCredentials<AzureCredentialProvider>>> {
    let environment = &access.environment;
    let settings = [
        (AzureConfigKey::ClientId, "AZURE_CLIENT_ID"),
        (AzureConfigKey::AuthorityId, "AZURE_TENANT_ID"),
        (AzureConfigKey::AuthorityHost, "AZURE_AUTHORITY_HOST"),
        // The identity of an app or a container, which is not that of its machine.
        (AzureConfigKey::MsiEndpoint, "IDENTITY_ENDPOINT"),
    ];
    let settings = settings.into_iter().filter_map(|(key, name)| Some((key, environment.get(name)?)));
    let builder = settings.fold(MicrosoftAzureBuilder::new(), |builder, (key, value)| builder.with_config(key, value));
    let connector = StoreConnector::Tokens(connections.clone());
    // With a type of credentials, the builder uses that type or fails.
    let secret = find_secret(access, connection);
    let is_issued = secret.as_ref().is_none_or(|(kind, ..)| !matches!(*kind, "access_key" | "sas_token"));
    let (builder, origin) = match secret {
        Some((kind, key, secret, origin)) => {
            if key == AzureConfigKey::FederatedTokenFile {
                super::check_unmarked(secret.as_ref())?;
            }
            let secret = if key == AzureConfigKey::AccessKey { checked_secret(&secret, origin)? } else { secret };
            (builder.with_credential_type(kind).with_config(key, secret).with_http_connector(connector), origin)
        }
        None if has_user_login(access)? => {
            (builder.with_credential_type("azure_cli").with_http_connector(connector), "`az login`")
        }
        None if access.instance_credentials => {
            let variables = ["AZURE_CLIENT_CERTIFICATE_PATH", "AZURE_PASSWORD"];
            check_no_other_kind(variables.into_iter().find(|name| environment.get(name).is_some()))?;
            (builder.with_credential_type("managed_identity"), INSTANCE_ORIGIN)
        }
        None => return Ok(None),
    };
    let store = builder.with_account("unused").with_container_name("unused").with_retry(token_retries()).build();
    let provider = store.map_err(|error| credentials_error(origin, &error))?.credentials().clone();
    Ok(Some(FoundCredentials { provider, origin: origin.to_owned(), is_issued }))
}

/// Returns the type of the first credentials that are set, their setting, its value, and the variable.
fn find_secret(
    access: &Access,
    connection: &ConnectionString,
) -> Option<(&'static str, AzureConfigKey, String, &'static str)> {
    let field = |kind, key, name| Some((kind, key, connection.get(name)?, "AZURE_STORAGE_CONNECTION_STRING"));
    let variable = |kind, key, name| Some((kind, key, access.environment.get(name)?, name));
    field("access_key", AzureConfigKey::AccessKey, "AccountKey")
        .or_else(|| field("sas_token", AzureConfigKey::SasKey, "SharedAccessSignature"))
        .or_else(|| variable("access_key", AzureConfigKey::AccessKey, "AZURE_STORAGE_KEY"))
        .or_else(|| variable("access_key", AzureConfigKey::AccessKey, "AZURE_STORAGE_ACCOUNT_KEY"))
        .or_else(|| variable("sas_token", AzureConfigKey::SasKey, "AZURE_STORAGE_SAS_TOKEN"))
        .or_else(|| variable("client_secret", AzureConfigKey::ClientSecret, "AZURE_CLIENT_SECRET"))
        .or_else(|| variable("workload_identity", AzureConfigKey::FederatedTokenFile, "AZURE_FEDERATED_TOKEN_FILE"))
}

fn login_file(access: &Access) -> Option<PathBuf> {
    let directory = access.environment.path("AZURE_CONFIG_DIR").or_else(|| access.environment.in_home(".azure"));
    directory.map(|directory| directory.join("azureProfile.json"))
}

/// Whether the program `az` is signed in, and not with the identity of the machine.
fn has_user_login(access: &Access) -> Result<bool> {
    let profile = read_settings(login_file(access))?;
    Ok(profile.contains("\"user\"") && !profile.contains("AssignedIdentity"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Finding credentials sends no request.
    #[test]
    fn the_machine_is_no_fallback_for_the_identity_of_a_container() {
        let variables = [("AZURE_STORAGE_ACCOUNT", "a"), ("IDENTITY_ENDPOINT", "http://127.0.0.1:1/token")];
        let access =
            Access { environment: variables.into_iter().collect(), instance_credentials: true, ..Access::default() };
        let found = AzureSigner::new(&access, &Arc::default()).unwrap().credentials.get().unwrap();
        assert!(format!("{:?}", found.provider).contains("http://127.0.0.1:1/token"));
    }
}
