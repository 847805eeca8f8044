//! Servers and commands whose log or announcements cannot be written.

use std::fs::{self, File};
use std::io::{PipeReader, Write};
use std::process::{Child, Command, Stdio};
use torchfs_tests::{
    CREDENTIALS, Cluster, Mount, command, exit, fuse_or_skip, reserve_ports, run, run_with_input, wait_until,
};

/// A process that is killed when the test ends.
struct KilledOnDrop(Child);

impl Drop for KilledOnDrop {
    fn drop(&mut self) {
        drop((self.0.kill(), self.0.wait()));
    }
}

fn full_disk() -> Stdio {
    File::options().write(true).open("/dev/full").expect("opens").into()
}

fn closed_pipe() -> Stdio {
    std::io::pipe().expect("a pipe").1.into()
}

/// A full pipe, and its reader, which reads nothing.
fn stalled_pipe() -> (Stdio, PipeReader) {
    let (reader, mut writer) = std::io::pipe().expect("a pipe");
    rustix::io::ioctl_fionbio(&writer, true).expect("sets");
    while writer.write(&[0; 4096]).is_ok() {}
    rustix::io::ioctl_fionbio(&writer, false).expect("sets");
    (writer.into(), reader)
}

#[test]
fn a_local_cluster_serves_and_admits_clients_without_its_output() {
    let directory = tempfile::tempdir().expect("a directory");
    let as_user = |user: &str, words: &[&str]| {
        let mut command = command();
        command.env(CREDENTIALS, directory.path().join(user)).args(words).current_dir(directory.path());
        command
    };
    let mut up = as_user("admin", &["up", "--data", "data", "--metas", "1", "--stores", "3", "--ec", "2+1"]);
    let up = up.arg("--port").arg(reserve_ports().to_string()).stdout(closed_pipe()).stderr(full_disk());
    let mut up = KilledOnDrop(up.spawn().expect("starts"));
    wait_until("the cluster runs", || {
        assert_eq!(up.0.try_wait().expect("it can be asked"), None);
        run(&mut as_user("admin", &["status"])).code == Some(0)
    });
    let token = run(&mut as_user("admin", &["token", "create", "client"])).ok();
    let without_output = |words: &[&str]| {
        as_user("client", words)
            .args(["--log", "debug"])
            .stdout(full_disk())
            .stderr(full_disk())
            .status()
            .expect("runs")
    };
    assert!(without_output(&["connect", token.trim()]).success() && without_output(&["mkdir", "/made"]).success());
    assert_eq!(run(&mut as_user("admin", &["ls", "/"])).ok().trim_end_matches(['/', '\n']), "made");
    // A result that is lost is a failure, and no panic.
    let lost = as_user("admin", &["token", "create", "client"]).stdout(full_disk()).stderr(full_disk()).status();
    assert_eq!(lost.expect("runs").code(), Some(exit::NO_SPACE));
    assert_eq!(up.0.try_wait().expect("it can be asked"), None);
}

#[test]
#[ignore = "long tier"]
fn nodes_and_mounts_work_with_full_closed_and_stalled_logs() {
    let mut cluster = Cluster::start_small();
    cluster.kill_all();
    let ((stalled, _reader), (stalled_too, _other_reader)) = (stalled_pipe(), stalled_pipe());
    let start = |args: Vec<String>, log: Stdio| {
        let mut node = cluster.command(args);
        KilledOnDrop(node.env_remove("TORCHFS_META").stderr(log).spawn().expect("starts"))
    };
    let _meta = start(cluster.meta_args(0), stalled);
    let logs = [full_disk(), closed_pipe(), stalled_too].into_iter().enumerate();
    let _stores: Vec<_> = logs.map(|(store, log)| start(cluster.store_args(store), log)).collect();
    wait_until("all nodes are up", || cluster.torchfs(["status"]).code == Some(0));
    run_with_input(&mut cluster.command(["put", "-", "/file"]), b"content").ok();

    // The log of this command is a file that may not grow.
    let mut limited = Command::new("sh");
    limited.args(["-c", r#"ulimit -f 0; exec "$0" --log debug cat /file 2> log"#]).arg(torchfs_tests::binary());
    limited.env("TORCHFS_META", cluster.meta_addrs()).env(CREDENTIALS, cluster.credentials());
    assert_eq!(run(limited.current_dir(cluster.dir())).ok(), "content");

    if fuse_or_skip() {
        let mount =
            Mount::start_under(&cluster, "mnt", &["sh", "-c", r#"exec "$@" 2> /dev/full"#, "sh"], &["--log", "debug"]);
        assert_eq!(fs::read_to_string(mount.join("file")).expect("reads"), "content");
        let (point, cache) = (mount.path().to_owned(), cluster.dir().join("mnt-cache"));
        mount.unmount();
        fs::create_dir(cache.join("mount.log")).expect("takes the name of the log");
        let mounted = run(cluster.command(["mount", "--background", "--cache-dir"]).arg(cache).arg(&point));
        let read = fs::read_to_string(point.join("file"));
        let unmounted = run(cluster.command(["umount"]).arg(&point));
        assert!(mounted.stderr.contains("the mount runs without a log"), "{mounted:?}");
        assert_eq!((read.expect("reads").as_str(), unmounted.code), ("content", Some(0)));
    }
}
