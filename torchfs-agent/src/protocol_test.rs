//! Tests of the protocol over a real socket, with a cluster in memory.

use crate::{AgentSettings, serve};
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use rustix::io::Errno;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use torchfs_core::cache::Cache;
use torchfs_core::{Client, ErrorKind, MemoryBudget};
use torchfs_meta::state::StandaloneMetaStore;
use torchfs_protocol::shard::memory::MemoryStores;

const DEADLINE: Duration = Duration::from_secs(120);

struct AgentRig {
    client: Client,
    files: crate::AgentFiles,
    _server: AbortOnDropHandle<()>,
    _directory: TempDir,
}

struct RawPeer(UnixStream);

async fn eventually(mut condition: impl AsyncFnMut() -> bool) {
    let wait = async {
        while !condition().await {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(DEADLINE, wait).await.expect("the condition comes true");
}

impl AgentRig {
    async fn start() -> AgentRig {
        AgentRig::within(MemoryBudget::default()).await
    }

    async fn within(memory: MemoryBudget) -> AgentRig {
        let directory = tempfile::tempdir_in("/tmp").unwrap();
        let builder =
            Client::builder().memory(memory.for_agent()).cache(Cache::builder(directory.path().join("cache")));
        let client =
            builder.build_with(Arc::new(StandaloneMetaStore::with_nodes(6)), Arc::new(MemoryStores::with_nodes(6)));
        let client = client.await.unwrap();
        let files = crate::AgentDirectory::below(directory.path()).unwrap().files("test").unwrap();
        let (served, own) = (client.clone(), files.clone());
        let server = tokio::spawn(async move {
            let running = own.lock_running(DEADLINE).await.unwrap();
            serve(served, (&own, &running), AgentSettings::default(), std::future::pending()).await.unwrap();
        });
        eventually(async || UnixStream::connect(files.socket()).await.is_ok()).await;
        AgentRig { client, files, _server: AbortOnDropHandle::new(server), _directory: directory }
    }

    async fn silent_peer(&self) -> RawPeer {
        RawPeer(UnixStream::connect(self.files.socket()).await.unwrap())
    }

    async fn peer(&self) -> RawPeer {
        let mut peer = self.silent_peer().await;
        peer.ok(json!({"op": "hello", "protocol": 1, "umask": 0o027}), b"").await;
        peer
    }
}

impl RawPeer {
    async fn send(&mut self, header: &[u8], payload: &[u8]) {
        let lengths = [header.len() as u32, payload.len() as u32].map(u32::to_le_bytes).concat();
        self.0.write_all(&[&lengths, header, payload].concat()).await.unwrap();
    }

    async fn receive(&mut self) -> (Vec<u8>, Value) {
        let receive = async {
            let mut payload = vec![0; self.0.read_u64_le().await.unwrap() as usize];
            self.0.read_exact(&mut payload).await.unwrap();
            let mut header = vec![0; self.0.read_u32_le().await.unwrap() as usize];
            self.0.read_exact(&mut header).await.unwrap();
            (payload, serde_json::from_slice(&header).unwrap())
        };
        timeout(DEADLINE, receive).await.unwrap()
    }

    async fn call(&mut self, header: Value, payload: &[u8]) -> (Vec<u8>, Value) {
        self.send(header.to_string().as_bytes(), payload).await;
        self.receive().await
    }

    async fn ok(&mut self, header: Value, payload: &[u8]) -> Value {
        let (_, answer) = self.call(header.clone(), payload).await;
        assert!(answer["error"].is_null() && answer["errors"][0].is_null(), "{header}: {answer}");
        answer
    }

    async fn fails(&mut self, header: Value, payload: &[u8], errno: Errno) {
        let (_, answer) = self.call(header.clone(), payload).await;
        let error = if answer["error"].is_null() { &answer["errors"][0] } else { &answer["error"] };
        assert_eq!(error["errno"], errno.raw_os_error(), "{header}: {answer}");
    }

    /// The last answer to a request that may have several.
    async fn last_answer(&mut self, header: Value) -> Value {
        let mut answer = self.call(header, b"").await.1;
        while answer["more"] == true {
            answer = self.receive().await.1;
        }
        answer
    }

    /// Like `last_answer`, for a request that must succeed.
    async fn done(&mut self, header: Value) -> Value {
        let answer = self.last_answer(header.clone()).await;
        assert!(answer["error"].is_null(), "{header}: {answer}");
        answer
    }

    /// Reads ranges of paths or of a handle. A failed entry is its errno.
    async fn read(&mut self, source: Value, ranges: &[(i64, i64)]) -> Vec<Result<Vec<u8>, i64>> {
        let columns = ranges.iter().map(|range| range.0).chain(ranges.iter().map(|range| range.1));
        let mut payload: Vec<u8> = columns.flat_map(i64::to_le_bytes).collect();
        payload.extend(source.as_str().unwrap_or_default().bytes());
        let header = json!({"op": "read", "count": ranges.len(), "ranges": true, "handle": source.as_u64()});
        let (payload, answer) = self.call(header, &payload).await;
        assert!(answer["error"].is_null(), "{answer}");
        let (lengths, mut bytes) = payload.split_at(8 * ranges.len());
        let mut entry =
            |len: i64| if len < 0 { Err(-len) } else { Ok(bytes.split_off(..len as usize).unwrap().to_vec()) };
        let entries: Vec<_> = lengths.as_chunks().0.iter().map(|len| entry(i64::from_le_bytes(*len))).collect();
        assert_eq!(answer["errors"].as_array().unwrap().len(), entries.iter().filter(|entry| entry.is_err()).count());
        assert!(bytes.is_empty());
        entries
    }

    async fn upload(&mut self, mut header: Value, content: &[u8]) -> Value {
        header["op"] = "create".into();
        let handle = self.ok(header, b"").await["handle"].take();
        self.ok(json!({"op": "write", "handle": handle}), content).await;
        handle
    }
}

fn bytes(text: &str) -> Result<Vec<u8>, i64> {
    Ok(text.into())
}

#[tokio::test]
async fn each_entry_of_a_read_has_its_bytes_or_its_errno() {
    let rig = AgentRig::start().await;
    let mut peer = rig.peer().await;
    let mut large = vec![0; 5 << 20];
    StdRng::seed_from_u64(1).fill_bytes(&mut large);
    let files = json!([["d/a", 5], ["d/empty", 0], ["large", large.len()]]);
    peer.ok(json!({"op": "put", "files": files}), &[b"hello", &large[..]].concat()).await;
    let ranges = [(0, -1), (0, -1), (0, -1), (0, -1), (0, -1), (-2, -1), (3, 99), (99, 1), (0, -1)];
    let read = peer.read("d/a\0nothing\0d\0d/a/b\0d/empty\0d/a\0d/a\0d/a\0large".into(), &ranges).await;
    let expected =
        [bytes("hello"), Err(2), Err(21), Err(20), bytes(""), bytes("lo"), bytes("lo"), bytes(""), Ok(large)];
    assert!(read == expected);
    let (payload, _) = peer.call(json!({"op": "read", "count": 1, "directory": "/d"}), b"a").await;
    assert_eq!(payload, b"\x05\0\0\0\0\0\0\0hello");
    assert_eq!(peer.call(json!({"op": "read", "count": 0}), b"").await, (Vec::new(), json!({"errors": []})));
}

#[tokio::test]
async fn an_entry_of_another_version_is_stale_and_fails_alone() {
    let rig = AgentRig::start().await;
    let mut peer = rig.peer().await;
    let mut versions = Vec::new();
    for content in ["old", "new"] {
        rig.client.write_file("/a", content).await.unwrap();
        let attr = rig.client.stat("/a").await.unwrap();
        versions.push([attr.ino.0, attr.version.0, attr.size]);
    }
    let [inode, version, size] = versions[1];
    versions.extend([[inode + 1, version, size], [inode, version + 1, size], [inode, version, size + 1]]);
    let payload: Vec<u8> = versions.iter().flatten().flat_map(|number| number.to_le_bytes()).chain(*b"a").collect();
    let (read, _) = peer.call(json!({"op": "read", "count": 5, "versions": true}), &payload).await;
    let stale = -i64::from(Errno::STALE.raw_os_error());
    assert_eq!(read, [&[stale, 3, stale, stale, stale].map(i64::to_le_bytes).concat()[..], b"new"].concat());
    peer.fails(json!({"op": "read", "count": 6, "versions": true}), &payload, Errno::INVAL).await;
    let handle = peer.ok(json!({"op": "open", "path": "a"}), b"").await["handle"].take();
    peer.fails(json!({"op": "read", "count": 1, "versions": true, "handle": handle}), &payload[..24], Errno::INVAL)
        .await;
}

#[tokio::test]
async fn a_handle_keeps_its_version_on_every_connection_and_ends_with_its_own() {
    let rig = AgentRig::start().await;
    let (mut owner, mut other) = (rig.peer().await, rig.peer().await);
    rig.client.write_file("/f", "the old text").await.unwrap();
    let opened = owner.ok(json!({"op": "open", "path": "/f"}), b"").await;
    other.ok(json!({"op": "put", "files": [["f", 3]]}), b"new").await;
    assert_eq!(other.read("f".into(), &[(0, -1)]).await, [bytes("new")]);
    assert_eq!(other.read(opened["handle"].clone(), &[(4, 3), (-4, -1)]).await, [bytes("old"), bytes("text")]);
    assert_eq!(other.read(opened["handle"].clone(), &[(0, 7)]).await, [bytes("the old")]);
    let again = json!({"op": "open", "path": "/f", "version": opened["attributes"]["version"]});
    other.fails(again, b"", Errno::STALE).await;
    drop(owner);
    let read = json!({"op": "read", "count": 1, "handle": opened["handle"]});
    eventually(async || other.call(read.clone(), b"").await.1["error"]["errno"] == Errno::BADF.raw_os_error()).await;
}

#[tokio::test]
async fn without_write_back_no_answer_is_queued_and_small_files_are_counted() {
    let rig = AgentRig::start().await;
    let mut peer = rig.peer().await;
    assert_eq!(peer.ok(json!({"op": "put", "files": [["a", 1]]}), b"a").await, json!({"errors": []}));
    peer.ok(json!({"op": "put", "files": [["b", 1], ["c", 1]]}), b"bc").await;
    assert_eq!(peer.ok(json!({"op": "sync"}), b"").await, json!({}));
    let stats = peer.ok(json!({"op": "stats"}), b"").await;
    assert_eq!(stats["small_files_written"]["requests"], 1);
    assert_eq!(stats["write_back"]["committed_changes"], 0);
}

#[tokio::test]
async fn an_upload_changes_nothing_before_its_commit() {
    let rig = AgentRig::start().await;
    let mut peer = rig.peer().await;
    rig.client.write_file("/f", "old").await.unwrap();
    let discarded = peer.upload(json!({"path": "/f"}), b"discarded").await;
    let first = peer.upload(json!({"path": "/d/e/x", "exclusive": true, "parents": true}), b"first").await;
    let second = peer.upload(json!({"path": "/d/e/x", "exclusive": true, "parents": true}), b"second").await;
    let appended = peer.upload(json!({"path": "/f", "append": true}), b" and more").await;
    peer.ok(json!({"op": "seal", "handle": first}), b"").await;
    peer.fails(json!({"op": "write", "handle": first}), b"late", Errno::INVAL).await;
    peer.ok(json!({"op": "close", "handles": [discarded]}), b"").await;
    assert_eq!(peer.read("f\0d".into(), &[(0, -1); 2]).await, [bytes("old"), Err(2)]);

    let (_, answer) = peer.call(json!({"op": "commit", "handles": [first, second, discarded, appended]}), b"").await;
    let errors = answer["errors"].as_array().unwrap().iter().map(|error| json!([error["index"], error["errno"]]));
    assert_eq!(errors.collect::<Value>(), json!([[1, 17], [2, 9]]));
    assert_eq!(peer.read("f\0d/e/x".into(), &[(0, -1); 2]).await, [bytes("old and more"), bytes("first")]);
    let mode = async |path| rig.client.stat(path).await.unwrap().mode;
    assert_eq!([mode("/f").await, mode("/d/e").await, mode("/d/e/x").await], [0o644, 0o750, 0o640]);
    for (path, errno) in [("/d", Errno::ISDIR), ("/f/x", Errno::NOTDIR), ("/no/x", Errno::NOENT), ("/", Errno::ISDIR)] {
        peer.fails(json!({"op": "create", "path": path}), b"", errno).await;
    }
}

#[tokio::test]
async fn names_are_made_listed_moved_and_removed() {
    let rig = AgentRig::start().await;
    let mut peer = rig.peer().await;
    peer.ok(json!({"op": "mkdir", "path": "a/b", "parents": true, "mode": 0o700}), b"").await;
    peer.send(br#"{"op": "put", "files": [["a/b/\udcff", 1], ["a/x", 3]]}"#, b"1odd").await;
    assert_eq!(peer.receive().await.1, json!({"errors": []}));
    rig.client.unlink(b"a/b/\xff").await.unwrap();
    assert_eq!(peer.ok(json!({"op": "copy", "from": "a/x", "to": "a/b/y"}), b"").await["attributes"]["size"], 3);
    peer.fails(json!({"op": "rename", "from": "a/x", "to": "a/b/y", "exclusive": true}), b"", Errno::EXIST).await;
    peer.ok(json!({"op": "rename", "from": "a/x", "to": "a/z"}), b"").await;
    assert_eq!(peer.read("a/b/y".into(), &[(0, -1)]).await, [bytes("odd")]);
    for (depth, expected) in [(json!(1), json!(["b", "z"])), (Value::Null, json!(["b", "b/y", "z"]))] {
        let listed = peer.ok(json!({"op": "list", "path": "/a/", "depth": depth}), b"").await;
        let mut paths: Vec<_> =
            listed["entries"].as_array().unwrap().iter().map(|it| it[0].as_str().unwrap()).collect();
        paths.sort_unstable();
        assert_eq!((json!(paths), &listed["more"]), (expected, &json!(false)));
    }
    let touched = peer.ok(json!({"op": "touch", "path": "a/b", "mtime_ns": 5}), b"").await;
    assert_eq!((&touched["attributes"]["mtime_ns"], &touched["attributes"]["mode"]), (&json!(5), &json!(0o700)));
    rig.client.symlink("a/z", "link").await.unwrap();
    assert_eq!(peer.ok(json!({"op": "stat", "path": "link", "no_follow": true}), b"").await["target"], "a/z");
    peer.fails(json!({"op": "rmdir", "path": "a"}), b"", Errno::NOTEMPTY).await;
    peer.fails(json!({"op": "remove", "paths": ["link", "a"]}), b"", Errno::ISDIR).await;
    peer.ok(json!({"op": "remove", "paths": ["a"], "recursive": true}), b"").await;
    assert_eq!(rig.client.list("/").await.unwrap(), []);
}

#[tokio::test]
async fn copies_share_the_stripes_of_their_source() {
    let rig = AgentRig::start().await;
    let mut peer = rig.peer().await;
    rig.client.write_file("/a", "content").await.unwrap();
    let stored = rig.client.status().await.unwrap().stored_bytes;
    assert_eq!(peer.ok(json!({"op": "copy", "from": "a", "to": "b"}), b"").await["attributes"]["mode"], 0o640);
    let program = peer.ok(json!({"op": "copy", "from": "a", "to": "program", "mode": 0o700}), b"").await;
    assert_eq!(program["attributes"]["mode"], 0o700);
    let batch = json!({"op": "copy_files", "paths": ["none", "a"], "targets": ["x", "d/c"], "parents": true});
    let errors = peer.call(batch, b"").await.1["errors"].take();
    assert_eq!((errors.as_array().unwrap().len(), &errors[0]["index"]), (1, &json!(0)));
    peer.fails(json!({"op": "copy_files", "paths": ["a"], "targets": []}), b"", Errno::INVAL).await;
    let handle = peer.ok(json!({"op": "create_copy", "from": "a", "path": "e"}), b"").await["handle"].take();
    peer.fails(json!({"op": "write", "handle": handle}), b"more", Errno::INVAL).await;
    peer.fails(json!({"op": "stat", "path": "e"}), b"", Errno::NOENT).await;
    peer.ok(json!({"op": "commit", "handles": [handle]}), b"").await;
    assert_eq!(rig.client.status().await.unwrap().stored_bytes, stored);
    peer.ok(json!({"op": "remove", "paths": ["a"]}), b"").await;
    assert_eq!(peer.read("b\0d/c\0e".into(), &[(0, -1); 3]).await, vec![bytes("content"); 3]);
}

#[tokio::test]
async fn a_snapshot_is_made_once_found_listed_and_removed() {
    let rig = AgentRig::start().await;
    let mut peer = rig.peer().await;
    peer.ok(json!({"op": "put", "files": [["p/d/a", 3], ["p/d/e/b", 2], ["p/d@taken", 0]]}), b"oldbb").await;
    rig.client.symlink("p/d/e", "inner").await.unwrap();
    let create = |path: &str, label: &str, exist_ok: bool| json!({"op": "create_snapshot", "path": path, "label": label, "exist_ok": exist_ok});
    let made = peer.done(create("/p/d", "v1", true)).await["snapshot"].take();
    assert_eq!(json!([made["path"], made["state"], made["files"], made["bytes"]]), json!(["/p/d@v1", "ready", 2, 5]));
    for (request, errno) in [
        (create("/p/d", "v1", false), Errno::EXIST),
        (create("/p/d", "taken", true), Errno::EXIST),
        (create("/p/d", "a/b", true), Errno::INVAL),
        (create("/p/none", "v1", true), Errno::NOENT),
        (json!({"op": "create", "path": "/p/d@v1/a"}), Errno::ROFS),
        (json!({"op": "create", "path": "/p/d@v1/new/a", "parents": true}), Errno::ROFS),
        (json!({"op": "remove_snapshot", "path": "/p/d"}), Errno::INVAL),
        (json!({"op": "remove_snapshot", "path": "/p/d@v1", "id": "another"}), Errno::STALE),
    ] {
        assert_eq!(peer.last_answer(request.clone()).await["error"]["errno"], errno.raw_os_error(), "{request}");
    }
    peer.ok(json!({"op": "remove", "paths": ["p/d"], "recursive": true}), b"").await;
    assert_eq!(peer.done(create("p/d/", "v1", true)).await["snapshot"], made, "it outlives its source");
    assert_eq!(peer.read("p/d@v1/a".into(), &[(0, -1)]).await, [bytes("old")]);

    let found = peer.last_answer(json!({"op": "find_snapshots", "paths": ["p/d@v1/e/b", "p/d@taken", "inner"]})).await;
    let mut expected = made.clone();
    expected["state_ids"] = json!([made["id"]]);
    assert_eq!((&found["snapshots"], &found["errors"][0]["index"]), (&json!([expected, null, null]), &json!(2)));
    assert_eq!(peer.done(json!({"op": "list_snapshots"})).await["snapshots"], json!([made]));
    peer.done(json!({"op": "remove_snapshot", "path": "/p/d@v1", "id": made["id"]})).await;
    assert_eq!(peer.done(json!({"op": "list_snapshots"})).await["snapshots"], json!([]));
}

#[tokio::test]
async fn an_agent_watches_for_changes_only_once_it_has_used_live_data() {
    let rig = AgentRig::start().await;
    rig.client.mkdir_all("/data").await.unwrap();
    rig.client.write_file("/data/a", "one").await.unwrap();
    rig.client.create_snapshot("/data", "v1").await.unwrap();
    let mut peer = rig.peer().await;
    let bound = peer.ok(json!({"op": "open_frozen", "path": "/data@v1"}), b"").await["inode"].clone();
    let read = json!({"op": "read", "directory": "/data@v1", "bound": bound, "count": 1});
    assert!(peer.call(read, b"a").await.0.ends_with(b"one"));
    peer.ok(json!({"op": "stats"}), b"").await;
    assert_eq!(rig.client.meta().seen(), None);
    peer.ok(json!({"op": "stat", "path": "/data/a"}), b"").await;
    eventually(async || rig.client.meta().seen().is_some()).await;
}

#[tokio::test]
async fn a_snapshot_has_a_digest_and_is_compared_and_restored() {
    let rig = AgentRig::start().await;
    let mut peer = rig.peer().await;
    peer.ok(json!({"op": "put", "files": [["d/changed", 3], ["d/e/kept", 1], ["d/gone", 1]]}), b"oldkg").await;
    peer.done(json!({"op": "create_snapshot", "path": "d", "label": "v1"})).await;
    let digest = json!({"op": "snapshot_digest", "path": "d@v1"});
    let (computed, stored) = (peer.done(digest.clone()).await, peer.done(digest).await);
    assert_eq!(computed["digest"], rig.client.snapshot_digest(b"/d@v1".as_slice()).await.unwrap().to_string());
    assert_eq!(computed, stored);

    peer.ok(json!({"op": "put", "files": [["d/changed", 5], ["d/new", 1]]}), b"othern").await;
    peer.ok(json!({"op": "remove", "paths": ["d/gone"]}), b"").await;
    let diff = json!({"op": "diff_snapshot", "path": "d@v1"});
    let expected = json!([["content", "changed"], ["removed", "gone"], ["added", "new"]]);
    assert_eq!(peer.done(diff.clone()).await["differences"], expected);
    let part = peer.last_answer(json!({"op": "restore_snapshot", "path": "d@v1/e"})).await;
    assert_eq!(part["error"]["errno"], Errno::INVAL.raw_os_error());

    peer.done(json!({"op": "restore_snapshot", "path": "d@v1", "to": "clone"})).await;
    peer.done(json!({"op": "restore_snapshot", "path": "d@v1"})).await;
    assert_eq!(peer.done(diff).await["differences"], json!([]));
    let read = peer.read("d/changed\0d/new\0clone/gone".into(), &[(0, -1); 3]).await;
    assert_eq!(read, [bytes("old"), Err(2), bytes("g")]);
}

#[tokio::test]
async fn orders_count_the_reads_of_other_connections_and_end_with_their_own() {
    let rig = AgentRig::start().await;
    let (mut sampler, mut worker) = (rig.peer().await, rig.peer().await);
    worker.ok(json!({"op": "put", "files": [["a", 2], ["b", 6]]}), b"aa001122").await;
    sampler.ok(json!({"op": "announce"}), b"{\"name\": \"files\", \"until\": \"exit\"}\na\nb\n").await;
    let records =
        [[4u64, 0].map(u64::to_le_bytes).concat(), [2u32, 2, 0, 0].map(u32::to_le_bytes).concat(), b"b".into()];
    let order =
        json!({"op": "announce_records", "name": "records", "epoch": 3, "files": 1, "count": 2, "until": "close"});
    assert_eq!(sampler.ok(order, &records.concat()).await["bytes"], 4);
    assert_eq!(worker.read("a\0b".into(), &[(0, -1), (4, 2)]).await, [bytes("aa"), bytes("22")]);
    let orders = worker.ok(json!({"op": "orders"}), b"").await;
    let read = orders["epochs"].as_array().unwrap().iter().map(|it| json!([it["name"], it["epoch"], it["read"]]));
    assert_eq!(read.collect::<Value>(), json!([["files", 0, 1], ["records", 3, 1]]));
    assert_eq!(worker.ok(json!({"op": "stats"}), b"").await["agent"]["bytes_read"], 4);
    drop(sampler);
    eventually(async || worker.ok(json!({"op": "orders"}), b"").await["epochs"] == json!([])).await;
}

#[tokio::test]
async fn a_bad_request_gets_an_error_and_the_connection_continues() {
    let rig = AgentRig::start().await;
    let mut peer = rig.silent_peer().await;
    peer.fails(json!({"op": "stats"}), b"", Errno::PROTO).await;
    peer.fails(json!({"op": "hello", "protocol": 2, "new": 1}), b"", Errno::PROTO).await;
    peer.ok(json!({"op": "hello", "protocol": 1}), b"").await;
    let records = |files: u64, count: u64| json!({"op": "announce_records", "name": "n", "epoch": 0, "files": files, "count": count});
    for (header, payload, errno) in [
        (json!({"op": "melt", "heat": 1}), &b""[..], Errno::OPNOTSUPP),
        (json!(["stats"]), b"", Errno::INVAL),
        (json!({"op": "stat", "pat": "a"}), b"", Errno::INVAL),
        (json!({"op": "stat"}), b"", Errno::INVAL),
        (json!({"op": "read", "count": u64::MAX}), b"a", Errno::TOOBIG),
        (json!({"op": "read", "count": 3}), b"a\0b", Errno::INVAL),
        (json!({"op": "read", "count": 1, "ranges": true}), b"a", Errno::INVAL),
        (json!({"op": "read", "count": 1, "ranges": true}), &[0xf0; 17], Errno::INVAL),
        (json!({"op": "read", "count": 1}), &[b'a'; 100_000], Errno::NAMETOOLONG),
        (json!({"op": "write", "handle": 1}), b"a", Errno::BADF),
        (json!({"op": "put", "files": [["a", u64::MAX], ["b", 2]]}), b"a", Errno::INVAL),
        (json!({"op": "announce"}), b"{nonsense", Errno::INVAL),
        (records(1, u64::MAX), b"a", Errno::INVAL),
        (records(1, 1), &[1; 17], Errno::INVAL),
    ] {
        peer.fails(header, payload, errno).await;
    }
    assert_eq!(rig.client.stat("a").await.unwrap_err().kind(), ErrorKind::NotFound);
}

#[tokio::test]
async fn no_bytes_in_a_header_end_a_connection() {
    let rig = AgentRig::start().await;
    let (mut peer, mut random) = (rig.peer().await, StdRng::seed_from_u64(2));
    let headers = [
        json!({"op": "read", "count": 2, "ranges": true, "directory": "d"}),
        json!({"op": "put", "files": [["d/a", 17], ["b", 18]], "mode": 420}),
        json!({"op": "announce_records", "name": "n", "epoch": 1, "files": 2, "count": 2, "rank": 1, "world_size": 2}),
        json!({"op": "touch", "path": "b", "mtime_ns": -1}),
    ];
    for header in headers.iter().cycle().take(2000) {
        let (mut header, mut payload) = (header.to_string().into_bytes(), [&[0; 32][..], b"a\0b"].concat());
        let changed = if random.random() { &mut header } else { &mut payload };
        let at = random.random_range(0..changed.len());
        changed[at] = if random.random() { random.random() } else { random.random_range(b'0'..=b'9') };
        peer.send(&header, &payload).await;
        assert!(peer.receive().await.1.is_object());
    }
}

#[tokio::test]
async fn oversized_and_stalled_requests_leave_other_readers_alone() {
    let rig = AgentRig::start().await;
    rig.client.write_file("/f", vec![7; 1 << 20]).await.unwrap();
    for lengths in [[u32::MAX, 0], [2, u32::MAX]] {
        let mut peer = rig.peer().await;
        peer.0.write_all(&lengths.map(u32::to_le_bytes).concat()).await.unwrap();
        assert_eq!(peer.receive().await.1["error"]["errno"], Errno::TOOBIG.raw_os_error());
        assert_eq!(peer.0.read(&mut [0]).await.unwrap(), 0, "the connection has ended");
    }
    let mut stalled = Vec::new();
    for _ in 0..4 {
        // One asks for 200 MiB and reads nothing, and one never sends the 256 MiB that it has promised.
        let (mut reader, mut writer) = (rig.peer().await, rig.peer().await);
        reader.send(br#"{"op": "read", "count": 200}"#, b"f").await;
        reader.0.read_u64_le().await.unwrap();
        writer.0.write_all(&[0, 256 << 20].map(u32::to_le_bytes).concat()).await.unwrap();
        stalled.extend([reader, writer]);
    }
    assert!(rig.peer().await.read("f".into(), &[(0, -1)]).await == [Ok(vec![7; 1 << 20])]);
    let samples = rig.peer().await.read("f".into(), &[(5, 1); 1000]).await;
    assert_eq!(samples, vec![Ok(vec![7]); 1000]);
}

#[tokio::test]
async fn requests_that_are_larger_than_their_pools_get_through() {
    let rig = AgentRig::within(MemoryBudget::new(MemoryBudget::BYTES_MIN).unwrap()).await;
    let (mut peer, content) = (rig.peer().await, vec![7; 20 << 20]);
    peer.send(format!(r#"{{"op": "put", "files": [["f", {}]]}}"#, content.len()).as_bytes(), &content).await;
    assert_eq!(peer.receive().await.1.to_string(), r#"{"errors":[]}"#);
    peer.send(br#"{"op": "copy", "from": "f", "to": "g"}"#, b"").await;
    assert_eq!(peer.receive().await.1["attributes"]["size"], content.len());
    assert!(peer.read("g".into(), &[(0, -1)]).await == [Ok(content)]);
    assert_eq!(peer.read("g".into(), &[(0, 0); 10_000]).await.len(), 10_000);
}

#[tokio::test]
async fn a_listing_comes_in_several_answers_and_its_indices_hold_until_its_paths_change() {
    let rig = AgentRig::start().await;
    let mut peer = rig.peer().await;
    let names: Vec<String> = (0..1200).map(|number| format!("{}/{number:0>240}", number / 500)).collect();
    let files: Vec<Value> = names.iter().map(|name| json!([format!("/d/{name}"), 1])).collect();
    peer.ok(json!({"op": "put", "files": files}), &[7; 1200]).await;

    peer.send(br#"{"op": "list_files", "path": "/d"}"#, b"").await;
    let (mut listed, mut answers) = (Vec::new(), 0);
    let digest = loop {
        let (payload, mut header) = peer.receive().await;
        let count = header["count"].as_u64().unwrap() as usize;
        let (sizes, ends, paths) = (&payload[..8 * count], &payload[8 * count..12 * count], &payload[12 * count..]);
        assert_eq!(sizes, 1u64.to_le_bytes().repeat(count));
        let mut start = 0;
        for end in ends.as_chunks().0.iter().map(|end| u32::from_le_bytes(*end) as usize) {
            listed.push(String::from_utf8(paths[start..end].strip_suffix(b"\0").unwrap().to_vec()).unwrap());
            start = end;
        }
        answers += usize::from(count > 0);
        if header["more"] == false {
            break header["digest"].take();
        }
    };
    assert_eq!((listed, answers), (names, 2));

    let order = json!({"op": "announce_indices", "name": "n", "epoch": 0, "path": "/d", "digest": digest, "count": 2});
    let indices = [5u32, 9999].map(u32::to_le_bytes).concat();
    let answer = peer.ok(order.clone(), &indices).await;
    assert_eq!((&answer["entries"], &answer["unknown"]), (&json!(1), &json!(1)));
    peer.fails(order.clone(), &indices[..7], Errno::INVAL).await;
    peer.ok(json!({"op": "put", "files": [["/d/new", 0]]}), b"").await;
    peer.fails(order, &indices, Errno::STALE).await;
    peer.fails(json!({"op": "list_files", "path": "/none"}), b"", Errno::NOENT).await;
}
