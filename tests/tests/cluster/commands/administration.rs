//! Cluster status, policies, wrong usage, unreachable clusters, and `torchfs up`.

use super::{CliFixture, Watchdog, ended, torchfs};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::io::{BufRead, BufReader, Read};
use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, SystemTime};
use torchfs_core::ClusterId;
use torchfs_protocol::security::{CertificateAuthority, Keyring, KnownCluster};
use torchfs_tests::{CommandOutput, fuse_or_skip, reserve_ports, run, run_with_input, wait_until};

fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

#[test]
fn json_is_complete_and_true() {
    let fixture = CliFixture::start();
    fixture.ok(["mkdir", "/d"]);
    assert_eq!(run_with_input(&mut fixture.command(["put", "-", "/d/f"]), &vec![1; 200_000]).code, Some(0));
    fixture.ok(["ln", "-s", "f", "/d/l"]);
    fixture.ok(["ln", "/d/f", "/d/second"]);

    let list = json(&fixture.ok(["ls", "--json", "/d"]));
    let names: Vec<&str> = list.as_array().expect("array").iter().filter_map(|entry| entry["name"].as_str()).collect();
    assert_eq!(names, ["f", "l", "second"]);
    assert_eq!((&list[0]["size"], &list[0]["type"]), (&Value::from(200_000), &Value::from("file")));
    assert_eq!(list[1]["target"], "f");

    let stat = json(&fixture.ok(["stat", "--json", "/d/f", "/d"]));
    assert_eq!(stat[0]["stripes"][0]["profile"], "2+1");
    assert_eq!(stat[0]["stripes"][0]["nodes"].as_array().expect("nodes").len(), 3);
    assert_eq!(stat[0]["extents"][0]["len"], 200_000);
    assert_eq!(stat[1]["policy"], "2+1");

    let usage = json(&fixture.ok(["du", "-s", "--json", "/"]));
    let expected = serde_json::json!([{ "path": "/", "bytes": 200_000, "allocated": 200_000, "files": 1, "directories": 2, "others": 1, "origin_files": 0, "origin_bytes": 0 }]);
    assert_eq!(usage, expected);

    let space = json(&fixture.ok(["df", "--json"]));
    assert!(space["capacity_bytes"].as_u64() > Some(0) && space["profile"] == "2+1", "{space}");

    let status = json(&fixture.ok(["status", "--json"]));
    assert_eq!(status["leader"]["addr"], fixture.cluster.meta_addrs()[0]);
    assert_eq!((status["stores"].as_array().map(Vec::len), &status["stores"][0]["state"]), (Some(3), &"up".into()));
    assert_eq!((&status["files"], &status["bytes"]), (&Value::from(1), &Value::from(200_000)));
    assert_eq!(status["degraded_stripes"], 0);
    assert_eq!(status["machines"][0]["ids"], serde_json::json!([1, 2, 3]), "one address, whatever the labels are");
    assert_eq!((&status["machine_failures_tolerated"], &status["verdict"]), (&0.into(), &"healthy".into()));
    for store in status["stores"].as_array().expect("stores") {
        assert_eq!(store["domain"], format!("host=store-{}", store["id"]), "numbered like its directory");
    }
}

#[test]
#[ignore = "long tier"]
fn text_output_has_the_same_values() {
    let fixture = CliFixture::start();
    assert_eq!(run_with_input(&mut fixture.command(["put", "-", "/f"]), &vec![1; 2048]).code, Some(0));
    let stat = fixture.ok(["stat", "/f"]);
    assert!(stat.contains("2048 bytes (2.00 KiB)") && stat.contains("1 of 2+1"), "{stat}");
    assert_eq!(fixture.ok(["du"]), "2\t/\n");
    assert!(fixture.ok(["df"]).contains("2+1"));
    let status = fixture.ok(["status"]);
    assert!(status.contains("leader") && status.contains("host=store-3") && status.contains("all intact"), "{status}");
}

