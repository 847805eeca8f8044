//! Tests of opening and closing files by path.

use super::{ClientRig, open_or_create};
use crate::client::{Client, File, OpenOptions};
use crate::error::{ErrorKind, Result};
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use torchfs_protocol::shard::fault::Fault;
use tracing_subscriber::fmt::MakeWriter;

/// The log of the current thread.
#[derive(Clone, Debug, Default)]
struct CapturedLog(Arc<Mutex<Vec<u8>>>);

impl CapturedLog {
    fn take(&self) -> String {
        String::from_utf8(std::mem::take(&mut *self.0.lock())).expect("text")
    }
}

impl io::Write for CapturedLog {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for CapturedLog {
    type Writer = CapturedLog;

    fn make_writer(&'a self) -> CapturedLog {
        self.clone()
    }
}

#[tokio::test(start_paused = true)]
async fn a_created_file_replaces_the_old_content_when_it_is_closed() {
    let rig = ClientRig::new().await;
    let (client, other) = (rig.client().await, rig.client().await);
    client.write_file("/a", "the old version").await.expect("written");
    drop(client.create("/a").await.expect("created"));
    assert_eq!(client.read_file("/a").await.expect("read"), "the old version", "nothing was committed");

    let file = client.create("/a").await.expect("created");
    assert_eq!(file.attr().size, 0);
    file.write_at(0, "new".into()).await.expect("written");
    assert_eq!(other.read_file("/a").await.expect("read"), "the old version");
    rig.set_faults(0, Some(Fault::Fail(ErrorKind::Unavailable)));
    assert_eq!(file.clone().close().await.expect_err("no node answers").kind(), ErrorKind::Unavailable);
    rig.set_faults(0, None);
    assert_eq!(other.read_file("/a").await.expect("read"), "the old version");
    assert_eq!(file.close().await.expect("closed").size, 3);
    assert_eq!(other.read_file("/a").await.expect("read"), "new");
}

#[tokio::test(start_paused = true)]
async fn options_mean_the_same_as_in_std() {
    let directory = tempfile::tempdir().expect("a directory");
    let local = directory.path().join("file");
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    for bits in 0..128 {
        let [read, write, append, truncate, create, create_new, exists] =
            std::array::from_fn(|bit| bits & 1 << bit != 0);
        if exists {
            std::fs::write(&local, "old").expect("written");
            client.write_file("/file", "old").await.expect("written");
        }
        let expected = std::fs::OpenOptions::new()
            .read(read)
            .write(write)
            .append(append)
            .truncate(truncate)
            .create(create)
            .create_new(create_new)
            .open(&local);
        let options = OpenOptions::new()
            .read(read)
            .write(write)
            .append(append)
            .truncate(truncate)
            .create(create)
            .create_new(create_new);
        let size = async |opened: Result<File>| Ok::<_, io::Error>(opened?.close().await?.size);
        let found = size(options.open(&client, "/file").await).await;
        let expected = expected.and_then(|file| Ok(file.metadata()?.len()));
        assert_eq!(
            found.map_err(|error| error.kind()),
            expected.map_err(|error| error.kind()),
            "{options:?}, {exists}"
        );
        assert_eq!(client.stat("/file").await.is_ok(), local.exists(), "{options:?}");
        if local.exists() {
            std::fs::remove_file(&local).expect("removed");
            client.unlink("/file").await.expect("removed");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn lost_writes_are_logged_once_unless_a_commit_has_reported_them() {
    let log = CapturedLog::default();
    let subscriber = tracing_subscriber::fmt().with_writer(log.clone()).with_ansi(false).finish();
    let _guard = tracing::subscriber::set_default(subscriber);
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    let written = async |client: &Client| {
        let file = open_or_create(client, "/dir/file").await;
        file.write_at(0, "text".into()).await.expect("written");
        file
    };
    client.mkdir("/dir").await.expect("made");
    let (file, other) = (written(&client).await, written(&client).await);
    drop(file);
    assert_eq!(log.take(), "", "another open has the writes");
    drop(other);
    let message = log.take();
    assert!(message.contains("WARN") && message.contains("/dir/file") && message.contains("close"), "{message}");
    assert_eq!(message.lines().count(), 1, "{message}");

    let file = client.vfs().open_inode(client.stat("/dir/file").await.expect("stat").ino).await.expect("opened");
    file.truncate(7).await.expect("grown");
    let ino = file.ino();
    drop(file);
    assert!(log.take().contains(&format!("inode {ino}")));

    written(&client).await.close().await.expect("closed");
    rig.set_faults(0, Some(Fault::Fail(ErrorKind::Unavailable)));
    written(&client).await.close().await.expect_err("no node answers");
    assert_eq!(log.take(), "");
    rig.set_faults(0, Some(Fault::Hang));
    let file = written(&client).await;
    let cancelled = tokio::time::timeout(Duration::from_millis(10), file.close()).await;
    assert!(cancelled.is_err() && client.open_files().all().is_empty());
    assert!(log.take().contains("/dir/file"), "a cancelled close has no result");
    drop(client.open("/dir/file").await.expect("opened"));
    assert_eq!(log.take(), "");
}
