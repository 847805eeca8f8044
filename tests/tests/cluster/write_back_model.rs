//! Random operations of the library give the same results with and without write-back, and a commit changes nothing that
//! the client has shown.
//!
//! The operations use inodes, as a mount does: resolving a path would wait for the queue.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use torchfs_core::layout::Profile;
use torchfs_core::{Client, ErrorKind, InodeId, Result};
use torchfs_local::LocalCluster;
use torchfs_protocol::meta::{
    Attr, AttrChange, FileKind, IfExists, Name, NewInode, NewKind, RenameMode, SetTime, Timestamp,
};

/// Operations for each seed.
const STEPS: usize = 50;

/// Operations between two comparisons with another client.
const STEPS_PER_SYNC: usize = 10;

/// Times that a step sets are below this, and those of clocks above.
const SET_SECONDS_MAX: i64 = 1_000_000;

/// The names from the directory of a run to an entry.
type EntryPath = Vec<&'static str>;

#[derive(Clone, Debug)]
enum EntryAction {
    /// Creates a file, and writes this many bytes.
    Write(usize),
    Make(NewKind),
    Append,
    Read,
    SetAttr(AttrChange),
    Unlink,
    Rmdir,
    Rename(EntryPath, RenameMode),
    Link(EntryPath),
}

/// An inode and its content, without what differs between two directories.
fn describe(attr: &Attr, content: &[u8]) -> String {
    let Attr { kind, mode, nlink, uid, gid, size, .. } = attr;
    let times = [attr.atime, attr.mtime].map(|time| (time.seconds < SET_SECONDS_MAX).then_some(time));
    format!("{kind:?} {mode:o} {nlink} {uid}:{gid} {size} {times:?} {:08x}", crc32c::crc32c(content))
}

/// A client, and the directory of its run.
struct ComparedDirectory<'a> {
    client: &'a Client,
    root: InodeId,
}

impl ComparedDirectory<'_> {
    async fn entry(&self, path: &[&str]) -> Result<(InodeId, Name)> {
        let (last, above) = path.split_last().expect("a path has a name");
        let mut parent = self.root;
        for name in above {
            parent = self.client.namespace().lookup(parent, Name::new(*name)?).await?.ino;
        }
        Ok((parent, Name::new(*last)?))
    }

    async fn attr(&self, path: &[&str]) -> Result<Attr> {
        let (parent, name) = self.entry(path).await?;
        self.client.namespace().lookup(parent, name).await
    }

    async fn outcome(&self, path: &[&str], action: &EntryAction) -> Result<String, ErrorKind> {
        Box::pin(self.apply(path, action)).await.map_err(|error| error.kind())
    }

    async fn apply(&self, path: &[&str], action: &EntryAction) -> Result<String> {
        let (namespace, vfs) = (self.client.namespace(), self.client.vfs());
        let (parent, name) = self.entry(path).await?;
        let inode = |kind| NewInode { kind, mode: 0o755, uid: 1, gid: 2, mtime: None };
        let attr = match action {
            EntryAction::Write(len) => {
                let file = vfs.create_inode(parent, name, inode(NewKind::File), IfExists::Fail).await?;
                file.write_at(0, (0..*len).map(|at| (at % 251) as u8).collect::<Vec<u8>>().into()).await?;
                Box::pin(file.close()).await?
            }
            EntryAction::Make(kind) => namespace.create(parent, name, inode(kind.clone()), IfExists::Fail).await?,
            EntryAction::Append => {
                let file = self.client.open_inode(self.attr(path).await?.ino).await?;
                file.write_at(file.attr().size, "more".into()).await?;
                Box::pin(file.close()).await?
            }
            EntryAction::Read => {
                let file = self.client.open_inode(self.attr(path).await?.ino).await?;
                let content = Box::pin(file.read_at(0, 1 << 20)).await?;
                return Ok(describe(&self.attr(path).await?, &content));
            }
            EntryAction::SetAttr(change) => vfs.set_attr_inode(self.attr(path).await?.ino, change.clone()).await?,
            EntryAction::Unlink => vfs.unlink(parent, name).await?,
            EntryAction::Rmdir => return namespace.rmdir(parent, name).await.map(|()| String::new()),
            EntryAction::Rename(to, mode) => vfs.rename((parent, name), self.entry(to).await?, *mode).await?,
            EntryAction::Link(to) => {
                let (new_parent, new_name) = self.entry(to).await?;
                namespace.link(self.attr(path).await?.ino, new_parent, new_name).await?
            }
        };
        Ok(describe(&attr, &[]))
    }
}

