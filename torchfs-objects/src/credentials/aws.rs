//! [`AwsSigner`]: endpoint, region and credentials for S3, from options, variables and profiles, in this order.

use super::aws_profile::{AwsProfile, CredentialProgram, checked_keys};
use super::{INSTANCE_HINT, INSTANCE_ORIGIN, checked_endpoint, credentials_error, refusal_hint, token_retries};
use crate::access::Access;
use crate::object_url::is_plain_name;
use crate::transport::{Connections, HttpRefusal, RequestSigner, StoreConnector, parse_uri, store_error};
use async_trait::async_trait;
use object_store::StaticCredentialProvider;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, AwsAuthorizer, AwsCredentialProvider};
use object_store::client::HttpRequest;
use parking_lot::RwLock;
use std::sync::Arc;
use torchfs_protocol::{Error, ErrorKind, Result};

/// Larger bodies are hashed outside the runtime's threads.
const INLINE_HASH_BYTES_MAX: usize = 128 << 10;
/// Stands for the bucket in the host name of an endpoint.
const BUCKET_PLACEHOLDER: &str = "{bucket}";

pub(crate) struct AwsSigner {
    bucket: String,
    /// `None` for Amazon, whose endpoint depends on the region.
    endpoint: Option<String>,
    region: RwLock<Arc<str>>,
    is_region_fixed: bool,
    /// With their origin, for messages.
    credentials: Option<(AwsCredentialProvider, String)>,
    hint: String,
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
        let credentials =
            if access.anonymous { None } else { find_credentials(access, &profile, &region, &connections)? };
        let origin = credentials.as_ref().map(|(_, origin)| origin.as_str());
        Ok(AwsSigner {
            bucket: bucket.to_owned(),
            endpoint,
            hint: refusal_hint(access, origin, "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE"),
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
        let Some((provider, origin)) = &self.credentials else { return Ok(request) };
        let credential = provider.get_credential().await.map_err(|error| credentials_error(origin, &error))?;
        let is_large = request.body().content_length() > INLINE_HASH_BYTES_MAX;
        let sign = move || {
            let signed = AwsAuthorizer::new(&credential, "s3", &region).try_authorize(&mut request, None);
            signed.map(|()| request).map_err(|error| store_error(&error, ErrorKind::InvalidInput))
        };
        if !is_large {
            return sign();
        }
        tokio::task::spawn_blocking(sign).await.map_err(|error| Error::caused(ErrorKind::Cancelled, "sign", error))?
    }

    fn hint(&self) -> String {
        self.hint.clone()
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
) -> Result<Option<(AwsCredentialProvider, String)>> {
    let variable = |name: &str| access.environment.get(&name.to_ascii_uppercase());
    let web_identity = |token_file: String, role: String| {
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
            return Ok(Some((keys, "AWS_ACCESS_KEY_ID".to_owned())));
        }
        if let (Some(file), Some(role)) = (variable("AWS_WEB_IDENTITY_TOKEN_FILE"), variable("AWS_ROLE_ARN")) {
            return Ok(Some((web_identity(file, role)?, "AWS_WEB_IDENTITY_TOKEN_FILE".to_owned())));
        }
    }
    let provider = match (profile.get("web_identity_token_file"), profile.get("role_arn")) {
        (Some(file), Some(role)) => Some(web_identity(file, role)?),
        _ => profile_credentials(access, profile)?,
    };
    match provider {
        Some(provider) => Ok(Some((provider, format!("the AWS profile {}", profile.name)))),
        None if access.instance_credentials => Ok(Some((instance_credentials(access)?, INSTANCE_ORIGIN.to_owned()))),
        None => Ok(None),
    }
}

fn profile_credentials(access: &Access, profile: &AwsProfile) -> Result<Option<AwsCredentialProvider>> {
    let program = |arguments: &[&str]| Some(Arc::new(CredentialProgram::new(arguments, access)) as _);
    if profile.get("credential_source").is_some_and(|source| source != "Environment") && !access.instance_credentials {
        let message = format!("the AWS profile {} needs the instance metadata service; {INSTANCE_HINT}", profile.name);
        return Err(Error::new(ErrorKind::PermissionDenied, message));
    }
    if ["role_arn", "sso_session", "sso_start_url", "login_session"].iter().any(|name| profile.get(name).is_some()) {
        let profile = format!("--profile={}", profile.name);
        return Ok(program(&["aws", "configure", "export-credentials", "--format=process", &profile]));
    }
    let keys = static_keys(|name| profile.get(name), "aws_access_key_id and aws_secret_access_key of a profile")?;
    Ok(keys.or_else(|| program(&["/bin/sh", "-c", &profile.get("credential_process")?])))
}

fn static_keys(get: impl Fn(&str) -> Option<String>, names: &str) -> Result<Option<AwsCredentialProvider>> {
    match (get("aws_access_key_id"), get("aws_secret_access_key")) {
        (Some(key_id), Some(secret)) => {
            Ok(Some(Arc::new(StaticCredentialProvider::new(checked_keys(&key_id, &secret, get("aws_session_token"))?))))
        }
        (None, None) => Ok(None),
        _ => Err(Error::new(ErrorKind::InvalidInput, format!("only one of {names} is set"))),
    }
}

/// The role of the container, or else of the machine.
fn instance_credentials(access: &Access) -> Result<AwsCredentialProvider> {
    let variables = [
        (AmazonS3ConfigKey::ContainerCredentialsRelativeUri, "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"),
        (AmazonS3ConfigKey::ContainerCredentialsFullUri, "AWS_CONTAINER_CREDENTIALS_FULL_URI"),
        (AmazonS3ConfigKey::ContainerAuthorizationTokenFile, "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
    ];
    build_provider(provider_builder(access, &variables))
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

    #[tokio::test]
    async fn requests_move_to_the_region_that_amazon_names() {
        let signer = signer("b", &[]);
        assert!(signer.credentials.is_none());
        let request = new_request(Method::GET, &format!("{}/key?x=1", signer.bucket_url())).unwrap();
        let headers = HeaderMap::from_iter([("x-amz-bucket-region".parse().unwrap(), "eu-west-1".parse().unwrap())]);
        assert!(signer.learn(&HttpRefusal::new(StatusCode::MOVED_PERMANENTLY, &headers, b"")).unwrap());
        assert_eq!(signer.sign(request).await.unwrap().uri(), "https://b.s3.eu-west-1.amazonaws.com/key?x=1");
    }
}
