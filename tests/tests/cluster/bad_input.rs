//! Wrong flags, addresses and directories: each error names the wrong thing and the next step.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::Stdio;
use torchfs_tests::{CREDENTIALS, Cluster, ClusterOptions, command, exit, reserve_ports, run, wait_until, write_file};

fn torchfs(args: &[&str]) -> torchfs_tests::CommandOutput {
    let no_credentials = tempfile::tempdir().expect("temp directory");
    run(command().env(CREDENTIALS, no_credentials.path()).args(args))
}

#[test]
fn wrong_flags_are_usage_errors() {
    let cases: [(&[&str], &str); 4] = [
        (&["put", "--nonsense"], "--nonsense"),
        (&["frobnicate"], "frobnicate"),
        (&["ls", "/"], "torchfs connect TOKEN"),
        (&["policy", "set", "/x", "--ec", "4"], "4+2"),
    ];
    for (args, named) in cases {
        let text = torchfs(args).failed_with(exit::USAGE);
        assert!(text.contains(named), "{args:?}: {text}");
    }
}

#[test]
#[ignore = "long tier"]
fn an_unreachable_cluster_is_named() {
    let text = torchfs(&["--meta", "127.0.0.1:1", "ls", "/"]).failed_with(exit::UNAVAILABLE);
    assert!(text.contains("127.0.0.1:1"), "{text}");
}

#[test]
#[ignore = "long tier"]
fn a_port_that_is_not_torchfs_is_told_apart() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("binds");
    let addr = listener.local_addr().expect("bound").to_string();
    std::thread::spawn(move || {
        // What an HTTP server answers to any request.
        for stream in listener.incoming().flatten() {
            let mut stream = stream;
            let _ = stream.read(&mut [0; 64]);
            let _ = stream.write_all(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n");
        }
    });
    let finished = torchfs(&["--meta", &addr, "ls", "/"]);
    assert!(matches!(finished.code, Some(exit::WRONG_CLUSTER | exit::UNAVAILABLE)), "{finished:?}");
    assert!(finished.stderr.contains(&addr) && finished.stderr.contains("TorchFS"), "{}", finished.stderr);
}

#[test]
#[ignore = "long tier"]
fn a_storage_node_is_not_a_metadata_node() {
    let cluster = Cluster::start_small();
    let text = cluster.torchfs(["--meta", &cluster.store_addr(0), "ls", "/"]);
    assert_ne!(text.code, Some(0));
    assert!(text.stderr.contains("storage node"), "{}", text.stderr);
}

#[test]
#[ignore = "long tier"]
fn files_and_folders_are_not_confused() {
    let cluster = Cluster::start_small();
    let file = cluster.dir().join("file");
    write_file(&file, b"x");
    let file = file.to_str().expect("UTF-8");
    cluster.torchfs(["put", file, "/file"]).ok();
    cluster.torchfs(["mkdir", "/folder"]).ok();
    let text = cluster.torchfs(["mkdir", "/file/x"]).failed_with(exit::WRONG_KIND);
    assert!(text.contains("/file"), "{text}");
    cluster.torchfs(["cat", "/folder"]).failed_with(exit::WRONG_KIND);
    cluster.torchfs(["mkdir", "/folder"]).failed_with(exit::EXISTS);
    cluster.torchfs(["ls", "/absent"]).failed_with(exit::NOT_FOUND);
    cluster.torchfs(["get", "/absent", "-"]).failed_with(exit::NOT_FOUND);
    assert_ne!(cluster.torchfs(["put", cluster.dir().to_str().expect("UTF-8"), "/tree"]).code, Some(0), "needs -r");
    assert_ne!(cluster.torchfs(["put", "/no/such/file", "/x"]).code, Some(0));
    assert_ne!(cluster.torchfs(["rm", "/folder"]).code, Some(0), "needs -r");
}

#[test]
#[ignore = "long tier"]
fn regression_21_a_folder_that_is_not_empty_stays() {
    let cluster = Cluster::start_small();
    let file = cluster.dir().join("file");
    write_file(&file, b"x");
    cluster.torchfs(["mkdir", "-p", "/a/b"]).ok();
    cluster.torchfs(["put", file.to_str().expect("UTF-8"), "/a/b/file"]).ok();
    cluster.torchfs(["mv", "/a/b", "/c"]).ok();
    assert_eq!(cluster.torchfs(["cat", "/c/file"]).stdout, b"x", "a moved directory keeps its content");
    cluster.torchfs(["rm", "-r", "/c"]).ok();
    cluster.torchfs(["stat", "/c/file"]).failed_with(exit::NOT_FOUND);
}

