//! A save on a mount that fails replaces no good file, also if the program never looks at the result of close(2).

use rustix::io::Errno;
use std::fs::{self, File};
use std::io::{self, Write};
use std::process::Command;
use torchfs_tests::{Cluster, Mount, fuse_or_skip, run, wait_until};

fn assert_over_quota(outcome: io::Result<()>, what: &str) {
    assert_eq!(outcome.expect_err(what).raw_os_error(), Some(Errno::DQUOT.raw_os_error()), "{what}");
}

#[test]
fn what_does_not_fit_a_quota_replaces_nothing() {
    let Some(cluster) = fuse_or_skip().then(Cluster::start_small) else { return };
    // A periodic commit could store an open file just before its quota shrinks.
    let mount = Mount::start_with(&cluster, "mnt", &["-o", "commit=0"]);
    let limit = |bytes: &str| cluster.torchfs(["quota", "set", "/", "--bytes", bytes]).ok();
    let stored = |name: &str| cluster.torchfs(["cat", &format!("/{name}")]).ok();
    let (good, next) = (mount.join("good"), mount.join("next"));
    cluster.torchfs(["mkdir", "/late"]).ok();
    limit("1000");
    fs::write(&good, "good").expect("writes");

    let shell = |line: &str| run(Command::new("bash").args(["-c", line]).current_dir(mount.path())).code;
    for line in [
        "printf %2000s x > good",
        "printf %2000s x >> good",
        "head -c 2000 /dev/zero > good",
        "head -c 2000 /dev/zero > next; mv next good",
        "mkdir run; head -c 2000 /dev/zero > run/weights; mv run last",
        // It copies the file if the rename fails.
        r#"echo a > next; head -c 2000 /dev/zero >> next; python3 -c 'import shutil; shutil.move("next", "good")'"#,
    ] {
        assert_eq!((shell(line), stored("good")), (Some(1), "good".to_owned()), "{line}");
    }
    assert_eq!(shell("grep -q a next"), Some(0), "other programs read what is stored");
    assert_eq!(shell("echo new > next && mv next good && rm -r run"), Some(0));
    assert_eq!(stored("good"), "new\n");

    // The room shrinks after the write, so only a commit can tell.
    for is_closed in [false, true] {
        limit("1000");
        let mut file = File::create(&next).expect("creates");
        file.write_all(&[1; 500]).expect("fits");
        limit("100");
        let open = (!is_closed).then_some(file);
        assert_over_quota(fs::rename(&next, &good), "rename");
        assert_over_quota(fs::hard_link(&next, mount.join("late/link")), "link");
        drop(open);
        fs::remove_file(&next).expect("removes");
        assert_eq!(stored("good"), "new\n");
    }

    let mut file = File::create(&next).expect("creates");
    file.write_all(b"open").expect("fits");
    fs::rename(&next, &good).expect("renames");
    assert_eq!(stored("good"), "open", "a name never leads to less than was written");
    drop(file);
    assert_eq!((shell(": > good"), stored("good")), (Some(0), String::new()));

    // With write-back and room at the target, the copy of `shutil.move` would be queued.
    cluster.torchfs(["quota", "rm", "/"]).ok();
    cluster.torchfs(["quota", "set", "/late", "--bytes", "1000"]).ok();
    cluster.torchfs(["policy", "set", "/", "--write-back"]).ok();
    let mut attempts = 0;
    wait_until("the mount queues", || {
        attempts += 1;
        fs::write(mount.join(format!("queued-{attempts}")), "good").expect("writes");
        mount.stats()["write_back"]["directories"] != 0
    });
    let moved = format!(r#"python3 -c 'import shutil; shutil.move("late/next", "queued-{attempts}")'"#);
    assert_eq!(shell(&format!("echo a > late/next; head -c 2000 /dev/zero >> late/next; {moved}")), Some(1));
    assert_eq!(stored(&format!("queued-{attempts}")), "good");
}
