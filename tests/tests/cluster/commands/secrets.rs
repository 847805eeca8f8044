//! Admission with secrets instead of tokens, and the readiness of nodes.

use crate::metadata_nodes::as_user;
use serde_json::Value;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use torchfs_tests::{Cluster, ClusterOptions, Noise, exit, wait_until};

/// The answer of `/ready`; empty if the process does not answer.
fn readiness(addr: &str) -> String {
    let ask = || -> std::io::Result<String> {
        let (mut stream, mut answer) = (TcpStream::connect(addr)?, String::new());
        stream.write_all(format!("GET /ready HTTP/1.1\r\nHost: {addr}\r\nConnection: close\r\n\r\n").as_bytes())?;
        stream.read_to_string(&mut answer)?;
        Ok(answer)
    };
    ask().unwrap_or_default()
}

#[track_caller]
fn wait_until_ready(addr: &str) {
    wait_until("the node is ready", || readiness(addr).starts_with("HTTP/1.1 200"));
}

#[track_caller]
fn wait_for_reason(addr: &str, reason: &str) {
    wait_until(&format!("the node is not ready, and says '{reason}'"), || {
        let answer = readiness(addr);
        answer.starts_with("HTTP/1.1 503") && answer.contains(reason)
    });
}

#[test]
fn a_metadata_node_without_a_secret_admits_nobody_with_one() {
    let cluster = Cluster::start_with(ClusterOptions { stores: 1, ..ClusterOptions::small() });
    let file = cluster.dir().join("secret");
    fs::write(&file, "a".repeat(32)).expect("writes");
    let refused = cluster.torchfs(["connect", "--admin-secret", file.to_str().expect("UTF-8")]);
    let refusal = refused.failed_with(exit::PERMISSION);
    assert!(refusal.contains("runs without --admin-secret"), "{refusal}");
    let secret = "a".repeat(32);
    let refusal = cluster.torchfs(["connect", "--admin-secret", secret.as_str()]).failed_with(exit::NOT_FOUND);
    assert!(refusal.contains("expects a file") && !refusal.contains(&secret), "{refusal}");
}

#[test]
#[ignore = "long tier"]
#[expect(clippy::disallowed_methods, reason = "the first attempts of the command must find no node")]
fn connecting_with_a_secret_waits_for_a_cluster_that_is_starting() {
    let home = tempfile::tempdir().expect("a directory");
    let (secret, user) = (home.path().join("secret").display().to_string(), home.path().join("user"));
    fs::write(&secret, "a".repeat(32)).expect("writes");
    let meta_args = vec![format!("--admin-secret={secret}")];
    let mut cluster = Cluster::start_with(ClusterOptions { stores: 1, meta_args, ..ClusterOptions::small() });
    cluster.kill_meta(0);
    let (metas, began) = (cluster.meta_addrs(), std::time::Instant::now());
    let connect = std::thread::spawn(move || as_user(&user, &["connect", "--meta", &metas, "--admin-secret", &secret]));
    std::thread::sleep(std::time::Duration::from_secs(1));
    cluster.start_meta(0);
    let finished = connect.join().expect("ends");
    assert!(finished.code == Some(0) || began.elapsed().as_secs() >= 15, "{finished:?}");
}

#[test]
#[ignore = "long tier"]
fn a_restarted_storage_node_waits_only_for_its_own_stripes() {
    let mut cluster = Cluster::start_with(ClusterOptions { metas: 1, has_store_metrics: true, ..Default::default() });
    // It has shards on three of the six nodes.
    let file = cluster.dir().join("file");
    fs::write(&file, Noise::new(1).bytes(1 << 20)).expect("writes");
    cluster.torchfs(["put", file.to_str().expect("UTF-8"), "/file"]).ok();
    let (others, holders): (Vec<usize>, Vec<usize>) = (0..6).partition(|store| cluster.shard_files(*store).is_empty());
    cluster.kill_store(holders[0]);
    cluster.wait_for_stores("down", 1);
    for store in [holders[1], others[0]] {
        cluster.kill_store(store);
        cluster.start_store(store);
        wait_for_reason(&cluster.store_metrics_addr(store), "lack redundancy");
    }
    wait_until_ready(&cluster.store_metrics_addr(others[0]));
    assert!(readiness(&cluster.store_metrics_addr(holders[1])).starts_with("HTTP/1.1 503"));
    cluster.start_store(holders[0]);
    wait_until_ready(&cluster.store_metrics_addr(holders[1]));
}

