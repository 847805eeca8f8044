//! Listings against a sorted model, and their cost.

use super::*;
use crate::names::BucketName;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeSet;
use torchfs_core::UploadOptions;
use torchfs_core::keys::walk::{KeyQuery, list_keys};

async fn write_empty(files: &Client, keys: impl Iterator<Item = String>) {
    let mut options = UploadOptions::default();
    options.makes_parents = true;
    let paths = keys.map(|key| (format!("/top/b/{key}").into_bytes(), bytes::Bytes::new())).collect();
    files.write_files(paths, options).await.into_iter().collect::<Result<Vec<_>>>().expect("writes");
}

async fn page(client: &Client, query: KeyQuery<'_>) -> Vec<String> {
    let bucket = BucketName::parse("b").expect("is valid");
    let keys = list_keys(client, bucket.path(), query).await.expect("lists");
    keys.into_iter().map(|listed| if listed.attr.is_some() { listed.key } else { listed.key + "*" }).collect()
}

/// Common prefixes end with `*`.
fn model(keys: &BTreeSet<String>, query: KeyQuery<'_>) -> Vec<String> {
    let entry = |key: &String| match key[query.prefix.len()..].split_once(query.delimiter) {
        Some((start, _)) if !query.delimiter.is_empty() => (format!("{}{start}{}", query.prefix, query.delimiter), "*"),
        _ => (key.clone(), ""),
    };
    let entries: BTreeSet<_> = keys.iter().filter(|key| key.starts_with(query.prefix)).map(entry).collect();
    entries
        .into_iter()
        .filter(|(key, _)| key.as_str() > query.after)
        .take(query.limit)
        .map(|(key, mark)| key + mark)
        .collect()
}

#[tokio::test]
async fn each_prefix_delimiter_start_and_page_size_equals_a_sorted_model() {
    let text = |rng: &mut StdRng, pieces_max| -> String {
        let pieces = ["a", "a", "b", ".", "-", "/", "/", "0", "é"];
        (0..rng.random_range(0..=pieces_max)).map(|_| *pieces.choose(rng).expect("has some")).collect()
    };
    for seed in 0..6 {
        let (rig, mut rng, mut keys) =
            (GatewayRig::start().await, StdRng::seed_from_u64(seed), BTreeSet::<String>::new());
        let bucket = BucketName::parse("b").expect("is valid");
        for _ in 0..20 << (seed % 3 * 2) {
            let key = text(&mut rng, 7);
            let is_below = |low: &str, high: &str| low.starts_with(&format!("{high}/"));
            let is_free = keys.iter().all(|other| !is_below(&key, other) && !is_below(other, &key));
            if is_free && crate::names::ObjectKey::parse(&bucket, &key).is_ok() {
                keys.insert(key);
            }
        }
        write_empty(&rig.files, keys.iter().filter(|key| !key.ends_with('/')).cloned()).await;
        for directory in keys.iter().filter(|key| key.ends_with('/')) {
            if keys.iter().filter(|key| key.starts_with(directory)).count() == 1 && rng.random() {
                rig.files.mkdir_all(format!("/top/b/{directory}")).await.expect("creates");
            } else {
                rig.put(&directory.replace('é', "%C3%A9"), "").await;
            }
        }
        let (client, all) = (rig.client(Client::builder()).await, keys.iter().cloned().collect::<Vec<_>>());
        for _ in 0..250 {
            let near = |rng: &mut StdRng, chars_max| -> String {
                let start: String =
                    all.choose(rng).expect("has keys").chars().take(rng.random_range(0..=chars_max)).collect();
                if rng.random_bool(0.3) { start + &text(rng, 2) } else { start }
            };
            let (prefix, after) = (near(&mut rng, 3), near(&mut rng, 8));
            let after = if rng.random_bool(0.3) { prefix.clone() + &text(&mut rng, 3) } else { after };
            let delimiter = *["", "", "/", "/", "-", "a/"].choose(&mut rng).expect("has some");
            let query = KeyQuery { prefix: &prefix, delimiter, after: &after, limit: 1 << rng.random_range(0..7) };
            assert_eq!(page(&client, query).await, model(&keys, query), "seed {seed}: {query:?}");
        }
    }
}

#[tokio::test]
async fn the_last_page_costs_as_much_as_the_first() {
    let rig = GatewayRig::start().await;
    write_empty(&rig.files, (0..2000).map(|number| format!("d.{number:04}")).chain(["d/x".into(), "e".into()])).await;
    let client = rig.counted_client().await;
    for (prefix, delimiter, after, expected, entries_max) in [
        ("", "", "", ["d.0000", "d.0001"], 20),
        ("", "", "d.1998", ["d.1999", "d/x"], 20),
        ("", "", "d/", ["d/x", "e"], 20),
        ("d.19", "/", "", ["d.1900", "d.1901"], 20),
        ("", ".", "", ["d.*", "d/x"], 300),
    ] {
        let before = rig.meta.listed_entries.load(Ordering::Relaxed);
        assert_eq!(page(&client, KeyQuery { prefix, delimiter, after, limit: 2 }).await, expected);
        let entries = rig.meta.listed_entries.load(Ordering::Relaxed) - before;
        assert!((2..=entries_max).contains(&entries), "{entries} entries for {expected:?}");
    }
}

#[tokio::test]
async fn a_key_that_stays_is_listed_once_by_each_call_while_others_change() {
    let rig = GatewayRig::start().await;
    let stable = ["a-b/x", "a.b", "a/x", "a0", "b/c/d", "b/c0"].map(str::to_owned);
    write_empty(&rig.files, stable.iter().cloned()).await;
    for (call, next) in [
        ("marker", "NextMarker"),
        ("list-type=2&continuation-token", "NextContinuationToken"),
        ("versions&key-marker", "NextKeyMarker"),
    ] {
        let (mut found, mut token) = (Vec::new(), String::new());
        for round in 0.. {
            let changed = ["a/tmp", "b/tmp"].map(|directory| format!("{directory}/{round}"));
            write_empty(&rig.files, changed.into_iter().filter(|_| round < 5)).await;
            let answer = rig.send(&format!("GET /b?max-keys=2&{call}={token}")).await.ok();
            for directory in ["/top/b/a/tmp", "/top/b/b/tmp"].into_iter().filter(|_| round < 5) {
                rig.files.remove_all(directory).await.expect("removes");
            }
            found.extend(answer.texts_after("<Key>").into_iter().filter(|key| !key.contains("tmp")));
            token = answer.field(next);
            if answer.field("IsTruncated") == "false" {
                break;
            }
        }
        assert_eq!(found, stable, "{call}");
    }
}
