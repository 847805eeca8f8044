//! Orders announced with shell commands through `.torchfs/schedule`.

use serde_json::{Value, json};
use std::fs::{self, File};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use torchfs_tests::{Cluster, Mount, Noise, run, small_mounted_or_skip, wait_until, write_file};

const FILES: usize = 200;
const FILE_BYTES: usize = 16 * 1024;

fn name(number: usize) -> String {
    format!("class{}/{number:04}.bin", number % 4)
}

/// Returns the files below /data by their paths.
fn make(cluster: &Cluster) -> Vec<Vec<u8>> {
    let (source, mut noise) = (cluster.dir().join("source"), Noise::new(3));
    let contents: Vec<Vec<u8>> = (0..FILES).map(|_| noise.bytes(FILE_BYTES)).collect();
    contents.iter().enumerate().for_each(|(number, content)| write_file(&source.join(name(number)), content));
    cluster.torchfs(["put", "-r", source.to_str().expect("UTF-8"), "/data"]).ok();
    contents
}

fn schedule(mount: &Mount) -> PathBuf {
    mount.join(".torchfs/schedule")
}

fn shown(mount: &Mount) -> Value {
    serde_json::from_str(&fs::read_to_string(schedule(mount)).expect("reads")).expect("JSON")
}

fn epoch_stats(mount: &Mount, epoch: u64) -> Option<Value> {
    let stats = fs::read_to_string(mount.join(".torchfs/stats")).expect("reads");
    let stats: Value = serde_json::from_str(&stats).expect("JSON");
    stats["epochs"].as_array().expect("a list").iter().find(|of| of["epoch"] == epoch).cloned()
}

#[test]
fn an_order_from_the_shell_is_fetched_before_it_is_opened() {
    let Some((cluster, mount)) = small_mounted_or_skip() else { return };
    let contents = make(&cluster);
    let script = "cd \"$1\" && find data -type f | sort -R --random-source=/bin/sh > .torchfs/schedule";
    run(Command::new("sh").args(["-ec", script, "sh", mount.path().to_str().expect("UTF-8")])).ok();
    let text = shown(&mount);
    assert_eq!((&text["epochs"][0]["epoch"], &text["epochs"][0]["entries"]), (&0.into(), &FILES.into()), "{text}");
    assert_eq!((&text["epochs"][0]["unknown"], &text["error"]), (&0.into(), &Value::Null), "{text}");

    // The same order again as numbers, for the next epoch. By then all its files are in the cache.
    let mut order: Vec<usize> = (0..FILES).collect();
    order.reverse();
    let lines: String = order.iter().map(|number| format!("{number}\n")).collect();
    fs::write(schedule(&mount), format!("{{\"epoch\": 1, \"folder\": \"data\"}}\n{lines}")).expect("announced");
    assert_eq!(shown(&mount)["epochs"].as_array().expect("a list").len(), 2, "both are announced");
    wait_until("everything has arrived", || mount.stats()["cache"]["storage_bytes"] == FILES * FILE_BYTES);
    let is_cached = || run(cluster.command(["warm", "--check"]).arg(mount.join("data"))).code == Some(0);
    wait_until("everything is in the cache", is_cached);
    for (number, content) in contents.iter().enumerate() {
        assert!(&fs::read(mount.join("data").join(name(number))).expect("reads") == content, "{}", name(number));
    }
    let stats = epoch_stats(&mount, 0).expect("the epoch is counted");
    assert_eq!((&stats["opens"], &stats["misses"]), (&FILES.into(), &0.into()), "{stats}");
    assert_eq!(stats["storage_bytes"], FILES * FILE_BYTES, "each once: {stats}");
    assert_eq!(stats["hits"], FILES, "{stats}");
    let point = mount.path().to_str().expect("UTF-8");
    let table = cluster.torchfs(["stats", point, "--epochs"]).ok();
    assert!(table.contains("from storage") && table.lines().next().is_some_and(|it| it.contains("epoch 0")), "{table}");
    let json: Value =
        serde_json::from_str(&cluster.torchfs(["stats", point, "--epochs", "--json"]).ok()).expect("JSON");
    assert_eq!(json[0]["opens"], FILES, "{json}");
}

