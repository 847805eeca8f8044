//! `torchfs cp`, and `torchfs sync` between two directories of the cluster.

use super::CliFixture;
use serde_json::{Value, json};
use std::fs;
use torchfs_tests::{Cluster, Mount, assert_same_tree, exit, run, run_with_input};
use torchfs_tests::{small_mounted_or_skip, wait_until, write_file, write_small_files};

fn write(fixture: &CliFixture, path: &str, content: &str) {
    assert_eq!(run_with_input(&mut fixture.command(["put", "-", path]), content.as_bytes()).code, Some(0), "{path}");
}

fn json_of(fixture: &CliFixture, words: &[&str]) -> Value {
    serde_json::from_slice(&fixture.run(words).stdout).expect("JSON")
}

fn stored_bytes(fixture: &CliFixture) -> u64 {
    json_of(fixture, &["status", "--json"])["stored_bytes"].as_u64().expect("a number")
}

/// Stores 60 files in three classes and a link as /images.
fn put_images(fixture: &CliFixture) {
    let source = fixture.path("images");
    write_small_files(&source, 3, 20, 5000);
    std::os::unix::fs::symlink("class-0", source.join("link")).expect("links");
    fixture.ok(["put", "-rp", source.to_str().expect("UTF-8"), "/images"]);
}

fn assert_has_images(fixture: &CliFixture, path: &str) {
    let back = fixture.path(&format!("back{}", path.replace('/', "-")));
    fixture.ok(["get", "-rp", path, back.to_str().expect("UTF-8")]);
    assert_same_tree(&fixture.path("images"), &back);
}

#[test]
fn copies_take_no_space_and_outlive_their_source() {
    let fixture = CliFixture::start();
    put_images(&fixture);
    let stored = stored_bytes(&fixture);
    let summary = fixture.run(["cp", "-rp", "/images", "torchfs:///copy"]).stderr;
    assert!(summary.starts_with("60 files, ") && summary.ends_with(" s to /copy\n"), "{summary}");
    let sync = ["sync", "-p", "--json", "//images", "torchfs:///backup/images"];
    assert_eq!(json_of(&fixture, &sync)["copied_files"], 60);
    assert_eq!(json_of(&fixture, &sync)["unchanged"], 61);
    assert_eq!(stored_bytes(&fixture), stored);
    fixture.run(["rm", "-r", "--now", "/images"]).ok();
    assert_has_images(&fixture, "/copy");
    assert_has_images(&fixture, "/backup/images");
}

#[test]
#[ignore = "long tier"]
fn shared_stripes_are_freed_with_their_last_file() {
    let fixture = CliFixture::start();
    put_images(&fixture);
    let stored = stored_bytes(&fixture);
    fixture.ok(["cp", "-rp", "/images", "/copy"]);
    write(&fixture, "/later", "shows when the source is collected");
    fixture.run(["rm", "-r", "--now", "/images"]).ok();
    fixture.run(["rm", "--now", "/later"]).ok();
    wait_until("only the stripes of the copy are left", || stored_bytes(&fixture) == stored);
    assert_has_images(&fixture, "/copy");
    fixture.run(["rm", "-r", "--now", "/copy"]).ok();
    wait_until("no stripe is left", || stored_bytes(&fixture) == 0);
}

#[test]
#[ignore = "long tier"]
fn targets_are_those_of_cp() {
    let fixture = CliFixture::start();
    fixture.ok(["mkdir", "-p", "/d/below", "/into", "/merged"]);
    for (path, content) in [("/d/1.txt", "old"), ("/d/1.txt", "one"), ("/d/2.txt", "two"), ("/into/2.txt", "other")] {
        write(&fixture, path, content);
    }
    fixture.ok(["ln", "-s", "d/1.txt", "/link"]);
    let counts = json_of(&fixture, &["cp", "--json", "/d/*.txt", "/link", "/into"]);
    let expected =
        json!({"copied_files": 3, "copied_directories": 0, "copied_others": 0, "copied_bytes": 9, "failed": 0});
    assert_eq!(counts, expected);
    assert_eq!(fixture.ok(["cat", "/into/*"]), "onetwoone");
    fixture.ok(["cp", "-r", "/d", "/d/.", "/link", "/merged"]);
    assert_eq!(fixture.ok(["ls", "/merged"]), "1.txt\n2.txt\nbelow\nd\nlink\n");
    assert!(fixture.ok(["ls", "-l", "/merged"]).contains("link -> d/1.txt"));
    let versions = fixture.ok(["versions", "/d/1.txt"]);
    let earlier = versions.split_whitespace().find(|word| word.contains("1.txt@")).expect("a version");
    fixture.ok(["cp", earlier, "/earlier"]);
    assert_eq!(fixture.ok(["cat", "/earlier"]), "old");
}

