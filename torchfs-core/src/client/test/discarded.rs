//! Each kind of writer, ended in each way: its bytes are stored, or the good file stays.
//!
//! A call reports each loss.

use super::snapshots::start;
use super::{ClientRig, pattern};
use crate::{Client, ErrorKind, ExistingFile, OpenOptions, RemotePath, UploadOptions, sync};
use futures::executor::block_on;
use object_store::ObjectStoreExt;
use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use tokio::io::AsyncWriteExt;
use torchfs_protocol::meta::hooked::{HookedMeta, MetaHooks};
use torchfs_protocol::meta::{MetaQuery, MetaStore, QueryReply, Quota};

#[derive(Clone, Copy, Debug)]
enum WriterKind {
    SyncFile,
    SyncUpload,
    File,
    FileWriter,
    Upload,
    UploadWriter,
    Multipart,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum WriterEnd {
    Commit,
    Abort,
    Drop,
    FlushAndDrop,
    Panic,
}

fn all_cases() -> impl Iterator<Item = (WriterKind, WriterEnd)> {
    use {WriterEnd::*, WriterKind::*};
    let kinds = [SyncFile, SyncUpload, File, FileWriter, Upload, UploadWriter, Multipart];
    kinds.into_iter().flat_map(|kind| [Commit, Abort, Drop, FlushAndDrop, Panic].map(|end| (kind, end)))
}

impl WriterEnd {
    fn is_loss(self) -> bool {
        !matches!(self, WriterEnd::Commit | WriterEnd::Abort)
    }
}

/// Whether a later call fails for it.
fn is_reported((_, end): (WriterKind, WriterEnd)) -> bool {
    end.is_loss()
}

/// Writes "new", calls `meanwhile`, and ends the writer.
fn save(client: &sync::Client, path: &RemotePath, (kind, end): (WriterKind, WriterEnd), meanwhile: impl Fn()) {
    macro_rules! finish {
        (commit: $commit:expr, abort: $abort:expr, flush: $flush:expr) => {{
            meanwhile();
            match end {
                WriterEnd::Commit => assert!($commit.is_ok()),
                WriterEnd::Abort => $abort,
                WriterEnd::Drop => {}
                WriterEnd::FlushAndDrop => $flush,
                WriterEnd::Panic => resume_unwind(Box::new(end)),
            }
        }};
    }
    let write = async {
        let shared = client.as_async();
        match kind {
            WriterKind::SyncFile => {
                let mut file = client.create(path).unwrap();
                file.write_all(b"new").unwrap();
                finish!(commit: file.close(), abort: file.abort(), flush: file.flush().unwrap());
            }
            WriterKind::SyncUpload => {
                let mut upload = client.upload(path).unwrap();
                upload.write_all(b"new").unwrap();
                finish!(commit: upload.commit(), abort: upload.abort(), flush: upload.flush().unwrap());
            }
            WriterKind::File => {
                let file = shared.create(path).await.unwrap();
                file.write_at(0, "new".into()).await.unwrap();
                finish!(commit: file.close().await, abort: file.abort(), flush: ());
            }
            WriterKind::FileWriter => {
                let file = shared.create(path).await.unwrap();
                let mut writer = file.writer();
                writer.write_all(b"new").await.unwrap();
                finish!(commit: writer.shutdown().await, abort: file.abort(), flush: writer.flush().await.unwrap());
            }
            WriterKind::Upload => {
                let mut upload = shared.upload(path, UploadOptions::default()).await.unwrap();
                upload.write("new".into()).await.unwrap();
                finish!(commit: upload.commit().await, abort: upload.abort(), flush: upload.flush().await.unwrap());
            }
            WriterKind::UploadWriter => {
                let mut writer = shared.upload(path, UploadOptions::default()).await.unwrap().writer();
                writer.write_all(b"new").await.unwrap();
                finish!(commit: writer.shutdown().await, abort: writer.abort(), flush: writer.flush().await.unwrap());
            }
            WriterKind::Multipart => {
                let mut parts = shared.object_store().put_multipart(&path.to_string().into()).await.unwrap();
                parts.put_part("new".into()).await.unwrap();
                finish!(commit: parts.complete().await, abort: parts.abort().await.unwrap(), flush: ());
            }
        }
    };
    if let Err(panic) = catch_unwind(AssertUnwindSafe(|| block_on(write))) {
        assert!(panic.is::<WriterEnd>(), "{kind:?} {end:?}");
    }
}

/// Two clients of a cluster in which `/a/data/labels` has "cat dog".
fn two_clients() -> (sync::Client, Client) {
    let mut other = None;
    let client = sync::Client::over(async {
        let (rig, client) = start().await;
        other = Some(rig.client(Client::builder()).await);
        Ok(client)
    });
    (client.unwrap(), other.unwrap())
}

#[test]
fn a_discarded_write_is_reported_once_and_leaves_the_old_file() {
    for case @ (_, end) in all_cases() {
        let (client, _) = two_clients();
        for path in ["/a/data/labels", "/fresh"] {
            save(&client, &RemotePath::new(path.as_bytes()), case, || ());
            let error = client.sync().err().map(|error| error.to_string());
            assert_eq!(error.map(|text| text.contains(path)), is_reported(case).then_some(true), "{case:?}");
        }
        let expected = if end == WriterEnd::Commit { "new" } else { "cat dog" };
        assert_eq!(client.read_file("/a/data/labels").unwrap(), expected, "{case:?}");
        client.shutdown().unwrap();
    }
}

#[tokio::test]
async fn a_dropped_copy_or_file_from_an_inode_is_reported_unless_it_is_aborted() {
    for is_aborted in [false, true] {
        let (_, client) = start().await;
        let copy = client.upload_copy(b"/a/data/labels", b"/copy", UploadOptions::default()).await.unwrap();
        if is_aborted {
            copy.abort()
        } else {
            drop(copy)
        }
        assert_eq!(client.sync().await.is_ok(), is_aborted);

        let file = client.open_inode(client.stat("/a/data/labels").await.unwrap().ino).await.unwrap();
        file.write_at(0, "new".into()).await.unwrap();
        if is_aborted {
            file.abort()
        } else {
            drop(file)
        }
        assert_eq!(client.sync().await.is_ok(), is_aborted);
        assert_eq!(client.read_file("/a/data/labels").await.unwrap(), "cat dog");
        client.shutdown().await.unwrap();
    }
}

#[tokio::test]
async fn an_upload_whose_write_has_failed_fails_only_its_staged_directory() {
    for is_writer in [false, true] {
        let client = Client::in_memory().await.unwrap();
        let staged = client.stage_directory("/data").await.unwrap();
        client.set_quota("/", Quota::new(Some(1), None)).await.unwrap();
        for path in [RemotePath::new(b"/large"), staged.path().join(b"large")] {
            let mut upload = client.upload(&path, UploadOptions::default()).await.unwrap();
            let content = bytes::Bytes::from(vec![1; 40 << 20]);
            if is_writer {
                upload.writer().write_all(&content).await.unwrap_err();
            } else {
                upload.write(content).await.unwrap_err();
                drop(upload);
            }
        }
        client.sync().await.unwrap();
        assert!(staged.publish().await.unwrap_err().to_string().contains("/large are lost"));
    }
}

/// The spellings of a file to write, the source and target of a rename, and the file's path afterwards.
const MOVES: [[&str; 4]; 6] = [
    ["/run/tmp/w", "/run/tmp/w", "/run/w", "/run/w"],
    ["/run/tmp/w", "/run/tmp/w", "/a/data/labels", "/a/data/labels"],
    ["/run/tmp/w", "/run/tmp", "/run/step", "/run/step/w"],
    ["/run/tmp/w", "/run", "/done", "/done/tmp/w"],
    ["/link/w", "/run/tmp", "/run/step", "/run/step/w"],
    ["/run/tmp/w", "/link/../tmp", "/step", "/step/w"],
];

fn clients_for_moves() -> (sync::Client, Client) {
    let (client, other) = two_clients();
    client.mkdir_all("/run/tmp").unwrap();
    client.block_on(client.as_async().symlink("/run/tmp", "/link")).unwrap();
    (client, other)
}

#[test]
fn a_rename_commits_the_flushed_writers_that_it_moves_and_no_others() {
    for (case @ [path, from, to, moved], is_closed) in MOVES.into_iter().flat_map(|case| [(case, false), (case, true)])
    {
        let (client, other) = clients_for_moves();
        let [mut file, beside] = [path, "/running"].map(|path| {
            let mut file = client.create(path).unwrap();
            file.write_all(b"new").unwrap();
            file.flush().unwrap();
            file
        });
        client.rename(from, to).unwrap();
        assert_eq!(block_on(other.read_file(moved)).unwrap(), "new", "{case:?}");
        assert_eq!(block_on(other.read_file("/running")).unwrap(), "", "{case:?}");
        beside.abort();
        if is_closed {
            file.write_all(b" and more").unwrap();
            file.close().unwrap();
            assert_eq!(block_on(other.read_file(moved)).unwrap(), "new and more", "{case:?}");
        } else {
            drop(file);
        }
        client.shutdown().unwrap();
    }
}

#[test]
fn a_rename_commits_a_writer_that_another_client_has_moved_or_linked_below_its_source() {
    for is_link in [false, true] {
        let (client, other) = clients_for_moves();
        let mut file = client.create("/w").unwrap();
        file.write_all(b"new").unwrap();
        file.flush().unwrap();
        if is_link {
            block_on(other.link("/w", "/run/tmp/w")).unwrap();
        } else {
            block_on(other.rename("/w", "/run/tmp/w")).unwrap();
        }
        client.rename("/run/tmp", "/run/step").unwrap();
        assert_eq!(block_on(other.read_file("/run/step/w")).unwrap(), "new");
        file.close().unwrap();
    }
}

#[test]
fn a_rename_leaves_a_moved_or_linked_writer_outside_of_its_source_alone() {
    for is_link in [false, true] {
        let (client, other) = clients_for_moves();
        let mut file = client.create("/a/data/labels").unwrap();
        file.write_all(b"half").unwrap();
        file.flush().unwrap();
        if is_link {
            block_on(other.link("/a/data/labels", "/labels")).unwrap();
        } else {
            block_on(other.rename("/a/data/labels", "/labels")).unwrap();
        }
        client.rename("/run/tmp", "/run/step").unwrap();
        assert_eq!(block_on(other.read_file("/labels")).unwrap(), "cat dog");
        file.abort();
    }
}

#[test]
fn a_file_that_is_created_again_and_not_written_keeps_its_content_in_a_copy_or_rename() {
    let (client, other) = two_clients();
    let file = client.create("/a/data/labels").unwrap();
    client.block_on(client.as_async().copy_file("/a/data/labels", "/backup")).unwrap();
    client.rename("/a", "/b").unwrap();
    client.rename("/b/data/labels", "/labels").unwrap();
    file.abort();
    for path in ["/backup", "/labels"] {
        assert_eq!(block_on(other.read_file(path)).unwrap(), "cat dog", "{path}");
    }
}

#[test]
fn a_copy_through_a_link_has_the_flushed_bytes() {
    let (client, other) = two_clients();
    let mut file = client.create("/w").unwrap();
    file.write_all(b"new").unwrap();
    file.flush().unwrap();
    block_on(other.symlink("/w", "/latest")).unwrap();
    client.block_on(client.as_async().copy_file("/latest", "/copy")).unwrap();
    assert_eq!(block_on(other.read_file("/copy")).unwrap(), "new");
}

#[tokio::test]
async fn a_rename_whose_commit_has_failed_can_be_repeated() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    let file = client.create("/w").await.unwrap();
    file.write_at(0, "new".into()).await.unwrap();
    rig.meta.commit_faults.lock().push(ErrorKind::NoSpace);
    assert_eq!(client.rename("/w", "/done").await.unwrap_err().kind(), ErrorKind::NoSpace);
    client.rename("/w", "/done").await.unwrap();
    assert_eq!(rig.client().await.read_file("/done").await.unwrap(), "new");
}