#[test]
#[ignore = "long tier"]
fn what_is_wrong_with_a_text_is_the_result_of_its_close_and_can_be_read() {
    let Some((cluster, mount)) = small_mounted_or_skip() else { return };
    make(&cluster);
    let announce = |text: &str| {
        let mut file = File::create(schedule(&mount)).expect("opens");
        file.write_all(text.as_bytes()).expect("writes");
        file.sync_all()
    };
    announce("data/class0/0000.bin\nnothing/here\ndata/class1/0001.bin\ndata\ndata/class0/0000.bin\n").expect("taken");
    let before = shown(&mount);
    let of = |field: &str| before["epochs"][0][field].clone();
    assert_eq!((of("entries"), of("unknown"), of("repeated")), (3.into(), 2.into(), 1.into()), "{before}");
    assert_eq!((of("unknown_first"), of("repeated_first")), ("/nothing/here".into(), "/data/class0/0000.bin".into()));

    for (text, what) in [
        ("{\"epok\": 1}\ndata\n", "line 1 "),
        ("{\"folder\": \"data\"}\n1\nx\n", "line 3 "),
        ("no/such/file\n", "none of its 1 entries"),
        ("{\"epoch\": 1, \"folder\": \"none\"}\n0\n", "none"),
    ] {
        let error = announce(text).expect_err(text);
        assert_eq!(error.kind(), ErrorKind::InvalidInput, "{text}: {error}");
        let now = shown(&mount);
        assert!(now["error"].as_str().is_some_and(|error| error.contains(what)), "{now}");
        assert_eq!(now["epochs"], before["epochs"], "what was announced before stays");
    }
    // All files stay readable, and a valid order clears the error.
    fs::read(mount.join("data").join(name(7))).expect("reads");
    announce("{\"epoch\": 9}\ndata/class3/0007.bin\n").expect("taken");
    assert_eq!(shown(&mount)["error"], Value::Null);
    // Append several orders, as `>>` does. The offset that the kernel appends at is the end of the previous text.
    for number in 10..13 {
        let mut file = File::options().append(true).open(schedule(&mount)).expect("opens");
        write!(file, "{{\"epoch\": {number}}}\ndata/class3/0007.bin\n").expect("is a text of its own");
        file.sync_all().expect("taken");
    }
    assert_eq!(shown(&mount)["epochs"].as_array().map(Vec::len), Some(5));
    // A refused order withdraws nothing.
    let file = File::create(schedule(&mount)).expect("opens");
    file.write_at(b"data/class3/0007.bin\ndata/cl", 0).expect("writes");
    file.write_at(b"ass3/0011.bin\n", 70).expect_err("not where it ends");
    file.sync_all().expect_err("a part is missing");
    drop(file);
    let now = shown(&mount);
    assert!(now["error"].as_str().is_some_and(|error| error.contains("in order, without gaps")), "{now}");
    assert_eq!(now["epochs"].as_array().map(Vec::len), Some(5));
    announce("\n").expect("taken");
    assert_eq!(shown(&mount)["epochs"], Value::Array(Vec::new()), "a text of one newline forgets all, by its close");
    announce("data/class3/0007.bin\n").expect("taken");
    File::create(schedule(&mount)).expect("opens and closes");
    wait_until("a text of no bytes forgets all", || shown(&mount)["epochs"] == Value::Array(Vec::new()));
    let remove = fs::remove_file(schedule(&mount)).expect_err("it is the mount's own");
    assert_eq!(remove.kind(), ErrorKind::PermissionDenied);
}

/// Reads a file and drops its pages, as if the dataset did not fit in memory.
fn read_and_drop(path: &Path) -> Vec<u8> {
    let mut file = File::open(path).expect("opens");
    let mut content = Vec::new();
    file.read_to_end(&mut content).expect("reads");
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).expect("advises");
    content
}

