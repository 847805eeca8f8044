//! `torchfs s3` as a process, with the other features of a cluster. Its clients are curl and the commands for buckets.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use torchfs_tests::{
    CREDENTIALS, Cluster, GatewayProcess, MetricsPage, Mount, Noise, fuse_or_skip, random_loopback_address, run,
    wait_until, write_file,
};

fn listed_etag(gateway: &GatewayProcess, prefix: &str) -> String {
    let listing = gateway.get(&format!("/b?prefix={prefix}"));
    listing.split("ETag>").nth(1).unwrap_or_else(|| panic!("{listing}")).to_owned()
}

/// A small cluster with the bucket `/top/b`.
fn cluster_with_bucket() -> Cluster {
    let cluster = Cluster::start_small();
    cluster.torchfs(["mkdir", "-p", "/top/b"]).ok();
    cluster
}

fn text(path: &Path) -> &str {
    path.to_str().expect("is text")
}

fn probe(addr: &str) -> String {
    run(Command::new("curl").args(["-q", "--silent", "--noproxy", "*", &format!("http://{addr}/ready")])).ok()
}

#[test]
fn sync_and_lazy_imports_work_against_a_gateway_which_also_serves_lazy_files() {
    let (cluster, metrics) = (cluster_with_bucket(), format!("{}:9103", random_loopback_address()));
    let gateway = GatewayProcess::start(&cluster, &mut cluster.command(["s3", "/top", "--metrics", &metrics]));
    let (source, copy) = (cluster.dir().join("source"), cluster.dir().join("copy"));
    for (name, bytes) in [("a.b", 3), ("a/x y", 5000), ("a-b/ü", 0), ("large", 2_000_000)] {
        write_file(&source.join(name), &Noise::new(1).bytes(bytes));
    }
    write_file(&source.join("text"), b"content");
    cluster.torchfs(["put", "-r", text(&source), "/source"]).ok();
    gateway.torchfs(&cluster, &["sync", "//source", "s3://b/t"]);
    let etag = listed_etag(&gateway, "t%2Flarge");
    gateway.torchfs(&cluster, &["sync", "//source", "s3://b/t"]);
    assert_eq!(listed_etag(&gateway, "t%2Flarge"), etag);
    gateway.torchfs(&cluster, &["sync", "s3://b/t", "//back"]);
    gateway.torchfs(&cluster, &["import", "--lazy", "s3://b/t", "/top/lazy"]);

    let mut second = cluster.command(["s3", "/top"]);
    second.envs(gateway.variables.clone()).env("AWS_EC2_METADATA_DISABLED", "true").env("HOME", cluster.dir());
    let second = GatewayProcess::start(&cluster, &mut second);
    assert_eq!(second.get("/lazy/text"), "content200");
    let copied = run(second.curl("PUT", "/b/filled").args(["--header", "x-amz-copy-source: lazy/large"])).ok();
    assert!(copied.ends_with("200"), "{copied}");
    for directory in ["/top/b/t", "/back", "/top/lazy"] {
        gateway.torchfs(&cluster, &["get", "-r", directory, text(&copy)]);
        // S3 keeps no times.
        run(Command::new("diff").arg("--recursive").args([&source, &copy])).ok();
        fs::remove_dir_all(&copy).expect("removes");
    }

    let page = MetricsPage::fetch(&metrics);
    assert_eq!(page.value("torchfs_s3_received_bytes_total"), 2_005_010.0);
    assert!(page.value("torchfs_s3_request_seconds_count{call=\"GetObject\"}") > 0.0);
    wait_until("the gateway is ready", || probe(&metrics) == "OK");
}

#[test]
#[ignore = "long tier"]
#[expect(clippy::disallowed_methods, reason = "it lets a timer of the gateway expire")]
fn a_gateway_has_the_scope_of_its_token_until_that_is_revoked() {
    let (cluster, metrics) = (cluster_with_bucket(), format!("{}:9103", random_loopback_address()));
    cluster.torchfs(["mkdir", "/top/shared", "/top/hidden"]).ok();
    let all = GatewayProcess::start(&cluster, &mut cluster.command(["s3", "/top"]));
    assert_eq!([all.put("/shared/k", "shared"), all.put("/hidden/k", "hidden")], ["200", "200"]);
    cluster.torchfs(["ln", "-s", "../hidden/k", "/top/b/link"]).ok();
    let token = cluster.torchfs(["token", "create", "client", "--write", "/top/b", "--read", "/top/shared"]).ok();
    let credentials = cluster.dir().join("team");
    run(cluster.command(["connect", token.trim()]).env(CREDENTIALS, &credentials)).ok();
    let mut command = cluster.command(["s3", "/top", "--metrics", &metrics, "--cache-dir"]);
    let team = GatewayProcess::start(&cluster, command.arg(cluster.dir().join("cache")).env(CREDENTIALS, &credentials));

    assert_eq!([team.put("/b/d/k", "own"), team.get("/b/d/k"), team.get("/shared/k")], ["200", "own200", "shared200"]);
    let copy =
        |source| run(team.curl("PUT", "/b/copy").args(["--header", &format!("x-amz-copy-source: {source}")])).ok();
    assert!(copy("shared/k").ends_with("200") && copy("hidden/k").ends_with("404"));
    assert!(team.put("/shared/k", "changed").ends_with("403"));
    assert!(team.get("/hidden/k").ends_with("404") && team.get("/b/link").ends_with("404"));
    assert!(!team.get("/").contains("hidden") && !team.get("/b").contains("link"));
    assert_eq!([all.get("/b/link"), all.get("/b/copy")], ["hidden200", "shared200"]);

    cluster.torchfs(["token", "revoke", token.trim()]).ok();
    wait_until("cached objects are refused", || team.get("/b/d/k").ends_with("403"));
    assert!(team.put("/b/d/k", "revoked").ends_with("403"));
    wait_until("the gateway says why it is not ready", || probe(&metrics).contains("revoked"));
    // By now, a client that gets no answer from metadata would see an outage.
    std::thread::sleep(torchfs_protocol::settings::LEADER_SILENCE_MAX * 3 / 2);
    assert!(team.get("/shared/k").ends_with("403"));
    assert_eq!(all.get("/b/d/k"), "own200");
}

