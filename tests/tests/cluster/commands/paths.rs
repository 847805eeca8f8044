//! Which file a path on the command line means: paths in TorchFS and in mounts, patterns, and missing directories.

use super::CliFixture;
use std::fs;
use std::path::Path;
use torchfs_tests::{Cluster, Mount, exit, run, run_with_input, small_mounted_or_skip, wait_until};

/// Creates a file with the size of its content.
fn write(fixture: &CliFixture, path: &str, content: &[u8]) {
    assert_eq!(run_with_input(&mut fixture.command(["put", "-", path]), content).code, Some(0), "{path}");
}

#[test]
#[ignore = "long tier"]
fn patterns_match_existing_paths() {
    let fixture = CliFixture::start();
    fixture.ok(["mkdir", "-p", "/runs/a", "/runs/b", "/runs/.hidden"]);
    for name in ["a/1.ckpt", "a/2.ckpt", "a/log", "b/1.ckpt", ".hidden/1.ckpt", "*.txt", "x.txt"] {
        write(&fixture, &format!("/runs/{name}"), name.as_bytes());
    }
    assert_eq!(fixture.ok(["ls", "/runs/*/*.ckpt"]), "/runs/a/1.ckpt\n/runs/a/2.ckpt\n/runs/b/1.ckpt\n");
    assert_eq!(fixture.ok(["ls", "-d", "/runs/[!b]*"]), "/runs/*.txt\n/runs/a\n/runs/x.txt\n");
    assert_eq!(fixture.ok(["cat", "/runs/?/1.ckpt"]), "a/1.ckptb/1.ckpt");
    assert_eq!(fixture.ok(["ls", "/runs/*/log"]), "/runs/a/log\n");
    assert_eq!(fixture.ok(["stat", "/runs/a/*.ckpt"]).matches("  type      file\n").count(), 2);
    let copies = fixture.path("copies");
    fs::create_dir(&copies).expect("mkdir");
    fixture.ok(["get", "/runs/a/*", copies.to_str().expect("UTF-8")]);
    assert_eq!(fs::read_to_string(copies.join("2.ckpt")).expect("copied"), "a/2.ckpt");

    // A name with a star is not a pattern.
    fixture.ok(["rm", "/runs/*.txt"]);
    assert_eq!(fixture.ok(["ls", "/runs"]), ".hidden\na\nb\nx.txt\n");
    write(&fixture, "/runs/a*", b"");
    write(&fixture, "/runs/ab", b"");
    fixture.ok(["rm", r"/runs/a\*"]);
    assert_eq!(fixture.ok(["ls", "/runs"]), ".hidden\na\nab\nb\nx.txt\n");

    let none = fixture.fails(exit::NOT_FOUND, ["rm", "/runs/*.none", "/runs/ab"]);
    assert!(none.starts_with("torchfs: rm /runs/*.none: no file matches this pattern\n"), "{none}");
    assert_eq!(fixture.ok(["ls", "-d", "/runs/a*"]), "/runs/a\n", "the other path was removed");
    fixture.fails(exit::NOT_FOUND, ["ls", "/none/*"]);
    fixture.ok(["rm", "-f", "/runs/*.none", "/runs/none"]);
    fixture.ok(["rm", "-rf", "/runs/*"]);
    assert_eq!(fixture.ok(["ls", "/runs"]), ".hidden\n");
}

/// Regression: `rm` in a current directory `run[1]` removed the files of `run1`.
#[test]
fn an_existing_directory_is_no_pattern() {
    let fixture = CliFixture::start();
    fixture.ok(["mkdir", "-p", "/run[1]", "/run1/ckpt"]);
    write(&fixture, "/run[1]/own.tmp", b"");
    write(&fixture, "/run1/other.tmp", b"");
    fixture.ok(["rm", "-rf", "/run[1]/ckpt", "/run[1]/*.tmp"]);
    assert_eq!(fixture.ok(["ls", "/run[1]"]), "");
    assert_eq!(fixture.ok(["ls", "/run1"]), "ckpt\nother.tmp\n");
}

