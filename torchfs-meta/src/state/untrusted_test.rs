//! No command from a client makes `apply` panic, stop the node or take long.

use super::*;
use crate::kv::Durability;
use crate::kv::memory::MemoryKv;
use torchfs_corpus::Corpus;
use torchfs_protocol::layout::Profile;
use torchfs_protocol::meta::{IfExists, MetaQuery, Name, NewInode, NewKind, OriginRecord};
use torchfs_protocol::placement::FailureDomain;
use torchfs_protocol::{ClientId, ClusterId, NodeUuid, RequestId};

/// A file of the corpus.
#[derive(serde::Deserialize)]
enum CorpusRequest {
    Apply(Command),
    Query(MetaQuery),
}

/// A store with six nodes, reserved stripes, and the inodes that the corpus uses: directories `a` and `a/b`, and files
/// in both.
fn populated() -> StandaloneMetaStore {
    let store =
        StandaloneMetaStore::open(Box::new(MemoryKv::new()), Durability::Process, ClusterId(7), Profile::DEFAULT);
    let store = store.expect("opens");
    let mut sequence = 0;
    let mut run = |op: MetaOp| {
        sequence += 1;
        let request = RequestId { client: ClientId(1), sequence };
        store.apply_now(&Command { request, answered_below: sequence, op: op.into() }).expect("applies");
    };
    for number in 1..=6 {
        let (addr, domain) = (format!("n{number}:1"), FailureDomain::default());
        run(MetaOp::Register { uuid: NodeUuid(number), addr, domain, capacity_bytes: 1 << 30 });
    }
    run(DeferredOp::CreateOrigin(OriginRecord::new("s3://bucket", "")).into());
    let mut create = |parent, name: &str, kind| {
        let inode = NewInode { kind, mode: 0o755, uid: 0, gid: 0, mtime: None };
        let name = Name::new(name).expect("a name");
        run(MetaOp::Create { parent: InodeId(parent), name, inode, if_exists: IfExists::Fail, content: None });
    };
    create(1, "a", NewKind::Directory);
    create(2, "b", NewKind::Directory);
    (0..20).for_each(|number| create(3, &number.to_string(), NewKind::File));
    ["f", "g", "big"].into_iter().for_each(|name| create(2, name, NewKind::File));
    store.internal(InternalOp::ReserveStripes { count: 1000 }).expect("reserves");
    store
}

#[test]
fn no_bytes_from_a_client_crash_a_metadata_node() {
    let store = populated();
    let times = EntryTimes::from(Timestamp { seconds: 1000, nanos: 0 });
    Corpus::read("meta_request").fuzz(|bytes| match postcard::from_bytes(bytes) {
        Ok(CorpusRequest::Apply(command)) if command.op.is_public() => {
            drop(apply(store.kv(), times, &command).expect("the node goes on"));
        }
        Ok(CorpusRequest::Query(question)) => drop(query(store.kv(), &question)),
        _ => {}
    });
}