#[test]
fn a_write_that_is_discarded_after_a_rename_is_missing_at_its_new_path() {
    for case @ [path, from, to, moved] in MOVES.into_iter().filter(|[.., moved]| !moved.ends_with("labels")) {
        let (client, _) = clients_for_moves();
        let mut file = client.create(path).unwrap();
        file.write_all(b"not flushed").unwrap();
        client.rename(from, to).unwrap();
        drop(file);
        let directory = RemotePath::new(moved.as_bytes()).parent();
        let refused = client.block_on(client.as_async().create_snapshot(directory, "v1")).unwrap_err();
        assert!(refused.to_string().contains(moved), "{case:?}: {refused}");
        client.sync().unwrap_err();
    }
}

#[test]
fn a_temporary_file_without_its_bytes_replaces_nothing() {
    for case @ (kind, _) in all_cases().filter(|&case| is_reported(case)) {
        let (client, _) = two_clients();
        let path = &RemotePath::new(b"/temporary");
        let rename = || client.rename(path, "/a/data/labels");
        save(&client, path, case, || assert!(matches!(kind, WriterKind::File) || rename().is_err()));
        assert!(block_on(client.as_async().copy_file(path, "/a/data/labels")).is_err(), "{case:?}");
        assert!(rename().is_err(), "{case:?}");
        client.write_file(path, "of an earlier save").unwrap();
        save(&client, path, case, || ());
        assert!(rename().is_err(), "{case:?}");

        save(&client, path, (kind, WriterEnd::Commit), || ());
        rename().unwrap();
        client.shutdown().unwrap();
    }
}