/// Starts a node that must refuse to start, and returns the reason.
fn refuses(args: Vec<String>) -> String {
    let finished = run(command().args(args));
    assert_ne!(finished.code, Some(0));
    finished.stderr
}

#[test]
#[ignore = "long tier"]
fn a_data_folder_of_another_cluster_is_refused() {
    let (mut one, other) = (Cluster::start_small(), Cluster::start_small());
    one.kill_store(0);
    let mut args = other.store_args(0);
    let data = args.iter().position(|arg| arg == "--data").expect("has --data") + 1;
    args[data] = one.store_dir(0).display().to_string();
    let listen = args.iter().position(|arg| arg == "--listen").expect("has --listen") + 1;
    args[listen] = other.store_addr(40);
    let text = refuses(args);
    assert!(text.contains(&one.store_dir(0).display().to_string()) && text.contains("cluster"), "{text}");
}

#[test]
#[ignore = "long tier"]
fn a_data_folder_in_use_is_refused() {
    let cluster = Cluster::start_small();
    let mut args = cluster.store_args(0);
    let listen = args.iter().position(|arg| arg == "--listen").expect("has --listen") + 1;
    args[listen] = cluster.store_addr(40);
    let text = refuses(args);
    assert!(text.contains("in use by another process (pid "), "{text}");
    assert!(!text.contains("torchfs status"), "the cluster has nothing to do with it: {text}");
    let mut args = cluster.meta_args(0);
    let listen = args.iter().position(|arg| arg == "--listen").expect("has --listen") + 1;
    args[listen] = cluster.store_addr(41);
    let text = refuses(args);
    assert!(text.contains("in use by another process (pid ") && !text.contains("torchfs status"), "{text}");
}

#[test]
#[ignore = "long tier"]
fn messages_name_the_thing_and_the_next_step() {
    let cluster = Cluster::start_small();
    let file = cluster.dir().join("file");
    write_file(&file, b"x");
    let file = file.to_str().expect("UTF-8");
    let text = torchfs(&["up", "--data", file]).failed_with(exit::WRONG_KIND);
    assert!(text.contains("is a file") && !text.contains("--port"), "{text}");
    let text = torchfs(&["--meta", &cluster.meta_addrs(), "store", "--data", file, "--listen", "127.0.0.1:0"]);
    assert!(text.stderr.contains("is a file"), "{}", text.stderr);
    let text = torchfs(&["--meta", "127.0.0.1:1", "status"]).failed_with(exit::UNAVAILABLE);
    assert!(text.contains("that --meta lists its") && !text.contains("torchfs status"), "{text}");
    let listen = ["store", "--listen", "192.0.2.1:7200", "--data", "never-made"];
    let text = run(cluster.command(listen).current_dir(cluster.dir()));
    assert!(text.stderr.contains("192.0.2.1:7200") && text.stderr.contains("no such address"), "{}", text.stderr);

    cluster.torchfs(["mkdir", "/folder"]).ok();
    let text = cluster.torchfs(["ln", "/folder", "/other"]).failed_with(exit::WRONG_KIND);
    assert!(text.contains("ln -s /folder /other"), "{text}");
    for wrong in [&["cat", "/folder"][..], &["rm", "/absent"], &["mv", "/absent", "/x"], &["ln", "/absent", "/x"]] {
        let text = cluster.torchfs(wrong);
        assert_ne!(text.code, Some(0));
        assert!(text.stderr.contains(wrong[1]), "{}", text.stderr);
        assert!(!text.stderr.contains("inode") && !text.stderr.contains("folder 1"), "{}", text.stderr);
    }
}

