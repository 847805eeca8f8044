//! [`MockHub`]: files in memory, served as a repository of the Hugging Face Hub and as a web server.

use super::mock::{MockRequest, MockResponse, MockServer};
use crate::access::Access;
use crate::checksum::ChecksumAlgorithm;
use crate::object_url::{ObjectUrl, encode_path};
use bytes::Bytes;
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use serde_json::json;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

const REPOSITORY: &str = "datasets/owner/name";
const TOKEN: &str = "hf_token_of_the_mock";
const PAGE_FILES: usize = 1000;
/// From this size, a file is in large file storage, on another server.
const LARGE_BYTES_MIN: usize = 1024;

/// The private dataset `owner/name`. Like the Hub, it lists in pages and redirects to another server for large files.
/// That server refuses requests with a token. The redirect of a request for a range holds only for that range.
#[derive(Debug)]
pub struct MockHub {
    history: Arc<Mutex<HubHistory>>,
    hub: MockServer,
    _storage: MockServer,
}

/// A commit is a number of changes.
#[derive(Debug, Default)]
struct HubHistory {
    commits: usize,
    /// The content of each path from a commit on.
    changes: BTreeMap<String, Vec<(usize, Option<HashedFile>)>>,
}

/// The hash by which the Hub names a file, and its content.
type HashedFile = (String, Bytes);

impl MockHub {
    /// Starts the servers on the present runtime.
    pub async fn start() -> Self {
        let history = Arc::new(Mutex::new(HubHistory::default()));
        let shared = history.clone();
        let storage = MockServer::start(move |request| shared.lock().answer_storage(request));
        let (shared, address) = (history.clone(), storage.address());
        let hub = MockServer::start(move |request| shared.lock().answer(request, address));
        MockHub { history, hub, _storage: storage }
    }

    /// Where the Hub and the web server listen.
    pub fn address(&self) -> SocketAddr {
        self.hub.address()
    }

    /// Adds or replaces a file, in a new commit.
    pub fn put(&self, path: &str, bytes: impl Into<Bytes>) {
        self.history.lock().commit(path, Some(bytes.into()));
    }

    /// Deletes a file, in a new commit.
    pub fn delete(&self, path: &str) {
        self.history.lock().commit(path, None);
    }

    /// The URL of the repository.
    pub fn url(&self) -> ObjectUrl {
        ObjectUrl::parse(&format!("hf://{REPOSITORY}")).expect("valid")
    }

    /// The URL at which the web server has the newest content of a file.
    pub fn web_url(&self, path: &str) -> String {
        format!("http://{}/files/{}", self.address(), encode_path(path))
    }

    /// Endpoint and token for a child process. `address` is that of the Hub or of a proxy.
    pub fn variables(&self, address: SocketAddr) -> Vec<(String, String)> {
        vec![("HF_ENDPOINT".into(), format!("http://{address}")), ("HF_TOKEN".into(), TOKEN.into())]
    }

    /// Access with only [these variables](Self::variables).
    pub fn access(&self, address: SocketAddr) -> Access {
        Access { environment: self.variables(address).into_iter().collect(), ..Access::default() }
    }
}

impl HubHistory {
    fn commit(&mut self, path: &str, content: Option<Bytes>) {
        self.commits += 1;
        let file = content.map(|content| (hash_of(&content), content));
        self.changes.entry(path.to_owned()).or_default().push((self.commits, file));
    }

    fn file(&self, commit: usize, path: &str) -> Option<HashedFile> {
        let (_, file) = self.changes.get(path)?.iter().rfind(|(since, _)| *since <= commit)?;
        file.clone()
    }

    /// Splits `REVISION/PATH`.
    fn split(&self, rest: &str) -> Option<(usize, String)> {
        let (revision, path) = rest.split_once('/').unwrap_or((rest, ""));
        let commit = if revision == "main" { self.commits } else { usize::from_str_radix(revision, 16).ok()? };
        (commit <= self.commits).then(|| (commit, percent_decode_str(path).decode_utf8_lossy().into_owned()))
    }

