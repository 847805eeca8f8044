//! Tests `recover` of a queue against a model, with random queues, conflicts and interruptions.

use super::change::QueuedChange;
use super::saved;
use crate::cache::Cache;
use crate::client::{Client, UnsavedWrite, unsaved_writes};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{InodeId, Version};
use crate::layout::Profile;
use async_trait::async_trait;
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use torchfs_meta::state::StandaloneMetaStore;
use torchfs_protocol::meta::hooked::{HookedMeta, MetaHooks};
use torchfs_protocol::meta::{
    Attr, AttrChange, Command, ContentChange, FileKind, IfExists, MetaOp, MetaResponse, MetaStore, Name, NewInode,
    NewKind, RenameMode, Timestamp,
};
use torchfs_protocol::shard::memory::MemoryStores;

/// All files have this time and one of few sizes, as in shards. Only their bytes differ.
const MTIME: Timestamp = Timestamp { seconds: 1000, nanos: 0 };
const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];
const THEIRS: &[u8] = b"theirs!!";

/// Metadata with a clock, which ends a run before or after one of its changes.
#[derive(Debug)]
struct InterruptedMeta {
    inner: StandaloneMetaStore,
    seconds: AtomicI64,
    /// Counts down before and after each change. The run ends at 0.
    countdown: AtomicI64,
}

impl InterruptedMeta {
    fn tick(&self) -> Timestamp {
        let now = Timestamp { seconds: self.seconds.fetch_add(1, Ordering::Relaxed), nanos: 0 };
        self.inner.set_time(now);
        now
    }

    fn interrupt(&self) -> Result<()> {
        match self.countdown.fetch_sub(1, Ordering::Relaxed) {
            0 => Err(Error::new(ErrorKind::NotPermitted, "interrupted")),
            _ => Ok(()),
        }
    }
}

#[async_trait]
impl MetaHooks for InterruptedMeta {
    fn inner(&self) -> &dyn MetaStore {
        &self.inner
    }

    async fn apply(&self, command: Command) -> Result<MetaResponse> {
        self.tick();
        self.interrupt()?;
        let response = self.inner.apply(command).await;
        self.interrupt().and(response)
    }
}

/// The mode and content of each path; no content for a directory.
type ModelTree = BTreeMap<String, (u32, Option<Bytes>)>;

/// The directory `/wb` as a program sees it, and the queue that leads there.
struct QueueModel {
    meta: Arc<InterruptedMeta>,
    client: Client,
    cache: tempfile::TempDir,
    rng: StdRng,
    /// By their paths below `/wb`, which is "".
    inodes: BTreeMap<String, (Attr, Bytes)>,
    changes: Vec<QueuedChange>,
    /// The tree before each change, and after the last.
    trees: Vec<ModelTree>,
    /// The files whose content is only in the cluster.
    committed: BTreeSet<InodeId>,
}

impl QueueModel {
    async fn new(seed: u64) -> QueueModel {
        let (seconds, countdown) = (AtomicI64::new(2_000_000_000), AtomicI64::new(-1));
        let meta = Arc::new(InterruptedMeta { inner: StandaloneMetaStore::with_nodes(6), seconds, countdown });
        let cache = tempfile::tempdir().expect("directory");
        let client = Client::builder().cache(Cache::builder(cache.path()).max_bytes(8 << 20));
        let client = client
            .build_with(HookedMeta::new(meta.clone()), Arc::new(MemoryStores::with_nodes(6)))
            .await
            .expect("client");
        let mut inodes = BTreeMap::from([(String::new(), (client.mkdir("/wb").await.expect("makes"), Bytes::new()))]);
        let mut committed = BTreeSet::new();
        for (path, content) in [("/a", "old data"), ("/b", ""), ("/c", "")] {
            client.write_file(format!("/wb{path}"), content).await.expect("writes");
            let attr = client.stat(format!("/wb{path}")).await.expect("is there");
            committed.extend((attr.size > 0).then_some(attr.ino));
            inodes.insert(path.to_owned(), (attr, content.into()));
        }
        let (rng, changes, trees) = (StdRng::seed_from_u64(seed), Vec::new(), Vec::new());
        let mut model = QueueModel { meta, client, cache, rng, inodes, changes, trees, committed };
        model.trees.push(model.tree());
        model
    }