/// The entries of a directory arrive in pages of 4,096.
#[test]
#[ignore = "long tier"]
fn a_pattern_finds_all_matches_in_a_large_directory() {
    let fixture = CliFixture::start();
    let source = fixture.path("source");
    fs::create_dir(&source).expect("mkdir");
    for number in 0..9000 {
        fs::write(source.join(format!("f{number:04}")), "").expect("writes");
    }
    fixture.ok(["put", "-r", source.to_str().expect("UTF-8"), "/d"]);
    assert_eq!(fixture.ok(["ls", "/d/f*"]).lines().count(), 9000);
    assert_eq!(fixture.ok(["ls", "/d/f8*"]).lines().count(), 1000);
    assert_eq!(fixture.ok(["ls", "/d/*9"]).lines().count(), 900);
    fixture.ok(["rm", "/d/f[0-7]*"]);
    assert_eq!(fixture.ok(["ls", "/d"]).lines().count(), 1000);
}

#[test]
fn a_missing_directory_is_created_with_the_command_in_the_error() {
    let fixture = CliFixture::start();
    write(&fixture, "/f", b"x");
    let lines: [&[&str]; 5] = [
        &["put", "/etc/hostname", "/a b/c/f"],
        &["put", "-r", "/etc/hostname", "/a b/c/f"],
        &["mkdir", "/a b/c/d"],
        &["mv", "/f", "/a b/c/f"],
        &["ln", "/f", "/a b/c/f"],
    ];
    for words in lines {
        let error = fixture.fails(exit::NOT_FOUND, words);
        assert!(error.contains("no directory /a b/c\n  hint: create it first: torchfs mkdir -p '/a b/c'\n"), "{error}");
    }
}

#[test]
fn a_hint_names_a_cluster_that_is_not_the_default() {
    let fixture = CliFixture::start();
    let metas = fixture.cluster.meta_addrs().join(",");
    let mut mkdir = fixture.command(["mkdir", "--meta", &metas, "/a/b"]);
    let error = run(mkdir.env("TORCHFS_META", "127.0.0.1:1")).failed_with(exit::NOT_FOUND);
    let words: Vec<&str> = error.split("first: torchfs ").nth(1).expect("a hint").split_whitespace().collect();
    run(fixture.command(words).env("TORCHFS_META", "127.0.0.1:1")).ok();
    fixture.ok(["mkdir", "/a/b"]);
}

#[test]
#[ignore = "long tier"]
fn sizes_are_printed_as_by_coreutils() {
    let fixture = CliFixture::start();
    fixture.ok(["mkdir", "-p", "/d/a/b", "/d/c"]);
    for (path, kib) in [("/d/a/b/f", 3000), ("/d/a/f", 10), ("/d/c/f", 1), ("/d/f", 1)] {
        write(&fixture, path, &vec![1; kib * 1024]);
    }
    fixture.ok(["ln", "/d/f", "/d/c/second"]);
    assert_eq!(fixture.ok(["du", "/d"]), "3000\t/d/a/b\n3010\t/d/a\n1\t/d/c\n3012\t/d\n");
    assert_eq!(fixture.ok(["du", "-h", "--max-depth=1", "/d"]), "3.0M\t/d/a\n1.0K\t/d/c\n3.0M\t/d\n");
    assert_eq!(fixture.ok(["du", "-shc", "/d/*"]), "3.0M\t/d/a\n2.0K\t/d/c\n0\t/d/f\n3.0M\ttotal\n");
    assert_eq!(fixture.ok(["du", "-a", "-d1", "/d"]), "3010\t/d/a\n1\t/d/c\n1\t/d/f\n3012\t/d\n");
    assert_eq!(fixture.ok(["du", "-sb", "/d/c"]), "2048\t/d/c\n");
    assert_eq!(fixture.ok(["du", "--inodes", "-d0", "/d"]), "8\t/d\n");
    let long = fixture.ok(["ls", "-lhS", "/d/a"]);
    assert!(long.contains("  10K ") || long.contains(" 10K "), "{long}");
    assert_eq!(fixture.ok(["ls", "-r", "/d"]), "f\nc\na\n");
    assert_eq!(fixture.ok(["ls", "-tr", "/d/a/b/f", "/d/a/f"]), "/d/a/b/f\n/d/a/f\n");
    assert_eq!(fixture.ok(["ls", "-S", "/d/a/f", "/d/a/b/f"]), "/d/a/b/f\n/d/a/f\n");
}