#[test]
#[ignore = "long tier"]
fn objects_and_the_files_of_a_mount_with_write_back_are_the_same_at_once() {
    let Some(cluster) = fuse_or_skip().then(cluster_with_bucket) else { return };
    cluster.torchfs(["policy", "set", "/top/b", "--write-back"]).ok();
    let mount = Mount::start(&cluster, "mount");
    let gateway = GatewayProcess::start(&cluster, cluster.command(["s3"]).arg(mount.join("top")));
    for round in 0..3 {
        fs::create_dir(mount.join(format!("top/b/{round}"))).expect("creates");
        for number in 0..20 {
            fs::write(mount.join(format!("top/b/{round}/{number}")), number.to_string()).expect("writes");
        }
        assert_eq!(gateway.get(&format!("/b/{round}/19")), "19200");
        assert_eq!(gateway.get("/b").matches("<Key>").count(), 20 * (round + 1));
    }
    assert_eq!(gateway.put("/b/0/0", "by S3"), "200");
    assert_eq!(fs::read_to_string(mount.join("top/b/0/0")).expect("reads"), "by S3");
    mount.unmount();
}

#[test]
#[ignore = "long tier"]
fn a_killed_gateway_leaves_the_old_object_and_compaction_keeps_its_etag() {
    let (cluster, metrics) = (cluster_with_bucket(), format!("{}:9103", random_loopback_address()));
    let gateway = GatewayProcess::start(&cluster, &mut cluster.command(["s3", "/top", "--metrics", &metrics]));
    let old = "old".repeat(10_000);
    for number in 0..20 {
        assert_eq!(gateway.put(&format!("/b/k{number}"), &old), "200");
    }
    let etag = listed_etag(&gateway, "k0");
    let mut curl = gateway.curl("PUT", "/b/k0");
    curl.args(["--upload-file", "-", "--header", "content-length: 30000000", "--header", "transfer-encoding:"]);
    let mut curl = curl.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().expect("starts");
    curl.stdin.as_mut().expect("is piped").write_all(&vec![7; 20_000_000]).expect("sends");
    wait_until("a stripe is stored", || MetricsPage::fetch(&metrics).value("torchfs_client_written_bytes_total") > 8e6);
    drop(gateway);
    assert!(!curl.wait().expect("ends").success());

    let stored = || cluster.torchfs(["stat", "--json", "/top/b/k0"]).ok();
    let before = stored();
    cluster.torchfs(["compact", "/top/b"]).ok();
    assert_ne!(stored(), before);
    let gateway = GatewayProcess::start(&cluster, &mut cluster.command(["s3", "/top"]));
    assert_eq!([gateway.get("/b/k0"), listed_etag(&gateway, "k0")], [old + "200", etag]);
}

#[test]
#[ignore = "long tier"]
fn gateways_share_a_cache_group_and_are_not_ready_without_metadata() {
    let (mut cluster, metrics) = (cluster_with_bucket(), format!("{}:9103", random_loopback_address()));
    let mut node = cluster.command(["s3", "/top", "--cache-group", "g", "--cache-dir"]);
    let node = GatewayProcess::start(&cluster, node.arg(cluster.dir().join("cache")));
    let mut reader = cluster.command(["s3", "/top", "--cache-group", "g", "--metrics", &metrics]);
    let reader = GatewayProcess::start(&cluster, &mut reader);
    for content in ["one", "two"].map(|word| word.repeat(10_000)) {
        assert_eq!(node.put("/b/k", &content), "200");
        assert!([&node, &reader].iter().all(|gateway| gateway.get("/b/k") == format!("{content}200")));
    }
    wait_until("it reads through the group", || {
        reader.get("/b/k");
        MetricsPage::fetch(&metrics).value("torchfs_group_read_bytes_total") > 0.0
    });
    wait_until("it is ready", || probe(&metrics) == "OK");
    cluster.kill_meta(0);
    wait_until("it is not ready", || probe(&metrics) != "OK");
    cluster.start_meta(0);
    wait_until("it is ready again", || probe(&metrics) == "OK");
    wait_until("it stores again", || reader.put("/b/k", "three") == "200");
}

