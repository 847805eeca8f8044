//! `torchfs unpack`: its arguments and messages, and members that outlive their archive.

use super::{CliFixture, contents};
use serde_json::Value;
use std::fs::File;
use std::process::Command;
use torchfs_tests::{assert_same_tree, run, wait_until, write_small_files};

/// Writes the archives `0.tar` and `1.tar` with 100 members each, and extracts them to `expected` with tar(1).
fn write_shards(fixture: &CliFixture) {
    write_small_files(&fixture.path("source"), 2, 100, 5000);
    let script = "mkdir expected; for n in 0 1; do tar cf $n.tar -C source class-$n; tar xf $n.tar -C expected; done";
    let finished = run(Command::new("sh").args(["-ec", script]).current_dir(&fixture.directory));
    assert_eq!(finished.code, Some(0), "{finished:?}");
}

fn stored_bytes(fixture: &CliFixture) -> u64 {
    let status: Value = serde_json::from_slice(&fixture.run(["status", "--json"]).stdout).expect("JSON");
    status["stored_bytes"].as_u64().expect("a number")
}

#[test]
fn members_share_the_bytes_of_their_archive_and_outlive_it() {
    let fixture = CliFixture::start();
    write_shards(&fixture);
    let path = |name: &str| fixture.path(name).to_str().expect("UTF-8").to_owned();
    fixture.ok(["put", &path("0.tar"), &path("1.tar"), "/"]);
    let before = stored_bytes(&fixture);
    let first = fixture.run(["unpack", "/*.tar", "/data/train"]).stderr;
    assert!(first.starts_with("200 files, ") && first.ends_with(" to /data/train; no data written\n"), "{first}");
    assert_eq!(stored_bytes(&fixture), before);
    let second: Value = serde_json::from_str(&fixture.ok(["unpack", "--json", "/*.tar", "/data/train"])).expect("JSON");
    assert_eq!((&second["files"], &second["unchanged"]), (&0.into(), &200.into()), "{second}");

    // The space of this file is freed together with that of the archives, which would take theirs with it.
    fixture.ok(["put", &path("0.tar"), "/unshared"]);
    fixture.ok(["rm", "--now", "/0.tar", "/1.tar", "/unshared"]);
    wait_until("the space is freed", || stored_bytes(&fixture) <= before);
    assert_eq!(stored_bytes(&fixture), before);
    fixture.ok(["get", "-r", "/data/train", &path("copy")]);
    assert_same_tree(&fixture.path("expected/class-0"), &fixture.path("copy/class-0"));
    assert_eq!(contents(&fixture.path("expected")), contents(&fixture.path("copy")));
}

#[test]
#[ignore = "long tier"]
fn arguments_name_local_or_stored_archives_and_problems_are_explained() {
    let fixture = CliFixture::start();
    write_shards(&fixture);
    let absolute = fixture.path("0.tar").to_str().expect("UTF-8").to_owned();
    let unpack = |words: &[&str]| {
        let finished = run(fixture.command(["unpack"]).args(words).current_dir(&fixture.directory));
        (finished.code, finished.stderr)
    };
    let has = |(code, text): (Option<i32>, String), expected, part: &str| {
        assert!(code == Some(expected) && text.contains(part), "{code:?}: {text}");
    };
    has(unpack(&[&absolute, "1.tar", "/local"]), 0, "200 files");
    fixture.ok(["mkdir", "-p", fixture.directory.path().to_str().expect("UTF-8")]);
    fixture.ok(["put", &absolute, &absolute]);
    has(unpack(&[&absolute, "/both"]), 2, "exists in TorchFS and on this machine");
    has(unpack(&[&format!("/{absolute}"), "/stored"]), 0, "no data written");
    has(unpack(&["--local", &absolute, "/forced"]), 0, "KiB written");
    has(unpack(&["*.tar", "/none"]), 3, "*.tar: no such file on this machine");
    has(unpack(&["/*.tar", "/none"]), 3, "no file matches");
    has(unpack(&["source/class-0/00001.bin", "/none"]), 2, "source/class-0/00001.bin: is not a zip archive");
    fixture.fails(3, ["stat", "/none"]);

    let script = "tar cf other.tar -C source --transform=s/class-1/class-0/ class-1";
    assert_eq!(run(Command::new("sh").args(["-c", script]).current_dir(&fixture.directory)).code, Some(0));
    has(unpack(&["--quiet", "0.tar", "other.tar", "/same"]), 4, "is in 0.tar and in other.tar");
    let mut command = fixture.command(["unpack", "--dry-run", "--exclude", "0000[0-8].bin", "-", "/stdin"]);
    let listed = command.stdin(File::open(&absolute).expect("opens")).output().expect("runs");
    assert_eq!(String::from_utf8_lossy(&listed.stdout).lines().count(), 91, "{listed:?}");
    fixture.fails(3, ["stat", "/stdin"]);
}
