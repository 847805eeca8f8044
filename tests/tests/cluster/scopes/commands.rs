//! Tokens with a name and a scope in commands and on a mount.

use super::{SECRET, ino, start};
use serde_json::{Value, json};
use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::process::Command;
use torchfs_tests::{
    CREDENTIALS, Cluster, CommandOutput, Mount, Noise, exit, fuse_or_skip, run, wait_until, write_file,
    write_small_files,
};

/// The exit code for "permission denied".
const DENIED: i32 = 5;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Runs a command as the administrator.
fn admin(cluster: &Cluster, line: &str) -> CommandOutput {
    run(cluster.command(words(line)).current_dir(cluster.dir()))
}

/// Runs a command as a user with credentials of their own.
fn user(cluster: &Cluster, line: &str) -> CommandOutput {
    run(cluster.command(words(line)).current_dir(cluster.dir()).env(CREDENTIALS, cluster.dir().join("user")))
}

fn parsed(output: &CommandOutput) -> Value {
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("no JSON: {}", output.stderr))
}

fn listed_token(cluster: &Cluster, id: &str) -> Value {
    let list = parsed(&admin(cluster, "token ls --json"));
    list["tokens"].as_array().expect("a list").iter().find(|token| token["id"] == id).cloned().unwrap_or_default()
}

/// Creates the files of a team, and connects its user. Returns the id of the token.
fn join_team(cluster: &Cluster) -> String {
    write_small_files(&cluster.dir().join("tree"), 2, 10, 5000);
    write_file(&cluster.dir().join("tree/large"), &Noise::new(1).bytes(1 << 20));
    admin(cluster, "mkdir -p /teams/vision /teams/secret /datasets /secret").ok();
    admin(cluster, "put -r tree /datasets/").ok();
    admin(cluster, "put tree/large /teams/secret/").ok();
    let token = admin(cluster, "token create client --name vision --write /teams/vision --read /datasets").ok();
    let connected = user(cluster, &format!("connect {}", token.trim()));
    assert!(connected.stderr.contains("write /teams/vision, read /datasets"), "{connected:?}");
    token[..8].to_owned()
}