#[test]
fn a_policy_is_inherited_until_it_is_set() {
    let fixture = CliFixture::start();
    fixture.ok(["mkdir", "-p", "/a/b"]);
    let kept = "deleted files are kept for 1 h (inherited)\n";
    assert_eq!(fixture.ok(["policy", "get", "/a/b"]), format!("2+1 (inherited)\n{kept}"));
    fixture.ok(["policy", "set", "/a", "--ec", "1+2"]);
    assert_eq!(fixture.ok(["policy", "get", "/a"]), format!("1+2 (set here)\n{kept}"));
    assert_eq!(fixture.ok(["policy", "get", "/a/b"]), format!("1+2 (inherited)\n{kept}"));
    assert_eq!(run_with_input(&mut fixture.command(["put", "-", "/a/b/f"]), b"x").code, Some(0));
    assert_eq!(json(&fixture.ok(["stat", "--json", "/a/b/f"]))[0]["stripes"][0]["profile"], "1+2");
    let warned = fixture.run(["policy", "set", "/a", "--ec", "4+2"]);
    assert_eq!(warned.code, Some(0));
    assert!(warned.stderr.contains("needs 6 running storage nodes, but has 3"), "{}", warned.stderr);
}

#[test]
#[ignore = "long tier"]
fn a_storage_node_is_listed_and_revoked_by_its_own_token() {
    let fixture = CliFixture::start();
    let tokens = || json(&fixture.ok(["token", "ls", "--json"]));
    wait_until("each storage node has a token", || tokens()["tokens"].as_array().is_some_and(|all| all.len() == 3));
    let listed = tokens();
    let second = listed["tokens"].as_array().expect("a list").iter().find(|token| token["node"] == 2).expect("listed");
    let id = second["id"].as_str().expect("an id");
    assert!(fixture.ok(["token", "ls"]).contains(&format!("{id}  storage node 2")));
    fixture.ok(["token", "revoke", id]);
    assert_eq!(tokens()["revoked"], serde_json::json!([id]));
    wait_until("the node is down", || String::from_utf8_lossy(&fixture.run(["status"]).stdout).contains("down"));
}

#[test]
#[ignore = "long tier"]
fn the_certificate_authority_is_rotated() {
    let fixture = CliFixture::start();
    let old = fixture.path("old credentials");
    std::fs::create_dir(&old).expect("created");
    for file in std::fs::read_dir(fixture.cluster.keyring().directory()).expect("credentials").flatten() {
        std::fs::copy(file.path(), old.join(file.file_name())).expect("copied");
    }
    let with_old = || run(fixture.command(["ls"]).env("TORCHFS_CREDENTIALS", &old));
    // The second client stands still, because nothing drives its runtime.
    let runtimes = [tokio::runtime::Builder::new_multi_thread(), tokio::runtime::Builder::new_current_thread()];
    let runtimes = runtimes.map(|mut builder| builder.enable_all().build().expect("a runtime"));
    let builder = || torchfs_core::Client::builder().metadata_addrs(fixture.cluster.meta_addrs());
    let connect = || builder().keyring(fixture.cluster.keyring().clone()).connect();
    let [running, _stalled] = runtimes.each_ref().map(|runtime| runtime.block_on(connect()).expect("connects"));
    assert!(fixture.fails(2, ["tls", "--finish-rotation"]).contains("not being replaced"));
    assert_eq!(fixture.run(["tls", "--rotate-authority"]).code, Some(0));
    // Metadata nodes take a new authority a moment after the command has ended.
    wait_until("the rotation shows", || fixture.ok(["tls"]).contains("is being replaced"));
    let early = fixture.fails(1, ["tls", "--finish-rotation"]);
    assert!(early.contains("storage node 1:"), "{early}");

    wait_until("only the stalled client is left", || {
        // An idle client would report only once a minute.
        runtimes[0].block_on(running.write_file("/busy", "content")).expect("writes");
        let refusal = fixture.run(["tls", "--finish-rotation"]).stderr;
        refusal.contains("clients would lose their access") && refusal.matches(": has ").count() == 1
    });
    assert!(fixture.run(["tls", "--finish-rotation", "--force"]).stderr.contains("may need a new token"));
    wait_until("its end shows", || fixture.ok(["tls"]) == "TLS is required\n");
    assert_eq!(run_with_input(&mut fixture.command(["put", "-", "/file"]), b"content").code, Some(0));
    wait_until("a stolen key is useless", || with_old().code == Some(5));
    assert_eq!(runtimes[0].block_on(running.read_file("/file")).expect("keeps its access"), "content");
}

#[track_caller]
fn failed(finished: CommandOutput, code: i32) -> String {
    assert_eq!(finished.code, Some(code), "{finished:?}");
    finished.stderr
}