#[test]
#[ignore = "long tier"]
fn a_running_gateway_follows_its_keys_and_its_certificate() {
    let cluster = cluster_with_bucket();
    let [keys, certificate, key, log] = ["s3 keys", "cert.pem", "key.pem", "log"].map(|name| cluster.dir().join(name));
    let renew = |trusted: &Path| {
        let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("generates");
        let encoded = pem::encode(&pem::Pem::new("CERTIFICATE", made.cert.der().to_vec()));
        write_file(&key, pem::encode(&pem::Pem::new("PRIVATE KEY", made.signing_key.serialize_der())).as_bytes());
        write_file(&certificate, format!("\u{feff}{encoded}").as_bytes());
        write_file(trusted, encoded.as_bytes());
    };
    let [first, second] = ["first.pem", "second.pem"].map(|name| cluster.dir().join(name));
    renew(&first);
    write_file(&keys, "\u{feff}old 0123456789abcdef\r\n".as_bytes());
    let mut command = cluster.command(["s3", "/top", "--tls-cert", text(&certificate), "--tls-key", text(&key)]);
    let gateway = GatewayProcess::start(&cluster, command.stderr(fs::File::create(&log).expect("creates")));
    let status = |id: &str, trusted: &Path| {
        let mut curl = gateway.curl("GET", "/b");
        curl.args(["--user", &format!("{id}:0123456789abcdef"), "-o", "/dev/null", "--cacert", text(trusted)]);
        String::from_utf8(run(&mut curl).stdout).expect("is text")
    };
    assert_eq!(gateway.variable("AWS_SECRET_ACCESS_KEY"), "0123456789abcdef");
    assert_eq!([status("old", &first), status("new", &first)], ["200", "403"]);

    renew(&second);
    write_file(&keys, b"new 0123456789abcdef\n");
    wait_until("both have changed", || status("new", &second) == "200");
    assert_eq!([status("old", &second), status("new", &first)], ["403", "000"]);

    write_file(&keys, b"other short\nnext 0123456789abcdef # replaces new\n");
    fs::remove_file(&key).expect("removes");
    let is_logged = |cause: &str| fs::read_to_string(&log).expect("reads").contains(cause);
    wait_until("both faults are logged", || is_logged("line 1: a secret needs") && is_logged("key.pem"));
    wait_until("the valid line counts", || status("next", &second) == "200");
    assert_eq!(status("new", &second), "403");

    write_file(&keys, b"# next 0123456789abcdef\n");
    wait_until("the last key is revoked", || status("next", &second) == "403");
}

#[test]
#[ignore = "long tier"]
#[expect(clippy::disallowed_methods, reason = "it lets a timer of the gateway expire")]
fn keys_from_a_pipe_stay_valid() {
    let cluster = cluster_with_bucket();
    let mut command = cluster.command(["--quiet", "s3", "/top", "--keys=/dev/stdin", "--listen=127.0.0.1:0"]);
    let process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("starts");
    let mut gateway = GatewayProcess { process, variables: Vec::new() };
    gateway.process.stdin.take().expect("is piped").write_all(b"id 0123456789abcdef\n").expect("writes");
    let mut lines = BufReader::new(gateway.process.stdout.take().expect("is piped")).lines();
    let first = lines.next().expect("prints").expect("reads");
    let endpoint = first.trim_start_matches("export AWS_ENDPOINT_URL=");
    let variables =
        [("AWS_ENDPOINT_URL", endpoint), ("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "0123456789abcdef")];
    gateway.variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    // A second read would have found the pipe empty by now.
    std::thread::sleep(std::time::Duration::from_secs(4));
    assert_eq!(gateway.put("/b/k", "one"), "200");
}

#[test]
#[ignore = "long tier"]
fn a_gateway_refuses_to_start_open_or_with_wrong_files() {
    let cluster = cluster_with_bucket();
    let (keys, other) = (cluster.dir().join("keys"), cluster.dir().join("other"));
    write_file(&other, b"id short\n");
    let (keys, other, local) = (text(&keys), text(&other), "--listen=127.0.0.1:0");
    for (args, code, cause) in [
        (&["/top", "--keys", keys, "--listen=0.0.0.0:0"][..], 2, "--insecure"),
        (&["/missing", "--keys", keys, local], 3, "/missing"),
        (&["/top", "--keys", other, local], 2, "line 1: a secret needs"),
        (&["/top", "--keys", keys, local, "--tls-cert", other, "--tls-key", other], 2, "no certificate"),
    ] {
        let message = run(cluster.command(["s3"]).args(args)).failed_with(code);
        assert!(message.contains(cause), "{message}");
    }
}
