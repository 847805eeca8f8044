//! Which credentials reach the server, for each way to give them. Every secret has the word SECRET in it.

use crate::{access, list};
use parking_lot::Mutex;
use std::path::Path;
use std::sync::Arc;
use tempfile::TempDir;
use torchfs_objects::testing::{MockRequest, MockResponse, MockServer};
use torchfs_objects::{Access, ObjectInfo, ObjectSource};
use torchfs_protocol::{Error, ErrorKind};

/// A home directory, and a server that issues tokens and refuses everything else.
struct CredentialRig {
    home: TempDir,
    endpoint: String,
    requests: Arc<Mutex<Vec<MockRequest>>>,
    _server: MockServer,
}

const STS_ANSWER: &str = "<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>\
    <AccessKeyId>ROLE</AccessKeyId><SecretAccessKey>SECRET</SecretAccessKey><SessionToken>SECRET</SessionToken>\
    <Expiration>2999-01-01T00:00:00Z</Expiration></Credentials></AssumeRoleWithWebIdentityResult>\
    </AssumeRoleWithWebIdentityResponse>";

impl CredentialRig {
    fn new() -> Self {
        let requests = Arc::new(Mutex::new(Vec::new()));
        let seen = requests.clone();
        let server = MockServer::start(move |request| {
            seen.lock().push(request.clone());
            match request.target.split(['/', '?']).nth(1) {
                Some("sts") => MockResponse::new(200, STS_ANSWER),
                Some("tenant") => MockResponse::new(200, r#"{"access_token": "SECRET-entra", "expires_in": 3600}"#),
                _ => MockResponse::new(403, "<Error><Code>AccessDenied</Code></Error>"),
            }
        });
        let endpoint = format!("http://{}", server.address());
        CredentialRig { home: tempfile::tempdir().expect("a directory"), endpoint, requests, _server: server }
    }

    fn write(&self, path: &str, text: &str) -> String {
        let path = self.home.path().join(path);
        std::fs::create_dir_all(path.parent().expect("a parent")).expect("creates");
        std::fs::write(&path, text).expect("writes");
        path.display().to_string()
    }

    fn access(&self, variables: &[(&str, &str)]) -> Access {
        let home = self.home.path().to_str().expect("UTF-8");
        let mut access = access(&[&[("HOME", home), ("PATH", "/usr/bin:/bin")], variables].concat());
        access.endpoint = Some(self.endpoint.clone());
        access
    }

    /// Lists `url`. Returns the last request as text, and the error. No output may have a secret.
    async fn attempt(&self, url: &str, access: &Access) -> (String, Error) {
        let log = tempfile::NamedTempFile::new().expect("a file");
        let subscriber = tracing_subscriber::fmt().with_max_level(tracing::Level::TRACE);
        let _logging = tracing::subscriber::set_default(subscriber.with_writer(log.reopen().expect("opens")).finish());
        let error = list(url, access).await.expect_err("is refused");
        let source = ObjectSource::open(&url.parse().expect("valid"), access);
        let (log, stored) =
            (std::fs::read_to_string(log).expect("reads"), serde_json::to_string(access).expect("JSON"));
        let output = format!("{error} {error:?} {access:?} {source:?} {stored} {log}");
        assert!(!output.contains("SECRET-") && !output.contains("U0VDUkVU"), "{output}");
        let request = self.requests.lock().drain(..).next_back();
        (request.map(|request| format!("{} {:?}", request.target, request.headers)).unwrap_or_default(), error)
    }

    async fn assert_sent(&self, url: &str, variables: &[(&str, &str)], expected: &str) {
        let (request, error) = self.attempt(url, &self.access(variables)).await;
        assert!(request.contains(expected) && error.kind() == ErrorKind::PermissionDenied, "{request}: {error}");
    }
}

#[tokio::test]
async fn without_credentials_requests_are_anonymous_and_the_error_names_the_remedies() {
    let rig = CredentialRig::new();
    for (url, variable) in
        [("s3://b", "AWS_ACCESS_KEY_ID"), ("gs://b", "GOOGLE_APPLICATION_CR"), ("az://b", "AZURE_STORAGE_KEY")]
    {
        let (request, error) = rig.attempt(url, &rig.access(&[("AZURE_STORAGE_ACCOUNT", "account")])).await;
        assert!(request.starts_with("/b?") && !request.contains("authorization"), "{request}");
        for remedy in [variable, "--instance-credentials", "TORCHFS_INSTANCE_CREDENTIALS=1"] {
            assert!(error.to_string().contains(remedy), "{error}");
        }
    }
    let mut anonymous = rig.access(&[("AWS_ACCESS_KEY_ID", "KEY"), ("AWS_SECRET_ACCESS_KEY", "SECRET-")]);
    anonymous.anonymous = true;
    let (request, error) = rig.attempt("s3://b", &anonymous).await;
    assert!(request.starts_with("/b?") && !request.contains("authorization"), "{request}");
    assert!(error.to_string().contains("--anonymous") && !error.to_string().contains("AWS_ACCESS_KEY_ID"), "{error}");
}

#[tokio::test]
async fn aws_credentials_come_from_options_then_variables_then_profiles() {
    let rig = CredentialRig::new();
    let keys = |name| format!("aws_access_key_id = {name}\naws_secret_access_key=SECRET-\n");
    rig.write(".aws/credentials", &format!("[default]\n{}# comment\n[work]\n{}", keys("DEFAULT"), keys("WORK")));
    let config = format!(
        "[profile work]\nregion = eu-north-1\nendpoint_url = {0}\n[profile nested]\nservices = local\n{1}\
         [services local]\ns3 =\n  endpoint_url = {0}\n",
        rig.endpoint,
        keys("NESTED")
    );
    rig.write(".aws/config", &config);
    let variables =
        [("AWS_ACCESS_KEY_ID", "ENV"), ("AWS_SECRET_ACCESS_KEY", "SECRET-"), ("AWS_SESSION_TOKEN", "SECRET-t")];
    rig.assert_sent("s3://b", &[], "Credential=DEFAULT/").await;
    rig.assert_sent("s3://b", &[("AWS_PROFILE", "work")], "/eu-north-1/s3/").await;
    rig.assert_sent("s3://b", &variables, "Credential=ENV/").await;
    rig.assert_sent("s3://b", &variables, r#""x-amz-security-token": "SECRET-t""#).await;
    for (profile, expected) in [("work", "Credential=WORK/"), ("nested", "Credential=NESTED/")] {
        let mut access = rig.access(&variables);
        (access.profile, access.endpoint) = (Some(profile.to_owned()), None);
        assert!(rig.attempt("s3://b", &access).await.0.contains(expected));
    }
    let (token, sts) = (rig.write("token", "SECRET-web"), format!("{}/sts", rig.endpoint));
    let web_identity =
        [("AWS_WEB_IDENTITY_TOKEN_FILE", &*token), ("AWS_ROLE_ARN", "arn"), ("AWS_ENDPOINT_URL_STS", &sts)];
    rig.assert_sent("s3://b", &web_identity, "Credential=ROLE/").await;
}

#[tokio::test]
async fn a_program_supplies_credentials_and_runs_again_when_they_expire() {
    let rig = CredentialRig::new();
    let script = r#"echo run >> "$HOME/runs-$1"
        echo '{"Version": 1, "AccessKeyId": "PROGRAM", "SecretAccessKey": "SECRET-", "Expiration": "'$1'-01-01T00:00:00Z"}'"#;
    let script = rig.write("a program", script);
    let profile = |year| format!("[profile {year}]\ncredential_process = sh \"{script}\" {year}\n");
    rig.write(".aws/config", &(profile(2999) + &profile(2001)));
    rig.assert_sent("s3://b", &[("AWS_PROFILE", "2999")], "Credential=PROGRAM/").await;
    for (year, expected_runs) in [("2999", 2), ("2001", 3)] {
        let source = ObjectSource::open(&"s3://b".parse().unwrap(), &rig.access(&[("AWS_PROFILE", year)])).unwrap();
        futures::future::join_all((0..3).map(|_| futures::StreamExt::into_future(source.list()))).await;
        let runs = std::fs::read_to_string(rig.home.path().join(format!("runs-{year}"))).unwrap();
        assert_eq!(runs.lines().count(), expected_runs);
    }
}

#[tokio::test]
async fn single_sign_on_asks_the_aws_program_with_the_metadata_service_turned_off() {
    let rig = CredentialRig::new();
    rig.write(".aws/config", "[default]\nsso_session = company\n");
    // The shell gets `configure` as the name of its script, and reads it from PATH.
    rig.write(
        "bin/configure",
        r#"echo '{"AccessKeyId": "'$1$3-$AWS_EC2_METADATA_DISABLED'", "SecretAccessKey": "SECRET-"}'"#,
    );
    let programs = rig.home.path().join("bin");
    std::os::unix::fs::symlink(Path::new("/bin/bash"), programs.join("aws")).unwrap();
    let expected = "Credential=export-credentials--profile=default-true/";
    rig.assert_sent("s3://b", &[("PATH", programs.to_str().unwrap())], expected).await;
}

#[tokio::test]
async fn bad_settings_are_named_and_send_no_request() {
    let rig = CredentialRig::new();
    let config = "[profile fails]\ncredential_process = echo SECRET-; echo please sign in >&2; exit 1\n\
                  [profile garbage]\ncredential_process = echo '\"SECRET-\"'\n";
    rig.write(".aws/config", config);
    let cases: [(_, &[_], _); 8] = [
        ("s3://b", &[("AWS_PROFILE", "fails")], "please sign in"),
        ("s3://b", &[("AWS_PROFILE", "garbage")], "printed no JSON"),
        ("s3://b", &[("AWS_PROFILE", "absent")], "profile absent is neither"),
        ("s3://b", &[("AWS_SECRET_ACCESS_KEY", "SECRET-")], "only one of AWS_ACCESS_KEY_ID"),
        ("s3://b", &[("AWS_REGION", "a/b")], "not the name of a region"),
        ("gs://b", &[("GOOGLE_APPLICATION_CREDENTIALS", "/absent.json")], "/absent.json"),
        ("az://b", &[], "AZURE_STORAGE_ACCOUNT"),
        ("hf://o/n", &[("HF_TOKEN", "SECRET-\nSECRET-")], "the token has spaces"),
    ];
    for (url, variables, expected) in cases {
        let (request, error) = rig.attempt(url, &rig.access(variables)).await;
        assert!(request.is_empty() && error.to_string().contains(expected), "{request}: {error}");
    }
    let endpoint = rig.endpoint.replace("//", "//user:SECRET-@");
    let (request, error) = rig.attempt("s3://b", &access(&[("AWS_ENDPOINT_URL", &endpoint)])).await;
    assert!(request.is_empty() && error.to_string().contains("must have no user"), "{error}");
}

#[tokio::test]
async fn google_credentials_come_from_a_token_or_a_file() {
    let rig = CredentialRig::new();
    rig.assert_sent("gs://b", &[("GOOGLE_OAUTH_ACCESS_TOKEN", "SECRET-token")], "Bearer SECRET-token").await;
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256).unwrap();
    let key = pem::encode(&pem::Pem::new("PRIVATE KEY", key.serialize_der()));
    let account = serde_json::json!({"type": "service_account", "private_key": key, "private_key_id": "1", "client_email": "a@b"});
    // A service account signs its own token, which is JSON in Base64.
    let file = rig.write("account.json", &account.to_string());
    rig.assert_sent("gs://b", &[("GOOGLE_APPLICATION_CREDENTIALS", &file)], "Bearer eyJ").await;
    rig.write("account.json", &format!("\u{feff}{account}"));
    rig.assert_sent("gs://b", &[("GOOGLE_APPLICATION_CREDENTIALS", &file)], "Bearer eyJ").await;
    rig.write(".config/gcloud/application_default_credentials.json", &account.to_string());
    rig.assert_sent("gs://b", &[], "Bearer eyJ").await;
}

#[tokio::test]
async fn a_byte_order_mark_before_a_token_is_dropped_or_named() {
    let rig = CredentialRig::new();
    rig.assert_sent("gs://b", &[("GOOGLE_OAUTH_ACCESS_TOKEN", "\u{feff}SECRET-token")], "Bearer SECRET-token").await;
    let (file, endpoint) = (rig.write("token", "\u{feff}SECRET-token"), rig.endpoint.as_str());
    let variables = [
        ("GOOGLE_APPLICATION_CREDENTIALS", file.as_str()),
        ("AWS_WEB_IDENTITY_TOKEN_FILE", &file),
        ("AWS_ROLE_ARN", "role"),
        ("AWS_ENDPOINT_URL_STS", endpoint),
        ("AZURE_FEDERATED_TOKEN_FILE", &file),
        ("AZURE_STORAGE_ACCOUNT", "account"),
        ("AZURE_TENANT_ID", "tenant"),
        ("AZURE_CLIENT_ID", "client"),
        ("AZURE_AUTHORITY_HOST", endpoint),
    ];
    for url in ["gs://b", "s3://b", "az://b"] {
        let (request, error) = rig.attempt(url, &rig.access(&variables)).await;
        assert!(request.is_empty() && error.to_string().contains("token has a byte order mark"), "{url}: {error}");
    }
}

#[tokio::test]
async fn azure_credentials_are_a_key_a_signature_or_a_service_principal() {
    let (rig, account) = (CredentialRig::new(), ("AZURE_STORAGE_ACCOUNT", "account"));
    rig.assert_sent("az://b", &[account, ("AZURE_STORAGE_KEY", "U0VDUkVU")], "SharedKey account:").await;
    rig.assert_sent("az://b", &[account, ("AZURE_STORAGE_SAS_TOKEN", "?sv=1&sig=SECRET-%2B")], "&sig=SECRET-%2B").await;
    let connection = "BlobEndpoint=https://account.blob.core.windows.net/;SharedAccessSignature=sv=1&sig=SECRET-";
    rig.assert_sent("az://b", &[("AZURE_STORAGE_CONNECTION_STRING", connection)], "&sig=SECRET-").await;
    let principal =
        [account, ("AZURE_CLIENT_ID", "id"), ("AZURE_TENANT_ID", "tenant"), ("AZURE_AUTHORITY_HOST", &rig.endpoint)];
    for secret in [("AZURE_CLIENT_SECRET", "SECRET-"), ("AZURE_FEDERATED_TOKEN_FILE", &rig.write("token", "SECRET-"))] {
        rig.assert_sent("az://b", &[&principal[..], &[secret]].concat(), "Bearer SECRET-entra").await;
    }
}

#[tokio::test]
async fn the_token_of_the_hub_comes_from_a_variable_or_its_file() {
    let rig = CredentialRig::new();
    assert!(rig.attempt("hf://o/n", &rig.access(&[])).await.1.to_string().contains("needs HF_TOKEN"));
    rig.write(".cache/huggingface/token", "SECRET-file\n");
    rig.write("other/token", "SECRET-other");
    rig.assert_sent("hf://o/n", &[], "Bearer SECRET-file\"").await;
    rig.assert_sent("hf://o/n", &[("HF_HOME", "~/other")], "Bearer SECRET-other").await;
    rig.assert_sent("hf://o/n", &[("HF_TOKEN", "SECRET-variable")], "Bearer SECRET-variable").await;
}

#[tokio::test]
async fn passwords_and_signatures_of_web_urls_are_sent_and_never_shown() {
    let rig = CredentialRig::new();
    let url = format!("{}/a%2Bb?sig=SECRET-", rig.endpoint.replace("//", "//user:SECRET-@"));
    let list = format!("urls://{}", rig.write("list", &url));
    rig.assert_sent(&list, &[], "/a%2Bb?sig=SECRET-").await;
    rig.assert_sent(&list, &[], "Basic dXNlcjpTRUNSRVQt").await;
    for url in [list, url] {
        let error = ObjectSource::open(&url.parse().unwrap(), &access(&[])).unwrap().portable().await.unwrap_err();
        assert!(error.kind() == ErrorKind::Unsupported && !error.to_string().contains("SECRET"), "{error}");
    }
}

#[tokio::test]
async fn aws_files_may_have_any_encoding_colons_quotes_and_comments() {
    let rig = CredentialRig::new();
    let text = "[work]\r\naws_access_key_id: 'WORK' ; new\raws_secret_access_key : SECRET-=\n\
                aws_security_token=SECRET-t:1  # until noon\n";
    let utf16 = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    let path = rig.write(".aws/credentials", "");
    for bytes in [format!("\u{feff}{text}").into_bytes(), utf16, [b"# caf\xe9\n", text.as_bytes()].concat()] {
        std::fs::write(&path, bytes).unwrap();
        rig.assert_sent("s3://b", &[("AWS_PROFILE", "work")], "Credential=WORK/").await;
        rig.assert_sent("s3://b", &[("AWS_PROFILE", "work")], r#""x-amz-security-token": "SECRET-t:1""#).await;
    }
}

#[tokio::test]
async fn version_1_of_the_aws_program_assumes_a_role() {
    let rig = CredentialRig::new();
    rig.write(".aws/config", "[default]\nrole_arn = arn:role\nsource_profile = base\n[profile sso]\nsso_session = s\n");
    // The shell gets the first argument as the name of its script, and reads it from PATH.
    rig.write("bin/configure", "echo 'aws: error: argument subcommand: Invalid choice' >&2; exit 2");
    let keys =
        r#"echo '{"AccessKeyId": "'$1$4$6'", "SecretAccessKey": "SECRET-", "Expiration": "2999-01-01T00:00:00+0000"}'"#;
    rig.write("bin/sts", keys);
    let programs = rig.home.path().join("bin");
    std::os::unix::fs::symlink(Path::new("/bin/bash"), programs.join("aws")).unwrap();
    let path = ("PATH", programs.to_str().unwrap());
    rig.assert_sent("s3://b", &[path], "Credential=assume-role--role-arn=arn:role--profile=base/").await;
    let error = rig.attempt("s3://b", &rig.access(&[path, ("AWS_PROFILE", "sso")])).await.1;
    assert!(error.to_string().contains("install the AWS CLI 2"), "{error}");
}

#[tokio::test]
async fn an_open_source_takes_renewed_keys_and_tokens() {
    let valid = Arc::new(Mutex::new(""));
    let shared = valid.clone();
    let server = MockServer::start(move |request| match request.headers.get("authorization") {
        Some(header) if header.contains(*shared.lock()) => MockResponse::new(200, "content"),
        _ => MockResponse::new(401, ""),
    });
    let hub = format!("hf://o/n@{:040}", 1);
    for (url, file, template) in [
        ("s3://b", ".aws/credentials", "[default]\naws_access_key_id = KEY\naws_secret_access_key = S"),
        ("s3://b", "printed", r#"{"AccessKeyId": "KEY", "SecretAccessKey": "S"}"#),
        (&hub, ".cache/huggingface/token", "KEY"),
    ] {
        let rig = CredentialRig::new();
        rig.write(".aws/config", "[default]\ncredential_process = cat \"$HOME/printed\"");
        let mut access = rig.access(&[]);
        access.endpoint = Some(format!("http://{}", server.address()));
        let (source, object) =
            (ObjectSource::open(&url.parse().unwrap(), &access).unwrap(), ObjectInfo::new("k", 7, ""));
        for key in ["FIRST", "SECOND"] {
            *valid.lock() = key;
            rig.write(file, &template.replace("KEY", key));
            for read in futures::future::join_all((0..8).map(|_| source.read(&object, 0..7))).await {
                assert_eq!(read.unwrap(), "content", "{file}");
            }
        }
        *valid.lock() = "THIRD";
        assert_eq!(source.read(&object, 0..7).await.unwrap_err().kind(), ErrorKind::PermissionDenied);
    }
}

#[tokio::test]
async fn a_container_needs_no_token_file() {
    let rig = CredentialRig::new();
    let service = MockServer::start(|request| {
        let key = request.headers.get("authorization").map_or("NONE", String::as_str);
        MockResponse::new(
            200,
            format!(r#"{{"AccessKeyId": "{key}", "SecretAccessKey": "SECRET-", "Token": "SECRET-t"}}"#),
        )
    });
    let (url, file) = (format!("http://{}/role", service.address()), rig.write("token", "FILE\n"));
    for (token, expected) in [
        (("UNUSED", ""), "Credential=NONE/"),
        (("AWS_CONTAINER_AUTHORIZATION_TOKEN", "VARIABLE"), "Credential=VARIABLE/"),
        (("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", &*file), "Credential=FILE/"),
    ] {
        // The second variable keeps the metadata service out of reach, whatever else goes wrong.
        let variables = [("AWS_CONTAINER_CREDENTIALS_FULL_URI", &*url), ("AWS_EC2_METADATA_DISABLED", "true"), token];
        let mut access = rig.access(&variables);
        access.instance_credentials = true;
        let request = rig.attempt("s3://b", &access).await.0;
        assert!(request.contains(expected) && request.contains("SECRET-t"), "{request}");
    }
}

/// Opening a source sends no request.
#[test]
fn the_metadata_service_is_no_fallback_for_incomplete_credentials() {
    for (url, variable) in [
        ("s3://b", "AWS_WEB_IDENTITY_TOKEN_FILE"),
        ("s3://b", "AWS_SESSION_TOKEN"),
        ("s3://b", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
        ("s3://b", "AWS_CONTAINER_CREDENTIALS_FULL_URI"),
        ("gs://b", "GOOGLE_APPLICATION_CREDENTIALS"),
        ("az://b", "AZURE_CLIENT_CERTIFICATE_PATH"),
        ("az://b", "AZURE_CLIENT_SECRET"),
        ("az://b", "AZURE_FEDERATED_TOKEN_FILE"),
    ] {
        let mut access = access(&[(variable, "/absent"), ("AZURE_STORAGE_ACCOUNT", "account")]);
        access.instance_credentials = true;
        let error = ObjectSource::open(&url.parse().unwrap(), &access).unwrap_err().to_string();
        assert!(error.contains(variable) || error.contains("/absent"), "{error}");
    }
}
