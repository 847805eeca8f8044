//! `torchfs sync`, and the summaries of the commands that copy.

use super::{CliFixture, Watchdog};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::ffi::OsStr;
use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use torchfs_core::layout::Profile;
use torchfs_local::LocalCluster;
use torchfs_meta::MetaSettings;
use torchfs_tests::{assert_same_tree, binary, run, wait_until, write_file, write_small_files};

/// Runs a command in the temporary directory, where relative paths are used. Returns stdout and stderr.
#[track_caller]
fn run_in_directory(fixture: &CliFixture, words: &[&str]) -> (String, String) {
    let finished = run(fixture.command(words).current_dir(fixture.directory.path()));
    assert_eq!(finished.code, Some(0), "{finished:?}");
    (String::from_utf8_lossy(&finished.stdout).into_owned(), finished.stderr)
}

/// Creates 600 files in three classes, and links.
fn write_source(fixture: &CliFixture) -> std::path::PathBuf {
    let source = fixture.path("images");
    write_small_files(&source, 3, 200, 5000);
    symlink("class-0", source.join("link")).expect("links");
    fs::hard_link(source.join("class-0/00001.bin"), source.join("class-1/again")).expect("links");
    fs::create_dir(source.join("empty")).expect("makes a directory");
    source
}

#[test]
fn both_directions_copy_only_what_has_changed() {
    let fixture = CliFixture::start();
    let source = write_source(&fixture);
    let sync = |words: &[&str]| run_in_directory(&fixture, &[&["sync", "--delete"], words].concat()).1;
    let first = sync(&["images", "/data/images"]);
    assert!(first.starts_with("600 files, 1.4") && first.contains(" s to /data/images\n"), "{first}");
    // A slash at the end changes nothing.
    let back = sync(&["/data/images/", "back/"]);
    assert!(back.starts_with("600 files, 1.4") && back.contains(" s to back/\n"), "{back}");
    assert_same_tree(&source, &fixture.path("back"));

    fs::remove_dir_all(source.join("class-2")).expect("removes");
    write_file(&source.join("class-2"), b"a file in place of a directory");
    fs::remove_file(source.join("link")).expect("removes");
    write_file(&source.join("link/below"), b"a directory in place of a link");
    fs::set_permissions(source.join("class-0/00007.bin"), fs::Permissions::from_mode(0o755)).expect("sets the mode");
    for words in [["images/", "/data/images/"], ["/data/images", "back"]] {
        let changed = sync(&words);
        assert!(changed.starts_with("2 files, 60 B in "), "{changed}");
        assert!(changed.contains("; 400 unchanged, 1 with new attributes, "), "{changed}");
        let again = sync(&words);
        assert!(again.starts_with("0 files, 0 B in ") && again.ends_with("; 403 unchanged\n"), "{again}");
    }
    assert_same_tree(&source, &fixture.path("back"));
}

#[test]
#[ignore = "long tier"]
fn an_unclear_direction_is_refused() {
    let fixture = CliFixture::start();
    let (source, empty) = (write_source(&fixture), fixture.path("empty"));
    fs::create_dir(&empty).expect("makes a directory");
    let (source, empty) = (source.to_str().expect("UTF-8"), empty.to_str().expect("UTF-8"));
    let marked = format!("/{empty}");
    fixture.ok(["sync", source, &marked]);
    for words in [[empty, source], [source, empty], [&marked, source], ["a", "b"]] {
        let refused = fixture.fails(2, ["sync", "--delete", words[0], words[1]]);
        assert!(refused.contains("  hint: "), "{refused}");
    }
    assert!(fixture.fails(2, ["sync", "--exclude", "[z-a]", source, &marked]).contains("'[z-a]'"));
    assert!(fixture.fails(10, ["sync", &format!("{source}/class-0/00001.bin"), &marked]).contains("not a directory"));
    assert_eq!(fs::read_dir(source).expect("lists").count(), 5);
    assert_eq!(fixture.ok(["ls", empty]).lines().count(), 5);
}