#[test]
fn no_client_publishes_a_directory_until_its_discarded_write_is_repeated() {
    for case @ (kind, end) in all_cases().filter(|(_, end)| end.is_loss()) {
        let (client, other) = two_clients();
        let staged = client.stage_directory("/a/data").unwrap();
        let resumed = other.resume_directory("/a/data", staged.path(), staged.ino()).unwrap();
        let path = &staged.path().join(b"labels");
        save(&client, path, case, || assert!(staged.publish().is_err()));
        if !matches!(kind, WriterKind::SyncFile | WriterKind::SyncUpload) {
            assert!(client.sync().is_err());
        }
        for refused in [block_on(resumed.publish()), staged.publish()] {
            assert!(refused.is_err_and(|error| error.to_string().contains("/labels are lost")), "{case:?}");
        }
        assert_eq!(client.read_file("/a/data/labels").unwrap(), "cat dog");

        save(&client, path, (kind, WriterEnd::Commit), || ());
        if end == WriterEnd::Drop { staged.publish() } else { block_on(resumed.publish()) }.unwrap();
        assert_eq!(client.read_file("/a/data/labels").unwrap(), "new");
        client.shutdown().unwrap();
    }
}

/// Repeats a discarded write when a publisher asks for its mark.
#[derive(Debug)]
struct LateRetry {
    meta: Arc<dyn MetaStore>,
    writer: Client,
    path: RemotePath,
}

