//! Tests of gateways on loopback, over the real state machine and storage in memory. tests/tests/cluster/s3.rs has those
//! with processes, and tests/s3 those with other projects' clients.

mod access;
mod decoders;
mod digests;
mod limits;
mod listings;
mod multipart;
mod objects;
mod prefixes;
mod ranges;
mod requests;

use crate::request::S3Request;
use crate::signature::{SignatureChain, canonical_request, sha256_hex};
use crate::{AccessKeys, GatewaySettings, serve};
use chrono::DateTime;
use hyper::HeaderMap;
use hyper::header::HeaderName;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use torchfs_core::{Client, ClientBuilder, Result};
use torchfs_meta::state::StandaloneMetaStore;
use torchfs_protocol::meta::hooked::{HookedMeta, MetaHooks};
use torchfs_protocol::meta::{Command, MetaQuery, MetaResponse, MetaStore, QueryReply, Timestamp};
use torchfs_protocol::shard::memory::MemoryStores;

const SECRET: &str = "0123456789abcdef";
const KEYS: &str = "writer 0123456789abcdef\nreader 0123456789abcdef read-only\n";
const DEADLINE: Duration = Duration::from_secs(120);

fn now() -> Timestamp {
    SystemTime::now().into()
}

/// Counts what reaches metadata.
#[derive(Debug)]
struct CountingMeta {
    store: Arc<StandaloneMetaStore>,
    changes: AtomicUsize,
    listed_entries: AtomicUsize,
}

#[async_trait::async_trait]
impl MetaHooks for CountingMeta {
    fn inner(&self) -> &dyn MetaStore {
        &*self.store
    }

    async fn apply(&self, command: Command) -> Result<MetaResponse> {
        self.changes.fetch_add(1, Ordering::Relaxed);
        self.store.apply(command).await
    }

    async fn query(&self, query: MetaQuery) -> Result<QueryReply> {
        let reply = self.store.query(query).await?;
        if let QueryReply::Listing(page) = &reply {
            self.listed_entries.fetch_add(page.entries.len(), Ordering::Relaxed);
        }
        Ok(reply)
    }
}

/// A cluster with the bucket `/top/b`, and a gateway for `/top`.
struct GatewayRig {
    meta: Arc<CountingMeta>,
    stores: Arc<MemoryStores>,
    /// Another client, whose root is that of the cluster.
    files: Client,
    addr: SocketAddr,
    gateways: JoinSet<()>,
}

impl GatewayRig {
    async fn start() -> GatewayRig {
        let (store, stores) = (Arc::new(StandaloneMetaStore::with_nodes(6)), Arc::new(MemoryStores::with_nodes(6)));
        store.set_time(now());
        let files = Client::builder().build_with(store.clone(), stores.clone()).await.expect("builds");
        files.mkdir_all("/top/b").await.expect("creates");
        let meta = Arc::new(CountingMeta { store, changes: 0.into(), listed_entries: 0.into() });
        let mut rig = GatewayRig { meta, stores, files, addr: ([0; 4], 0).into(), gateways: JoinSet::new() };
        rig.addr = rig.add_gateway(Client::builder(), |_| ()).await;
        rig
    }

    async fn client(&self, builder: ClientBuilder) -> Client {
        builder.directory("/top").build_with(self.meta.store.clone(), self.stores.clone()).await.expect("builds")
    }

    async fn counted_client(&self) -> Client {
        let (builder, meta) = (Client::builder().directory("/top"), HookedMeta::new(self.meta.clone()));
        builder.build_with(meta, self.stores.clone()).await.expect("builds")
    }

    async fn add_gateway(&mut self, builder: ClientBuilder, change: impl FnOnce(&mut GatewaySettings)) -> SocketAddr {
        let client = self.client(builder).await;
        self.serve_with(client, change).await
    }

    async fn serve_with(&mut self, client: Client, change: impl FnOnce(&mut GatewaySettings)) -> SocketAddr {
        let mut settings = GatewaySettings::new(AccessKeys::parse(KEYS).expect("parses"));
        change(&mut settings);
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("listens");
        let addr = listener.local_addr().expect("has one");
        self.gateways.spawn(serve(client, listener, settings, std::future::pending()));
        addr
    }

    /// `line` is like `GET /b/key?query`.
    fn request(&self, line: &str) -> TestRequest {
        TestRequest::new(self.addr, line)
    }

    async fn send(&self, line: &str) -> TestAnswer {
        self.request(line).send().await
    }

    /// Returns the ETag.
    async fn put(&self, key: &str, content: impl Into<Vec<u8>>) -> String {
        self.request(&format!("PUT /b/{key}")).body(content).send().await.ok().header("etag")
    }

    async fn get(&self, key: &str) -> String {
        self.send(&format!("GET /b/{key}")).await.ok().text()
    }

    /// The names in a directory of the cluster.
    async fn names(&self, path: &str) -> Vec<String> {
        self.files.list(path).await.expect("lists").into_iter().map(|entry| entry.name.to_string()).collect()
    }
}

#[derive(Clone)]
struct TestRequest {
    addr: SocketAddr,
    line: String,
    headers: Vec<(String, String)>,
    body: Vec<u8>,
    id: &'static str,
    secret: &'static str,
    age_seconds: i64,
}

impl TestRequest {
    fn new(addr: SocketAddr, line: &str) -> Self {
        let (line, headers) = (line.to_owned(), vec![("host".to_owned(), addr.to_string())]);
        TestRequest { addr, line, headers, body: Vec::new(), id: "writer", secret: SECRET, age_seconds: 0 }
    }

    fn with(mut self, name: &str, value: impl ToString) -> Self {
        self.headers.push((name.to_owned(), value.to_string()));
        self
    }