/// `get` names the file that cannot be read, not only the destination.
#[test]
#[ignore = "long tier"]
fn a_file_that_is_lost_is_named() {
    let mut cluster = Cluster::start_small();
    let source = cluster.dir().join("source");
    write_file(&source.join("below/lost"), &[7; 3_000_000]);
    write_file(&source.join("kept"), b"x");
    cluster.torchfs(["put", "-r", source.to_str().expect("UTF-8"), "/data"]).ok();
    for store in 0..3 {
        cluster.shard_files(store).iter().for_each(|file| fs::write(file, b"damaged").expect("writes"));
    }
    let out = cluster.dir().join("out");
    let text = cluster.torchfs(["get", "-r", "/data", out.to_str().expect("UTF-8")]).failed_with(exit::DATA_LOST);
    assert!(text.contains("get /data/below/lost: "), "{text}");
    let text = cluster.torchfs(["get", "/data/below/lost", "renamed"]).failed_with(exit::DATA_LOST);
    assert!(text.contains("get /data/below/lost: "), "{text}");
    cluster.kill_all();
}

#[test]
fn up_leaves_nothing_behind_when_it_cannot_start_and_is_quiet_when_asked() {
    let directory = tempfile::tempdir().expect("temp directory");
    let taken = TcpListener::bind("127.0.0.1:0").expect("binds");
    let port = taken.local_addr().expect("bound").port().to_string();
    let data = directory.path().join("data");
    let up = |data: &Path| torchfs(&["up", "--data", data.to_str().expect("UTF-8"), "--port", &port]);
    let text = up(&data).failed_with(exit::EXISTS);
    assert!(text.contains(&port) && text.contains("--port"), "{text}");
    assert!(!data.exists(), "the directory it created is removed again");
    fs::create_dir(&data).expect("mkdir");
    up(&data).failed_with(exit::EXISTS);
    assert!(data.exists(), "an existing directory stays");

    let credentials = directory.path().join("credentials");
    let free_port = reserve_ports().to_string();
    let mut command = command();
    command
        .env(CREDENTIALS, &credentials)
        .args(["-q", "up", "--stores", "2", "--metas", "1", "--port", &free_port, "--data"])
        .arg(&data);
    let mut process = command.stderr(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("starts");
    // The new cluster is found without an address.
    let mkdir = || run(torchfs_tests::command().env(CREDENTIALS, &credentials).args(["mkdir", "/x"]));
    wait_until("it serves", || mkdir().code == Some(0));
    let pid = rustix::process::Pid::from_child(&process);
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).expect("signalled");
    let mut said = String::new();
    process.stderr.take().expect("piped").read_to_string(&mut said).expect("UTF-8");
    process.stdout.take().expect("piped").read_to_string(&mut said).expect("UTF-8");
    assert!(process.wait().expect("ends").success());
    assert_eq!(said, "");
}

#[test]
fn a_data_folder_of_another_format_is_refused() {
    let mut cluster = Cluster::start_small();
    cluster.kill_store(1);
    let identity = fs::read_dir(cluster.store_dir(1)).expect("readable").flatten().map(|entry| entry.path());
    let identity = identity.filter(|path| path.is_file() && fs::metadata(path).is_ok_and(|found| found.len() > 8));
    let mut found = 0;
    for path in identity {
        fs::write(&path, b"something else entirely, of no known version").expect("writable");
        found += 1;
    }
    assert!(found > 0, "the directory has an identity file");
    let text = refuses(cluster.store_args(1));
    assert!(text.contains(&cluster.store_dir(1).display().to_string()), "{text}");
}

#[test]
fn a_metadata_folder_of_another_node_is_refused() {
    let mut cluster = Cluster::start_small();
    cluster.kill_meta(0);
    let mut args = cluster.meta_args(0);
    let id = args.iter().position(|arg| arg == "--id").expect("has --id") + 1;
    args[id] = "2".to_owned();
    let peers = args.iter().position(|arg| arg == "--peers").expect("has --peers") + 1;
    args[peers] = format!("2={}", cluster.meta_addr(0));
    let text = refuses(args);
    assert!(text.contains(&cluster.meta_dir(0).display().to_string()), "{text}");
}