/// The binary for a user who has access to no cluster.
fn without_credentials(words: &[&str]) -> Command {
    let mut command = torchfs(words);
    command.env("TORCHFS_CREDENTIALS", "/nonexistent");
    command
}

#[test]
#[ignore = "long tier"]
fn missing_wrong_and_unreachable_clusters_have_different_errors() {
    let none = failed(run(&mut without_credentials(&["ls"])), 2);
    assert!(none.contains("no cluster is given") && none.contains("`torchfs connect TOKEN`"), "{none}");
    let malformed = failed(run(&mut torchfs(["ls", "--meta", "nonsense"])), 2);
    assert!(malformed.contains("write HOST:PORT"), "{malformed}");

    let unused = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("binds").local_addr().expect("addr").to_string();
    for words in [&["ls"][..], &["put", "-", "/x"], &["status"]] {
        let away = failed(run(torchfs(words).args(["--meta", &unused])), 6);
        assert!(away.contains(&unused) && away.contains("hint:"), "{away}");
    }

    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("binds");
    let addr = listener.local_addr().expect("addr").to_string();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let _ = std::io::Write::write_all(&mut &stream, b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n");
        }
    });
    let other = failed(run(&mut torchfs(["ls", "--meta", &addr])), 9);
    assert!(other.contains(&addr), "{other}");
}

#[test]
#[ignore = "long tier"]
fn the_hint_for_a_stopped_default_cluster_lists_the_others() {
    let home = tempfile::tempdir().expect("temporary directory");
    for (id, addr, age) in [(1, "127.0.0.1:1", 60), (2, "127.0.0.1:2", 30)] {
        let authority = CertificateAuthority::create(ClusterId(id)).expect("an authority");
        let known = KnownCluster::administered(&authority, vec![addr.to_owned()]).expect("credentials");
        let path = Keyring::at(home.path()).save(&known).expect("saved");
        let file = std::fs::File::options().append(true).open(path).expect("opens");
        file.set_modified(SystemTime::now() - Duration::from_secs(age)).expect("changes the time");
    }
    let on_home = |words: &[&str]| run(torchfs(words).env("TORCHFS_CREDENTIALS", home.path()));
    let away = failed(on_home(&["ls"]), 6);
    assert!(
        away.contains("hint: 127.0.0.1:2 is the default cluster; `torchfs connect --default 127.0.0.1:1`"),
        "{away}"
    );
    assert_eq!(on_home(&["connect", "--default", "127.0.0.1:1"]).code, Some(0));
    assert!(failed(on_home(&["ls"]), 6).contains("hint: 127.0.0.1:1 is the default cluster"));
    failed(on_home(&["connect", "--default", "127.0.0.1:3"]), 3);
}

#[test]
#[ignore = "long tier"]
fn a_storage_node_that_waits_for_long_advises_to_check_the_address() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let mut store = torchfs(["store", "--listen", "127.0.0.1:0", "--meta", "127.0.0.1:1", "--data"]);
    let mut child = store.arg(directory.path()).stderr(Stdio::piped()).spawn().expect("starts");
    let _watchdog = Watchdog::over(&child);
    let stderr = BufReader::new(child.stderr.take().expect("piped"));
    let advice = stderr.lines().map_while(Result::ok).find(|line| line.contains("check its address"));
    kill_process(Pid::from_child(&child), Signal::KILL).expect("is running");
    child.wait().expect("ends");
    assert!(advice.is_some());
}

#[test]
fn invalid_command_lines_exit_with_2_and_a_reason() {
    let lines: [(&[&str], &str); 6] = [
        (&["ls", "--meta", "a:1", "relative"], "begins with '/': write /relative"),
        (&["put", "-", "relative", "--meta", "a:1"], "begins with '/': write /relative"),
        (
            &["meta", "--id", "4", "--listen", "a:1", "--peers", "1=a:1,2=b:1", "--data", "d"],
            "not one of --peers (1, 2)",
        ),
        (&["meta", "--id", "1", "--listen", "nowhere", "--peers", "1=a:1", "--data", "d"], "write HOST:PORT"),
        (&["store", "--listen", "127.0.0.1:0", "--data", "d"], "no cluster is given"),
        (&["ls", "--log", "a=b=c", "--meta", "a:1"], "not a log level"),
    ];
    for (words, reason) in lines {
        let error = failed(run(&mut without_credentials(words)), 2);
        assert!(error.contains(reason), "{words:?}: {error}");
    }
}

