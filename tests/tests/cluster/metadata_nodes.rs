//! Storage nodes, mounts and stored credentials find their cluster after all its metadata nodes were replaced.

use serde_json::Value;
use std::fs;
use std::path::Path;
use torchfs_tests::{
    CREDENTIALS, Cluster, ClusterOptions, CommandOutput, Mount, command, fuse_or_skip, run, wait_until,
};

/// Runs a command for a user with a keyring of their own, and no other knowledge of the cluster.
pub fn as_user(keyring: &Path, args: &[&str]) -> CommandOutput {
    run(command().env(CREDENTIALS, keyring).args(args))
}

/// Replaces a metadata node as docs/operations/runbook.md says. Returns the address of the new one.
fn replace(cluster: &mut Cluster, admin: &Path, number: usize) -> String {
    let addr = cluster.meta_addr(number).replace(":71", ":73");
    cluster.kill_meta(number);
    as_user(admin, &["meta", "remove", &(number + 1).to_string()]).ok();
    let data = cluster.dir().join(format!("new-meta-{number}")).display().to_string();
    let line = as_user(admin, &["meta", "add", &addr]).ok();
    let word = |word: &str| if word == "DIR" { data.clone() } else { word.trim_matches('\'').to_owned() };
    cluster.start_meta_with(number, &line.split_whitespace().skip(1).map(word).collect::<Vec<_>>());
    wait_until("the new node votes", || {
        let members: Vec<Value> =
            serde_json::from_slice(&as_user(admin, &["meta", "ls", "--json"]).stdout).unwrap_or_default();
        members.len() == 3 && members.iter().all(|member| member["role"] != "learner" && member["state"] == "up")
    });
    addr
}

/// `admit` returns the argument of `torchfs connect` for a role.
fn replace_all_metadata_nodes(meta_args: &[&str], admit: impl Fn(&Cluster, &str) -> String) {
    let meta_args = meta_args.iter().map(ToString::to_string).collect();
    let mut cluster = Cluster::start_with(ClusterOptions { stores: 2, ec: "1+1", meta_args, ..Default::default() });
    let (admin, user, old) = (cluster.dir().join("admin"), cluster.dir().join("user"), cluster.meta_addrs());
    as_user(&admin, &["connect", admit(&cluster, "admin").trim()]).ok();
    as_user(&user, &["connect", admit(&cluster, "client").trim()]).ok();
    let source = cluster.dir().join("source");
    fs::write(&source, "content").expect("writes");
    as_user(&user, &["put", source.to_str().expect("UTF-8"), "/file"]).ok();
    let idle = fuse_or_skip().then(|| Mount::start(&cluster, "idle"));

    let mut new = Vec::new();
    for number in 0..3 {
        new.push(replace(&mut cluster, &admin, number));
        as_user(&user, &["ls", "/"]).ok();
    }
    let lists_only_new =
        |text: String| new.iter().all(|addr| text.contains(addr)) && !old.split(',').any(|addr| text.contains(addr));
    wait_until("the credentials have the new addresses", || {
        as_user(&user, &["ls", "/"]).ok();
        lists_only_new(as_user(&user, &["connect", "--list"]).ok())
    });
    for number in 0..2 {
        let file = cluster.store_dir(number).join("metadata-nodes");
        let saved = || fs::read_to_string(&file).expect("reads").lines().next().expect("a line").to_owned();
        wait_until("the storage node has saved them", || lists_only_new(saved()));
        cluster.kill_store(number);
    }
    cluster.wait_for_stores("down", 2);
    // With the addresses of the first metadata nodes, as all later commands.
    cluster.start_all();
    cluster.wait_until_up();
    assert_eq!(as_user(&user, &["cat", "/file"]).ok(), "content");
    let found = as_user(&user, &["--meta", &old, "cat", "/file"]);
    assert!(found.stderr.contains(&new[0]), "{found:?}");
    assert_eq!(found.ok(), "content");
    if let Some(idle) = idle {
        fs::write(idle.join("later"), "later").expect("writes");
        assert_eq!(fs::read(Mount::start(&cluster, "again").join("later")).expect("reads"), b"later");
    }
}

#[test]
#[ignore = "long tier"]
fn with_certificates() {
    replace_all_metadata_nodes(&[], |cluster, role| cluster.torchfs(["token", "create", role]).ok());
}

#[test]
#[ignore = "long tier"]
fn without_certificates() {
    replace_all_metadata_nodes(&["--insecure"], |cluster, _| cluster.meta_addrs());
}