    fn tree(&self) -> ModelTree {
        let entry = |(path, (attr, content)): (&String, &(Attr, Bytes))| {
            (path.clone(), (attr.mode, (attr.kind == FileKind::File).then(|| content.clone())))
        };
        self.inodes.iter().skip(1).map(entry).collect()
    }

    fn place(&self, path: &str) -> (InodeId, Name) {
        let (parent, name) = path.rsplit_once('/').expect("a parent");
        (self.inodes[parent].0.ino, Name::new(name).expect("a name"))
    }

    fn push(&mut self, op: MetaOp, attr: Attr, content: Bytes, replaced: Option<(InodeId, Version)>) {
        let is_shown = !matches!(op, MetaOp::Rename { .. } | MetaOp::Unlink { .. } | MetaOp::Rmdir { .. });
        self.changes.push(QueuedChange { op, time: attr.ctime, attr, is_shown, content, replaced, name: None });
        self.trees.push(self.tree());
    }

    fn create(&mut self, path: &str, kind: NewKind, content: Bytes) {
        let (ctime, size, (parent, name)) = (self.meta.tick(), content.len() as u64, self.place(path));
        let (ino, mode) = (InodeId(1_000_000 + self.changes.len() as u64), 0o755);
        let (version, profile) = (Version(Version::NEW.0 + u64::from(size > 0)), Some(Profile::DEFAULT));
        let base = self.inodes[""].0.clone();
        let attr =
            Attr { ino, kind: kind.kind(), mode, size, atime: ctime, mtime: MTIME, ctime, version, profile, ..base };
        let inode = NewInode { kind, mode, uid: attr.uid, gid: attr.gid, mtime: None };
        self.inodes.insert(path.to_owned(), (attr.clone(), content.clone()));
        self.push(
            MetaOp::Create { parent, name, inode, if_exists: IfExists::Fail, content: None },
            attr,
            content,
            None,
        );
    }

    /// Changes an inode, and returns its attributes.
    fn touch(&mut self, path: &str, change: impl FnOnce(&mut (Attr, Bytes))) -> Attr {
        let inode = self.inodes.get_mut(path).expect("is there");
        inode.0.ctime = self.meta.tick();
        change(inode);
        inode.0.clone()
    }

    fn write(&mut self, path: &str, content: Bytes) {
        let attr = self.touch(path, |(attr, old)| {
            (attr.size, attr.mtime, attr.version) = (content.len() as u64, MTIME, Version(attr.version.0 + 1));
            *old = content.clone();
        });
        self.push(MetaOp::Commit { ino: attr.ino, change: ContentChange::nothing() }, attr, content, None);
    }

    fn chmod(&mut self, path: &str, mode: u32) {
        let attr = self.touch(path, |(attr, _)| attr.mode = mode);
        let change = AttrChange { mode: Some(mode), ..AttrChange::default() };
        self.push(MetaOp::SetAttr { ino: attr.ino, change }, attr, Bytes::new(), None);
    }

    fn rename(&mut self, from: &str, to: &str) {
        let (attr, (parent, name), (new_parent, new_name)) =
            (self.touch(from, |_| ()), self.place(from), self.place(to));
        let moved = self.inodes.remove(from).expect("is there");
        let replaced = self.inodes.insert(to.to_owned(), moved).map(|(attr, _)| (attr.ino, attr.version));
        let op = MetaOp::Rename { parent, name, new_parent, new_name, mode: RenameMode::Replace };
        self.push(op, attr, Bytes::new(), replaced);
    }

    fn remove(&mut self, path: &str) {
        let (attr, (parent, name)) = (self.touch(path, |_| ()), self.place(path));
        self.inodes.remove(path);
        let op =
            if attr.kind == FileKind::File { MetaOp::Unlink { parent, name } } else { MetaOp::Rmdir { parent, name } };
        self.push(op, attr, Bytes::new(), None);
    }