#[test]
fn a_dry_run_prints_the_changes() {
    let fixture = CliFixture::start();
    write_file(&fixture.path("images/cat/1"), b"12345");
    write_file(&fixture.path("images/notes.tmp"), b"x");
    run_in_directory(&fixture, &["sync", "images", "/images"]);
    fs::remove_dir_all(fixture.path("images/cat")).expect("removes");
    let (_, stderr) = run_in_directory(&fixture, &["sync", "images", "/images"]);
    assert!(stderr.ends_with("; 1 unchanged; 1 only in DST (--delete removes them)\n"), "{stderr}");
    write_file(&fixture.path("images/dog/1"), b"123");
    let words = ["sync", "-n", "--delete", "--exclude=*.tmp", "images", "/images"];
    let (stdout, stderr) = run_in_directory(&fixture, &words);
    assert_eq!(stdout, "copy dog\ndelete cat\ncopy dog/1\n");
    assert!(stderr.starts_with("would copy 1 file, 3 B in ") && stderr.ends_with("; 2 deleted\n"), "{stderr}");
    let (stdout, stderr) = run_in_directory(&fixture, &[&words[..], &["--json"]].concat());
    let json: Value = serde_json::from_str(&stdout).expect("JSON");
    assert_eq!((&json["copied_files"], &json["deleted"], &json["dry_run"]), (&1.into(), &2.into(), &true.into()));
    assert_eq!(json["changes"][1], serde_json::json!({"action": "delete", "path": "cat"}));
    assert_eq!(stderr, "");
    assert_eq!(fixture.ok(["ls", "-R", "/images"]), "/images:\ncat\nnotes.tmp\n\n/images/cat:\n1\n");
}

