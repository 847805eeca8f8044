//! `torchfs undelete`, `versions` and `rm --now` find every version that is kept, and delete only the named ones.

use super::CliFixture;
use torchfs_tests::{exit, run_with_input, wait_until};

fn start() -> CliFixture {
    let fixture = CliFixture::start();
    wait_until("versions are kept", || fixture.run(["policy", "set", "/", "--keep-deleted", "1h"]).code == Some(0));
    fixture
}

fn write(fixture: &CliFixture, path: &str, content: &str) {
    run_with_input(&mut fixture.command(["put", "-", path]), content.as_bytes()).ok();
}

#[test]
#[ignore = "long tier"]
fn a_long_retention_holds_below_a_deleted_scratch_directory() {
    let fixture = start();
    fixture.ok(["mkdir", "-p", "/scratch/run/kept"]);
    fixture.ok(["policy", "set", "/scratch", "--keep-deleted", "0"]);
    fixture.ok(["policy", "set", "/scratch/run/kept", "--keep-deleted", "7d"]);
    write(&fixture, "/scratch/run/kept/model", "weights");
    write(&fixture, "/scratch/run/temporary", "rubbish");
    fixture.ok(["rm", "-r", "/scratch"]);
    let partial = fixture.run(["undelete", "/scratch"]).failed_with(exit::NOT_FOUND);
    assert!(partial.contains("keeps no deleted files"), "{partial}");
    assert_eq!(fixture.ok(["cat", "/scratch/run/kept/model"]), "weights");
    assert_eq!(fixture.ok(["ls", "/scratch/run"]), "kept\n");
}

#[test]
fn a_file_comes_back_after_its_directory_was_deleted_and_created_again() {
    let fixture = start();
    fixture.ok(["mkdir", "-p", "/runs/7"]);
    write(&fixture, "/runs/7/model", "weights");
    fixture.ok(["rm", "-r", "/runs"]);
    assert!(fixture.fails(exit::WRONG_KIND, ["rm", "--now", "/*"]).contains("add -r"));
    assert!(fixture.fails(exit::NOT_FOUND, ["undelete", "/runs/7/model"]).contains("mkdir -p /runs/7"));
    fixture.ok(["mkdir", "-p", "/runs/7"]);
    fixture.run(["undelete", "/runs/7/model"]).ok();
    assert_eq!(fixture.ok(["cat", "/runs/7/model"]), "weights");

    fixture.ok(["rm", "/runs/7/model"]);
    write(&fixture, "/runs/7/model", "later");
    let partial = fixture.run(["undelete", "-r", "/runs"]).failed_with(exit::EXISTS);
    assert!(partial.contains("/runs/7/model: stays deleted: its name is taken"), "{partial}");
}

#[test]
#[ignore = "long tier"]
fn removing_one_version_removes_no_other() {
    let fixture = start();
    for content in ["good", "bad"] {
        write(&fixture, "/model", content);
    }
    fixture.ok(["rm", "/model"]);
    let listed = fixture.ok(["versions", "/model"]);
    let names: Vec<&str> = listed.lines().skip(1).filter_map(|line| line.split_whitespace().last()).collect();
    let [good, bad] = names[..] else { panic!("{listed}") };
    assert!(fixture.fails(exit::USAGE, ["undelete", "--to", "/", good, bad]).contains("several sources"));
    assert!(fixture.fails(exit::USAGE, ["rm", bad]).contains("--now"));
    assert!(fixture.run(["rm", "--now", bad]).stderr.contains("earlier contents would be lost"));
    write(&fixture, good, "a file with the name of a version");
    fixture.ok(["rm", "--now", good]);
    assert_eq!(fixture.ok(["cat", good]), "good");
    fixture.ok(["rm", "--now", good]);
    assert_eq!(fixture.ok(["cat", bad]), "bad");
}

