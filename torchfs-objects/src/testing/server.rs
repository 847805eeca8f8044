//! [`TestServer`]: MinIO, Garage, SeaweedFS or Azurite on loopback, without update checks and telemetry.

use crate::access::Access;
use crate::object_url::{Cloud, ObjectUrl, encode_path};
use crate::provider::bucket::BucketProvider;
use crate::transport::new_request;
use bytes::Bytes;
use http::{HeaderMap, Method};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tempfile::TempDir;
use tokio::process::{Child, Command};
use tokio::time::Instant;
use torchfs_protocol::Result;

/// In the format that Garage requires.
const KEY_ID: &str = "GK0123456789abcdef01234567";
/// Hexadecimal for Garage, and also Base64 for Azurite.
const SECRET: &str = "5ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2";
const ACCOUNT: &str = "account";
const START_TIME_MAX: Duration = Duration::from_secs(120);

/// A real server with the empty bucket `bucket`. The script `tests/servers/install` installs the programs.
#[derive(Debug)]
pub struct TestServer {
    program: ServerProgram,
    address: SocketAddr,
    process: Child,
    directory: TempDir,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ServerProgram {
    Minio,
    Garage,
    SeaweedFs,
    Azurite,
}

impl TestServer {
    /// Starts MinIO.
    pub async fn minio() -> Self {
        Box::pin(Self::start(ServerProgram::Minio)).await
    }

    /// Starts Garage. Its region is `garage`.
    pub async fn garage() -> Self {
        Box::pin(Self::start(ServerProgram::Garage)).await
    }

    /// Starts Azurite.
    pub async fn azurite() -> Self {
        Box::pin(Self::start(ServerProgram::Azurite)).await
    }

    /// Where the server listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The URL of `bucket/key`, with `s3://` or `az://`.
    pub fn url(&self, path: &str) -> ObjectUrl {
        let scheme = if self.program == ServerProgram::Azurite { "az" } else { "s3" };
        ObjectUrl::parse(&format!("{scheme}://{path}")).expect("a valid URL")
    }

    /// Endpoint and keys for a child process. `address` is that of the server or of a proxy.
    pub fn variables(&self, address: SocketAddr) -> Vec<(String, String)> {
        if self.program == ServerProgram::Azurite {
            let text = format!("AccountName={ACCOUNT};AccountKey={SECRET};BlobEndpoint=http://{address}/{ACCOUNT}");
            return vec![("AZURE_STORAGE_CONNECTION_STRING".to_owned(), text)];
        }
        let variables = [
            ("AWS_ENDPOINT_URL", format!("http://{address}")),
            ("AWS_ENDPOINT_URL_S3", format!("http://{address}")),
            ("AWS_ACCESS_KEY_ID", KEY_ID.to_owned()),
            ("AWS_SECRET_ACCESS_KEY", SECRET.to_owned()),
            ("AWS_REGION", if self.program == ServerProgram::Garage { "garage" } else { "us-east-1" }.to_owned()),
        ];
        variables.map(|(name, value)| (name.to_owned(), value)).into()
    }

    /// Access with only [these variables](Self::variables).
    pub fn access(&self, address: SocketAddr) -> Access {
        Access { environment: self.variables(address).into_iter().collect(), ..Access::default() }
    }

    /// Creates another bucket.
    pub async fn create_bucket(&self, name: &str) {
        self.try_create_bucket(name).await.expect("creates the bucket");
    }

    /// Writes an object, also with a key that [`ObjectTarget`](crate::ObjectTarget) refuses. The key cannot have `.` or
    /// `..` as a component. MinIO refuses `//`, and Garage does not.
    pub async fn put_raw(&self, bucket: &str, key: &str, bytes: Bytes) {
        self.send(Method::PUT, bucket, &format!("/{}", encode_path(key)), bytes).await.expect("writes the object");
    }

    /// Sends a signed request for a bucket. `suffix` is a path, a query or both. Returns the body of the answer.
    pub async fn send(&self, method: Method, bucket: &str, suffix: &str, body: Bytes) -> Result<Bytes> {
        Ok(self.send_with(method, bucket, suffix, HeaderMap::new(), body).await?.1)
    }

    async fn try_create_bucket(&self, name: &str) -> Result<Bytes> {
        let query = if self.program == ServerProgram::Azurite { "?restype=container" } else { "" };
        self.send(Method::PUT, name, query, Bytes::new()).await
    }

