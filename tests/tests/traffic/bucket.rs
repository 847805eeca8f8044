//! [`CountingBucket`]: a local directory as an S3 bucket that counts the bytes of objects. MinIO would read a MiB for each range.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use tempfile::TempDir;
use tokio::runtime::Runtime;
use torchfs_objects::testing::{MockRequest, MockResponse, MockServer};
use torchfs_tests::Mount;

pub struct CountingBucket {
    server: MockServer,
    sent_bytes: Arc<AtomicU64>,
    _runtime: Runtime,
    directory: TempDir,
}

impl CountingBucket {
    pub fn start() -> Self {
        let runtime = Runtime::new().expect("a runtime");
        let directory = tempfile::tempdir().expect("a directory");
        let sent_bytes = Arc::<AtomicU64>::default();
        let (root, counter) = (directory.path().to_owned(), sent_bytes.clone());
        let server = runtime.block_on(async { MockServer::start(move |request| respond(request, &root, &counter)) });
        CountingBucket { server, sent_bytes, _runtime: runtime, directory }
    }

    /// Its files are the objects.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    pub fn mount(&self, point: &Path, flags: &[String]) -> Mount {
        let endpoint = format!("http://{}", self.server.address());
        let variables = ["AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"].map(|name| (name.to_owned(), endpoint.clone()));
        let flags: Vec<&str> = flags.iter().map(String::as_str).chain(["--region=local", "--anonymous"]).collect();
        Mount::start_url("s3://bucket", point, &variables, &flags)
    }

    pub fn sent_bytes(&self) -> u64 {
        self.sent_bytes.load(Relaxed)
    }
}

fn respond(request: &MockRequest, root: &Path, sent_bytes: &AtomicU64) -> MockResponse {
    if request.target.contains("list-type") {
        let entries = listed_entries(root, "");
        return MockResponse::new(
            200,
            format!("<ListBucketResult>{entries}<IsTruncated>false</IsTruncated></ListBucketResult>"),
        );
    }
    let Some(key) = request.target.strip_prefix("/bucket/").filter(|key| !key.contains('?')) else {
        return MockResponse::new(501, "");
    };
    let file = File::open(root.join(key)).expect("was listed");
    let size = file.metadata().expect("has a size").len();
    let range = request.headers.get("range").and_then(|range| range.strip_prefix("bytes=")?.split_once('-'));
    let (first, last) = range
        .map_or((0, size - 1), |(first, last)| (first.parse().expect("a number"), last.parse().expect("a number")));

    let mut content = vec![0; (last + 1 - first) as usize];
    if request.method == "GET" {
        file.read_exact_at(&mut content, first).expect("reads");
        sent_bytes.fetch_add(content.len() as u64, Relaxed);
    }
    let response = match range {
        Some(_) => MockResponse::new(206, content).header("content-range", format!("bytes {first}-{last}/{size}")),
        None => MockResponse::new(200, content),
    };
    response.header("etag", "e").header("accept-ranges", "bytes")
}

fn listed_entries(directory: &Path, prefix: &str) -> String {
    let mut entries: Vec<_> = fs::read_dir(directory).expect("lists").flatten().collect();
    entries.sort_by_key(fs::DirEntry::file_name);
    let listed = |entry: fs::DirEntry| {
        let key = format!("{prefix}{}", entry.file_name().display());
        let found = entry.metadata().expect("exists");
        if found.is_dir() {
            return listed_entries(&entry.path(), &format!("{key}/"));
        }
        let version = "<ETag>e</ETag><LastModified>2026-01-01T00:00:00Z</LastModified>";
        format!("<Contents><Key>{key}</Key><Size>{}</Size>{version}</Contents>", found.len())
    };
    entries.into_iter().map(listed).collect()
}
