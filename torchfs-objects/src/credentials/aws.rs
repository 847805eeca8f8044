//! [`AwsSigner`]: endpoint, region and credentials for S3, from options, variables and profiles, in this order.

use super::aws_issued::{CredentialIssuer, IssuedCredentials, container_url};
use super::aws_profile::{AwsProfile, checked_keys};
use super::renewable::{FoundCredentials, RenewableCredentials};
use super::{
    INSTANCE_HINT, INSTANCE_ORIGIN, check_no_other_kind, checked_endpoint, credentials_error, refusal_hint,
    token_retries,
};
use crate::access::Access;
use crate::object_url::is_plain_name;
use crate::transport::{
    Connections, CredentialRenewal, HttpRefusal, RequestSigner, StoreConnector, parse_uri, store_error,
};
use async_trait::async_trait;
use http::header::ACCEPT_ENCODING;
use object_store::StaticCredentialProvider;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, AwsAuthorizer, AwsCredentialProvider};
use object_store::client::HttpRequest;
use parking_lot::{Mutex, RwLock};
use std::sync::Arc;
use torchfs_protocol::{Error, ErrorKind, Result};

/// Larger bodies are hashed outside the runtime's threads.
const INLINE_HASH_BYTES_MAX: usize = 128 << 10;
/// Stands for the bucket in the host name of an endpoint.
const BUCKET_PLACEHOLDER: &str = "{bucket}";

type AwsCredentials = FoundCredentials<AwsCredentialProvider>;

pub(crate) struct AwsSigner {
    bucket: String,
    /// `None` for Amazon, whose endpoint depends on the region.
    endpoint: Option<String>,
    region: RwLock<Arc<str>>,
    is_region_fixed: bool,
    credentials: RenewableCredentials<AwsCredentialProvider>,
    is_anonymous: bool,
    pub(crate) connections: Arc<Connections>,
}

impl AwsSigner {
    pub(crate) fn new(bucket: &str, access: &Access) -> Result<Self> {
        let (environment, profile) = (&access.environment, AwsProfile::load(access)?);
        let region = access.region.clone().or_else(|| environment.first(&["AWS_REGION", "AWS_DEFAULT_REGION"]));
        let region = region.or_else(|| profile.get("region")).unwrap_or_else(|| "us-east-1".to_owned());
        if !is_plain_name(&region) {
            return Err(Error::new(ErrorKind::InvalidInput, format!("{region:?} is not the name of a region")));
        }
        let authorities = environment.path("AWS_CA_BUNDLE").or_else(|| profile.get("ca_bundle").map(Into::into));
        let connections = Arc::new(Connections::new(authorities));
        let endpoint = find_endpoint(access, &profile)?.filter(|endpoint| *endpoint != amazon_endpoint(&region));
        let (own, first_region, shared) = (access.clone(), region.clone(), connections.clone());
        // The first search takes this profile, because its file may be a pipe.
        let loaded = Mutex::new(Some(profile));
        let credentials = RenewableCredentials::new(AwsProfile::files(access).into_iter().flatten(), move || {
            let profile = loaded.lock().take().map_or_else(|| AwsProfile::load(&own), Ok)?;
            if own.anonymous { Ok(None) } else { find_credentials(&own, &profile, &first_region, &shared) }
        })?;
        Ok(AwsSigner {
            bucket: bucket.to_owned(),
            endpoint,
            is_anonymous: access.anonymous,
            credentials,
            region: RwLock::new(region.into()),
            is_region_fixed: access.region.is_some(),
            connections,
        })
    }

    pub(crate) fn region(&self) -> Arc<str> {
        self.region.read().clone()
    }

    pub(crate) fn endpoint(&self) -> String {
        self.endpoint.clone().unwrap_or_else(|| amazon_endpoint(&self.region()))
    }

