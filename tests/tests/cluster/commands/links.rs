//! Commands and symbolic links: nothing behind a link is destroyed, and links that will surprise are reported.

use super::{CliFixture, contents};
use serde_json::Value;
use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;
use torchfs_tests::{Cluster, CommandOutput, Mount, exit, fuse_or_skip, run, wait_until, write_file};

/// Runs a command line in the temporary directory.
fn line(fixture: &CliFixture, line: &str) -> CommandOutput {
    run(fixture.command(line.split(' ')).current_dir(fixture.directory.path()))
}

/// `target` is a directory whose entries `d` and `deep/d` are links to the directory `foreign`, and `f` to a file in it.
/// Each command gets one of its own, in the cluster or on this machine. `source` has real entries with these names.
#[test]
#[ignore = "long tier"]
fn no_command_changes_what_a_link_in_its_target_leads_to() {
    let Some(cluster) = fuse_or_skip().then(Cluster::start_small) else { return };
    let (mount, here) = (Mount::start(&cluster, "mnt"), cluster.dir().join("work"));
    let torchfs = |line: &str| run(cluster.command(line.split(' ')).current_dir(&here));
    for path in ["source/d/f", "source/deep/d/f", "source/f", "foreign/f", "foreign/other"] {
        write_file(&here.join(path), path.as_bytes());
    }
    for path in ["empty", "links", "target/deep"] {
        fs::create_dir_all(here.join(path)).expect("creates");
    }
    let links = [("../foreign", "d"), ("../../foreign", "deep/d"), ("../foreign/f", "f")];
    links.iter().for_each(|(text, path)| symlink(text, here.join("target").join(path)).expect("links"));
    symlink("../source/f", here.join("links/f")).expect("links");
    run(Command::new("tar").args(["cf", "source.tar", "-C", "source", "."]).current_dir(&here)).ok();
    torchfs("sync . /").ok();
    let foreign = contents(&here.join("foreign"));

    // `T` is the target in the cluster, `M` the same on a mount, and `L` one on this machine.
    let commands = [
        ("rm -r T", 0),
        ("rm -r --now T", 0),
        ("rm -r T/d", 0),
        ("rm -r T/d/", 0),
        ("rm -r T/d/.", exit::USAGE),
        ("rm -r T/*", 0),
        ("rm -r T/*/", 0),
        ("rm -r M/d/", 0),
        ("rm -r M/*/", 0),
        ("sync --delete empty T", 0),
        ("sync --delete source T", 0),
        ("sync --delete source M", 0),
        ("sync --delete //source /T", 0),
        ("sync --delete /empty L", 0),
        ("sync --delete /source L", 0),
        ("cp -r /source/. T", exit::EXISTS),
        ("cp -r /source/d T", exit::EXISTS),
        ("cp /source/f T", exit::EXISTS),
        ("cp /source/f M", exit::EXISTS),
        ("cp -r /links/f T", 0),
        ("put -r source/. T", exit::EXISTS),
        ("put -r source/d T", exit::EXISTS),
        ("put source/f T", exit::EXISTS),
        ("put -r links/f T", 0),
        ("put -rL links/f T", exit::EXISTS),
        ("get -r /source/. L", exit::WRONG_KIND),
        ("get -r /source/d L", exit::WRONG_KIND),
        ("get /source/f L", 0),
        ("get -r /links/f L", 0),
        ("unpack source.tar T", 0),
    ];
    let mut wrong = Vec::new();
    for (number, (command, code)) in commands.into_iter().enumerate() {
        let name = format!("target{number}");
        if command.ends_with(" L") {
            run(Command::new("cp").args(["-a", "target", &name]).current_dir(&here)).ok();
        } else {
            torchfs(&format!("cp -r /target /{name}")).ok();
        }
        let mounted = mount.join(&name);
        if command.contains(" M") {
            wait_until("the mount shows the target", || mounted.join("deep/d").exists());
        }
        let words = command.replace(" L", &format!(" {name}")).replace('T', &format!("/{name}"));
        let done = torchfs(&words.replace(" M", &format!(" {}", mounted.display())));
        let is_whole = torchfs("cat /foreign/*").stdout == b"foreign/fforeign/other";
        if !is_whole || contents(&here.join("foreign")) != foreign || done.code != Some(code) {
            wrong.push(format!("{command}: foreign files are whole: {is_whole}; {done:?}"));
            torchfs("sync --delete foreign /foreign").ok();
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn links_that_leave_their_tree_are_followed_or_reported() {
    let fixture = CliFixture::start();
    let torchfs = |words: &str| line(&fixture, words);
    for path in ["hub/blobs/weights", "hub/more/vocabulary", "hub/model/own"] {
        write_file(&fixture.path(path), path.as_bytes());
    }
    for (text, name) in [("../blobs/weights", "weights"), ("../more", "more"), ("own", "inside")] {
        symlink(text, fixture.path("hub/model").join(name)).expect("links");
    }
    for command in ["put -r hub/model /put", "sync hub/model /sync"] {
        let warning = torchfs(command).stderr;
        assert!(warning.contains("2 symbolic links lead to nothing") && warning.contains("-L"), "{warning}");
    }
    assert_eq!(torchfs("put -r hub/model hub/blobs hub/more /").messages(), "", "these links work in the cluster");
    for (command, target) in [("put -rL hub/model /new", "/new"), ("sync -L hub/model /sync", "/sync")] {
        let done = torchfs(command);
        assert_eq!((done.code, done.messages().as_str()), (Some(0), ""));
        let read = torchfs(&format!("cat {target}/weights {target}/more/vocabulary {target}/inside")).ok();
        assert_eq!(read, "hub/blobs/weightshub/more/vocabularyhub/model/own");
    }
    for (text, name) in [("nowhere", "model/dangling"), ("../model", "more/back"), ("..", "model/up")] {
        symlink(text, fixture.path("hub").join(name)).expect("links");
    }
    let failed = torchfs("sync -L --checksum --json --exclude /more/vocabulary hub/model /sync");
    let counts: Value = serde_json::from_slice(&failed.stdout).expect("JSON");
    assert!(counts["failed"] == 3 && counts["unchanged"] == 3 && counts["copied_files"] == 0, "{counts}");
    let errors = failed.failed_with(exit::NOT_FOUND);
    assert!(errors.contains("dangling: follow the link") && errors.matches("makes a loop").count() == 2, "{errors}");
    for command in ["sync -L /sync back", "sync -L //sync //copy"] {
        assert!(torchfs(command).failed_with(exit::USAGE).contains("-L needs"));
    }

    wait_until("snapshots are possible", || torchfs("snapshot /new v1").code == Some(0));
    let plain = torchfs("snapshot /new v2").stderr;
    assert!(plain.contains("-o hide_snapshots") && !plain.contains("link"), "{plain}");
    let warning = torchfs("snapshot /model v1").stderr;
    assert!(warning.contains("2 symbolic links lead out of the snapshot, such as /model@v1/more"), "{warning}");
    let made: Value = serde_json::from_str(&torchfs("snapshot --json /model v2").ok()).expect("JSON");
    assert!(made["outside_links"] == 2 && made["first_outside_link"] == "/model@v2/more", "{made}");

    torchfs("mv /model /old").ok();
    torchfs("ln -s new /model").ok();
    assert!(torchfs("snapshot restore /model@v1").failed_with(exit::WRONG_KIND).contains("by a symbolic link"));
    assert!(torchfs("snapshot restore --dry-run /model@v1").stderr.contains("would be refused"));
    torchfs("snapshot restore /model@v1 --to /old").ok();
    assert_eq!(torchfs("snapshot diff /new@v1").ok(), "");
}