#[test]
fn an_administrator_creates_lists_and_revokes_tokens() {
    let cluster = Cluster::start_small();
    admin(&cluster, "mkdir -p /teams/vision /data/a /data/b").ok();
    admin(&cluster, "ln -s /teams/vision /link").ok();
    write_file(&cluster.dir().join("file"), b"content");
    admin(&cluster, "put file /file").ok();
    let create = |flags: &str| admin(&cluster, &format!("token create {flags}"));
    for (flags, code, cause) in [
        ("client --write /teams/speech", exit::NOT_FOUND, "mkdir -p /teams/speech"),
        ("client --read /none*", exit::NOT_FOUND, "matches"),
        ("client --read /file", exit::WRONG_KIND, "/file is not a directory"),
        ("client --read-only --write /teams/vision", exit::USAGE, "--read-only"),
        ("admin --read /data", exit::USAGE, "for clients only"),
        ("client --write /teams/vision --read /link/", exit::USAGE, "already"),
        ("client --name deadbeef", exit::USAGE, "like its id"),
        ("client --name a\u{1b}b", exit::USAGE, "control character"),
    ] {
        let text = create(flags).failed_with(code);
        assert!(text.contains(cause), "{flags}: {text}");
    }

    let id_of = |flags: &str| create(flags).ok()[..8].to_owned();
    let scoped = id_of("client --name vision --write torchfs:///teams/vision --read /data/*");
    let (reader, store, plain) =
        (id_of("client --name twice --read /data"), id_of("store --name twice"), id_of("client"));
    let directory = |path: &str, writable: bool| json!({"path": path, "writable": writable, "removed": false});
    let scope = json!([directory("/teams/vision", true), directory("/data/a", false), directory("/data/b", false)]);
    let described = |id: &str| {
        let token = listed_token(&cluster, id);
        json!([token["grant"], token["name"], token["scope"]])
    };
    assert_eq!(described(&scoped), json!(["client", "vision", scope]));
    assert_eq!(described(&reader), json!(["client --read-only", "twice", [directory("/data", false)]]));
    assert_eq!(described(&store), json!(["store", "twice", []]));
    assert_eq!(described(&plain), json!(["client", null, []]));
    admin(&cluster, "mv /teams/vision /teams/sight").ok();
    admin(&cluster, "rm -r /data/b").ok();
    let text = admin(&cluster, "token ls").ok();
    let row = text.lines().find(|line| line.starts_with(&scoped)).expect("is listed");
    assert!(
        row.contains(" vision ") && row.ends_with("write /teams/sight, read /data/a, read /data/b (removed)"),
        "{row}"
    );

    let text = admin(&cluster, "token revoke twice").failed_with(exit::USAGE);
    assert!(text.contains(&reader) && text.contains(&store), "{text}");
    admin(&cluster, &format!("token revoke {store}")).ok();
    admin(&cluster, "token revoke twice").ok();
    assert!(listed_token(&cluster, &reader).is_null());
    admin(&cluster, "token revoke twice").failed_with(exit::NOT_FOUND);

    admin(&cluster, "tls --allow-plain").ok();
    wait_until("a scope is refused", || create("client --read /data").stderr.contains("torchfs tls --require"));
    create("client --name harmless").ok();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_works_within_the_scope() {
    let (mut cluster, admin_client) = Box::pin(start()).await;
    join_team(&cluster);
    let tree = cluster.dir().join("tree");
    let listing = user(&cluster, "ls /").ok();
    assert!(listing.contains("datasets") && listing.contains("teams") && !listing.contains(SECRET), "{listing}");
    user(&cluster, "put -r tree /teams/vision/").ok();
    user(&cluster, "cp -r /datasets/tree /teams/vision/copy").ok();
    for (source, target) in [("/teams/vision/tree", "put"), ("/teams/vision/copy", "copied")] {
        user(&cluster, &format!("get -r {source} {target}")).ok();
        assert_same_content(&tree, &cluster.dir().join(target));
    }
    user(&cluster, "rm /teams/vision/tree/large").ok();
    assert_eq!(parsed(&admin(&cluster, "versions --json /teams/vision/tree/large"))[0]["token_name"], "vision");
    for line in ["undelete /teams/vision/tree/large", "df", "df /teams/vision", "du -s /"] {
        user(&cluster, line).ok();
    }
    for (line, files) in [("fsck /datasets", 21), ("fsck --read-data /teams/vision", 42), ("fsck", 63)] {
        let text = user(&cluster, line).ok();
        assert!(text.starts_with(&format!("{files} files checked")), "{line}: {text}");
    }
    wait_until("all is well", || user(&cluster, "status --files").code == Some(0));
    let tokens = parsed(&user(&cluster, "token ls --json"));
    assert!(tokens["tokens"].as_array().is_some_and(|all| all.len() == 1 && all[0]["name"] == "vision"), "{tokens}");
    for line in ["cat /teams/secret/large", "cp /teams/secret/large /teams/vision/", "fsck /teams/secret"] {
        user(&cluster, line).failed_with(exit::NOT_FOUND);
    }
    for line in [
        "put tree/large /datasets/",
        "rm /datasets/tree/large",
        "mkdir /teams/new",
        "mkdir /teams/secret",
        "chmod 700 /teams",
        "repair /teams/vision",
        "quota set /teams/vision --bytes 1P",
        "token create client --write /teams/vision",
    ] {
        user(&cluster, line).failed_with(DENIED);
    }
    user(&cluster, "snapshot /teams/vision/copy v1").ok();
    let refused = user(&cluster, "snapshot restore /teams/vision/copy@v1 --to /datasets --force").failed_with(DENIED);
    assert!(refused.contains("/datasets: ") && refused.matches("does not permit").count() == 1, "{refused}");
    user(&cluster, "snapshot restore /teams/vision/copy@v1 --to /teams/vision/tree --force").ok();

    let large = ino(&admin_client, "/datasets/tree/large").await;
    let node = admin_client.meta().open(large).await.expect("opens").1.stripes[0].nodes[0].expect("has data");
    let addr = admin_client.meta().map().await.expect("answers").node(node).expect("is known").addr.clone();
    let number = (0..3).find(|number| cluster.store_addr(*number) == addr).expect("is one of the cluster");
    cluster.kill_store(number);
    user(&cluster, "get -r /datasets/tree degraded").ok();
    assert_same_content(&tree, &cluster.dir().join("degraded"));
    let checked = user(&cluster, "fsck /datasets/tree/large");
    assert_eq!(checked.code, Some(exit::AT_RISK), "{checked:?}");
}

#[track_caller]
fn assert_same_content(left: &Path, right: &Path) {
    assert_eq!(run(Command::new("diff").arg("-r").arg(left).arg(right)).ok(), "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mount_shows_the_scope_and_status_shows_its_token() {
    if !fuse_or_skip() {
        return;
    }
    let (cluster, _admin_client) = Box::pin(start()).await;
    let id = join_team(&cluster);
    user(&cluster, "mkdir /teams/vision/queued").ok();
    user(&cluster, "policy set /teams/vision/queued --write-back").ok();
    let credentials = format!("{CREDENTIALS}={}", cluster.dir().join("user").display());
    let mount = Mount::start_under(&cluster, "mnt", &["env", &credentials], &[]);
    let listing = run(Command::new("ls").arg("-lR").arg(mount.path())).ok();
    assert!(listing.contains("vision") && !listing.contains(SECRET), "{listing}");
    rustix::fs::statvfs(mount.path()).expect("answers");
    for (number, directory) in ["teams/vision", "teams/vision/queued"].into_iter().enumerate() {
        run(Command::new("cp").arg("-r").arg(mount.join("datasets/tree")).arg(mount.join(directory))).ok();
        admin(&cluster, &format!("get -r /{directory}/tree copy-{number}")).ok();
        assert_same_content(&cluster.dir().join("tree"), &cluster.dir().join(format!("copy-{number}")));
    }
    let hidden = fs::read(mount.join("teams/secret/large")).expect_err("is outside the scope").kind();
    assert_eq!(hidden, ErrorKind::NotFound);
    for refused in [
        fs::write(mount.join("datasets/new"), "new"),
        fs::remove_file(mount.join("datasets/tree/large")),
        fs::create_dir(mount.join("teams/new")),
    ] {
        assert_eq!(refused.expect_err("is outside the scope").kind(), ErrorKind::PermissionDenied);
    }

    let clients = |status: &CommandOutput| parsed(status)["clients"].as_array().expect("a list").clone();
    let all = clients(&admin(&cluster, "status --json"));
    let listed = all.iter().find(|client| !client["mountpoint"].is_null()).expect("the mount is listed");
    assert!(listed["token"] == id.as_str() && listed["token_name"] == "vision", "{listed}");
    assert!(
        all.iter().any(|client| client["program"] == "secret program" && client["token_name"].is_null()),
        "{all:?}"
    );
    let own = clients(&user(&cluster, "status --json"));
    assert!(!own.is_empty() && own.iter().all(|client| client["token"] == id.as_str()), "{own:?}");
    let text = String::from_utf8_lossy(&admin(&cluster, "status").stdout).into_owned();
    let (user_name, point) = (listed["user"].as_str().expect("a user"), mount.path().to_str().expect("UTF-8"));
    let has_row = |line: &str| line.split_whitespace().skip(1).take(3).eq(["vision", user_name, point]);
    assert!(text.lines().any(has_row), "{text}");
    mount.unmount();
}