#[async_trait::async_trait]
impl MetaHooks for LateRetry {
    fn inner(&self) -> &dyn MetaStore {
        &*self.meta
    }

    async fn query(&self, query: MetaQuery) -> crate::Result<QueryReply> {
        if matches!(&query, MetaQuery::Xattr { name, .. } if name.as_bytes().starts_with(b"user.discarded")) {
            self.writer.write_file(&self.path, "new").await?;
            self.writer.sync().await?;
        }
        self.meta.query(query).await
    }
}

#[tokio::test]
async fn a_mark_that_is_removed_during_a_publication_does_not_fail_it() {
    let (rig, writer) = start().await;
    let staged = writer.stage_directory("/a/data").await.unwrap();
    let path = staged.path().join(b"labels");
    writer.upload(&path, UploadOptions::default()).await.unwrap().write("lost".into()).await.unwrap();
    writer.sync().await.unwrap_err();

    let meta = HookedMeta::new(Arc::new(LateRetry { meta: rig.meta, writer, path }));
    let publisher = Client::builder().build_with(meta, rig.stores).await.unwrap();
    publisher.resume_directory("/a/data", staged.path(), staged.ino()).unwrap().publish().await.unwrap();
    assert_eq!(publisher.read_file("/a/data/labels").await.unwrap(), "new");
}