    async fn start(program: ServerProgram) -> Self {
        let deadline = Instant::now() + START_TIME_MAX;
        let mut server = Self::spawn(program);
        let mut restarts = 0;
        while let Err(reason) = server.prepare().await {
            let log = std::fs::read_to_string(server.directory.path().join("log")).unwrap_or_default();
            assert!(Instant::now() < deadline && restarts < 5, "{program:?} does not start: {reason}\n{log}");
            // Another process may have taken a port.
            if server.process.try_wait().expect("a child").is_some() {
                server = Self::spawn(program);
                restarts += 1;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        server
    }

    fn spawn(program: ServerProgram) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let listeners = [(); 8].map(|()| TcpListener::bind("127.0.0.1:0").expect("a free port"));
        let [address, others @ ..] = listeners.map(|listener| listener.local_addr().expect("an address"));
        let mut command = server_command(program, directory.path(), address, &others);
        let log = std::fs::File::create(directory.path().join("log")).expect("a log");
        command.stdout(log.try_clone().expect("a descriptor")).stderr(log);
        TestServer { program, address, process: command.spawn().expect("starts"), directory }
    }

    async fn prepare(&self) -> Result<(), String> {
        tokio::net::TcpStream::connect(self.address).await.map_err(|error| error.to_string())?;
        if self.program == ServerProgram::Garage && self.run_garage(&["key", "info", KEY_ID]).await.is_err() {
            let node = self.run_garage(&["node", "id", "--quiet"]).await?;
            let node = node.split('@').next().unwrap_or_default();
            self.run_garage(&["layout", "assign", "--zone", "z", "--capacity", "100G", node]).await?;
            self.run_garage(&["layout", "apply", "--version", "1"]).await?;
            self.run_garage(&["key", "import", "--yes", KEY_ID, SECRET]).await?;
            self.run_garage(&["key", "allow", "--create-bucket", KEY_ID]).await?;
        }
        if self.program == ServerProgram::Minio {
            // While it initialises, it asks clients to retry after a minute. Any other response shows that it is ready.
            let probe = Box::pin(self.send(Method::GET, "bucket", "", Bytes::new()));
            drop(tokio::time::timeout(Duration::from_secs(2), probe).await.map_err(|_| "it is initialising")?);
        }
        self.try_create_bucket("bucket").await.map(drop).map_err(|error| error.to_string())
    }

    async fn run_garage(&self, arguments: &[&str]) -> Result<String, String> {
        let output = installed("garage", self.directory.path()).args(arguments).output().await.expect("runs");
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }
}

#[doc(hidden)]
impl TestServer {
    /// Starts SeaweedFS.
    pub async fn seaweedfs() -> Self {
        Box::pin(Self::start(ServerProgram::SeaweedFs)).await
    }

    /// Like [`send`](Self::send), with the headers of request and answer.
    pub async fn send_with(
        &self,
        method: Method,
        bucket: &str,
        suffix: &str,
        headers: HeaderMap,
        body: Bytes,
    ) -> Result<(HeaderMap, Bytes)> {
        let cloud = if self.program == ServerProgram::Azurite { Cloud::Azure } else { Cloud::S3 };
        let bucket = BucketProvider::new(cloud, bucket, &self.url(bucket), &self.access(self.address))?;
        let mut request = new_request(method, &format!("{}{suffix}", bucket.bucket_url))?;
        request.headers_mut().insert(http::header::CONTENT_LENGTH, body.len().into());
        request.headers_mut().insert("x-ms-blob-type", http::HeaderValue::from_static("BlockBlob"));
        *request.body_mut() = body.into();
        request.headers_mut().extend(headers);
        Box::pin(bucket.transport.document(&request)).await
    }
}

fn server_command(program: ServerProgram, directory: &Path, address: SocketAddr, others: &[SocketAddr]) -> Command {
    let second = others[0];
    let (name, arguments) = match program {
        ServerProgram::Minio => {
            ("minio", format!("server data --quiet --address {address} --console-address {second}"))
        }
        ServerProgram::Garage => {
            let config = format!(
                "metadata_dir = 'meta'\ndata_dir = 'data'\ndb_engine = 'sqlite'\nreplication_factor = 1\n\
                 compression_level = 'none'\nrpc_bind_addr = '{second}'\nrpc_public_addr = '{second}'\n\
                 rpc_secret = '{SECRET}'\n[s3_api]\ns3_region = 'garage'\napi_bind_addr = '{address}'\n"
            );
            std::fs::write(directory.join("garage.toml"), config).expect("writes");
            ("garage", "server".to_owned())
        }
        ServerProgram::SeaweedFs => {
            let mut arguments = format!(
                "server -dir=. -ip=127.0.0.1 -master.telemetry=false -master.peers=none -volume.max=100 -s3 \
                 -s3.port={} -s3.port.grpc={} -s3.port.iceberg=0 -s3.localSocket=s3.sock -filer.localSocket=filer.sock",
                address.port(),
                second.port()
            );
            for (service, pair) in ["master", "volume", "filer"].iter().zip(others[1..].chunks(2)) {
                arguments += &format!(" -{service}.port={} -{service}.port.grpc={}", pair[0].port(), pair[1].port());
            }
            ("weed", arguments)
        }
        ServerProgram::Azurite => {
            let flags = "--disableTelemetry --inMemoryPersistence --skipApiVersionCheck --silent";
            ("azurite-blob", format!("{flags} --blobHost 127.0.0.1 --blobPort {}", address.port()))
        }
    };
    let mut command = installed(name, directory);
    command.args(arguments.split(' '));
    command
}

fn installed(name: &str, directory: &Path) -> Command {
    let default = || Path::new(&std::env::var_os("HOME").unwrap_or_default()).join(".cache/torchfs-servers");
    let programs = std::env::var_os("TORCHFS_SERVERS").map_or_else(default, PathBuf::from).join("conda/bin");
    assert!(programs.join(name).exists(), "{name} is not in {}; run tests/servers/install", programs.display());
    let mut command = Command::new(programs.join(name));
    command.current_dir(directory).stdin(Stdio::null()).kill_on_drop(true).env_clear();
    command.env("PATH", format!("{}:/usr/bin:/bin", programs.display())).env("HOME", directory);
    command.envs([("MINIO_ROOT_USER", KEY_ID), ("MINIO_ROOT_PASSWORD", SECRET)]);
    command.envs([("MINIO_UPDATE", "off"), ("MINIO_BROWSER", "off"), ("MINIO_CALLHOME_ENABLE", "off")]);
    command.envs([("AWS_ACCESS_KEY_ID", KEY_ID), ("AWS_SECRET_ACCESS_KEY", SECRET)]);
    command.envs([("GARAGE_CONFIG_FILE", "garage.toml"), ("RUST_LOG", "warn")]);
    command.env("AZURITE_ACCOUNTS", format!("{ACCOUNT}:{SECRET}"));
    command
}
