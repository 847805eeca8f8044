//! The Rust examples run without errors.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use torchfs_local::LocalCluster;
use torchfs_meta::MetaSettings;
use torchfs_protocol::meta::LockMode;
use torchfs_tests::{profile_directory, run, wait_until_ok};

/// The binary of an example, from the same build as the tests.
fn example(name: &str) -> PathBuf {
    let dir = profile_directory();
    let release = dir.ends_with("release").then_some("--release");
    let mut cargo = Command::new(env!("CARGO"));
    // With all examples, cargo finds the build of the tests. With one, it would compile some libraries again.
    cargo.args(["build", "--quiet", "--workspace", "--examples"]).args(release);
    run(cargo.current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(".."))).ok();
    dir.join("examples").join(name)
}

#[test]
#[ignore = "long tier"]
fn a_loader_with_a_store_of_its_own_has_its_files_before_it_opens_them() {
    let text = run(&mut Command::new(example("embed_loader"))).ok();
    let rows = text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let column = |policy: &str, at: usize| -> Vec<u64> {
        let rows = rows.clone().filter(|row| row.first() == Some(&policy));
        rows.map(|row| row[at].parse().expect("a number")).collect()
    };
    const MISSES: usize = 4;
    const MEBIBYTES: usize = 5;
    let [first, second] = column("none", MISSES)[..] else { panic!("{text}") };
    assert!(first == 500 && (375..=385).contains(&second), "a quarter of them was kept: {text}");
    assert!(column("schedule", MISSES).iter().all(|&misses| misses <= 5), "{text}");
    assert_eq!(column("schedule", MEBIBYTES)[0], 31, "each byte once: {text}");
    assert!(column("schedule", MEBIBYTES)[1] <= 24, "what was kept is not fetched again: {text}");
    assert!(text.ends_with("every byte was right\n"), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn a_program_without_a_mount_has_a_lease_and_a_lock_that_outlasts_the_expiry() {
    let program = example("training_client");
    let settings = MetaSettings { lock_expiry: Duration::from_secs(4), ..MetaSettings::default() };
    let cluster = LocalCluster::builder().meta_settings(settings).start().await.expect("starts");
    let file = cluster.client().await.expect("connects").create("/f").await.expect("creates");
    let deadline = Instant::now() + Duration::from_secs(120);
    // Until its metadata nodes know each other, a new cluster has no locks.
    wait_until_ok("the cluster has locks", async || file.lock(LockMode::Shared).await).await;
    let output = |lock_seconds: &str| {
        let mut command = Command::new(&program);
        command.env("TORCHFS_META", cluster.meta_addrs().join(","));
        run(command.env("TORCHFS_CREDENTIALS", cluster.keyring().directory()).arg(lock_seconds)).ok()
    };
    let mut text = output("9");
    for line in ["the lock lasted 9 s, and its next holder reads b\"weights\"", "matches 10 files", "health: "] {
        assert!(text.contains(line), "{text}");
    }
    // On a busy machine, a lease may end before it is renewed.
    while !text.contains("epoch 1: 100 files, 0 metadata requests") {
        assert!(Instant::now() < deadline, "{text}");
        text = output("0");
    }
    cluster.shutdown().await.expect("shuts down");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn the_epoch_of_the_readme_runs_on_the_default_cluster_and_keeps_its_cache() {
    let (_, code) = include_str!("../../../examples/examples/epoch.rs").split_once("\n\n").expect("has a comment");
    for page in [include_str!("../../../README.md"), include_str!("../../../torchfs-core/README.md")] {
        assert!(page.contains(&format!("```rust\n{code}```")));
    }
    let (mut command, cache) = (Command::new(example("epoch")), tempfile::tempdir().expect("creates"));
    let cluster = LocalCluster::builder().metas(1).start().await.expect("starts");
    let client = cluster.client().await.expect("connects");
    client.mkdir("/samples").await.expect("creates");
    let files = (0..40).map(|number| (format!("/samples/{number}").into(), "content".into())).collect();
    assert!(client.write_files(files, Default::default()).await.iter().all(Result::is_ok));
    command.env("TORCHFS_META", cluster.meta_addrs().join(",")).env("TORCHFS_CACHE_DIR", cache.path());
    command.env("TORCHFS_CREDENTIALS", cluster.keyring().directory());
    assert_eq!(run(&mut command).ok(), "32 files\n8 files\n");
    (1..=cluster.store_addrs().len()).for_each(|number| cluster.stop_store(number).expect("stops"));
    assert_eq!(run(&mut command).ok(), "32 files\n8 files\n");
}

#[test]
#[ignore = "long tier"]
fn a_balanced_sampler_makes_the_model_find_the_rare_class() {
    let text = run(&mut Command::new(example("balanced"))).ok();
    let recalls: Vec<f64> = text.split_whitespace().filter_map(|word| word.parse().ok()).collect();
    assert!(matches!(recalls[..], [shuffled, balanced] if balanced > shuffled + 0.3), "{text}");
}

#[test]
#[ignore = "long tier"]
fn the_other_examples_run() {
    run(&mut Command::new(example("policies"))).ok();
    run(&mut Command::new(example("embed"))).ok();
    run(&mut Command::new(example("erasure_only"))).ok();
}