#[test]
fn an_aborted_new_file_replaces_nothing() {
    for case in all_cases().filter(|(_, end)| *end == WriterEnd::Abort) {
        let (client, other) = two_clients();
        let temporary = &RemotePath::new(b"/temporary");
        save(&client, temporary, case, || ());
        assert!(client.rename(temporary, "/a/data/labels").is_err(), "{case:?}");

        let staged = client.stage_directory("/a/data").unwrap();
        let resumed = other.resume_directory("/a/data", staged.path(), staged.ino()).unwrap();
        let path = &staged.path().join(b"labels");
        save(&client, path, case, || ());
        client.sync().unwrap();
        if client.stat(path).is_ok() {
            assert!(block_on(resumed.publish()).is_err() && staged.publish().is_err(), "{case:?}");
            assert_eq!(client.read_file("/a/data/labels").unwrap(), "cat dog");
            client.unlink(path).unwrap();
        }
        staged.publish().unwrap();
        client.shutdown().unwrap();
    }
}

#[test]
fn a_snapshot_reports_the_discarded_writes_below_its_directory() {
    for case in all_cases() {
        let (client, _) = two_clients();
        let snapshot = |path: &str, label| client.block_on(client.as_async().create_snapshot(path, label));
        client.mkdir_all("/other").unwrap();
        save(&client, &RemotePath::new(b"/a/data/fresh"), case, || ());
        snapshot("/other", "v1").unwrap();
        assert_eq!(snapshot("/a", "v1").is_err(), is_reported(case), "{case:?}");
        assert_eq!(client.sync().is_err(), is_reported(case), "{case:?}");
        snapshot("/a", "v2").unwrap();
    }
}

#[test]
fn each_spelling_of_a_path_finds_its_discarded_write() {
    let spellings = ["/a/data", "/latest", "/relative/data", "/a/data/train/.."];
    let pairs = spellings.into_iter().flat_map(|written| spellings.map(|named| (written, named)));
    let cases = Vec::from_iter(all_cases().filter(|&case| is_reported(case)));
    for (number, (written, named)) in pairs.enumerate() {
        // The object store refuses `..`.
        let is_possible =
            |(kind, _): &&(WriterKind, _)| !(matches!(kind, WriterKind::Multipart) && written.contains(".."));
        for &case in cases.iter().filter(is_possible).skip(number % 3).step_by(3) {
            let (client, _) = two_clients();
            let shared = client.as_async();
            block_on(shared.symlink("/a/data", "/latest")).unwrap();
            block_on(shared.symlink("a", "/relative")).unwrap();
            if number % 2 == 1 {
                block_on(shared.set_write_back("/a", Some(true))).unwrap();
                block_on(shared.allow_write_back());
            }
            client.write_file("/a/data/temporary", "of an earlier save").unwrap();
            save(&client, &RemotePath::new(format!("{written}/temporary").as_bytes()), case, || ());

            let snapshot = |path: String| client.block_on(shared.create_snapshot(path, "v1"));
            let is_refused = |error: crate::Error| error.to_string().contains("/temporary are lost");
            let (source, what) = (format!("{named}/temporary"), (written, named, case));
            assert!(snapshot(named.to_owned()).is_err_and(is_refused), "{what:?}");
            assert!(block_on(shared.copy_file(&source, "/a/data/labels")).is_err_and(is_refused), "{what:?}");
            assert!(client.rename(&source, "/a/data/labels").is_err_and(is_refused), "{what:?}");
            assert!(client.rename("/a", "/b").is_err_and(is_refused), "{what:?}");
            snapshot(format!("{named}/train")).unwrap();

            client.write_file(&source, "new").unwrap();
            snapshot(named.to_owned()).unwrap();
            client.shutdown().unwrap();
        }
    }
}

