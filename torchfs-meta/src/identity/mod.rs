//! The identity of a data directory: a small text file that is written before anything else and checked at every start.
//!
//! This module also locks the directory against other processes and detects copies. [`Incarnations`] holds what a node
//! must remember to recognise a peer whose directory was wiped, copied or restored.

mod damage;
mod file;
mod incarnations;

pub use self::incarnations::{Incarnations, Introduction, PeerMatch};

use self::file::{FILE, MetaIdentity, aside};
use crate::authority::{AUTHORITY_FILE, AUTHORITY_FILE_ASIDE};
use crate::disk_reserve::DiskReserve;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::UNIX_EPOCH;
use torchfs_protocol::lock_file::{LOCK_FILE, lock_directory};
use torchfs_protocol::private_dir::{foreign_entry, make_private, restrict};
use torchfs_protocol::{Error, ErrorKind, IoContext, MetaId, Result};
use tracing::warn;

/// The lock on a data directory. Dropping it unlocks the directory.
#[derive(Debug)]
pub struct DirectoryLock {
    // Closing the file releases the lock.
    _lock: File,
}

/// The location of a data directory, derived from its file `lock`. This file is created once and never replaced, so a
/// copy of the directory has another inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct DirectoryLocation {
    inode: u64,
    /// The creation time of the file, if the file system records it.
    born_ns: Option<u128>,
}

impl DirectoryLocation {
    fn of(lock: &File) -> Result<Self> {
        let found = lock.metadata().io(|| "read the lock file of a data directory")?;
        let born = found.created().ok().and_then(|born| born.duration_since(UNIX_EPOCH).ok());
        Ok(DirectoryLocation { inode: found.ino(), born_ns: born.map(|born| born.as_nanos()) })
    }

    fn is_same(self, other: DirectoryLocation) -> bool {
        let differ = self.born_ns.zip(other.born_ns).is_some_and(|(one, other)| one != other);
        self.inode == other.inode && !differ
    }
}

/// Locks `directory` for node `id`. Initialises an empty directory, and checks the identity of any other. `peers` are the
/// metadata nodes that the operator has named; none if the cluster knows them.
///
/// Fails with:
/// - [`ErrorKind::Exists`]: another process uses the directory.
/// - [`ErrorKind::InvalidInput`]: it belongs to another node, or holds something else.
/// - [`ErrorKind::Protocol`]: it has another format version.
/// - [`ErrorKind::Corrupt`]: the identity file is damaged.
/// - [`ErrorKind::NotFound`]: it does not exist, and `peers` is empty.
pub fn claim(directory: &Path, id: MetaId, peers: &BTreeSet<MetaId>) -> Result<(DirectoryLock, Incarnations)> {
    if !peers.is_empty() && !peers.contains(&id) {
        let message = format!("metadata node {id} is not among its own peers: add its address to --peers");
        return Err(Error::new(ErrorKind::InvalidInput, message));
    }
    if peers.is_empty() && !directory.join(FILE).exists() {
        return Err(no_members(directory));
    }
    make_private(directory)?;
    let lock = lock_directory(directory)?;
    let place = DirectoryLocation::of(&lock)?;
    let mut is_restored = false;
    let identity = match std::fs::read(directory.join(FILE)) {
        Ok(bytes) => {
            let mut identity = MetaIdentity::parse(&String::from_utf8_lossy(&bytes), directory)?;
            compare(&identity, id, peers, directory)?;
            is_restored = resume(&mut identity, place, directory);
            identity
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            refuse_foreign(directory)?;
            MetaIdentity::new(id, peers.clone(), place)
        }
        Err(error) => return Err(Error::io(format!("read {}", directory.join(FILE).display()), error)),
    };
    restrict(directory)?;
    DiskReserve::new(directory).release_if_full()?;
    identity.write(directory)?;
    Ok((DirectoryLock { _lock: lock }, Incarnations::new(directory.to_owned(), identity, is_restored)))
}

/// The error of a node that does not know the other metadata nodes.
pub fn no_members(directory: &Path) -> Error {
    let message = format!(
        "data directory {} names no metadata nodes: start the node with --peers, or with --join",
        directory.display()
    );
    Error::new(ErrorKind::NotFound, message)
}

