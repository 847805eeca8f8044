//! Mounts of clients with read-only access, and of clients whose token was revoked.

use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::process::Command;
use torchfs_tests::{CREDENTIALS, Cluster, command, fuse_or_skip, run, wait_until, write_file};

/// A mount on another machine, which has joined with a token.
struct RemoteMount {
    cluster: Cluster,
    mountpoint: PathBuf,
    /// What `torchfs mount` said.
    said: String,
}

impl RemoteMount {
    fn start_or_skip(token: &[&str]) -> Option<RemoteMount> {
        if !fuse_or_skip() {
            return None;
        }
        let cluster = Cluster::start_small();
        let source = cluster.dir().join("file");
        write_file(&source, b"content");
        cluster.torchfs(["put", source.to_str().expect("UTF-8"), "/file"]).ok();
        let mountpoint = cluster.dir().join("mount");
        fs::create_dir(&mountpoint).expect("created");
        let mut mount = RemoteMount { cluster, mountpoint, said: String::new() };
        mount.connect(token);
        let mut command = mount.command(&["mount", "--background", "--cache-dir"]);
        let mounted = run(command.arg(mount.cluster.dir().join("cache")).arg(&mount.mountpoint));
        mount.said = mounted.stderr.clone();
        mounted.ok();
        Some(mount)
    }

    fn command(&self, words: &[&str]) -> Command {
        let mut command = command();
        command.args(words).env(CREDENTIALS, self.cluster.dir().join("remote user"));
        command
    }

    /// Joins with a new token.
    fn connect(&self, token: &[&str]) {
        let token = self.cluster.torchfs([&["token", "create"], token].concat()).ok();
        run(&mut self.command(&["connect", token.trim()])).ok();
    }
}

impl Drop for RemoteMount {
    fn drop(&mut self) {
        run(self.command(&["umount", "--lazy"]).arg(&self.mountpoint));
    }
}

/// Regression: `echo x >> file` succeeded, and nothing was stored.
#[test]
fn a_client_with_read_only_access_mounts_read_only() {
    let Some(mount) = RemoteMount::start_or_skip(&["client", "--read-only"]) else { return };
    assert!(mount.said.contains("the mount is read-only"), "{}", mount.said);
    let file = mount.mountpoint.join("file");
    assert_eq!(fs::read(&file).expect("reads"), b"content");
    let refused = fs::OpenOptions::new().append(true).open(&file).expect_err("read-only");
    assert_eq!(refused.kind(), ErrorKind::ReadOnlyFilesystem);
}

#[test]
#[ignore = "long tier"]
fn a_mount_uses_a_new_token_after_the_old_one_was_revoked() {
    let Some(mount) = RemoteMount::start_or_skip(&["client"]) else { return };
    let tokens = mount.cluster.torchfs(["token", "ls", "--json"]).ok();
    let tokens: serde_json::Value = serde_json::from_str(&tokens).expect("JSON");
    let client = tokens["tokens"].as_array().expect("a list").iter().find(|token| token["grant"] == "client");
    let id = client.and_then(|token| token["id"].as_str()).expect("the client's token");
    mount.cluster.torchfs(["token", "revoke", id]).ok();
    let missing = || fs::metadata(mount.mountpoint.join("missing")).expect_err("is missing").kind();
    wait_until("access ends", || missing() == ErrorKind::PermissionDenied);
    let log = || fs::read_to_string(mount.cluster.dir().join("cache/mount.log")).expect("a log");
    // A background task writes this, when its own next request is refused.
    wait_until("the log says so", || log().contains("no access to the cluster"));
    mount.connect(&["client"]);
    wait_until("the new token is used", || missing() == ErrorKind::NotFound);
    let log = log();
    assert_eq!(log.matches("no access to the cluster").count(), 1, "{log}");
}