/// Chooses among the entries that exist, so that most operations succeed.
fn random_step(rng: &mut StdRng, entries: &BTreeMap<EntryPath, FileKind>) -> (EntryPath, EntryAction) {
    let paths: Vec<&EntryPath> = entries.keys().collect();
    let directories: Vec<&EntryPath> =
        paths.iter().copied().filter(|path| entries[*path] == FileKind::Directory).collect();
    let parent = directories.choose(rng).filter(|_| rng.random_bool(0.6));
    let mut new: EntryPath = parent.map(|parent| parent.to_vec()).unwrap_or_default();
    new.push(["a", "b", "c", "d", "e", "f"][rng.random_range(0..6_usize)]);
    let old: EntryPath = paths.choose(rng).map_or_else(|| new.clone(), |path| path.to_vec());
    let time = SetTime::At(Timestamp { seconds: rng.random_range(0..SET_SECONDS_MAX), nanos: 7 });
    let change = AttrChange {
        mode: [None, Some(0o600), Some(0o2775)][rng.random_range(0..3_usize)],
        uid: rng.random_bool(0.3).then_some(3),
        gid: rng.random_bool(0.3).then_some(4),
        atime: rng.random_bool(0.3).then_some(time),
        mtime: [None, Some(SetTime::Now), Some(time)][rng.random_range(0..3_usize)],
    };
    match rng.random_range(0..24) {
        0..6 => (new, EntryAction::Write([0, 1, 3_000, 70_000][rng.random_range(0..4_usize)])),
        6..9 => (new, EntryAction::Make(NewKind::Directory)),
        9 => (new, EntryAction::Make(NewKind::Symlink(b"target".to_vec()))),
        10 => (old, EntryAction::Append),
        11 => (old, EntryAction::Read),
        12..16 => (old, EntryAction::SetAttr(change)),
        16..18 if entries.get(&old) == Some(&FileKind::Directory) => (old, EntryAction::Rmdir),
        16..18 => (old, EntryAction::Unlink),
        18..21 => (old, EntryAction::Rename(new, RenameMode::Replace)),
        21 => (old, EntryAction::Rename(new, RenameMode::NoReplace)),
        22 => (old, EntryAction::Rename(new, RenameMode::Exchange)),
        _ => (old, EntryAction::Link(new)),
    }
}

/// One step of a run without write-back.
struct ExpectedStep {
    path: EntryPath,
    action: EntryAction,
    outcome: Result<String, ErrorKind>,
    /// The entries that are known to exist after it.
    entries: Vec<EntryPath>,
}

async fn record(directory: &ComparedDirectory<'_>, seed: u64) -> Vec<ExpectedStep> {
    let (mut rng, mut steps) = (StdRng::seed_from_u64(seed), Vec::new());
    let mut entries: BTreeMap<EntryPath, FileKind> = BTreeMap::new();
    while steps.len() < STEPS {
        let (path, action) = random_step(&mut rng, &entries);
        let outcome = directory.outcome(&path, &action).await;
        if outcome.is_ok() {
            let mut changed = vec![&path];
            if let EntryAction::Rename(to, _) | EntryAction::Link(to) = &action {
                entries.retain(|entry, _| !entry.starts_with(&path) && !entry.starts_with(to));
                changed.push(to);
            }
            for path in changed {
                match directory.attr(path).await {
                    Ok(attr) => entries.insert(path.clone(), attr.kind),
                    Err(_) => entries.remove(path),
                };
            }
        }
        // An operation that fails waits for the queue, so few of them are kept.
        if outcome.is_ok() || rng.random_bool(0.3) {
            steps.push(ExpectedStep { path, action, outcome, entries: entries.keys().cloned().collect() });
        }
    }
    steps
}