/// A running `torchfs up` that has reported to be ready.
pub struct UpProcess {
    child: Child,
    pub said: String,
}

impl UpProcess {
    pub fn start(data: &Path, words: &[&str]) -> UpProcess {
        UpProcess::spawn(torchfs::<&str>([]), data, words)
    }

    /// Starts it as a user with this directory of credentials.
    pub fn start_as(credentials: &Path, data: &Path, words: &[&str]) -> UpProcess {
        let mut command = torchfs::<&str>([]);
        command.env("TORCHFS_CREDENTIALS", credentials);
        UpProcess::spawn(command, data, words)
    }

    fn spawn(mut command: Command, data: &Path, words: &[&str]) -> UpProcess {
        command.args(["up", "--metas", "1", "--stores", "3", "--ec", "2+1", "--data"]).arg(data).args(words);
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("starts");
        let mut said = String::new();
        let mut stdout = BufReader::new(child.stdout.take().expect("piped"));
        while !said.contains("Ctrl-C") {
            if stdout.read_line(&mut said).expect("reads") == 0 {
                let mut error = String::new();
                child.stderr.take().expect("piped").read_to_string(&mut error).expect("reads");
                panic!("up ended: {error}");
            }
        }
        UpProcess { child, said }
    }

    /// The address of the metadata node.
    pub fn metas(&self) -> &str {
        let addr = self.said.lines().find_map(|line| line.strip_prefix("metadata nodes"));
        addr.expect("up prints the address").trim()
    }

    pub fn stop(mut self) -> Option<i32> {
        kill_process(Pid::from_child(&self.child), Signal::INT).expect("is running");
        ended(&mut self.child)
    }
}

impl Drop for UpProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
    }
}

/// Regression: the dead mount made the next start fail, and the whole cluster stayed down.
#[test]
#[ignore = "long tier"]
fn a_killed_up_starts_again_on_its_mountpoint() {
    if !fuse_or_skip() {
        return;
    }
    let home = tempfile::tempdir().expect("temporary directory");
    let (data, mountpoint) = (home.path().join("data"), home.path().join("mnt"));
    let (port, mount) = (ports(), mountpoint.to_str().expect("UTF-8"));
    let start = || UpProcess::start(&data, &["--port", &port, "--mount", mount]);
    let mut killed = start();
    std::fs::write(mountpoint.join("f"), "content").expect("writes");
    killed.child.kill().expect("is running");
    killed.child.wait().expect("ends");
    let up = start();
    assert_eq!(std::fs::read_to_string(mountpoint.join("f")).expect("reads"), "content");
    assert_eq!(failed(run(torchfs(["rm", "-r"]).arg(mountpoint.join(".."))), 2).matches("are not removed").count(), 1);
    assert_eq!(up.stop(), Some(0));
}

/// The value of `--port` for `torchfs up`.
pub fn ports() -> String {
    reserve_ports().to_string()
}

#[test]
fn up_prints_no_log_and_a_command_that_works() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let data = directory.path().join("data");
    let images = directory.path().join("images");
    std::fs::create_dir(&images).expect("creates");
    std::fs::write(images.join("a"), "content").expect("writes");
    let port = ports();
    for start in ["first", "second"] {
        let mut up = UpProcess::start(&data, &["--port", &port]);
        let next = up.said.lines().find_map(|line| line.strip_prefix("  torchfs ")).expect("names a command");
        let words = next.split(' ').map(|word| if word == "DIRECTORY" { images.as_os_str() } else { word.as_ref() });
        run(torchfs(words).args(["--meta", up.metas()])).ok();
        assert_eq!(run(&mut torchfs(["cat", "/data/a", "--meta", up.metas()])).ok(), "content");
        let missing = failed(run(&mut torchfs(["cat", "/data/none/a", "--meta", up.metas()])), 3);
        assert!(missing.ends_with("no such directory: /data/none\n"), "{missing}");

        let stderr = up.child.stderr.take().expect("piped");
        assert_eq!(up.stop(), Some(0));
        let log = std::io::read_to_string(stderr).expect("reads");
        assert!(!log.contains(" INFO ") && !log.contains("lsm_tree"), "at the {start} start: {log}");
    }
}

