//! Patterns name the files of `pattern_vectors.json`, as in Python, and a removal takes no more than it did.

use crate::client::{Client, PatternScope};
use crate::data::Source;
use crate::error::ErrorKind;
use crate::remote_path::RemotePath;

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