    pub(crate) fn bucket_url(&self) -> String {
        let (endpoint, bucket) = (self.endpoint(), &self.bucket);
        // Amazon's certificates do not cover names with further dots.
        let is_host_label = bucket.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-');
        match self.endpoint {
            None if is_host_label => endpoint.replacen("://", &format!("://{bucket}."), 1),
            _ if endpoint.contains(BUCKET_PLACEHOLDER) => endpoint.replace(BUCKET_PLACEHOLDER, bucket),
            _ => format!("{endpoint}/{bucket}"),
        }
    }
}

#[async_trait]
impl RequestSigner for AwsSigner {
    async fn sign(&self, mut request: HttpRequest) -> Result<HttpRequest> {
        let region = self.region();
        if self.endpoint.is_none() {
            // The request may have been made before the region was known.
            let mut uri = request.uri().clone().into_parts();
            uri.authority = parse_uri(&self.bucket_url())?.into_parts().authority;
            *request.uri_mut() =
                uri.try_into().map_err(|error| Error::caused(ErrorKind::InvalidInput, "URL", error))?;
        }
        let Some(found) = self.credentials.get() else { return Ok(request) };
        let credential = found.provider.get_credential().await;
        let credential = credential.map_err(|error| credentials_error(&found.origin, &error))?;
        let is_large = request.body().content_length() > INLINE_HASH_BYTES_MAX;
        let sign = move || {
            // Google and proxies alter this header, so the signature must not cover it.
            let encoding = request.headers_mut().remove(ACCEPT_ENCODING);
            let signed = AwsAuthorizer::new(&credential, "s3", &region).try_authorize(&mut request, None);
            request.headers_mut().extend(encoding.map(|encoding| (ACCEPT_ENCODING, encoding)));
            signed.map(|()| request).map_err(|error| store_error(&error, ErrorKind::InvalidInput))
        };
        if !is_large {
            return sign();
        }
        tokio::task::spawn_blocking(sign).await.map_err(|error| Error::caused(ErrorKind::Cancelled, "sign", error))?
    }

    fn hint(&self) -> String {
        let ways = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE";
        refusal_hint(&self.credentials, self.is_anonymous, ways)
    }

    fn renewal(&self) -> &dyn CredentialRenewal {
        &self.credentials
    }

    fn learn(&self, refusal: &HttpRefusal) -> Result<bool> {
        let is_about_region = matches!(refusal.status.as_u16(), 301 | 307 | 400);
        let Some(right) = refusal.region.as_deref().filter(|region| is_about_region && is_plain_name(region)) else {
            return Ok(false);
        };
        let mut region = self.region.write();
        if self.is_region_fixed && **region != *right {
            let message = format!("the bucket is in the region {right}, not {region}; correct --region");
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        // Also if the region is right by now: a concurrent request may have corrected it.
        *region = right.into();
        Ok(!self.is_region_fixed)
    }
}

fn amazon_endpoint(region: &str) -> String {
    format!("https://s3.{region}.amazonaws.com{}", if region.starts_with("cn-") { ".cn" } else { "" })
}

fn find_endpoint(access: &Access, profile: &AwsProfile) -> Result<Option<String>> {
    let variable = || access.environment.first(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]);
    let setting = || profile.get("s3.endpoint_url").or_else(|| profile.get("endpoint_url"));
    let Some(endpoint) = access.endpoint.clone().or_else(variable).or_else(setting) else { return Ok(None) };
    let with_bucket = format!("://{BUCKET_PLACEHOLDER}.");
    let is_virtual =
        endpoint.contains(&with_bucket) || profile.get("s3.addressing_style").is_some_and(|s| s == "virtual");
    let endpoint = checked_endpoint(&endpoint.replacen(&with_bucket, "://", 1))?;
    Ok(Some(if is_virtual { endpoint.replacen("://", &with_bucket, 1) } else { endpoint }))
}