/// Runs a command in a directory, and returns its output.
fn run_in(cluster: &Cluster, directory: &Path, words: &[&str]) -> String {
    run(cluster.command(words.iter().copied()).current_dir(directory)).ok()
}

#[test]
#[ignore = "long tier"]
fn paths_in_a_mount_mean_the_files_that_programs_find_there() {
    let Some((cluster, mount)) = small_mounted_or_skip() else { return };
    let point = mount.path().to_str().expect("UTF-8");
    fs::create_dir_all(mount.join("runs/a")).expect("mkdir");
    fs::write(mount.join("runs/a/f"), "content").expect("writes");
    let at = |path: &str| format!("{point}/{path}");
    assert_eq!(cluster.torchfs(["ls", &at("runs")]).ok(), "a\n");
    assert_eq!(cluster.torchfs(["cat", &at("runs/*/f")]).ok(), "content");
    assert_eq!(cluster.torchfs(["ls", point]).ok(), "runs\n");
    assert_eq!(run_in(&cluster, &mount.join("runs"), &["ls"]), "a\n");
    assert_eq!(run_in(&cluster, cluster.dir(), &["ls"]), "runs\n", "outside of mounts");
    assert_eq!(run_in(&cluster, &mount.join("runs"), &["ls", "."]), "a\n");
    assert_eq!(run_in(&cluster, &mount.join("runs"), &["cat", "a/f", "../runs/a/f"]), "contentcontent");
    assert_eq!(run_in(&cluster, cluster.dir(), &["cat", "mnt/runs/a/f"]), "content");
    std::os::unix::fs::symlink("mnt/runs", cluster.dir().join("link")).expect("link");
    assert_eq!(run_in(&cluster, cluster.dir(), &["cat", "link/a/f"]), "content");

    run_in(&cluster, cluster.dir(), &["sync", "link", "copy"]);
    assert!(cluster.dir().join("copy/a/f").exists());

    run_in(&cluster, &mount.join("runs"), &["mkdir", "b"]);
    run_in(&cluster, &mount.join("runs"), &["put", "/etc/hostname", "b"]);
    run_in(&cluster, &mount.join("runs"), &["mv", "a/f", "/runs/b/g"]);
    assert_eq!(cluster.torchfs(["ls", "/runs/b"]).ok(), "g\nhostname\n");
    run_in(&cluster, &mount.join("runs"), &["rm", "b/g"]);

    let outside = run(cluster.command(["ls", "runs"]).current_dir(cluster.dir())).failed_with(exit::USAGE);
    assert!(outside.contains("hint: a path in TorchFS begins with '/': write /runs"), "{outside}");
    // A path in TorchFS that equals the mountpoint.
    cluster.torchfs(["mkdir", "-p", &format!("/{}", at("x"))]).ok();
    let unclear = cluster.torchfs(["ls", &at("runs")]).failed_with(exit::USAGE);
    assert!(unclear.contains("may mean two files") && unclear.contains("write torchfs:///runs for"), "{unclear}");
    for marked in ["//runs", "torchfs:///runs"] {
        assert_eq!(cluster.torchfs(["ls", marked]).ok(), "a\nb\n");
    }
    assert_eq!(cluster.torchfs(["ls", &format!("/{point}")]).ok(), "x\n");
    assert_eq!(run_in(&cluster, &mount.join("runs"), &["ls", "b"]), "hostname\n", "this is clear");
}