    fn answer(&self, request: &MockRequest, storage: SocketAddr) -> MockResponse {
        let (path, query) = request.target.split_once('?').unwrap_or((&request.target, ""));
        if let Some(path) = path.strip_prefix("/files/") {
            let file = self.file(self.commits, &percent_decode_str(path).decode_utf8_lossy());
            return file.map_or(MockResponse::new(404, ""), |(hash, content)| serve_file(request, &hash, &content));
        }
        let route = path.strip_prefix("/api").unwrap_or(path).strip_prefix(&format!("/{REPOSITORY}/"));
        let has_token = request.headers.get("authorization") == Some(&format!("Bearer {TOKEN}"));
        let Some((action, rest)) = route.filter(|_| has_token).and_then(|route| route.split_once('/')) else {
            return refusal(if has_token { 404 } else { 401 }, "RepoNotFound");
        };
        let Some((commit, file)) = self.split(rest) else { return refusal(404, "RevisionNotFound") };
        match (action, self.file(commit, &file)) {
            ("revision", _) => MockResponse::new(200, json!({"sha": format!("{commit:040x}")}).to_string()),
            ("tree", _) => {
                let url = format!("http://{}{path}?recursive=true&cursor=", request.headers["host"]);
                self.tree(
                    commit,
                    &file,
                    query.split_once("cursor=").and_then(|(_, n)| n.parse().ok()).unwrap_or(0),
                    &url,
                )
            }
            ("resolve", Some((hash, content))) if content.len() < LARGE_BYTES_MIN => {
                serve_file(request, &hash, &content)
            }
            ("resolve", Some((hash, _))) => MockResponse::new(302, "")
                .header("location", format!("http://{storage}/{rest}?range={}", range_of(request)))
                .header("x-linked-etag", format!("\"{hash}\"")),
            _ => refusal(404, "EntryNotFound"),
        }
    }

    fn tree(&self, commit: usize, directory: &str, start: usize, next_url: &str) -> MockResponse {
        let prefix = if directory.is_empty() { String::new() } else { format!("{directory}/") };
        let paths = self.changes.keys().filter(|path| path.starts_with(&prefix));
        let files: Vec<_> = paths.filter_map(|path| Some((path, self.file(commit, path)?))).collect();
        if files.is_empty() && !directory.is_empty() {
            return refusal(404, "EntryNotFound");
        }
        let mut entries = vec![json!({"type": "directory", "path": format!("{prefix}empty"), "size": 0, "oid": "0"})];
        entries.extend(files.iter().skip(start).take(PAGE_FILES).map(|(path, (hash, content))| {
            let large = (content.len() >= LARGE_BYTES_MIN).then(|| json!({"oid": hash}));
            json!({"type": "file", "path": path, "size": content.len(), "oid": hash[hash.len() - 40..], "lfs": large})
        }));
        let page = MockResponse::new(200, json!(entries).to_string());
        let end = start + PAGE_FILES;
        if end < files.len() { page.header("link", format!("<{next_url}{end}>; rel=\"next\"")) } else { page }
    }

    fn answer_storage(&self, request: &MockRequest) -> MockResponse {
        let signed = request.target.trim_start_matches('/').rsplit_once("?range=");
        let path = signed.filter(|(_, range)| ["", range_of(request)].contains(range)).map(|(path, _)| path);
        match path.and_then(|path| self.split(path)).and_then(|(commit, path)| self.file(commit, &path)) {
            Some((_, content)) if !request.headers.contains_key("authorization") => {
                serve_file(request, &"f".repeat(64), &content)
            }
            _ => MockResponse::new(400, ""),
        }
    }
}

fn range_of(request: &MockRequest) -> &str {
    request.headers.get("range").map_or("", String::as_str)
}

fn hash_of(content: &[u8]) -> String {
    let digest = match content.len() {
        LARGE_BYTES_MIN.. => ChecksumAlgorithm::Sha256.digest(content),
        size => ChecksumAlgorithm::Sha1.digest(&[format!("blob {size}\0").as_bytes(), content].concat()),
    };
    digest.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn refusal(status: u16, code: &str) -> MockResponse {
    MockResponse::new(status, "").header("x-error-code", code)
}

fn serve_file(request: &MockRequest, hash: &str, content: &Bytes) -> MockResponse {
    let etag = format!("\"{hash}\"");
    let range = request.headers.get("range").and_then(|range| range.strip_prefix("bytes=")?.split_once('-'));
    let range = range.and_then(|(first, last)| Some((first.parse::<usize>().ok()?, last.parse::<usize>().ok()?)));
    let answer = match range {
        _ if request.headers.get("if-match").is_some_and(|wanted| *wanted != etag) => MockResponse::new(412, ""),
        Some((first, _)) if first >= content.len() => MockResponse::new(416, ""),
        Some((first, last)) => {
            let last = last.min(content.len() - 1);
            let range = format!("bytes {first}-{last}/{}", content.len());
            MockResponse::new(206, content.slice(first..=last)).header("content-range", range)
        }
        None => MockResponse::new(200, content.clone()),
    };
    answer.header("etag", etag)
}