#[test]
#[ignore = "long tier"]
fn what_the_kernel_is_given_of_the_next_file_is_the_version_that_an_open_finds() {
    let Some((cluster, mount)) = small_mounted_or_skip() else { return };
    let two = Mount::start(&cluster, "two");
    let contents = make(&cluster);
    let lines: String = (0..FILES).map(|number| format!("data/{}\n", name(number))).collect();
    let path = |number: usize| mount.join("data").join(name(number));
    let read = |number: usize| assert!(read_and_drop(&path(number)) == contents[number], "{}", name(number));
    // The first pass fills the cache and tells the kernel of the files. The reads after it let the mount notice that
    // pages do not stay in memory. The first pass is not announced: a busy mount would prepare some files after their
    // reads, and then not again.
    (0..FILES).for_each(read);
    fs::write(schedule(&mount), format!("{{\"epoch\": 1}}\n{lines}")).expect("announced");
    (0..40).for_each(read);

    // A file out of order is opened. It is read from the cache, and so is the one after it.
    let hits = || mount.stats()["cache"]["hits"].as_u64().expect("a number");
    let mut starts = (50..FILES - 1).step_by(10);
    let mut give_next = || {
        let given = starts.find(|&start| {
            // The kernel gets pages only if it has the attributes, which it may have dropped since the first pass.
            fs::metadata(path(start + 1)).expect("is there");
            let before = hits();
            read(start);
            (0..200).any(|_| hits() == before + 2)
        });
        given.expect("one of them is given the next") + 1
    };
    let next = give_next();
    read(next);
    // The file is changed by another client, then by this one.
    let (next, other) = (give_next(), Noise::new(9).bytes(FILE_BYTES + 5000));
    fs::write(two.join("data").join(name(next)), &other).expect("writes");
    assert!(fs::read(path(next)).expect("reads") == other, "what another wrote");
    let (next, other) = (give_next(), Noise::new(10).bytes(100));
    fs::write(path(next), &other).expect("writes");
    assert!(fs::read(path(next)).expect("reads") == other, "what this one wrote");
    let next = give_next();
    let appending = fs::OpenOptions::new().append(true).open(path(next)).expect("opens");
    (&appending).write_all(b"more").expect("writes");
    let all = [&contents[next][..], b"more"].concat();
    assert!(fs::read(path(next)).expect("reads") == all, "what is not stored yet");
    drop(appending);
    assert!(fs::read(two.join("data").join(name(next))).expect("reads") == all);
    let next = give_next();
    fs::rename(path(next - 3), path(next)).expect("renames");
    assert!(fs::read(path(next)).expect("reads") == contents[next - 3], "what was renamed");
    two.unmount();
    mount.unmount();
}

/// The text of an order of these files of /data.
fn order_text(header: &str, files: impl IntoIterator<Item = usize>) -> String {
    files.into_iter().fold(format!("{header}\n"), |text, number| format!("{text}data/{}\n", name(number)))
}

/// The name, number and read entries of each announced epoch.
fn progress(mount: &Mount) -> Value {
    let text = shown(mount);
    let of = |epoch: &Value| json!([epoch["name"], epoch["epoch"], epoch["read"]]);
    text["epochs"].as_array().expect("a list").iter().map(of).collect()
}

