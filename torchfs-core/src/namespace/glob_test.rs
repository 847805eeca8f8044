//! Patterns name the files of `pattern_vectors.json`, as in Python, and a removal takes no more than it did.

use crate::client::{Client, PatternScope};
use crate::data::Source;
use crate::error::ErrorKind;
use crate::remote_path::RemotePath;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use torchfs_protocol::meta::hooked::{HookedMeta, MetaHooks};
use torchfs_protocol::meta::{MetaQuery, MetaStore, QueryReply};

#[derive(serde::Deserialize)]
struct PatternVectors {
    files: Vec<String>,
    links: Vec<(String, String)>,
    matches: Vec<(String, String)>,
}

/// Each file has its name as content.
async fn stored_vectors() -> (Client, PatternVectors) {
    let vectors: PatternVectors = serde_json::from_str(include_str!("pattern_vectors.json")).unwrap();
    let client = Client::in_memory().await.unwrap();
    for name in &vectors.files {
        let path = RemotePath::new(name.as_bytes());
        client.mkdir_all(path.parent()).await.unwrap();
        client.write_file(path, name.clone()).await.unwrap();
    }
    for (path, target) in &vectors.links {
        client.symlink(target, path).await.unwrap();
    }
    (client, vectors)
}

#[tokio::test]
async fn a_dataset_has_the_files_of_the_vectors() {
    let (client, vectors) = stored_vectors().await;
    for (pattern, expected) in vectors.matches {
        let data = client.dataset(Source::lines(&pattern)).await;
        if expected.is_empty() {
            assert_eq!(data.unwrap_err().kind(), ErrorKind::NotFound, "{pattern}");
            continue;
        }
        let data = data.expect(&pattern);
        let batch = data.batches(0..data.len(), 99).try_next().await.unwrap().unwrap();
        let found: Vec<_> = batch.iter().map(|line| line.name().to_str().unwrap().to_owned()).collect();
        assert_eq!(found, Vec::from_iter(expected.split(' ').map(|name| format!("/{name}:1"))), "{pattern}");
    }
}

#[tokio::test]
async fn a_change_takes_neither_deeper_files_nor_braces() {
    let (client, _) = stored_vectors().await;
    let text = |paths: Vec<RemotePath>| paths.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ");
    for (pattern, read, changed) in [
        ("/a/**/*[38].x", "/a/08.x /a/b/3.x", "/a/b/3.x"),
        ("/{0,1}.x", "/0.x /1.x", "/{0,1}.x"),
        ("/a/**/", "/a/b", "/a/b"),
    ] {
        let path = RemotePath::new(pattern.as_bytes());
        assert_eq!(text(client.glob(pattern).await.unwrap()), read);
        assert_eq!(text(client.expand_sources(&path).await.unwrap()), read);
        assert_eq!(text(client.expand_pattern(&path, PatternScope::Existing).await.unwrap()), changed);
    }
    assert_eq!(text(client.glob("/{2..0}.x").await.unwrap()), "/0.x /1.x");
    assert_eq!(client.glob("/{0..999999999999}").await.unwrap_err().kind(), ErrorKind::InvalidInput);
}

#[derive(Debug)]
struct ListingCounter(Arc<dyn MetaStore>, Arc<AtomicUsize>);

#[async_trait::async_trait]
impl MetaHooks for ListingCounter {
    fn inner(&self) -> &dyn MetaStore {
        &*self.0
    }

    async fn query(&self, query: MetaQuery) -> crate::Result<QueryReply> {
        self.1.fetch_add(usize::from(matches!(query, MetaQuery::List { .. })), Relaxed);
        self.0.query(query).await
    }
}

#[tokio::test]
async fn braces_match_what_their_alternatives_match_and_share_their_listings() {
    let listings = Arc::new(AtomicUsize::new(0));
    let meta = HookedMeta::new(Arc::new(ListingCounter(
        Arc::new(torchfs_protocol::meta::memory::MemoryMeta::with_nodes(6)),
        listings.clone(),
    )));
    let stores = Arc::new(torchfs_protocol::shard::memory::MemoryStores::with_nodes(6));
    let client = Client::builder().build_with(meta, stores).await.unwrap();
    let mut random = StdRng::seed_from_u64(1);
    for _ in 0..300 {
        let directories = (0..random.random_range(0..3)).map(|_| format!("/d{}", random.random_range(0..3)));
        let directory = format!("/top{}", String::from_iter(directories));
        client.mkdir_all(&directory).await.unwrap();
        client.write_file(format!("{directory}/s-{:02}.x", random.random_range(0..40)), "").await.unwrap();
    }

    for _ in 0..40 {
        let directory =
            ["", "**/", "*/", "d1/", "d[02]/**/", "{d0,d?,**}/", "**/d{0..20}/"].choose(&mut random).unwrap();
        let name = ["s-{00..39}.x", "s-{30..05}*", "*{0..40}.?", "{s-0*,s-01.x,*9*}"].choose(&mut random).unwrap();
        let pattern = format!("/top/{directory}{name}");
        listings.store(0, Relaxed);
        let found = client.glob(&pattern).await.unwrap();
        assert!(listings.load(Relaxed) <= 8 * 13, "{pattern} took {listings:?} listings of 13 directories");

        let mut expected = Vec::new();
        for alternative in super::braces::expand_braces(pattern.as_bytes(), 10_000).unwrap() {
            expected.extend(client.glob(alternative).await.unwrap());
        }
        expected.sort();
        expected.dedup();
        assert_eq!(found, expected, "{pattern}");
    }

    let error = client.glob(format!("/top/{{1..99999}}{}", "x/".repeat(1000))).await.unwrap_err();
    assert!(error.to_string().contains("the braces of this pattern"), "{error}");
}
