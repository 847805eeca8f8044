//! What ordinary users can request and see through the control files of a mount that root has made for all users.

use serde_json::{Value, json};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::process::Command;
use torchfs_tests::{Cluster, CommandOutput, Mount, fuse_or_skip, run, write_file};

const ROOT: u32 = 0;
const ANNA: u32 = 4001;
const BERT: u32 = 4002;

/// Both users may read `/data/both`, and Anna also `/data/anna`. Only root may search `/private` and read `/data/root`.
fn mounted_for_all() -> Option<(Cluster, Mount)> {
    if !rustix::process::geteuid().is_root() {
        torchfs_skip::skip("not root");
        return None;
    }
    if !fuse_or_skip() {
        return None;
    }
    let cluster = Cluster::start_small();
    fs::set_permissions(cluster.dir(), Permissions::from_mode(0o755)).expect("chmod");
    let mount = Mount::start_with(&cluster, "mnt", &["-o", "allow_other"]);
    for (path, mode) in [("data/both", 0o644), ("data/anna", 0o640), ("data/root", 0o600), ("private/secret", 0o644)] {
        write_file(&mount.join(path), path.as_bytes());
        fs::set_permissions(mount.join(path), Permissions::from_mode(mode)).expect("chmod");
    }
    std::os::unix::fs::chown(mount.join("data/anna"), None, Some(ANNA)).expect("chown");
    fs::set_permissions(mount.join("private"), Permissions::from_mode(0o700)).expect("chmod");
    Some((cluster, mount))
}

/// Runs a script in the root of the mount as this user, whose group has the same number.
fn shell(mount: &Mount, user: u32, script: &str) -> CommandOutput {
    let mut command = Command::new("bash");
    run(command.args(["-euc", script]).current_dir(mount.path()).gid(user).uid(user))
}

/// Returns the last answer to a request.
fn ask(mount: &Mount, user: u32, request: &Value) -> Value {
    let script = format!("exec 3<> .torchfs/control; echo '{request}' >&3; tail -n 1 <&3");
    serde_json::from_str(&shell(mount, user, &script).ok()).expect("JSON")
}

/// Writes an order and returns the result of fsync(2).
fn announce(mount: &Mount, user: u32, order: &str) -> String {
    let script = format!(
        "python3 - <<'E'\nimport os\nf = os.open('.torchfs/schedule', os.O_WRONLY)\nos.write(f, {order:?}.encode())\n\
         try: os.fsync(f)\nexcept OSError as error: print(os.strerror(error.errno))\nE"
    );
    shell(mount, user, &script).ok()
}

fn schedule(mount: &Mount, user: u32) -> Value {
    serde_json::from_str(&shell(mount, user, "cat .torchfs/schedule").ok()).expect("JSON")
}

fn epochs(schedule: &Value) -> Vec<u64> {
    let epochs = schedule["epochs"].as_array().expect("a list").iter();
    epochs.map(|epoch| epoch["epoch"].as_u64().expect("a number")).collect()
}

#[test]
#[ignore = "long tier"]
fn ordinary_users_reach_only_files_that_they_may_read_and_learn_no_private_names() {
    let Some((_cluster, mount)) = mounted_for_all() else { return };
    for (user, files) in [(ROOT, 4), (ANNA, 2), (BERT, 1)] {
        let answer = ask(&mount, user, &json!({"do": "check", "path": ""}));
        assert_eq!((&answer["state"], &answer["files"]), (&"done".into(), &files.into()), "{user}: {answer}");
    }
    let without_name = |user, request: &str, path: &str| {
        let answer = ask(&mount, user, &json!({"do": request, "path": path})).to_string();
        answer.replace(path, "")
    };
    for request in ["warm", "check", "pin"] {
        let (secret, missing) =
            (without_name(ANNA, request, "private/secret"), without_name(ANNA, request, "private/nothing"));
        assert!(secret == missing && secret.contains("PermissionDenied"), "{secret} {missing}");
        let unreadable = without_name(BERT, request, "data/anna");
        assert!(unreadable.contains("PermissionDenied"), "{unreadable}");
    }
    let order = "data/both\nprivate/secret\nprivate/nothing\ndata/root\n";
    assert_eq!(announce(&mount, ANNA, order), "");
    let shown = schedule(&mount, ANNA);
    assert_eq!((&shown["epochs"][0]["entries"], &shown["epochs"][0]["unknown"]), (&1.into(), &3.into()), "{shown}");
    // An index refers to the user's own listing of the directory, which contains the unreadable files too.
    assert_eq!(announce(&mount, ANNA, "{\"folder\": \"data\"}\n0\n1\n2\n"), "");
    let shown = schedule(&mount, ANNA);
    assert_eq!((&shown["epochs"][1]["entries"], &shown["epochs"][1]["unknown"]), (&2.into(), &1.into()), "{shown}");
    mount.unmount();
}

#[test]
fn ordinary_users_see_and_withdraw_only_their_own_requests() {
    let Some((_cluster, mount)) = mounted_for_all() else { return };
    let pins = |answer: &Value| answer["pins"].as_array().map(Vec::len);
    for user in [ROOT, ANNA] {
        assert_eq!(ask(&mount, user, &json!({"do": "pin", "path": "data"}))["state"], "done");
    }
    assert_eq!(pins(&ask(&mount, BERT, &json!({"do": "pins"}))), Some(0));
    assert_eq!(ask(&mount, BERT, &json!({"do": "unpin", "path": "data"}))["kind"], "NotFound");
    assert_eq!(pins(&ask(&mount, ANNA, &json!({"do": "unpin", "path": "data"}))), Some(0));
    assert_eq!(pins(&ask(&mount, ROOT, &json!({"do": "pins"}))), Some(1));

    assert_eq!(announce(&mount, ANNA, "{\"epoch\": 3}\ndata/both\ndata/secret-name\n"), "");
    assert_eq!(announce(&mount, BERT, "{\"epoch\": 3}\ndata/both\n"), "Permission denied\n");
    assert!(schedule(&mount, BERT)["error"].as_str().is_some_and(|error| error.contains("another user")));
    assert_eq!(announce(&mount, BERT, "data/both\n"), "");
    let (of_anna, of_bert) = (schedule(&mount, ANNA), schedule(&mount, BERT));
    assert_eq!((epochs(&of_anna), epochs(&of_bert)), (vec![3, 4], vec![3, 4]));
    assert_eq!(of_anna["epochs"][0]["unknown_first"], "/data/secret-name");
    assert!(!of_bert.to_string().contains("secret-name"), "{of_bert}");
    assert_eq!(announce(&mount, ANNA, "\n"), "");
    assert_eq!(epochs(&schedule(&mount, ROOT)), [4], "what Bert announced stays");
    assert_eq!(announce(&mount, ROOT, "\n"), "");
    assert!(epochs(&schedule(&mount, ROOT)).is_empty());
    mount.unmount();
}