#[test]
fn removing_a_directory_settles_only_the_discarded_writes_in_it() {
    let paths = [("/a/data/train/fresh", false), ("/a/data/fresh", true), ("/a/data/train/../fresh", true)];
    // The object store refuses `..`.
    for case in all_cases().filter(|&case @ (kind, _)| is_reported(case) && !matches!(kind, WriterKind::Multipart)) {
        for (path, is_reported) in paths {
            let (client, _) = two_clients();
            save(&client, &RemotePath::new(path.as_bytes()), case, || ());
            client.remove_all("/a/data/train").unwrap();
            assert_eq!(client.sync().is_err(), is_reported, "{path} {case:?}");
        }
    }
}

#[test]
fn a_write_through_a_link_keeps_its_staged_directory_from_being_published() {
    for case @ (kind, _) in all_cases().filter(|(_, end)| *end == WriterEnd::Drop) {
        let (client, other) = two_clients();
        let staged = client.stage_directory("/a/data").unwrap();
        let resumed = other.resume_directory("/a/data", staged.path(), staged.ino()).unwrap();
        block_on(client.as_async().symlink(staged.path(), "/next")).unwrap();
        let path = &RemotePath::new(b"/next/labels");
        save(&client, path, case, || assert!(staged.publish().is_err(), "{case:?}"));
        assert_eq!(client.sync().is_err(), is_reported(case), "{case:?}");
        for refused in [block_on(resumed.publish()), staged.publish()] {
            assert!(refused.is_err_and(|error| error.to_string().contains("/labels are lost")), "{case:?}");
        }

        save(&client, path, (kind, WriterEnd::Commit), || ());
        block_on(resumed.publish()).unwrap();
        assert_eq!(client.read_file("/a/data/labels").unwrap(), "new");
    }
}

#[test]
fn shutdown_reports_an_open_writer_but_none_in_an_aborted_directory() {
    for case in all_cases().filter(|(_, end)| *end == WriterEnd::Drop) {
        let (client, _) = two_clients();
        let staged = client.stage_directory("/a/data").unwrap();
        save(&client, &staged.path().join(b"labels"), case, || ());
        staged.abort().unwrap();
        client.sync().unwrap();
        save(&client, &RemotePath::new(b"/f"), case, || assert!(client.clone().shutdown().is_err()));
    }
}

#[test]
fn a_later_append_does_not_make_up_for_a_discarded_one() {
    let (client, _) = two_clients();
    let staged = client.stage_directory("/a/data").unwrap();
    let path = &staged.path().join(b"labels");
    client.write_file(path, "cat dog").unwrap();
    let append = || client.upload_with(path, UploadOptions::default().existing(ExistingFile::Append));
    append().unwrap().write_all(b" cow").unwrap();
    client.open_writer(path, OpenOptions::new().append(true)).unwrap().write_all(b" hen").unwrap();
    let mut last = append().unwrap();
    last.write_all(b" pig").unwrap();
    last.commit().unwrap();
    assert!(client.shutdown().unwrap_err().to_string().starts_with("2 writers"));
}