#[test]
#[ignore = "long tier"]
fn named_orders_advance_independently_and_have_their_own_statistics() {
    let Some((cluster, mount)) = small_mounted_or_skip() else { return };
    make(&cluster);
    let announce = |header: &str, files: Vec<usize>| {
        let mut file = File::options().write(true).open(schedule(&mount)).expect("opens");
        file.write_all(order_text(header, files).as_bytes()).and_then(|()| file.sync_all())
    };
    let read = |number| drop(fs::read(mount.join("data").join(name(number))).expect("reads"));
    announce(r#"{"name": "train", "epoch": 5}"#, (0..150).collect()).expect("announced");
    announce(r#"{"name": "train"}"#, (0..150).rev().collect()).expect("announced");
    announce(r#"{"name": "valid"}"#, (150..200).collect()).expect("announced");
    (0..40).chain(150..200).chain(40..70).for_each(read);
    assert_eq!(progress(&mount), json!([["train", 5, 70], ["train", 6, 0], ["valid", 0, 50]]));

    announce(r#"{"name": "train", "epoch": 6, "begins": true}"#, Vec::new()).expect("begins");
    (140..150).rev().for_each(read);
    announce(r#"{"name": "valid"}"#, Vec::new()).expect("withdrawn");
    assert_eq!((progress(&mount), &shown(&mount)["names"]), (json!([["train", 6, 10]]), &1.into()));
    let error = announce(r#"{"name": "train", "epoch": 9, "begins": true}"#, Vec::new()).expect_err("not announced");
    assert_eq!(error.kind(), ErrorKind::InvalidInput);

    let point = mount.path().to_str().expect("UTF-8");
    let rows: Value =
        serde_json::from_str(&cluster.torchfs(["stats", point, "--epochs", "--json"]).ok()).expect("JSON");
    let of = |row: &Value| json!([row["name"], row["epoch"], row["opens"]]);
    let rows: Value = rows.as_array().expect("a list").iter().map(of).collect();
    assert_eq!(rows, json!([["train", 5, 70], ["valid", 0, 50], ["train", 6, 10]]));
    assert!(cluster.torchfs(["stats", point, "--epochs"]).ok().lines().any(|line| line.starts_with("valid: ")));
    fs::write(schedule(&mount), "\n").expect("withdrawn");
    assert_eq!(progress(&mount), json!([]));
}

#[test]
#[ignore = "long tier"]
fn a_named_order_ends_with_its_killed_process_or_its_descriptor() {
    let Some((cluster, mount)) = small_mounted_or_skip() else { return };
    make(&cluster);
    let text = order_text(r#"{"name": "job", "until": "exit"}"#, 0..FILES);
    let mut job = Command::new("sh");
    job.args(["-ec", r#"printf %s "$1" > "$2"; exec sleep 600"#, "sh", &text]).arg(schedule(&mount));
    let mut job = job.spawn().expect("starts");
    wait_until("the job has announced", || progress(&mount) == json!([["job", 0, 0]]));
    let mut held = File::options().write(true).open(schedule(&mount)).expect("opens");
    held.write_all(order_text(r#"{"name": "held", "until": "close"}"#, 0..FILES).as_bytes()).expect("written");
    held.sync_all().expect("announced");
    fs::write(schedule(&mount), order_text(r#"{"name": "stays"}"#, 0..FILES)).expect("announced");
    drop(held.try_clone().expect("a second descriptor"));

    job.kill().expect("killed");
    wait_until("its order is gone", || progress(&mount) == json!([["held", 0, 0], ["stays", 0, 0]]));
    job.wait().expect("has ended");
    drop(held);
    wait_until("the held order is gone", || progress(&mount) == json!([["stays", 0, 0]]));
}

#[test]
#[ignore = "long tier"]
fn files_that_were_read_leave_the_small_cache_of_a_read_only_mount() {
    const CACHED_FILES: usize = 64;
    let Some((cluster, _writable)) = small_mounted_or_skip() else { return };
    let contents = make(&cluster);
    let mount = Mount::start_with(&cluster, "small", &["-o", "ro", "--cache-size", "1MiB", "--prefetch", "schedule"]);
    let path = |number| mount.join("data").join(name(number));
    let read = |number: usize| assert!(fs::read(path(number)).expect("reads") == contents[number], "{}", name(number));
    let cache = |field: &str| mount.stats()["cache"][field].as_u64().expect("a number");
    // The mount closes idle files after some seconds, which frees their room too. Reads of their ends keep them open.
    let read_ends = || {
        for number in 0..CACHED_FILES {
            let file = File::open(path(number)).expect("opens");
            rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).expect("advises");
            rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::Random).expect("advises");
            file.read_exact_at(&mut [0], FILE_BYTES as u64 - 1).expect("reads");
        }
    };
    (0..CACHED_FILES).for_each(read);
    wait_until("the cache is full", || cache("used_bytes") == cache("limit_bytes"));
    read_ends();
    fs::write(schedule(&mount), order_text(r#"{"name": "train"}"#, CACHED_FILES..FILES)).expect("announced");
    wait_until("announced files replace those that were read", || {
        read_ends();
        cache("ahead_files") > 0
    });
    (CACHED_FILES..FILES).for_each(read);
}