#[test]
fn secrets_admit_all_machines_and_a_wiped_first_node_founds_no_second_cluster() {
    let home = tempfile::tempdir().expect("a directory");
    let path = |name: &str| home.path().join(name).display().to_string();
    let secret = |name: &str, text: String| fs::write(path(name), text).map(|()| path(name)).expect("writes");
    let (admin, store) = (secret("admin", format!("\u{feff}{}\r\n", "a".repeat(32))), secret("store", "s".repeat(32)));
    let unmarked = secret("unmarked", "a".repeat(32));
    let mut cluster = Cluster::start_with(ClusterOptions {
        metas: 3,
        meta_args: vec![format!("--admin-secret={admin}"), format!("--store-secret={store}")],
        store_args: vec![format!("--store-secret={store}")],
        has_store_metrics: true,
        ..ClusterOptions::small()
    });
    let (metas, user) = (cluster.meta_addrs(), home.path().join("user"));
    let connect = |file: &str| as_user(&user, &["connect", "--meta", &metas, "--admin-secret", file]);

    // Each secret admits only its own role.
    let refusal = connect(&store).failed_with(exit::PERMISSION);
    assert!(refusal.contains("the secret is wrong"), "{refusal}");
    let refusal = connect(&secret("short", "abc".to_owned())).failed_with(exit::USAGE);
    assert!(refusal.contains("at least 32"), "{refusal}");
    let (listen, data) = (cluster.store_addr(9), path("data"));
    let refused =
        as_user(&user, &["store", "--meta", &metas, "--listen", &listen, "--data", &data, "--store-secret", &admin]);
    let refusal = refused.failed_with(exit::PERMISSION);
    assert!(refusal.contains("another --store-secret"), "{refusal}");

    for file in [&admin, &unmarked] {
        wait_until("the user is admitted", || connect(file).code == Some(0));
    }
    let listed: Value = serde_json::from_str(&as_user(&user, &["token", "ls", "--json"]).ok()).expect("JSON");
    let tokens = listed["tokens"].as_array().expect("a list");
    assert_eq!(tokens.iter().filter(|token| token["node"].is_u64()).count(), 3, "{listed}");
    assert_eq!(tokens.iter().filter(|token| token["name"] == "admin-secret").count(), 1, "{listed}");

    // A restarted storage node is not ready until files are redundant again.
    // A file of up to 1 MiB would have shards on only two of the nodes.
    let content = Noise::new(1).bytes(2 << 20);
    fs::write(path("file"), &content).expect("writes");
    as_user(&user, &["put", &path("file"), "/file"]).ok();
    (0..2).for_each(|number| cluster.kill_store(number));
    cluster.wait_for_stores("down", 2);
    cluster.start_store(0);
    wait_for_reason(&cluster.store_metrics_addr(0), "lack redundancy");
    cluster.start_store(1);
    wait_until_ready(&cluster.store_metrics_addr(0));

    // The first metadata node gets a new disk while the others are down.
    (0..3).for_each(|number| cluster.kill_meta(number));
    fs::remove_dir_all(cluster.meta_dir(0)).expect("removes");
    fs::create_dir_all(cluster.meta_dir(0).join("lost+found")).expect("creates");
    // A start that was refused leaves this.
    fs::write(cluster.meta_dir(0).join("lock"), "").expect("creates");
    let (mut args, metrics) = (cluster.meta_args(0), cluster.store_metrics_addr(9));
    args.push(format!("--metrics={metrics}"));
    cluster.start_meta_with(0, &args);
    wait_for_reason(&metrics, &cluster.meta_addr(1));
    connect(&admin).failed_with(exit::UNAVAILABLE);
    assert!(!cluster.meta_dir(0).join("authority.pem").exists());
    cluster.start_all();
    wait_until_ready(&metrics);
    let authority = |number| fs::read(cluster.meta_dir(number).join("authority.pem")).expect("reads");
    assert!(authority(0) == authority(1), "there is a second authority");
    wait_until("the file is readable", || as_user(&user, &["cat", "/file"]).stdout == content);

    cluster.torchfs(["token", "revoke", "admin-secret"]).ok();
    wait_until("the user is locked out", || as_user(&user, &["ls", "/"]).code == Some(exit::PERMISSION));
    for file in [&admin, &unmarked] {
        let refusal = connect(file).failed_with(exit::PERMISSION);
        assert!(refusal.contains("revoked"), "{refusal}");
    }
}