/// Creates the data directory of a node that votes from its first start on. `fill` writes the data first, so that no node
/// accepts the directory if this is interrupted.
///
/// Fails with:
/// - [`ErrorKind::Exists`]: another process uses the directory.
/// - [`ErrorKind::InvalidInput`]: it is not empty.
/// - An error of `fill`.
pub fn create(
    directory: &Path,
    id: MetaId,
    members: BTreeSet<MetaId>,
    fill: impl FnOnce() -> Result<()>,
) -> Result<()> {
    make_private(directory)?;
    let lock = lock_directory(directory)?;
    if let Some(name) = foreign_entry(directory, |name| name == LOCK_FILE)? {
        let message = format!("data directory {} contains '{name}': give an empty directory", directory.display());
        return Err(Error::new(ErrorKind::InvalidInput, message));
    }
    restrict(directory)?;
    fill()?;
    MetaIdentity { admitted: true, ..MetaIdentity::new(id, members, DirectoryLocation::of(&lock)?) }.write(directory)
}

/// Records the start of this process. Returns whether the directory is a copy, or was restored from a backup.
fn resume(identity: &mut MetaIdentity, place: DirectoryLocation, directory: &Path) -> bool {
    let is_restored = identity.place.is_some_and(|known| !known.is_same(place));
    if is_restored {
        warn!(
            "data directory {} was copied, moved to another file system or restored from a backup, so it may be \
             missing changes that metadata node {} has acknowledged since. The node does not vote until it has \
             caught up",
            directory.display(),
            identity.id
        );
        identity.renew();
    } else {
        identity.start();
    }
    identity.place = Some(place);
    is_restored
}

/// Whether a refused or interrupted first start can leave a file with this name.
pub(crate) fn is_leftover(name: &OsStr) -> bool {
    name == LOCK_FILE || name == aside().as_os_str() || name == AUTHORITY_FILE_ASIDE
}

fn refuse_foreign(directory: &Path) -> Result<()> {
    // A node that joins receives the authority before its first start.
    match foreign_entry(directory, |name| is_leftover(name) || name == AUTHORITY_FILE)? {
        None => Ok(()),
        Some(name) => {
            let message = format!(
                "data directory {} contains '{name}' and does not belong to a metadata node: give an empty directory",
                directory.display()
            );
            Err(Error::new(ErrorKind::InvalidInput, message))
        }
    }
}

fn compare(found: &MetaIdentity, id: MetaId, peers: &BTreeSet<MetaId>, directory: &Path) -> Result<()> {
    let directory = directory.display();
    if found.id != id {
        let message = format!(
            "data directory {directory} belongs to metadata node {}, and this is node {id}: start it with --id {} or \
             give another directory",
            found.id, found.id
        );
        return Err(Error::new(ErrorKind::InvalidInput, message));
    }
    // Nodes that were added later are not in --peers, and removed ones still are. A node that does not vote yet asks its
    // peers for the members.
    let unknown: BTreeSet<MetaId> =
        peers.iter().copied().filter(|id| !found.members.contains(id) && !found.met.contains_key(id)).collect();
    if found.admitted && !unknown.is_empty() {
        let message = format!(
            "data directory {directory} belongs to a cluster of the metadata nodes {}, but --peers also names {}: \
             `torchfs meta add` adds nodes (the addresses in --peers may change)",
            list(&found.members),
            list(&unknown)
        );
        return Err(Error::new(ErrorKind::InvalidInput, message));
    }
    Ok(())
}