#[test]
fn a_damaged_record_hides_no_other_from_recover() {
    let cache = tempfile::tempdir().expect("directory");
    let records = cache.path().join("recover");
    fs::create_dir(&records).expect("makes");
    fs::write(cache.path().join("index"), "").expect("writes");
    let whole = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus/recovery_record/unsaved");
    fs::copy(whole, records.join("0123abcd.record")).expect("copies");
    fs::write(records.join("00000000.record"), "damaged").expect("writes");
    let finished = torchfs(&["recover", "--cache-dir", cache.path().to_str().expect("UTF-8")]);
    assert!(String::from_utf8_lossy(&finished.stdout).contains("0123abcd"), "{finished:?}");
    assert!(finished.failed_with(exit::DATA_LOST).contains("00000000.record"));
}

#[test]
#[ignore = "long tier"]
fn pasted_tokens_work_and_no_error_repeats_one() {
    let cluster = Cluster::start_small();
    let token = cluster.torchfs(["token", "create", "client"]).ok().trim().to_owned();
    let (secret, cut) = (&token[9..41], &token[..token.len() - 1]);
    for pasted in [format!("{token} "), format!(" {token}."), format!("{token}\r")] {
        let credentials = tempfile::tempdir().expect("temp directory");
        run(command().env(CREDENTIALS, credentials.path()).args(["connect", &pasted])).ok();
        run(command().env(CREDENTIALS, credentials.path()).args(["ls", "/"])).ok();
    }
    let from_stdin = |text: &str| {
        let credentials = tempfile::tempdir().expect("temp directory");
        torchfs_tests::run_with_input(
            command().env(CREDENTIALS, credentials.path()).args(["connect", "-"]),
            text.as_bytes(),
        )
    };
    for saved in [token.clone(), format!("{token}\n"), format!("\u{feff}{token}\r\n")] {
        assert!(from_stdin(&saved).stderr.contains("connected to cluster"));
    }
    for (saved, cause) in [("", "has no token"), (cut, "cut short")] {
        let text = from_stdin(saved).failed_with(exit::USAGE);
        assert!(text.contains(cause) && !text.contains(secret), "{text}");
    }
    let store = ["store", "--listen", "127.0.0.1:0", "--data", "unused"];
    let refused: [&[&str]; 6] = [
        &["connect", cut],
        &["connect", &token[5..50]],
        &[&store[..], &["--join", cut]].concat(),
        &[&store[..], &[&token]].concat(),
        &["--meta", &token, "ls", "/"],
        &["token", "revoke", &token[1..]],
    ];
    for args in refused {
        let text = torchfs(args).failed_with(exit::USAGE);
        assert!(!text.contains(secret), "{text}");
    }
    let text = run(command().env("TORCHFS_JOIN", cut).args(store)).failed_with(exit::USAGE);
    assert!(text.contains("cut short") && !text.contains(secret), "{text}");
    cluster.torchfs(["token", "revoke", &token]).ok();
}

#[test]
fn names_in_messages_and_hints_stay_text() {
    let cluster = Cluster::start_small();
    cluster.torchfs(["mkdir", "/a;echo b"]).ok();
    let text = cluster.torchfs(["ln", "/a;echo b", "/l $x"]).failed_with(exit::WRONG_KIND);
    assert!(text.contains("torchfs ln -s '/a;echo b' '/l $x'"), "{text}");
    let odd = "/x\u{202e}\u{9b}";
    let cases: [&[&str]; 4] = [&["ls", odd], &["put", odd, "/x"], &["ls", "--log", odd, "--json=\u{9b}"], &[odd]];
    for args in cases {
        let text = cluster.torchfs(args).stderr;
        assert!(text.contains("\\u{9b}") && !text.contains(['\u{202e}', '\u{9b}']), "{text:?}");
    }
}

#[test]
#[ignore = "long tier"]
fn a_capacity_without_its_unit_is_pointed_out() {
    let store_args = ["--capacity", "500", "--background-rate", "100"].map(str::to_owned).to_vec();
    let options = ClusterOptions { store_args, ..ClusterOptions::small() };
    let cluster = Cluster::start_with(options);
    let log = cluster.log("store-0");
    assert!(log.contains("--capacity is 500 B") && log.contains("--background-rate is 100 B"), "{log}");
    wait_until("the nodes have reported their load", || cluster.torchfs(["status"]).code == Some(exit::AT_RISK));
    assert!(cluster.torchfs(["status"]).stdout.starts_with(b"AT RISK: no file can be written"));
}
