//! Test support for copying trees: an in-memory cluster, and a comparison of two local trees.

use crate::xattr::{self, Xattrs};
use crate::{TreeOptions, TreeReport, get_tree, put_tree};
use std::collections::BTreeMap;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use torchfs_core::{Client, ClientBuilder, InodeId, NodeId, Version};
use torchfs_meta::state::StandaloneMetaStore;
use torchfs_protocol::meta::{Attr, FeatureOp, FileKind, Timestamp};
use torchfs_protocol::security::{ClientAccess, NewToken, ScopeDirectory, TokenDescription, TokenGrant};
use torchfs_protocol::shard::fault::{Fault, FaultyStore};
use torchfs_protocol::shard::memory::{MemoryStore, MemoryStores};

/// Attributes of an inode for tests that only use its number and kind.
pub fn attr(ino: u64, kind: FileKind) -> Attr {
    let time = Timestamp::default();
    Attr {
        ino: InodeId(ino),
        kind,
        mode: 0,
        nlink: 1,
        uid: 0,
        gid: 0,
        size: 0,
        allocated: 0,
        atime: time,
        mtime: time,
        ctime: time,
        version: Version(1),
        rdev: 0,
        xattr_bytes: 0,
        profile: None,
    }
}

/// A client over six in-memory storage nodes.
#[derive(Debug)]
pub struct TransferRig {
    pub client: Client,
    pub faults: Vec<Arc<FaultyStore>>,
    pub meta: Arc<StandaloneMetaStore>,
    pub stores: Arc<MemoryStores>,
}

impl TransferRig {
    pub async fn new() -> Self {
        TransferRig::with_umask(0o022).await
    }

    pub async fn with_umask(umask: u32) -> Self {
        TransferRig::with_builder(Client::builder().umask(umask)).await
    }

    pub async fn with_builder(builder: ClientBuilder) -> Self {
        let meta = Arc::new(StandaloneMetaStore::with_nodes(6));
        let stores = Arc::new(MemoryStores::default());
        let mut faults = Vec::new();
        for number in 1..=6 {
            let store = Arc::new(FaultyStore::new(Arc::new(MemoryStore::default())));
            stores.insert(NodeId(number), store.clone());
            faults.push(store);
        }
        let client = builder.build_with(meta.clone(), stores.clone()).await.expect("a client");
        TransferRig { client, faults, meta, stores }
    }

    pub async fn other_client(&self, builder: ClientBuilder) -> Client {
        builder.build_with(self.meta.clone(), self.stores.clone()).await.expect("a client")
    }

    /// Makes the first `count` nodes fail every request. The others work.
    pub fn fail(&self, count: usize, fault: Fault) {
        for (at, store) in self.faults.iter().enumerate() {
            store.set((at < count).then_some(fault));
        }
    }

    /// Number of read requests to storage nodes since the last call.
    pub fn reads(&self) -> usize {
        self.faults.iter().map(|store| store.take_requests()).map(|requests| requests.get + requests.get_many).sum()
    }

    pub async fn put(&self, source: &Path, target: &str) -> TreeReport {
        let report = put_tree(&self.client, source, target, exact()).await.expect("put");
        assert!(report.failed.is_empty(), "{:?}", report.failed);
        report
    }

    pub async fn get(&self, source: &str, target: &Path) -> TreeReport {
        let report = get_tree(&self.client, source, target, exact()).await.expect("get");
        assert!(report.failed.is_empty(), "{:?}", report.failed);
        report
    }
}

/// Options that preserve everything.
pub fn exact() -> TreeOptions {
    TreeOptions { preserve_permissions: true, devices: true, ..TreeOptions::default() }
}

/// The visible properties of one entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VisibleEntry {
    kind: &'static str,
    mode: u32,
    owner: (u32, u32),
    mtime: (i64, i64),
    /// Size and checksum of a regular file. For further names of the same file, the path of the first one.
    content: Option<Result<(u64, u32), PathBuf>>,
    target: Option<PathBuf>,
    pub xattrs: Xattrs,
}

/// All entries below `root`, by relative path.
pub fn visible_entries(root: &Path) -> BTreeMap<PathBuf, VisibleEntry> {
    let mut tree = BTreeMap::new();
    let mut first_names = BTreeMap::new();
    look(root, Path::new(""), &mut first_names, &mut tree);
    tree
}

fn look(
    root: &Path,
    path: &Path,
    first_names: &mut BTreeMap<u64, PathBuf>,
    tree: &mut BTreeMap<PathBuf, VisibleEntry>,
) {
    let full = if path == Path::new("") { root.to_owned() } else { root.join(path) };
    let found = std::fs::symlink_metadata(&full).expect("is there");
    let kind = found.file_type();
    let content = kind.is_file().then(|| match first_names.get(&found.ino()) {
        Some(first) => Err(first.clone()),
        None => {
            first_names.insert(found.ino(), path.to_owned());
            let bytes = std::fs::read(&full).expect("reads");
            Ok((bytes.len() as u64, crc32c::crc32c(&bytes)))
        }
    });
    let one = VisibleEntry {
        kind: match () {
            () if kind.is_file() => "file",
            () if kind.is_dir() => "folder",
            () if kind.is_symlink() => "link",
            () if kind.is_fifo() => "pipe",
            () if kind.is_socket() => "socket",
            () => "device",
        },
        mode: if kind.is_symlink() { 0 } else { found.mode() & 0o7777 },
        owner: (found.uid(), found.gid()),
        mtime: (found.mtime(), found.mtime_nsec()),
        content,
        target: kind.is_symlink().then(|| std::fs::read_link(&full).expect("a link")),
        xattrs: xattrs(&full),
    };
    tree.insert(path.to_owned(), one);
    if kind.is_dir() {
        let mut names: Vec<_> =
            std::fs::read_dir(&full).expect("lists").map(|entry| entry.expect("an entry").file_name()).collect();
        names.sort();
        names.iter().for_each(|name| look(root, &path.join(name), first_names, tree));
    }
}

fn xattrs(path: &Path) -> Xattrs {
    let mut xattrs = xattr::read(path, path).expect("reads attributes");
    xattrs.sort();
    xattrs
}

/// Asserts that two trees are equal, and reports the first difference.
#[track_caller]
pub fn assert_same(left: &Path, right: &Path) {
    let (left, right) = (visible_entries(left), visible_entries(right));
    for (path, one) in &left {
        assert_eq!(Some(one), right.get(path), "{}", path.display());
    }
    assert_eq!(left.len(), right.len(), "only on the right: {:?}", right.keys().find(|path| !left.contains_key(*path)));
}

/// Pseudo-random bytes that depend on the seed.
pub fn bytes(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut bytes);
    bytes
}

pub fn write(path: impl AsRef<Path>, content: impl AsRef<[u8]>) {
    std::fs::write(path, content).expect("writes");
}

/// Writes a file in place, as a program on a mount does. Without a retention, that releases its stripes at once.
pub async fn overwrite(client: &Client, path: &str, content: &'static str) {
    let file = client.create(path).await.unwrap();
    file.write_at(0, content.into()).await.unwrap();
    file.close().await.unwrap();
}

/// Creates a token that may read a directory. It separates no files.
pub async fn create_scope(client: &Client, path: &str) {
    let scope = vec![ScopeDirectory::readable(client.stat(path).await.expect("is there").ino, path.to_owned())];
    let (token, _) = NewToken::generate(TokenGrant::Client(ClientAccess::ReadOnly), Duration::ZERO);
    let create = FeatureOp::CreateToken(token, TokenDescription::new(None, scope));
    client.meta().apply_for_done(create.into()).await.expect("creates");
}