fn find_credentials(
    access: &Access,
    profile: &AwsProfile,
    region: &str,
    connections: &Arc<Connections>,
) -> Result<Option<AwsCredentials>> {
    let variable = |name: &str| access.environment.get(&name.to_ascii_uppercase());
    let web_identity = |token_file: String, role: String| {
        super::check_unmarked(token_file.as_ref())?;
        let mut builder = provider_builder(access, &[(AmazonS3ConfigKey::RoleSessionName, "AWS_ROLE_SESSION_NAME")]);
        if let Some(endpoint) = variable("AWS_ENDPOINT_URL_STS") {
            builder = builder.with_config(AmazonS3ConfigKey::StsEndpoint, checked_endpoint(&endpoint)?);
        }
        let builder = builder.with_config(AmazonS3ConfigKey::WebIdentityTokenFile, token_file).with_region(region);
        let builder = builder.with_config(AmazonS3ConfigKey::RoleArn, role);
        build_provider(builder.with_http_connector(StoreConnector::Tokens(connections.clone())))
    };
    if access.profile.is_none() {
        if let Some(keys) = static_keys(variable, "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")? {
            return Ok(Some(FoundCredentials {
                provider: keys,
                origin: "AWS_ACCESS_KEY_ID".to_owned(),
                is_issued: false,
            }));
        }
        if let (Some(file), Some(role)) = (variable("AWS_WEB_IDENTITY_TOKEN_FILE"), variable("AWS_ROLE_ARN")) {
            return Ok(Some(issued(web_identity(file, role)?, "AWS_WEB_IDENTITY_TOKEN_FILE")));
        }
    }
    let origin = format!("the AWS profile {}", profile.name);
    let found = match (profile.get("web_identity_token_file"), profile.get("role_arn")) {
        (Some(file), Some(role)) => Some(issued(web_identity(file, role)?, &origin)),
        _ => profile_credentials(access, profile, origin)?,
    };
    match found {
        None if access.instance_credentials => instance_credentials(access, profile),
        found => Ok(found),
    }
}

fn issued(provider: AwsCredentialProvider, origin: &str) -> AwsCredentials {
    FoundCredentials { provider, origin: origin.to_owned(), is_issued: true }
}

fn profile_credentials(access: &Access, profile: &AwsProfile, origin: String) -> Result<Option<AwsCredentials>> {
    if profile.get("credential_source").is_some_and(|source| source != "Environment") && !access.instance_credentials {
        let message = format!("the AWS profile {} needs the instance metadata service; {INSTANCE_HINT}", profile.name);
        return Err(Error::new(ErrorKind::PermissionDenied, message));
    }
    let names = "aws_access_key_id and aws_secret_access_key of a profile";
    let issuer =
        if ["role_arn", "sso_session", "sso_start_url", "login_session"].iter().any(|name| profile.get(name).is_some())
        {
            Some(CredentialIssuer::AwsProgram {
                profile: profile.name.clone(),
                assume_role: profile.assume_role_arguments(),
            })
        } else if let Some(provider) = static_keys(|name| profile.get(name), names)? {
            return Ok(Some(FoundCredentials { provider, origin, is_issued: false }));
        } else {
            profile.get("credential_process").map(CredentialIssuer::Shell)
        };
    Ok(issuer.map(|issuer| issued(Arc::new(IssuedCredentials::new(issuer, access)), &origin)))
}

fn static_keys(get: impl Fn(&str) -> Option<String>, names: &str) -> Result<Option<AwsCredentialProvider>> {
    match (get("aws_access_key_id"), get("aws_secret_access_key")) {
        (Some(key_id), Some(secret)) => {
            let token = get("aws_session_token").or_else(|| get("aws_security_token"));
            Ok(Some(Arc::new(StaticCredentialProvider::new(checked_keys(&key_id, &secret, token)?))))
        }
        (None, None) => Ok(None),
        _ => Err(Error::new(ErrorKind::InvalidInput, format!("only one of {names} is set"))),
    }
}

