//! Mounts whose metadata has applied a change, but delays the answer or the notification.

use async_trait::async_trait;
use std::fs::{self, File, Permissions};
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::process::{Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use torchfs_core::{Client, InodeId, Result};
use torchfs_fuse::{MountOptions, MountSession};
use torchfs_protocol::meta::hooked::{HookedMeta, MetaHooks};
use torchfs_protocol::meta::memory::MemoryMeta;
use torchfs_protocol::meta::{
    Command as MetaCommand, IfExists, MetaOp, MetaRequest, MetaResponse, MetaSession, MetaStore, NewInode, NewKind,
};
use torchfs_protocol::shard::memory::MemoryStores;

const ROOT_SECRET: &str = "secret";

/// Metadata that delays some answers.
#[derive(Debug)]
struct SlowMeta {
    inner: Arc<MemoryMeta>,
    /// Whether the answer to the next commit is delayed until shortly after the file was opened.
    delays_commit: AtomicBool,
    is_committed: Notify,
    is_opened: Notify,
}

#[async_trait]
impl MetaHooks for SlowMeta {
    fn inner(&self) -> &dyn MetaStore {
        &*self.inner
    }

    async fn apply(&self, command: MetaCommand) -> Result<MetaResponse> {
        match &command.op {
            MetaRequest::Single(MetaOp::Commit { .. }) if self.delays_commit.swap(false, Ordering::Relaxed) => {
                let answer = self.inner.apply(command).await;
                self.is_committed.notify_one();
                timeout(Duration::from_secs(60), self.is_opened.notified()).await.expect("a program opens the file");
                sleep(Duration::from_millis(100)).await;
                return answer;
            }
            MetaRequest::Single(MetaOp::Create { name, .. }) if name.as_bytes() == ROOT_SECRET.as_bytes() => {
                // Root creates the file on another machine, just before this request.
                let inode = NewInode { kind: NewKind::File, mode: 0o600, uid: 0, gid: 0, mtime: None };
                let other = MetaSession::new(self.inner.clone());
                other.create(InodeId::ROOT, name.clone(), inode, IfExists::Fail).await.expect("creates");
            }
            _ => {}
        }
        self.inner.apply(command).await
    }
}

/// A mount of a cluster in memory.
async fn mounted() -> Option<(Arc<SlowMeta>, MountSession, tempfile::TempDir)> {
    if !torchfs_tests::fuse_or_skip() {
        return None;
    }
    let meta = Arc::new(SlowMeta {
        inner: Arc::new(MemoryMeta::with_nodes(6)),
        delays_commit: AtomicBool::new(false),
        is_committed: Notify::new(),
        is_opened: Notify::new(),
    });
    let client = Client::builder()
        .build_with(HookedMeta::new(meta.clone()), Arc::new(MemoryStores::with_nodes(6)))
        .await
        .expect("a client");
    let directory = tempfile::tempdir().expect("a directory");
    fs::set_permissions(directory.path(), Permissions::from_mode(0o755)).expect("chmod");
    let mount = torchfs_fuse::mount(client, directory.path(), MountOptions::default()).expect("mounts");
    Some((meta, mount, directory))
}

async fn run(mut command: Command) -> Output {
    tokio::task::spawn_blocking(move || command.output().expect("starts")).await.expect("no panic")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn a_file_can_be_mapped_while_another_process_of_this_machine_commits_it() {
    let Some((meta, mount, directory)) = mounted().await else { return };
    let path = directory.path().join("map");
    let writing = path.clone();
    let mut writer = tokio::task::spawn_blocking(move || {
        let mut file = File::create(writing).expect("creates");
        file.write_all(&[1; 4096]).and_then(|()| file.sync_all()).expect("commits");
        file
    });
    let mut file = (&mut writer).await.expect("no panic");
    meta.delays_commit.store(true, Ordering::Relaxed);
    let writer = tokio::task::spawn_blocking(move || {
        file.write_all(&[2; 4096]).and_then(|()| file.sync_all()).expect("commits");
        file
    });
    meta.is_committed.notified().await;
    let mut python = Command::new("python3");
    let script =
        "import mmap, os, sys; f = os.open(sys.argv[1], os.O_RDWR); print(flush=True); mmap.mmap(f, 4096)[0] = 3";
    python.args(["-c", script]).arg(&path).stdout(Stdio::piped());
    let is_opened = meta.clone();
    let map = move || {
        let mut mapping = python.spawn().expect("starts");
        mapping.stdout.as_mut().expect("is piped").read_exact(&mut [0]).expect("opens the file");
        is_opened.is_opened.notify_one();
        mapping.wait().expect("ends")
    };
    assert!(tokio::task::spawn_blocking(map).await.expect("no panic").success());
    drop(writer.await.expect("no panic"));
    mount.unmount().await.expect("unmounts");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn o_creat_does_not_open_a_private_file_that_root_has_just_created_elsewhere() {
    if !rustix::process::geteuid().is_root() {
        torchfs_skip::skip("not root");
        return;
    }
    let Some((_, mount, directory)) = mounted().await else { return };
    let point = directory.path().to_owned();
    let chmod = move || fs::set_permissions(point, Permissions::from_mode(0o1777));
    tokio::task::spawn_blocking(chmod).await.expect("no panic").expect("chmod");
    let open = |name: &str| {
        let mut shell = Command::new("sh");
        shell.args(["-c", "exec 3<> \"$0\" && echo opened"]).arg(directory.path().join(name)).uid(1234).gid(1234);
        run(shell)
    };
    let own = open("own").await;
    assert_eq!(own.stdout, b"opened\n", "{}", String::from_utf8_lossy(&own.stderr));
    let opened = open(ROOT_SECRET).await;
    let stderr = String::from_utf8_lossy(&opened.stderr);
    assert!(opened.stdout.is_empty() && stderr.contains("ermission denied"), "{opened:?}");
    mount.unmount().await.expect("unmounts");
}