    fn unhashed(self) -> Self {
        self.with("x-amz-content-sha256", "UNSIGNED-PAYLOAD")
    }

    fn with_default(self, name: &str, value: impl ToString) -> Self {
        if self.headers.iter().any(|(it, _)| it == name) { self } else { self.with(name, value) }
    }

    fn body(self, body: impl Into<Vec<u8>>) -> Self {
        TestRequest { body: body.into(), ..self }
    }

    /// The time and the scope of its signature.
    fn context(&self) -> (String, String) {
        let time = DateTime::from_timestamp(now().seconds - self.age_seconds, 0).expect("is a time");
        (time.format("%Y%m%dT%H%M%SZ").to_string(), time.format("%Y%m%d/anywhere/s3/aws4_request").to_string())
    }

    fn parsed(&self) -> Option<S3Request> {
        let (method, target) = self.line.split_once(' ')?;
        let headers =
            self.headers.iter().map(|(name, value)| Some((HeaderName::try_from(name).ok()?, value.parse().ok()?)));
        S3Request::parse(method.parse().ok()?, &target.parse().ok()?, headers.collect::<Option<HeaderMap>>()?).ok()
    }

    /// Adds the header with the signature.
    fn signed(self) -> (TestRequest, SignatureChain) {
        let ((time, scope), hash) = (self.context(), sha256_hex(&self.body));
        let request = self.with("x-amz-date", &time).with_default("x-amz-content-sha256", hash);
        let mut names: Vec<&str> = request.headers.iter().map(|(name, _)| name.as_str()).collect();
        names.sort_unstable();
        let (names, mut chain) = (names.join(";"), SignatureChain::new(request.secret, &time, &scope));
        let signature = request.parsed().map(|parsed| {
            let hash = parsed.header("x-amz-content-sha256").expect("is text").expect("is set");
            chain.sign_request(&canonical_request(&parsed, &parsed.raw_path, &names, hash))
        });
        let (id, signature) = (request.id, signature.unwrap_or_default());
        let value = format!("AWS4-HMAC-SHA256 Credential={id}/{scope}, SignedHeaders={names}, Signature={signature}");
        (request.with("authorization", value), chain)
    }

    fn presigned(mut self, seconds: u64) -> TestRequest {
        let (time, scope) = self.context();
        self.line += if self.line.contains('?') { "&" } else { "?" };
        self.line += &format!(
            "X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential={}/{scope}&X-Amz-Date={time}&X-Amz-Expires={seconds}\
             &X-Amz-SignedHeaders=host",
            self.id
        );
        let parsed = self.parsed().expect("parses");
        let canonical = canonical_request(&parsed, &parsed.raw_path, "host", "UNSIGNED-PAYLOAD");
        self.line += "&X-Amz-Signature=";
        self.line += &SignatureChain::new(self.secret, &time, &scope).sign_request(&canonical);
        self
    }

    fn head(&self) -> String {
        let mut complete = self.clone().with_default("connection", "close");
        if self.headers.iter().all(|(name, _)| name != "transfer-encoding") {
            complete = complete.with_default("content-length", self.body.len());
        }
        let headers: String = complete.headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
        format!("{} HTTP/1.1\r\n{headers}\r\n", self.line)
    }

    /// Sends the head and the body as they are.
    async fn begin(&self) -> TcpStream {
        let mut stream = TcpStream::connect(self.addr).await.expect("connects");
        stream.write_all(&[self.head().as_bytes(), &self.body].concat()).await.expect("sends");
        stream
    }

    async fn send_as_it_is(self) -> TestAnswer {
        TestAnswer::read(&mut self.begin().await).await
    }

    async fn send(self) -> TestAnswer {
        self.signed().0.send_as_it_is().await
    }
}

struct TestAnswer {
    status: u16,
    head: String,
    body: Vec<u8>,
}

impl TestAnswer {
    async fn read(stream: &mut TcpStream) -> TestAnswer {
        let mut bytes = Vec::new();
        // After a reset, the bytes before it count.
        drop(tokio::time::timeout(DEADLINE, stream.read_to_end(&mut bytes)).await.expect("the gateway answers"));
        let end = bytes.windows(4).position(|it| it == b"\r\n\r\n").expect("the answer has a head");
        let head = String::from_utf8_lossy(&bytes[..end]).into_owned();
        TestAnswer { status: head[9..12].parse().expect("is a status"), head, body: bytes.split_off(end + 4) }
    }

    #[track_caller]
    fn ok(self) -> Self {
        assert!((200..300).contains(&self.status), "{}\n{}", self.head, self.text());
        self
    }

    fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Empty if it is missing.
    fn header(&self, name: &str) -> String {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).unwrap_or_default().to_owned()
    }

    /// The texts between a beginning and the next `<`.
    fn texts_after(&self, beginning: &str) -> Vec<String> {
        self.text().split(beginning).skip(1).map(|rest| rest.split('<').next().unwrap_or_default().to_owned()).collect()
    }

    fn field(&self, name: &str) -> String {
        self.texts_after(&format!("<{name}>")).into_iter().next().unwrap_or_default()
    }

    /// Like `404 NoSuchKey`.
    fn refusal(&self) -> String {
        format!("{} {}", self.status, self.field("Code"))
    }
}

/// Bytes that differ at each offset that matters.
fn pattern(len: usize, seed: u8) -> Vec<u8> {
    let block: Vec<u8> = (0..4099u32).map(|at| (at.wrapping_mul(2_654_435_761) >> 24) as u8 ^ seed).collect();
    let mut bytes = block.repeat(len.div_ceil(block.len()));
    bytes.truncate(len);
    bytes
}

async fn wait_until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let wait = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(DEADLINE, wait).await.expect(what);
}