    fn queue_random_changes(&mut self, count: usize) {
        while self.changes.len() < count {
            let mut choose = |kind| {
                let paths = self.inodes.iter().filter(|(_, (attr, _))| attr.kind == kind);
                paths.map(|(path, _)| path.clone()).choose(&mut self.rng)
            };
            let (file, directory) = (choose(FileKind::File), choose(FileKind::Directory).unwrap_or_default());
            let path = format!("{directory}/{}", NAMES.choose(&mut self.rng).expect("a name"));
            let content = Bytes::from(format!("{:08x}", self.rng.random::<u32>()));
            let is_empty = !self.inodes.keys().any(|other| other.starts_with(&format!("{path}/")));
            match (self.rng.random_range(0..16), self.inodes.get(&path).map(|(attr, _)| attr.kind), file) {
                (0..4, None, _) => self.create(&path, NewKind::File, content),
                (4, None, _) => self.create(&path, NewKind::File, Bytes::new()),
                (5, None, _) => self.create(&path, NewKind::Directory, Bytes::new()),
                (6..8, _, Some(file)) if self.inodes[&file].1.is_empty() => self.write(&file, content),
                (8..10, _, Some(file)) => self.chmod(&file, 0o600 + self.changes.len() as u32),
                (10..14, None | Some(FileKind::File), Some(file)) if file != path => self.rename(&file, &path),
                (14.., Some(_), _) if is_empty => self.remove(&path),
                _ => {}
            }
        }
    }

    async fn save(&self) -> UnsavedWrite {
        let (inner, why) = (&self.client.inner, Error::new(ErrorKind::Stale, "revoked"));
        let recovery = inner.recovery.clone().expect("it has a cache");
        saved::save(recovery, inner.writing.staging.clone(), InodeId::ROOT, self.changes.clone(), [].into(), &why)
            .await
            .expect("saves");
        unsaved_writes(self.cache.path()).expect("lists").remove(0)
    }

    /// Runs `recover` until a run is not interrupted.
    async fn recover(&mut self, unsaved: &UnsavedWrite, path: Option<&[u8]>) -> Result<()> {
        loop {
            self.meta.countdown.store(self.rng.random_range(0..12), Ordering::Relaxed);
            let recovered = self.client.recover(unsaved, path).await;
            self.meta.countdown.store(-1, Ordering::Relaxed);
            if !recovered.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotPermitted) {
                return recovered.map(drop);
            }
        }
    }

    async fn stored(&self, top: &str) -> ModelTree {
        let (mut tree, mut directories) = (ModelTree::new(), vec![String::new()]);
        while let Some(directory) = directories.pop() {
            for entry in self.client.list(format!("{top}{directory}")).await.expect("lists") {
                let path = format!("{directory}/{}", entry.name);
                let content = match entry.attr.kind {
                    FileKind::File => Some(self.client.read_file(format!("{top}{path}")).await.expect("reads")),
                    _ => None,
                };
                directories.extend(content.is_none().then(|| path.clone()));
                tree.insert(path, (entry.attr.mode, content));
            }
        }
        tree
    }
}

#[tokio::test]
#[ignore = "long tier"]
async fn interrupted_runs_in_place_store_a_prefix_and_keep_the_files_of_others() {
    let mut conflicts = 0;
    for seed in 0..40 {
        let mut model = QueueModel::new(seed).await;
        model.queue_random_changes(25);
        let (unsaved, mut theirs) = (model.save().await, BTreeSet::new());
        for _ in 0..=NAMES.len() {
            // Another client takes a free name, before the first run or between two.
            let path = format!("/{}", NAMES.choose(&mut model.rng).expect("a name"));
            if theirs.is_empty() && model.client.stat(format!("/wb{path}")).await.is_err() {
                model.client.write_file(format!("/wb{path}"), THEIRS).await.expect("writes");
                theirs.insert(path);
            }
            let recovered = model.recover(&unsaved, None).await;
            let mut stored = model.stored("/wb").await;
            for path in std::mem::take(&mut theirs) {
                assert_eq!(stored.remove(&path).and_then(|(_, content)| content), Some(THEIRS.into()), "seed {seed}");
                model.client.unlink(format!("/wb{path}")).await.expect("removes");
            }
            assert!(model.trees.contains(&stored), "seed {seed}: {stored:?} is no prefix after {recovered:?}");
            let Err(error) = recovered else { break };
            assert!(
                error.kind() == ErrorKind::Conflict && error.to_string().contains("exists"),
                "seed {seed}: {error}"
            );
            conflicts += 1;
        }
        model.recover(&unsaved, None).await.expect("nothing is in the way");
        assert_eq!(model.stored("/wb").await, model.tree(), "seed {seed}");
    }
    assert!(conflicts >= 10, "{conflicts}");
}