fn list(members: &BTreeSet<MetaId>) -> String {
    members.iter().map(MetaId::to_string).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(ids: &[u64]) -> BTreeSet<MetaId> {
        ids.iter().map(|&id| MetaId(id)).collect()
    }

    fn refused(directory: &Path, id: u64, ids: &[u64]) -> Error {
        let error = claim(directory, MetaId(id), &members(ids)).expect_err("refused");
        assert!(error.to_string().contains(&directory.display().to_string()) || id == 9, "{error}");
        error
    }

    #[test]
    fn a_directory_is_taken_back_by_the_same_node_and_refused_to_others() {
        let directory = tempfile::tempdir().expect("directory");
        let path = directory.path();
        assert_eq!(refused(path, 2, &[]).kind(), ErrorKind::NotFound);
        claim(path, MetaId(2), &members(&[1, 2, 3])).expect("new").1.admit().expect("writes");
        drop(claim(path, MetaId(2), &members(&[1, 2, 3])).expect("again"));
        drop(claim(path, MetaId(2), &members(&[])).expect("the log names them"));
        assert!(refused(path, 1, &[1, 2, 3]).to_string().contains("--id 2"));
        assert!(refused(path, 2, &[1, 2, 3, 4]).to_string().contains("--peers also names 4"));
        drop(claim(path, MetaId(2), &members(&[2, 3])).expect("members may be missing"));
        assert_eq!(refused(path, 9, &[1, 2]).kind(), ErrorKind::InvalidInput);
    }

    #[test]
    fn an_empty_directory_or_a_copy_is_another_incarnation_and_does_not_vote() {
        let directory = tempfile::tempdir().expect("directory");
        let path = directory.path().join("original");
        let open = |path: &Path| claim(path, MetaId(2), &members(&[1, 2, 3])).expect("opens").1;
        let incarnation = |node: &Incarnations| node.introduction(MetaId(1)).incarnation;
        let new = open(&path);
        assert!(!new.is_admitted());
        new.admit().expect("writes");
        let first = incarnation(&new);
        drop(new);
        let again = open(&path);
        assert!(again.is_admitted());
        assert_eq!(incarnation(&again), first);
        drop(again);

        let copy = directory.path().join("copy");
        std::fs::create_dir(&copy).expect("makes");
        for file in [FILE, LOCK_FILE] {
            std::fs::copy(path.join(file), copy.join(file)).expect("copies");
        }
        let copied = open(&copy);
        assert!(!copied.is_admitted() && copied.introduction(MetaId(1)).before.is_empty());
        assert_ne!(incarnation(&copied), first);
        copied.admit().expect("writes");
        drop(copied);
        assert!(open(&copy).is_admitted(), "it is noticed once");
        let moved = directory.path().join("moved");
        std::fs::rename(&path, &moved).expect("moves");
        assert!(open(&moved).is_admitted(), "another name is not another directory");

        std::fs::remove_file(moved.join(FILE)).expect("wipes");
        assert_ne!(incarnation(&open(&moved)), first);
        assert!(!open(&moved).is_admitted());
    }

    #[test]
    fn a_directory_of_the_time_before_incarnations_may_vote() {
        let directory = tempfile::tempdir().expect("directory");
        let body = "torchfs metadata node\nformat 1\nid 2\nmembers 1 2 3\n";
        let text = format!("{body}checksum {:08x}\n", crc32c::crc32c(body.as_bytes()));
        std::fs::write(directory.path().join(FILE), text).expect("writes");
        let open = || claim(directory.path(), MetaId(2), &members(&[1, 2, 3])).expect("opens").1;
        let first = open();
        assert!(first.is_admitted());
        let incarnation = |node: &Incarnations| node.introduction(MetaId(1)).incarnation;
        assert_eq!(incarnation(&open()), incarnation(&first), "it is drawn once");
    }

    #[test]
    fn a_directory_in_use_of_another_format_damaged_or_foreign_is_refused() {
        let directory = tempfile::tempdir().expect("directory");
        let path = directory.path();
        let held = claim(path, MetaId(1), &members(&[1])).expect("new");
        let error = refused(path, 1, &[1]);
        assert_eq!(error.kind(), ErrorKind::Exists);
        assert!(error.to_string().contains(&format!("pid {}", std::process::id())), "{error}");
        drop(held);
        let text = std::fs::read_to_string(path.join(FILE)).expect("reads");
        std::fs::write(path.join(FILE), text.replace("format 1", "format 2")).expect("writes");
        assert_eq!(refused(path, 1, &[1]).kind(), ErrorKind::Protocol);
        std::fs::write(path.join(FILE), text.replace("id 1", "id 3")).expect("writes");
        assert_eq!(refused(path, 3, &[3]).kind(), ErrorKind::Corrupt);
        std::fs::remove_file(path.join(FILE)).expect("removes");
        std::fs::write(path.join("holiday.jpg"), "x").expect("writes");
        assert_eq!(refused(path, 1, &[1]).kind(), ErrorKind::InvalidInput);
    }
}
