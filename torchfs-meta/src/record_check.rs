//! [`check_records`]: checks the metadata in the data directory of a stopped node.

use crate::kv::{DamagePolicy, Durability, FjallEngine, KvEngine, StoreOptions};
use crate::raft::StateStore;
use crate::state;
use std::path::Path;
use torchfs_protocol::lock_file::lock_directory;
use torchfs_protocol::{Error, ErrorKind, Result};

/// Records are read mostly in the order of their keys, and nothing is changed.
const OPTIONS: StoreOptions = StoreOptions {
    cache_bytes: 16 << 20,
    memtable_bytes: 4 << 20,
    durability: Durability::Process,
    damage: DamagePolicy::Refuse,
};

/// Returns a description of every violated rule of the metadata in `directory`. The result is empty if all records are
/// consistent. It sorts records in temporary files in that directory. Blocks the thread.
/// Fails with `Exists` if a node uses the directory, `NotFound` if it has no metadata, and `Corrupt` if a record cannot
/// be read.
pub fn check_records(directory: &Path) -> Result<Vec<String>> {
    let path = directory.join("state");
    if !path.exists() || !FjallEngine.exists(&path)? {
        let message = format!("{} is not the data directory of a metadata node", directory.display());
        return Err(Error::new(ErrorKind::NotFound, message));
    }
    let _lock = lock_directory(directory)?;
    let store = StateStore::open(FjallEngine.open(&path, &OPTIONS)?, &directory.join("snapshots"))?;
    state::fsck_on_disk(&*store.view()?, store.snapshot_directory())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::damaged_log;
    use crate::kv::WriteBatch;
    use torchfs_protocol::layout::Profile;
    use torchfs_protocol::meta::{Command, InternalOp, MetaOp, Timestamp};
    use torchfs_protocol::{ClientId, ClusterId, RequestId};

    #[test]
    fn inconsistent_records_are_described() {
        let directory = tempfile::tempdir().expect("temporary directory");
        assert_eq!(check_records(directory.path()).expect_err("empty").kind(), ErrorKind::NotFound);
        let store = FjallEngine.open(&directory.path().join("state"), &OPTIONS).expect("creates");
        let closing = store.closing();
        drop(StateStore::open(store.clone(), &directory.path().join("snapshots")).expect("creates"));
        let space = store.spaces().expect("lists").into_iter().find(|name| name != "current").expect("the state");
        let space = store.space(&space).expect("opens");
        let op = InternalOp::Found { cluster: ClusterId(7), profile: Profile::DEFAULT };
        let request = RequestId { client: ClientId(1), sequence: 1 };
        let command = Command { request, answered_below: 0, op: MetaOp::Internal(op).into() };
        let (founding, _) = state::apply(&*space, Timestamp::default().into(), &command).expect("founds");
        space.write(founding, Durability::Disk).expect("writes");
        // The table of degraded stripes names one that does not exist.
        let key = [[8].as_slice(), &7u64.to_be_bytes()].concat();
        let batch = WriteBatch { changes: vec![(key, Some(Vec::new()))] };
        space.write(batch, Durability::Disk).expect("writes");
        drop((space, store));
        damaged_log::close(&[closing]);
        let violated = check_records(directory.path()).expect("reads");
        assert!(violated.contains(&"table 0x8 of stripes is not what the stripes say".to_owned()), "{violated:?}");
    }
}