/// The role of the container, or else of the machine.
fn instance_credentials(access: &Access, profile: &AwsProfile) -> Result<Option<AwsCredentials>> {
    let environment = &access.environment;
    if let Some(url) = container_url(environment)? {
        let provider = Arc::new(IssuedCredentials::new(CredentialIssuer::Container(url), access));
        return Ok(Some(issued(provider, INSTANCE_ORIGIN)));
    }
    let variables = [
        "AWS_CONTAINER_AUTHORIZATION_TOKEN",
        "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
        "AWS_WEB_IDENTITY_TOKEN_FILE",
        "AWS_SESSION_TOKEN",
    ];
    check_no_other_kind(
        variables.into_iter().find(|name| access.profile.is_none() && environment.get(name).is_some()),
    )?;
    let settings = ["web_identity_token_file", "source_profile", "sso_account_id", "aws_session_token"];
    check_no_other_kind(settings.into_iter().find(|name| profile.get(name).is_some()))?;
    if environment.get("AWS_EC2_METADATA_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
        return Ok(None);
    }
    Ok(Some(issued(build_provider(AmazonS3Builder::new())?, INSTANCE_ORIGIN)))
}

fn provider_builder(access: &Access, variables: &[(AmazonS3ConfigKey, &str)]) -> AmazonS3Builder {
    let settings = variables.iter().filter_map(|(key, name)| Some((*key, access.environment.get(name)?)));
    settings.fold(AmazonS3Builder::new(), |builder, (key, value)| builder.with_config(key, value))
}

fn build_provider(builder: AmazonS3Builder) -> Result<AwsCredentialProvider> {
    let store = builder.with_bucket_name("unused").with_retry(token_retries()).build();
    Ok(store.map_err(|error| store_error(&error, ErrorKind::InvalidInput))?.credentials().clone())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::new_request;
    use http::{HeaderMap, Method, StatusCode};

    fn signer(bucket: &str, variables: &[(&str, &str)]) -> AwsSigner {
        AwsSigner::new(bucket, &Access { environment: variables.iter().copied().collect(), ..Access::default() })
            .unwrap()
    }

    #[test]
    fn the_bucket_is_in_the_host_name_where_that_works() {
        assert_eq!(signer("b", &[]).bucket_url(), "https://b.s3.us-east-1.amazonaws.com");
        assert_eq!(
            signer("a.b", &[("AWS_REGION", "eu-west-1")]).bucket_url(),
            "https://s3.eu-west-1.amazonaws.com/a.b"
        );
        assert_eq!(signer("b", &[("AWS_ENDPOINT_URL", "http://host:9000/")]).bucket_url(), "http://host:9000/b");
        assert_eq!(signer("b", &[("AWS_ENDPOINT_URL", "https://{bucket}.host")]).bucket_url(), "https://b.host");
    }

    /// Finding credentials sends no request.
    #[test]
    fn the_machine_is_no_fallback_for_a_container() {
        let provider = |variable| {
            let environment = [variable].into_iter().collect();
            let access = Access { environment, instance_credentials: true, ..Access::default() };
            AwsSigner::new("b", &access).unwrap().credentials.get().map(|found| format!("{:?}", found.provider))
        };
        let container = ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "http://127.0.0.1:1/role");
        assert_eq!(provider(container).unwrap(), "IssuedCredentials");
        assert_eq!(provider(("AWS_EC2_METADATA_DISABLED", "true")), None);
    }

    #[tokio::test]
    async fn requests_move_to_the_region_that_amazon_names() {
        let signer = signer("b", &[]);
        assert!(signer.credentials.get().is_none());
        let request = new_request(Method::GET, &format!("{}/key?x=1", signer.bucket_url())).unwrap();
        let headers = HeaderMap::from_iter([("x-amz-bucket-region".parse().unwrap(), "eu-west-1".parse().unwrap())]);
        assert!(signer.learn(&HttpRefusal::new(StatusCode::MOVED_PERMANENTLY, &headers, b"")).unwrap());
        assert_eq!(signer.sign(request).await.unwrap().uri(), "https://b.s3.eu-west-1.amazonaws.com/key?x=1");
    }
}
