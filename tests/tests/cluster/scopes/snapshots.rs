//! The snapshots of a team in commands: their message, maker and protection, and the cancellation of builds.

use super::{DELEGATION, ino, start};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use std::process::Stdio;
use torchfs_protocol::meta::{FeatureOp, MetaSession, SnapshotState};
use torchfs_tests::{CREDENTIALS, run, wait_until_ok};

/// The exit code for "permission denied".
const DENIED: i32 = 5;

#[tokio::test(flavor = "multi_thread")]
async fn a_team_describes_protects_and_cancels_its_snapshots() {
    let (cluster, client) = start().await;
    let command = |who: &str, words: &[&str]| {
        let mut command = cluster.command(words);
        command.envs((who != "admin").then(|| (CREDENTIALS, cluster.dir().join(who))));
        command
    };
    let by = |who: &str, line: &str| run(&mut command(who, &line.split(' ').collect::<Vec<_>>()));
    by("admin", "mkdir -p /team/data /empty").ok();
    let team = by("admin", "token create client --name vision --write /team").ok();
    let unscoped = by("admin", "token create client").ok();
    by("team", &format!("connect {}", team.trim())).ok();
    by("unscoped", &format!("connect {}", unscoped.trim())).ok();

    let message = "new \"labels\"\n\u{1b}[2J<b>";
    run(&mut command("team", &["snapshot", "/team/data", "v1", "-m", message, "--protect"])).ok();
    // Without options, the request is that of release 0.3.
    by("unscoped", "snapshot /team/data v2").ok();
    by("team", "snapshot protect /team/data@v2").ok();
    let listed: Value = serde_json::from_str(&by("team", "snapshot ls --json").ok()).expect("JSON");
    let fields =
        |at: usize| json!(["message", "protected", "token", "token_name"].map(|it| &listed["snapshots"][at][it]));
    assert_eq!(fields(0), json!([message, true, &team[..8], "vision"]));
    assert_eq!(fields(1), json!(["", true, &unscoped[..8], null]));
    let table = by("admin", "snapshot ls").ok();
    assert!(table.contains(r#"new "labels"\n\u{1b}[2J<b>"#) && table.contains("protected"), "{table}");
    assert!(table.contains("vision") && table.contains(&unscoped[..8]), "{table}");

    for who in ["team", "unscoped", "admin"] {
        assert!(by(who, "snapshot rm /team/data@v1").failed_with(DENIED).contains("snapshot unprotect"));
    }
    for who in ["team", "unscoped"] {
        by(who, "snapshot unprotect /team/data@v1").failed_with(DENIED);
    }
    by("unscoped", "rm -r --now /team").failed_with(DENIED);
    by("unscoped", "sync --delete //empty //team");
    assert_eq!(by("team", "ls /team").ok(), "data@v1\ndata@v2\n");
    by("admin", "snapshot unprotect /team/data@*").ok();
    by("team", "snapshot rm /team/data@*").ok();

    // A holder that returns nothing keeps the builds from ending. Each of its requests shows that it is alive.
    by("team", "mkdir /team/data").ok();
    let holder = MetaSession::new(client.meta().store().clone());
    let hold = FeatureOp::HoldAppends { delegation: DELEGATION, directory: ino(&client, "/team/data").await };
    holder.apply_for_done(hold.clone().into()).await.expect("holds");
    let unfinished = async |count: usize| {
        let check = async || {
            drop(holder.apply_for_done(hold.clone().into()).await);
            let mut all = client.snapshots().await.expect("lists");
            all.retain(|it| matches!(it.state, SnapshotState::Queued | SnapshotState::Building));
            if all.len() == count { Ok(()) } else { Err(all) }
        };
        wait_until_ok("the builds are listed", check).await;
    };
    let spawn =
        |label| command("team", &["snapshot", "/team/data", label]).stderr(Stdio::piped()).spawn().expect("starts");
    let [interrupted, named, matched] = ["a", "b", "c"].map(spawn);
    unfinished(3).await;
    kill_process(Pid::from_child(&interrupted), Signal::INT).expect("signals");
    unfinished(2).await;
    by("team", "snapshot rm /team/data@b").ok();
    by("team", "snapshot rm /team/data@*").ok();
    unfinished(0).await;
    for child in [interrupted, named, matched] {
        let output = child.wait_with_output().expect("ends");
        assert!(
            !output.status.success() && String::from_utf8_lossy(&output.stderr).ends_with("cancelled\n"),
            "{output:?}"
        );
    }
}
