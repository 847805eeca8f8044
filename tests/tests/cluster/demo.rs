//! Tests of `torchfs demo`.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use tempfile::TempDir;
use torchfs_tests::{CommandOutput, binary, fuse_or_skip, mounts_below, run, wait_until, write_small_files};

/// The shell's exit code of a command that SIGINT has ended.
const INTERRUPTED: i32 = 130;

/// A source directory, and a directory for temporary files that must be empty afterwards.
struct DemoFixture {
    dir: TempDir,
}

impl DemoFixture {
    fn new() -> Self {
        let fixture = DemoFixture { dir: tempfile::tempdir().expect("a temporary directory") };
        write_small_files(&fixture.source(), 3, 40, 80_000);
        std::fs::create_dir(fixture.temporary()).expect("mkdir");
        fixture
    }

    fn source(&self) -> PathBuf {
        self.dir.path().join("source")
    }

    fn temporary(&self) -> PathBuf {
        self.dir.path().join("tmp")
    }

    /// Returns the `demo` command, preceded by `before` on the command line.
    fn demo(&self, before: &[&str]) -> Command {
        let words: Vec<&str> = before.iter().copied().chain([binary().to_str().expect("UTF-8")]).collect();
        let mut demo = Command::new(words[0]);
        demo.args(&words[1..]).arg("demo").arg(self.source()).env("TMPDIR", self.temporary());
        demo
    }

    #[track_caller]
    fn assert_clean(&self) {
        assert_eq!(mounts_below(&self.temporary()), Vec::<PathBuf>::new());
        let left: Vec<_> =
            std::fs::read_dir(self.temporary()).expect("lists").flatten().map(|entry| entry.path()).collect();
        assert!(left.is_empty(), "left behind: {left:?}");
    }
}

#[track_caller]
fn assert_verified(demo: CommandOutput) -> String {
    assert_eq!(demo.stderr, "", "a demo that goes well says nothing on stderr");
    let text = demo.ok();
    assert!(text.contains("files/s") && text.contains("MB/s"), "a table: {text}");
    assert!(text.contains("120 of 120"), "every file is verified: {text}");
    assert!(text.contains("local disk") && text.contains("100 %"), "it compares itself: {text}");
    assert_eq!(text.contains("not those of a release build"), cfg!(debug_assertions), "{text}");
    // The dataset has 4.7 MiB.
    let received = |name: &str| {
        let row = text.lines().find(|line| line.contains(name)).unwrap_or_else(|| panic!("no '{name}' in {text}"));
        row.split_once('%').and_then(|(_, rest)| rest.strip_suffix("120 of 120")).expect("columns").trim().to_owned()
    };
    for cold in ["1. empty cache, no order", "2. empty cache, announced order", "4. the same, three nodes stopped"] {
        assert!(received(cold).ends_with("MiB"), "{text}");
    }
    assert!(!received("3. from the cache").ends_with("MiB"), "{text}");
    text
}

#[test]
fn the_demo_verifies_a_folder_and_cleans_up() {
    let fixture = DemoFixture::new();
    let text = assert_verified(run(&mut fixture.demo(&[])));
    assert_eq!(text.contains("through a mount"), Path::new("/dev/fuse").exists(), "{text}");
    fixture.assert_clean();
}

#[test]
#[ignore = "long tier"]
fn the_demo_reads_through_the_library_where_there_is_no_fuse() {
    // An empty /dev in a mount namespace of its own.
    let hide = ["unshare", "-m", "sh", "-c", "mount -t tmpfs tmpfs /dev && exec \"$@\"", "sh"];
    if run(Command::new(hide[0]).args(&hide[1..]).arg("true")).code != Some(0) {
        torchfs_skip::skip("hiding /dev/fuse needs root");
        return;
    }
    let fixture = DemoFixture::new();
    let text = assert_verified(run(&mut fixture.demo(&hide)));
    assert!(text.contains("through the library") && text.contains("there is no /dev/fuse"), "{text}");
    fixture.assert_clean();
}

/// Interrupts the demo when `is_time`, and checks that it leaves nothing behind.
fn interrupt(fixture: &DemoFixture, is_time: impl Fn() -> bool) {
    let mut demo = fixture.demo(&[]);
    let mut demo = demo.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("starts");
    wait_until("it is time to interrupt", || is_time() || demo.try_wait().expect("asks").is_some());
    let pid = rustix::process::Pid::from_child(&demo);
    rustix::process::kill_process(pid, rustix::process::Signal::INT).expect("it still runs");
    wait_until("the demo ends", || demo.try_wait().expect("asks").is_some());
    assert_eq!(demo.wait().expect("has ended").code(), Some(INTERRUPTED));
    fixture.assert_clean();
}

#[test]
#[ignore = "long tier"]
fn an_interrupted_demo_cleans_up() {
    let fixture = DemoFixture::new();
    let has_begun = || std::fs::read_dir(fixture.temporary()).expect("lists").next().is_some();
    interrupt(&fixture, has_begun);
    if fuse_or_skip() {
        interrupt(&fixture, || !mounts_below(&fixture.temporary()).is_empty());
    }
    assert_eq!(std::fs::read_dir(fixture.source()).expect("lists").count(), 3, "the source is as it was");
}