#[test]
#[ignore = "long tier"]
fn a_mount_of_a_directory_shows_its_files() {
    let Some((cluster, _mount)) = small_mounted_or_skip() else { return };
    cluster.torchfs(["mkdir", "-p", "/team/runs/a"]).ok();
    let mount = Mount::start_with(&cluster, "team mount", &["--subdir", "/team"]);
    assert_eq!(run_in(&cluster, mount.path(), &["ls", "runs"]), "a\n");
    // The mount finds its cluster without --meta.
    let mut command = cluster.command(["ls"]);
    command.arg(mount.join("runs")).env_remove("TORCHFS_META");
    assert_eq!(run(&mut command).ok(), "a\n");
    let other = run(cluster.command(["ls", "--meta", "127.0.0.1:1"]).arg(mount.join("runs"))).failed_with(exit::USAGE);
    assert!(other.contains("but the command uses that of 127.0.0.1:1"), "{other}");
}

#[test]
#[ignore = "long tier"]
fn files_are_warmed_by_pattern() {
    let Some((cluster, mount)) = small_mounted_or_skip() else { return };
    for name in ["a1", "a2", "b1"] {
        cluster.torchfs(["put", "/etc/hostname", &format!("/{name}")]).ok();
    }
    wait_until("the mount shows the files", || mount.join("b1").exists());
    let warmed = run(cluster.command(["warm"]).arg(mount.join("a*"))).ok();
    assert_eq!(warmed.matches("1 of 1 files").count(), 2, "{warmed}");
    assert!(warmed.contains("/a1: ") && warmed.contains("/a2: "), "{warmed}");
    let check = run(cluster.command(["warm", "--check"]).args([mount.join("a1"), mount.join("a2")]));
    assert_eq!(check.code, Some(0), "{check:?}");
    assert_eq!(run(cluster.command(["warm", "--check"]).arg(mount.join("b1"))).code, Some(exit::FAILED));
}

/// Regression: a cluster that was mounted below the target of a sync from the same cluster lost all its files.
#[test]
#[ignore = "long tier"]
fn a_sync_deletes_nothing_on_other_mounts() {
    let Some((cluster, mount)) = small_mounted_or_skip() else { return };
    for directory in ["docs", "important"] {
        fs::create_dir(mount.join(directory)).expect("mkdir");
        fs::write(mount.join(directory).join("f"), directory).expect("writes");
    }
    let target = cluster.dir().join("target");
    fs::create_dir_all(target.join("extra")).expect("mkdir");
    fs::create_dir(target.join("mounted")).expect("mkdir");
    let other = Mount::start_on_path(&cluster, &target.join("mounted"), "other");
    let sync = run(cluster.command(["sync", "--delete", "torchfs:///docs"]).arg(&target));
    assert!(sync.stderr.contains("another file system is mounted there"), "{sync:?}");
    assert_ne!(sync.code, Some(0));
    assert_eq!(fs::read_to_string(mount.join("important/f")).expect("reads"), "important");
    assert_eq!(fs::read_to_string(target.join("f")).expect("reads"), "docs");
    assert!(!target.join("extra").exists());
    other.unmount();
}

#[test]
fn sources_with_the_same_name_do_not_replace_each_other() {
    let fixture = CliFixture::start();
    let [runs, one, two] =
        ["runs", "runs/1/model", "runs/2/model"].map(|name| fixture.path(name).display().to_string());
    [&one, &two].into_iter().for_each(|path| torchfs_tests::write_file(path.as_ref(), path.as_bytes()));
    fixture.ok(["put", "-r", &runs, "/runs"]);
    for args in [vec!["put", &one, &two, "/"], vec!["get", "/runs/*/model", &runs], vec!["mv", "/runs/*/model", "/"]] {
        assert!(fixture.fails(2, args).contains("several sources have the name 'model'"));
    }
    assert_eq!(fixture.ok(["ls", "/"]), "runs\n");
    fixture.ok(["get", "/runs/1/model", "/runs/1/*", &runs]);
}