#[test]
#[ignore = "long tier"]
fn up_restarts_with_all_files() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let data = directory.path().join("data");
    let port = ports();
    let up = UpProcess::start(&data, &["--port", &port]);
    assert_eq!(up.metas(), format!("127.0.0.1:{port}"));
    let on = |up: &UpProcess, words: &[&str], input: &[u8]| {
        run_with_input(torchfs(words).args(["--meta", up.metas()]), input)
    };
    assert_eq!(on(&up, &["put", "-", "/kept"], b"kept").code, Some(0));

    let other = directory.path().join("other");
    let mut second = torchfs(["up", "--metas", "1", "--port", &port, "--data"]);
    let error = failed(run(second.arg(&other)), 4);
    assert!(error.contains(&format!("127.0.0.1:{port}")) && error.contains("--port"), "{error}");
    let mut moved = torchfs(["up", "--listen", &format!("127.0.0.2:{port}"), "--data"]);
    let error = failed(run(moved.arg(&data)), 4);
    assert!(error.contains("in use by another process"), "a running cluster does not move: {error}");
    assert_eq!(up.stop(), Some(0));

    // The directory contains ports, nodes and content.
    let up = UpProcess::start(&data, &[]);
    assert_eq!(up.metas(), format!("127.0.0.1:{port}"));
    assert_eq!(on(&up, &["cat", "/kept"], b"").stdout, b"kept");
    let token = on(&up, &["token", "create", "client"], b"");
    assert!(token.stderr.contains("--listen IP:PORT"), "{token:?}");
    assert_eq!(up.stop(), Some(0));

    let addr = format!("127.0.0.2:{}", ports());
    let up = UpProcess::start(&data, &["--listen", &addr]);
    assert_eq!(up.metas(), addr);
    assert_eq!(on(&up, &["cat", "/kept"], b"").stdout, b"kept");
    assert_eq!(up.stop(), Some(0));
}

#[test]
#[ignore = "long tier"]
fn up_warns_of_too_few_nodes_for_the_policy() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let mut command = torchfs(["up", "--metas", "1", "--stores", "2", "--ec", "2+1", "--port", &ports(), "--data"]);
    let mut child = command.arg(directory.path()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("starts");
    let stderr = BufReader::new(child.stderr.take().expect("piped"));
    let warned = stderr.lines().map_while(Result::ok).find(|line| line.contains("warning"));
    kill_process(Pid::from_child(&child), Signal::TERM).expect("is running");
    let code = ended(&mut child);
    assert_eq!(code, Some(0));
    assert!(warned.is_some_and(|line| line.contains("2+1 needs 3 running storage nodes, but has 2")));
}

#[test]
#[ignore = "long tier"]
fn another_machine_joins_what_up_has_started() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let (data, port) = (directory.path().join("data"), ports());
    let up = UpProcess::start(&data, &["--listen", &format!("127.0.0.2:{port}")]);
    assert_eq!(up.metas(), format!("127.0.0.2:{port}"));
    assert!(up.said.contains("torchfs store --listen 0.0.0.0:7200") && up.said.contains("torchfs connect TOKEN"));
    let as_admin = |words: &[&str]| run(torchfs(words).env("TORCHFS_CREDENTIALS", data.join("credentials")));
    let token =
        |grant| String::from_utf8(as_admin(&["token", "create", grant]).stdout).expect("text").trim().to_owned();

    let other = directory.path().join("other machine");
    let on_other = |words: &[&str]| {
        let mut command = torchfs(words);
        command.env("TORCHFS_CREDENTIALS", &other);
        command
    };
    assert_eq!(run(&mut on_other(&["connect", &token("client")])).code, Some(0));
    assert_eq!(run_with_input(&mut on_other(&["put", "-", "/file"]), b"content").code, Some(0));
    let mut store = on_other(&["store", "--listen", "0.0.0.0:0", "--join", &token("store"), "--data"]);
    let mut store = store.arg(directory.path().join("store")).stderr(Stdio::null()).spawn().expect("starts");
    let stores = || json(&String::from_utf8_lossy(&as_admin(&["status", "--json"]).stdout))["stores"].clone();
    wait_until("the node has joined", || stores()[3]["state"] == "up");
    let joined = stores();
    kill_process(Pid::from_child(&store), Signal::TERM).expect("is running");
    assert_eq!(ended(&mut store), Some(0));
    assert!(joined[3]["addr"].as_str().is_some_and(|addr| addr.starts_with("127.0.0.")), "{joined}");
    assert_eq!(up.stop(), Some(0));
}