#[test]
#[ignore = "long tier"]
fn patterns_match_deleted_files_and_a_deleted_name_is_no_pattern() {
    let fixture = start();
    for (path, content) in [("/a[1]", "odd"), ("/a1", "old"), ("/a1", "new"), ("/a2", "two")] {
        write(&fixture, path, content);
    }
    fixture.ok(["rm", "/a[1]", "/a2"]);
    fixture.ok(["rm", "--now", "/a[1]"]);
    assert_eq!(fixture.ok(["versions", "/a*"]).lines().count(), 3, "a header, /a1 and /a2");
    fixture.run(["undelete", "/a*"]).ok();
    assert_eq!(fixture.ok(["cat", "/a*"]), "newtwo");
    fixture.ok(["rm", "/a*"]);
    fixture.ok(["rm", "--now", "/a*"]);
    fixture.fails(exit::NOT_FOUND, ["undelete", "/a*"]);
}

#[test]
#[ignore = "long tier"]
fn the_name_of_a_restored_version_never_gets_other_content() {
    let fixture = start();
    write(&fixture, "/model", "good");
    fixture.ok(["rm", "/model"]);
    let listed = fixture.ok(["versions", "/model"]);
    let name = listed.split_whitespace().last().expect("its name");
    fixture.run(["undelete", name]).ok();
    write(&fixture, "/model", "bad");
    fixture.ok(["rm", "/model"]);
    fixture.fails(exit::NOT_FOUND, ["cat", name]);
}

/// Regression: it named the oldest checkpoint.
#[test]
#[ignore = "long tier"]
fn a_second_undelete_names_the_version_that_it_has_replaced() {
    let fixture = start();
    for content in ["step one", "step two", "st"] {
        write(&fixture, "/model", content);
    }
    fixture.run(["undelete", "/model"]).ok();
    let warning = fixture.run(["undelete", "/model"]).stderr;
    assert!(warning.contains("2 other versions"), "{warning}");
    fixture.run(warning.split('`').nth(1).expect("a command").split(' ').skip(1)).ok();
    assert_eq!(fixture.ok(["cat", "/model"]), "step two");
}

#[test]
#[ignore = "long tier"]
fn after_two_short_saves_undelete_names_the_longer_version() {
    let fixture = start();
    for content in ["complete", "com", "comp"] {
        write(&fixture, "/model", content);
    }
    let warning = fixture.run(["undelete", "/model"]).stderr;
    fixture.run(warning.split('`').nth(1).expect("a command").split(' ').skip(1)).ok();
    assert_eq!(fixture.ok(["cat", "/model"]), "complete");
}

#[test]
#[ignore = "long tier"]
fn a_file_that_could_not_be_restored_is_not_replaced() {
    let fixture = start();
    write(&fixture, "/model", "first");
    write(&fixture, "/model", "second");
    fixture.ok(["policy", "set", "/", "--keep-deleted", "0"]);
    let refused = fixture.fails(exit::EXISTS, ["undelete", "/model"]);
    assert!(refused.contains("would be lost") && refused.contains("--to NEWPATH"), "{refused}");
    fixture.run(["undelete", "--to", "/old", "/model"]).ok();
    assert_eq!(fixture.ok(["cat", "/old", "/model"]), "firstsecond");
}

/// Regression: root replaced /dev/stdout by a file.
#[test]
#[ignore = "long tier"]
fn get_writes_files_and_versions_through_a_link_to_a_descriptor() {
    let fixture = start();
    write(&fixture, "/model", "first");
    write(&fixture, "/model", "second");
    let versions = fixture.ok(["versions", "/model"]);
    let (link, out) = (fixture.path("stdout"), fixture.path("out"));
    std::os::unix::fs::symlink("/proc/self/fd/1", &link).expect("links");
    for source in [versions.split_whitespace().last().expect("a version"), "/model"] {
        let stdout = std::fs::File::options().create(true).append(true).open(&out).expect("opens");
        assert!(fixture.command(["get", source]).arg(&link).stdout(stdout).status().expect("runs").success());
    }
    assert!(link.is_symlink());
    assert_eq!(std::fs::read_to_string(out).expect("reads"), "firstsecond");
}