async fn replay(directory: &ComparedDirectory<'_>, observer: &Client, steps: &[ExpectedStep], seed: u64) {
    for (number, ExpectedStep { path, action, outcome, entries }) in steps.iter().enumerate() {
        let found = directory.outcome(path, action).await;
        assert_eq!(&found, outcome, "seed {seed}, step {number}: {action:?} of {path:?}");
        if (number + 1).is_multiple_of(STEPS_PER_SYNC) {
            let mut shown = vec![directory.client.namespace().attr(directory.root).await.expect("exists")];
            for path in entries {
                shown.push(directory.attr(path).await.expect("exists"));
            }
            Box::pin(directory.client.sync()).await.expect("commits");
            for attr in shown {
                let committed = observer.namespace().attr(attr.ino).await.expect("exists");
                assert_eq!(committed, attr, "seed {seed}, after step {number}");
            }
        }
    }
}

/// Describes everything below a directory.
async fn tree(client: &Client, root: &str) -> BTreeMap<String, String> {
    let (mut found, mut directories) = (BTreeMap::new(), vec![String::new()]);
    while let Some(directory) = directories.pop() {
        for entry in client.list(format!("{root}{directory}")).await.expect("lists") {
            let path = format!("{directory}/{}", entry.name);
            let mut content = entry.target.unwrap_or_default();
            if entry.attr.kind == FileKind::File {
                content = Box::pin(client.read_file(format!("{root}{path}"))).await.expect("reads").to_vec();
            } else if entry.attr.kind == FileKind::Directory {
                directories.push(path.clone());
            }
            found.insert(path, describe(&entry.attr, &content));
        }
    }
    found
}

/// Compares at least these seeds. It takes further ones while nothing was queued, which needs a lease.
async fn compare(seeds: std::ops::Range<u64>) {
    let builder = LocalCluster::builder().metas(1).stores(3).profile(Profile::new(2, 1).expect("a profile"));
    let cluster = Box::pin(builder.start()).await.expect("starts");
    let plain = Box::pin(cluster.client_builder().without_metadata_cache().connect()).await.expect("connects");
    plain.mkdir("/queued").await.expect("creates");
    plain.set_write_back("/queued", Some(true)).await.expect("sets");
    let holder = Box::pin(cluster.client()).await.expect("connects");
    holder.allow_write_back().await;
    for seed in seeds.start..seeds.end + 20 {
        let (plain_path, queued_path) = (format!("/{seed}"), format!("/queued/{seed}"));
        let root = plain.mkdir(&plain_path).await.expect("creates").ino;
        let steps = Box::pin(record(&ComparedDirectory { client: &plain, root }, seed)).await;
        let root = plain.mkdir(&queued_path).await.expect("creates").ino;
        Box::pin(replay(&ComparedDirectory { client: &holder, root }, &plain, &steps, seed)).await;
        let expected = Box::pin(tree(&plain, &plain_path)).await;
        assert_eq!(Box::pin(tree(&plain, &queued_path)).await, expected, "seed {seed}");
        let stats = holder.write_back_stats().expect("it is allowed");
        assert_eq!(stats.refused_changes, 0);
        if seed + 1 >= seeds.end && stats.committed_changes > stats.commits {
            return;
        }
    }
    panic!("no changes shared a commit");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn write_back_changes_no_result() {
    Box::pin(compare(0..1)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn write_back_changes_no_result_with_further_seeds() {
    Box::pin(compare(1..7)).await;
}