/// Starts a command, and sends it a signal when `wait` has returned.
fn interrupt(command: &mut Command, signal: Signal, wait: impl FnOnce(&Child)) -> (Option<i32>, String) {
    let child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("starts");
    let _watchdog = Watchdog::over(&child);
    wait(&child);
    // Fails if the command has ended.
    let _ = kill_process(Pid::from_child(&child), signal);
    let output = child.wait_with_output().expect("ends");
    (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
}

/// Whether a process has installed its handler of Ctrl-C.
fn handles_ctrl_c(child: &Child) -> bool {
    let status = fs::read_to_string(format!("/proc/{}/status", child.id())).expect("it was not waited for");
    let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:")).expect("the kernel says");
    u64::from_str_radix(caught.trim(), 16).expect("a mask") >> (Signal::INT.as_raw() - 1) & 1 == 1
}

#[test]
#[expect(clippy::disallowed_methods, reason = "no runtime runs here, and each time is a different moment of the copy")]
#[ignore = "long tier"]
fn interrupted_runs_are_continued() {
    let fixture = CliFixture::start();
    let source = fixture.path("images");
    write_small_files(&source, 20, 50, 20_000);
    let mut interrupted = 0;
    for words in [["images", "/images"], ["/images", "back"]] {
        for run in 0..10 {
            let signal = if run == 7 { Signal::KILL } else { Signal::INT };
            let mut command = fixture.command([OsStr::new("sync"), OsStr::new(words[0]), OsStr::new(words[1])]);
            let after = |child: &Child| {
                wait_until("it has started", || handles_ctrl_c(child));
                std::thread::sleep(Duration::from_millis(40 * run));
            };
            let (code, stderr) = interrupt(command.current_dir(fixture.directory.path()), signal, after);
            if code == Some(130) {
                assert!(stderr.starts_with("interrupted after ") && stderr.contains("the same command"), "{stderr}");
                interrupted += 1;
            }
        }
        run_in_directory(&fixture, &["sync", words[0], words[1]]);
    }
    assert!(interrupted > 0, "the tree is too small");
    assert_same_tree(&source, &fixture.path("back"));
}

/// Runs the command that a message proposes between backquotes.
#[track_caller]
fn run_proposed(fixture: &CliFixture, message: &str) {
    let proposed = message.split('`').nth(1).and_then(|command| command.strip_prefix("torchfs "));
    let proposed = proposed.unwrap_or_else(|| panic!("no command in: {message}"));
    let mut shell = Command::new("sh");
    shell.arg("-c").arg(format!("\"$0\" {proposed}")).arg(binary()).current_dir(fixture.directory.path());
    fixture.give_access(&mut shell);
    run(&mut shell).ok();
}

/// Listens at the address of a stopped node, without blocking.
fn listen_at(addr: &str) -> TcpListener {
    let mut listener = None;
    wait_until("the node has released its port", || {
        listener = TcpListener::bind(addr).ok();
        listener.is_some()
    });
    let listener = listener.expect("is bound");
    listener.set_nonblocking(true).expect("sets the flag");
    listener
}

#[test]
#[ignore = "long tier"]
fn an_interrupted_put_or_get_names_the_command_that_continues() {
    let settings = MetaSettings { node_down_after: Duration::from_secs(3600), ..MetaSettings::default() };
    let builder = LocalCluster::builder().metas(1).stores(3).profile(Profile::new(2, 1).expect("a profile"));
    let fixture = CliFixture::start_with(builder.meta_settings(settings));
    let source = fixture.path("many images");
    write_small_files(&source, 3, 20, 100_000);
    for words in [["put", "-r", "many images", "/images"], ["get", "-r", "/images", "back"]] {
        // The command cannot finish: sockets that never answer take the place of the storage nodes.
        (1..=3).for_each(|store| fixture.cluster.stop_store(store).expect("stops"));
        let silent: Vec<TcpListener> = fixture.cluster.store_addrs().iter().map(|addr| listen_at(addr)).collect();
        let mut connections = Vec::new();
        let copies = |_: &Child| {
            wait_until("it connects to a storage node", || {
                connections.extend(silent.iter().filter_map(|listener| listener.accept().ok()));
                !connections.is_empty()
            });
        };
        let (code, stderr) =
            interrupt(fixture.command(words).current_dir(fixture.directory.path()), Signal::INT, copies);
        assert!(code == Some(130) && stderr.contains("torchfs sync"), "{code:?}: {stderr}");
        drop((silent, connections));
        (1..=3).for_each(|store| fixture.runtime.block_on(fixture.cluster.start_store(store)).expect("starts"));
        run_proposed(&fixture, &stderr);
    }
    assert_same_tree(&source, &fixture.path("back"));
}

#[test]
#[ignore = "long tier"]
fn a_repeated_put_says_that_the_copy_is_nested() {
    let fixture = CliFixture::start();
    write_file(&fixture.path("images/cat/1"), b"12345");
    write_file(&fixture.path("photos/cat/1"), b"12345");
    fixture.ok(["mkdir", "/data"]);
    let put = |words: &[&str]| run_in_directory(&fixture, &[&["put", "-r"], words].concat()).1;
    let first = put(&["images", "/data/images"]);
    assert!(first.starts_with("1 file, 5 B in ") && first.ends_with(" s to /data/images\n"), "{first}");
    for (source, nested) in [("images", "/data/images/images"), ("photos", "/data/images/photos")] {
        let again = put(&[source, "/data/images"]);
        assert!(again.contains(&format!(" s to {nested}\n  hint: ")), "{again}");
        fixture.ok(["rm", "-r", nested]);
        write_file(&fixture.path(source).join("dog/1"), source.as_bytes());
        run_proposed(&fixture, &again);
        assert_eq!(fixture.ok(["ls", "/data/images"]), "cat\ndog\n");
        assert_eq!(fixture.ok(["cat", "/data/images/dog/1"]), source);
        fs::remove_dir_all(fixture.path(source).join("dog")).expect("removes");
    }
    assert!(!put(&["images", "/data"]).contains("hint"), "an existing copy is updated");
    assert!(!put(&["-q", "images", "/data/images"]).contains("file"));
    let removed = fixture.run(["rm", "-r", "/data"]);
    assert!(removed.stderr.contains(" entries removed in "), "{removed:?}");
}

#[test]
fn a_dry_run_fails_where_the_real_one_would() {
    let fixture = CliFixture::start();
    let [file, directory] = ["file", "directory"].map(|name| fixture.path(name).display().to_string());
    ["file/a", "directory/a/b"].into_iter().for_each(|name| write_file(&fixture.path(name), b"x"));
    fixture.ok(["put", "-r", &file, &directory, "/"]);
    for (source, target) in [(&*file, "//directory"), ("torchfs:///file", &*directory)] {
        assert!(fixture.run(["sync", "-n", source, target]).failed_with(10).contains("--delete replaces it"));
        assert_eq!(fixture.run(["sync", "-n", "--delete", source, target]).ok(), "delete a\ncopy a\n");
    }
}

#[test]
#[ignore = "long tier"]
fn an_ordinary_user_updates_directories_that_are_read_only() {
    if !rustix::process::geteuid().is_root() {
        torchfs_skip::skip("not root");
        return;
    }
    let fixture = CliFixture::start();
    let script = r#"
        set -eu
        chmod 755 .
        mkdir -p source/top/below home
        echo old | tee source/top/changed > source/top/below/removed
        chmod 555 source/top source/top/below
        cp "$0" home/torchfs
        cp -r "$TORCHFS_CREDENTIALS" home/credentials
        chown -R nobody home
        both() {
            "$0" sync --delete source /source
            setpriv --reuid nobody --clear-groups env TORCHFS_CREDENTIALS=home/credentials \
                home/torchfs sync --delete /source home/copy
        }
        both
        echo newer > source/top/changed
        rm -r source/top/below
        both
        diff -r source home/copy
        stat -c %a home/copy/top
    "#;
    let mut shell = Command::new("sh");
    fixture.give_access(shell.args(["-c", script]).arg(binary()).current_dir(fixture.directory.path()));
    assert_eq!(run(&mut shell).ok(), "555\n");
}