#[tokio::test]
#[ignore = "long tier"]
async fn interrupted_runs_to_another_directory_store_each_file_and_name_the_rest() {
    let mut outcomes = BTreeSet::new();
    for seed in 0..40 {
        let mut model = QueueModel::new(seed).await;
        model.queue_random_changes(4 + seed as usize / 2);
        let unsaved = model.save().await;
        let recovered = model.recover(&unsaved, Some(b"/saved")).await;
        let (stored, top) = (model.stored("/saved").await, format!("/directory-{}", model.inodes[""].0.ino));
        for (path, (mode, content)) in model.tree() {
            let ino = model.inodes[&path].0.ino;
            if !model.committed.contains(&ino) && model.changes.iter().any(|change| change.attr.ino == ino) {
                let found = stored.get(&format!("{top}{path}")).or(stored.get(&format!("/file-{ino}")));
                assert_eq!(found, Some(&(mode, content)), "seed {seed}: {path} in {stored:?}");
            }
        }
        let is_in_place_only = |change: &QueuedChange| {
            model.committed.contains(&change.attr.ino)
                || matches!(change.op, MetaOp::Unlink { .. }) && change.attr.ino.0 < 1_000_000
        };
        match model.changes.iter().filter(|change| is_in_place_only(change)).count() {
            0 => recovered.clone().expect("stores all"),
            count => {
                let text = recovered.clone().expect_err("leaves some out").to_string();
                assert_eq!(text.matches("only in place").count(), count, "seed {seed}: {text}");
            }
        }
        assert_eq!(model.stored("/wb").await, model.trees[0], "seed {seed}");
        outcomes.insert(recovered.is_ok());
    }
    assert_eq!(outcomes.len(), 2);
}

#[tokio::test]
async fn later_content_and_modes_of_others_stay_and_are_named() {
    let mut model = QueueModel::new(0).await;
    model.chmod("/a", 0o600);
    model.create("/e", NewKind::File, "round 1".into());
    model.create("/d", NewKind::File, "round 2".into());
    model.write("/b", "mine".into());
    model.rename("/d", "/e");
    let (unsaved, client) = (model.save().await, model.client.clone());
    client.set_attr("/wb/a", AttrChange { mode: Some(0o640), ..AttrChange::default() }).await.expect("changes");
    let overwrite = async |path: &str, content: &'static str| {
        let file = client.create(path).await.expect("opens");
        file.write_at(0, content.into()).await.expect("writes");
        file.close().await.expect("commits");
    };
    let mut fails_with = async |part: &str| {
        let text = model.recover(&unsaved, None).await.expect_err("conflicts").to_string();
        assert!(text.contains(part), "{text}");
    };
    overwrite("/wb/b", "ours").await;
    fails_with("the file has other content").await;
    overwrite("/wb/b", "").await;
    overwrite("/wb/e", "round 9").await;
    fails_with("'e' has other content").await;
    assert_eq!(client.read_file("/wb/e").await.expect("reads"), "round 9");
    // The user also removes the source of the rename.
    for path in ["/wb/d", "/wb/e"] {
        client.unlink(path).await.expect("removes");
    }
    fails_with("all but 1 queued change: set the attributes").await;
    let mut expected = model.tree();
    expected.entry("/a".to_owned()).and_modify(|(mode, _)| *mode = 0o640);
    assert_eq!(model.stored("/wb").await, expected);
}

#[tokio::test]
async fn recovered_files_share_their_stripes() {
    let mut model = QueueModel::new(0).await;
    (0..20).for_each(|number| model.create(&format!("/{number}"), NewKind::File, format!("{number}").into()));
    model.client.recover(&model.save().await, None).await.expect("stores");
    let mut stripes = BTreeSet::new();
    for number in 0..20 {
        let ino = model.client.stat(format!("/wb/{number}")).await.expect("is there").ino;
        stripes.extend(model.client.meta().open(ino).await.expect("opens").1.stripes.iter().map(|stripe| stripe.id));
    }
    assert_eq!(stripes.len(), 1);
}