#[test]
#[ignore = "long tier"]
fn refusals_name_their_cause() {
    let fixture = CliFixture::start();
    fixture.ok(["mkdir", "-p", "/d/below", "/into"]);
    write(&fixture, "/f", "content");
    write(&fixture, "/d/f", "other");
    let lines: [(i32, &[&str], &str); 11] = [
        (exit::WRONG_KIND, &["cp", "/d", "/new"], "cp /d: is a directory\n  hint: add -r"),
        (exit::USAGE, &["cp", "/f", "/"], "the same file"),
        (exit::USAGE, &["cp", "-r", "/d", "/d/below"], "cp /d to /d/below/d: cannot copy a directory into itself"),
        (exit::USAGE, &["cp", "/f", "/d/f", "/into"], "several sources have the name 'f'"),
        (exit::USAGE, &["cp", "s3://bucket/f", "/into"], "`torchfs put URL PATH`"),
        (exit::NOT_FOUND, &["cp", "/none", "/new"], "cp /none: "),
        (exit::NOT_FOUND, &["cp", "/f", "/none/f"], "mkdir -p /none"),
        (exit::WRONG_KIND, &["cp", "/f", "/d", "/d/f"], "/d/f is not a directory"),
        (exit::WRONG_KIND, &["cp", "-r", "/d", "/f"], "not a directory"),
        (exit::USAGE, &["sync", "--delete", "//d/below", "//d"], "one contains the other"),
        (exit::USAGE, &["sync", "/d", "/into"], "`torchfs sync torchfs:///d torchfs:///into` inside it"),
    ];
    for (code, words, cause) in lines {
        let error = fixture.fails(code, words);
        assert!(error.contains(cause), "{words:?}: {error}");
    }
    assert_eq!(fixture.ok(["ls", "/"]), "d\nf\ninto\n");
    fixture.fails(exit::NOT_FOUND, ["cp", "/none", "/f", "/into"]);
    assert_eq!(fixture.ok(["cat", "/into/f"]), "content", "the other source is copied");
}

#[test]
#[ignore = "long tier"]
fn paths_in_mounts_must_be_in_one_cluster() {
    let Some((cluster, mount)) = small_mounted_or_skip() else { return };
    fs::create_dir(mount.join("a")).expect("mkdir");
    fs::write(mount.join("a/f"), "content").expect("writes");
    for words in [&["cp", "-r", "a", "b"][..], &["sync", "b", "c"], &["cp", "-r", "c/.", "."]] {
        run(cluster.command(words).current_dir(mount.path())).ok();
    }
    assert_eq!(cluster.torchfs(["cat", "/b/f", "/c/f", "/f"]).ok(), "content".repeat(3));

    let other = Cluster::start_small();
    let other_mount = Mount::start(&other, "mnt");
    for words in [&["cp", "-r"][..], &["sync"]] {
        for source in [mount.join("a"), "//a".into()] {
            let mut command = cluster.command(words);
            let error = run(command.arg(source).arg(other_mount.join("a"))).failed_with(exit::USAGE);
            assert!(error.contains("is in the cluster of"), "{error}");
        }
    }
    assert_eq!(other.torchfs(["ls", "/"]).ok(), "");
    other_mount.unmount();
}

#[test]
fn a_stop_at_a_quota_has_true_counts_and_a_wrong_side_gets_the_right_command() {
    let fixture = CliFixture::start();
    let torchfs = |line: &str| run(fixture.command(line.split(' ')).current_dir(fixture.directory.path()));
    (0..50).for_each(|number| write_file(&fixture.path(&format!("data/{number}")), b"content"));
    torchfs("mkdir /data /team").ok();
    torchfs("put -r data/. /data").ok();
    wait_until("quotas are possible", || torchfs("quota set /team --files 20").code == Some(0));
    for command in ["cp -r /data /team/a", "put -r data /team/a", "sync data /team/a", "sync //data //team/a"] {
        let stopped = torchfs(command).failed_with(exit::NO_SPACE);
        assert!(stopped.contains("quota exceeded") && stopped.contains("19 files, 133 B in "), "{command}: {stopped}");
        torchfs("rm -r /team/a").ok();
    }
    let counts: Value = serde_json::from_slice(&torchfs("cp -r --json /data /team/a").stdout).expect("JSON");
    assert!(counts["copied_files"] == 19 && counts["copied_directories"] == 1 && counts["failed"] == 1, "{counts}");

    for (command, hint) in [
        ("cp -r data /team/", " put -r data /team/`"),
        ("cp torchfs:///data/1 .", " get torchfs:///data/1 .`"),
        ("cp team/1 /data", "write /team/1"),
        ("snapshot diff /data v1", " snapshot diff /data@v1`"),
        ("snapshot diff /data@v1 v2", " snapshot diff /data@v1 /data@v2`"),
    ] {
        let refused = torchfs(command).failed_with(exit::USAGE);
        assert!(refused.contains(hint), "{refused}");
    }
}