#[test]
fn only_a_whole_content_makes_up_for_a_discarded_write() {
    let path = &RemotePath::new(b"/f");
    for case @ (kind, _) in all_cases().filter(|(_, end)| *end == WriterEnd::Panic) {
        let (client, _) = two_clients();
        save(&client, path, case, || ());
        let mut rest = client.open_writer(path, OpenOptions::new().create(true).append(true)).unwrap();
        rest.write_all(b"rest").unwrap();
        rest.close().unwrap();
        assert!(client.rename(path, "/a/data/labels").is_err(), "{case:?}");
        save(&client, path, (kind, WriterEnd::Commit), || ());
        client.shutdown().unwrap();
    }
}

#[test]
fn a_file_that_moves_while_it_is_open_keeps_its_flushed_bytes_and_reports_the_others() {
    let (client, _) = two_clients();
    client.mkdir_all("/tmp").unwrap();
    let mut file = client.create("/tmp/f").unwrap();
    file.write_all(b"new").and_then(|()| file.flush()).unwrap();
    client.rename("/tmp/f", "/a/data/labels").unwrap();
    file.write_all(b"er").unwrap();
    drop(file);
    client.remove_all("/tmp").unwrap();
    assert_eq!(client.read_file("/a/data/labels").unwrap(), "new");
    assert!(client.shutdown().is_err());
}

#[test]
fn after_a_sync_another_client_knows_of_open_files_and_of_settled_writes() {
    let (client, other) = two_clients();
    let staged = client.stage_directory("/a/data").unwrap();
    let resumed = other.resume_directory("/a/data", staged.path(), staged.ino()).unwrap();
    let path = |name: &str| staged.path().join(name.as_bytes());
    for name in ["given-up", "repeated"] {
        client.upload(path(name)).unwrap().write_all(b"new").unwrap();
    }
    client.unlink(path("given-up")).unwrap_err();
    client.write_file(path("repeated"), "new").unwrap();
    client.rename(path("repeated"), path("moved")).unwrap();

    let mut file = client.create(path("labels")).unwrap();
    file.write_all(b"new").unwrap();
    client.sync().unwrap();
    assert!(block_on(resumed.publish()).unwrap_err().to_string().contains("/labels"));
    file.close().unwrap();
    block_on(resumed.publish()).unwrap();
}

#[test]
fn a_writer_that_ends_with_its_thread_is_reported() {
    thread_local!(static WRITER: std::cell::RefCell<Option<sync::FileWriter>> = const { std::cell::RefCell::new(None) });
    let (client, _) = two_clients();
    let shared = client.clone();
    let write = move || WRITER.with_borrow_mut(|slot| slot.insert(shared.create("/f").unwrap()).write_all(b"new"));
    std::thread::spawn(write).join().unwrap().unwrap();
    assert!(client.shutdown().is_err());
}

#[test]
fn another_open_does_not_commit_a_discarded_replacement() {
    let (client, _) = two_clients();
    let other = client.open_writer("/a/data/labels", OpenOptions::new()).unwrap();
    client.create("/a/data/labels").unwrap().write_all(&pattern(1, 3 << 20)).unwrap();
    assert!(other.close().is_err());
    assert_eq!(client.read_file("/a/data/labels").unwrap(), "cat dog");
    assert!(client.shutdown().is_err());
}

#[tokio::test]
async fn the_writers_of_mounts_and_servers_report_nothing() {
    let (_, client) = start().await;
    let ino = client.stat("/a/data/labels").await.unwrap().ino;
    client.vfs().open_inode(ino).await.unwrap().write_at(0, "new".into()).await.unwrap();
    client.upload("/a/f", UploadOptions::default()).await.unwrap().abort_on_drop().write("new".into()).await.unwrap();
    client.rename("/a", "/b").await.unwrap();
    client.shutdown().await.unwrap();
}
