//! Runs random operations on TorchFS and on a local directory, and compares every result and the whole tree after each.
//! One test uses [`Client`] without FUSE. The other distributes the operations over two mounts.

use proptest::prelude::*;
use rustix::fs::XattrFlags;
use rustix::io::Errno;
use std::fmt::Debug;
use std::fs::{self, File, OpenOptions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};
use torchfs_core::{Client, Error, InodeId};
use torchfs_fuse::{MountOptions, MountSession};
use torchfs_local::LocalCluster;
use torchfs_protocol::meta::{Attr, AttrChange, FileKind, SetTime};

/// One operation. Paths are relative to the test directory.
#[derive(Clone, Debug)]
enum Operation {
    Write(String, usize),
    CreateNew(String),
    WriteAt(String, u64, usize),
    Append(String, usize),
    Truncate(String, u64),
    /// Changes a file through one handle, and reads it there before the close.
    Edit(String, Vec<FileEdit>),
    Read(String),
    Mkdir(String),
    Rmdir(String),
    Unlink(String),
    Rename(String, String),
    Link(String, String),
    Symlink(String, String),
    ReadLink(String),
    Chmod(String, u32),
    Touch(String, u64),
    SetXattr(String, Vec<u8>),
    Xattr(String),
    Stat(String),
    List(String),
}

#[derive(Clone, Copy, Debug)]
enum FileEdit {
    WriteAt(u64, usize),
    Truncate(u64),
}

/// The result of an operation, as far as it must be the same everywhere.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Output {
    Done,
    Bytes(Vec<u8>),
    Names(Vec<Vec<u8>>),
    Stat { kind: char, mode: u32, size: u64, links: u64, mtime: Option<u64> },
}

type OutputResult = Result<Output, Errno>;

/// A directory in which operations run.
trait TestDirectory: Debug {
    fn run(&self, step: &Operation, number: u64) -> OutputResult;
}

/// Few names, so that operations affect each other.
fn path() -> impl Strategy<Value = String> {
    let name = || prop_oneof![Just("a"), Just("b"), Just("c")];
    prop_oneof![
        3 => name().prop_map(str::to_owned),
        3 => (name(), name()).prop_map(|(a, b)| format!("{a}/{b}")),
        1 => (name(), name(), name()).prop_map(|(a, b, c)| format!("{a}/{b}/{c}")),
    ]
}

fn step() -> impl Strategy<Value = Operation> {
    let len = || prop_oneof![Just(0), 1usize..5000, 60_000usize..200_000];
    let at = || prop_oneof![0u64..9000, 60_000u64..300_000];
    let write = (at(), 1usize..100_000).prop_map(|(at, len)| FileEdit::WriteAt(at, len));
    let edits = prop::collection::vec(prop_oneof![write, at().prop_map(FileEdit::Truncate)], 2..6);
    let target = prop_oneof![Just("a"), Just("b"), Just("c"), Just("a/b"), Just("./c")];
    prop_oneof![
        4 => (path(), len()).prop_map(|(path, len)| Operation::Write(path, len)),
        1 => path().prop_map(Operation::CreateNew),
        2 => (path(), at(), len()).prop_map(|(path, at, len)| Operation::WriteAt(path, at, len)),
        2 => (path(), len()).prop_map(|(path, len)| Operation::Append(path, len)),
        2 => (path(), at()).prop_map(|(path, size)| Operation::Truncate(path, size)),
        2 => (path(), edits).prop_map(|(path, edits)| Operation::Edit(path, edits)),
        2 => path().prop_map(Operation::Read),
        4 => path().prop_map(Operation::Mkdir),
        1 => path().prop_map(Operation::Rmdir),
        2 => path().prop_map(Operation::Unlink),
        4 => (path(), path()).prop_map(|(from, to)| Operation::Rename(from, to)),
        2 => (path(), path()).prop_map(|(from, to)| Operation::Link(from, to)),
        2 => (target, path()).prop_map(|(target, path)| Operation::Symlink(target.to_owned(), path)),
        1 => path().prop_map(Operation::ReadLink),
        2 => (path(), 0u32..0o1000).prop_map(|(path, mode)| Operation::Chmod(path, mode)),
        1 => (path(), 0u64..2_000_000_000).prop_map(|(path, time)| Operation::Touch(path, time)),
        1 => (path(), prop::collection::vec(any::<u8>(), 0..20)).prop_map(|(path, value)| Operation::SetXattr(path, value)),
        1 => path().prop_map(Operation::Xattr),
        2 => path().prop_map(Operation::Stat),
        1 => path().prop_map(Operation::List),
    ]
}

/// Content that differs by step and by offset.
fn content(number: u64, len: usize) -> Vec<u8> {
    (0..len).map(|at| (number as usize * 131 + at * 7 + at / 251) as u8).collect()
}

const XATTR: &str = "user.reference";

/// A local directory, or a directory on a mount.
#[derive(Debug)]
struct LocalDirectory(PathBuf);

fn os(error: std::io::Error) -> Errno {
    Errno::from_io_error(&error).expect("of the operating system")
}

impl LocalDirectory {
    fn at(&self, path: &str) -> PathBuf {
        self.0.join(path)
    }

    fn stat(&self, path: &str) -> OutputResult {
        let found = fs::symlink_metadata(self.at(path)).map_err(os)?;
        Ok(match found.file_type() {
            kind if kind.is_dir() => Output::Stat { kind: 'd', mode: mode_of(&found), size: 0, links: 0, mtime: None },
            kind if kind.is_symlink() => {
                Output::Stat { kind: 'l', mode: 0, size: found.size(), links: found.nlink(), mtime: None }
            }
            _ => {
                Output::Stat { kind: 'f', mode: mode_of(&found), size: found.size(), links: found.nlink(), mtime: None }
            }
        })
    }
}

fn mode_of(found: &fs::Metadata) -> u32 {
    found.permissions().mode() & 0o7777
}

fn done<T, E>(result: Result<T, E>, errno: impl FnOnce(E) -> Errno) -> OutputResult {
    result.map(|_| Output::Done).map_err(errno)
}

impl TestDirectory for LocalDirectory {
    fn run(&self, step: &Operation, number: u64) -> OutputResult {
        let at = |path: &String| self.at(path);
        match step {
            Operation::Write(path, len) => done(fs::write(at(path), content(number, *len)), os),
            Operation::CreateNew(path) => done(File::create_new(at(path)), os),
            Operation::WriteAt(path, offset, len) => {
                let file = OpenOptions::new().write(true).open(at(path)).map_err(os)?;
                done(file.write_all_at(&content(number, *len), *offset), os)
            }
            Operation::Append(path, len) => {
                let mut file = OpenOptions::new().append(true).create(true).open(at(path)).map_err(os)?;
                done(std::io::Write::write_all(&mut file, &content(number, *len)), os)
            }
            Operation::Truncate(path, size) => {
                let file = OpenOptions::new().write(true).open(at(path)).map_err(os)?;
                done(file.set_len(*size), os)
            }
            Operation::Edit(path, edits) => {
                let mut options = OpenOptions::new();
                let mut file =
                    options.read(true).write(true).create(true).truncate(false).open(at(path)).map_err(os)?;
                for edit in edits {
                    match *edit {
                        FileEdit::WriteAt(offset, len) => file.write_all_at(&content(number + offset, len), offset),
                        FileEdit::Truncate(size) => file.set_len(size),
                    }
                    .map_err(os)?;
                }
                let mut bytes = Vec::new();
                std::io::Read::read_to_end(&mut file, &mut bytes).map_err(os)?;
                Ok(Output::Bytes(bytes))
            }
            Operation::Read(path) => fs::read(at(path)).map(Output::Bytes).map_err(os),
            Operation::Mkdir(path) => done(fs::create_dir(at(path)), os),
            Operation::Rmdir(path) => done(fs::remove_dir(at(path)), os),
            Operation::Unlink(path) => done(fs::remove_file(at(path)), os),
            Operation::Rename(from, to) => done(fs::rename(at(from), at(to)), os),
            Operation::Link(from, to) => done(fs::hard_link(at(from), at(to)), os),
            Operation::Symlink(target, path) => done(symlink(target, at(path)), os),
            Operation::ReadLink(path) => {
                fs::read_link(at(path)).map(|target| Output::Bytes(target.as_os_str().as_bytes().to_vec())).map_err(os)
            }
            Operation::Chmod(path, mode) => done(fs::set_permissions(at(path), fs::Permissions::from_mode(*mode)), os),
            Operation::Touch(path, seconds) => {
                let time = SystemTime::UNIX_EPOCH + Duration::from_secs(*seconds);
                let file = OpenOptions::new().write(true).open(at(path)).map_err(os)?;
                file.set_modified(time).map_err(os)?;
                drop(file);
                let found = fs::metadata(at(path)).map_err(os)?;
                let Output::Stat { kind, mode, size, links, .. } = self.stat(path)? else { return self.stat(path) };
                Ok(Output::Stat { kind, mode, size, links, mtime: Some(found.mtime() as u64) })
            }
            Operation::SetXattr(path, value) => {
                done(rustix::fs::setxattr(at(path), XATTR, value, XattrFlags::empty()), |errno| errno)
            }
            Operation::Xattr(path) => {
                let mut value = vec![0; 64];
                let len = rustix::fs::getxattr(at(path), XATTR, &mut value)?;
                value.truncate(len);
                Ok(Output::Bytes(value))
            }
            Operation::Stat(path) => self.stat(path),
            Operation::List(path) => {
                let mut names = Vec::new();
                for entry in fs::read_dir(at(path)).map_err(os)? {
                    names.push(entry.map_err(os)?.file_name().as_bytes().to_vec());
                }
                names.sort();
                Ok(Output::Names(names))
            }
        }
    }
}

/// A directory in the cluster, used through the library.
#[derive(Debug)]
struct ClusterDirectory<'a> {
    client: Client,
    directory: String,
    runtime: &'a tokio::runtime::Runtime,
}

fn errno(error: &Error) -> Errno {
    Errno::from_raw_os_error(error.kind().errno())
}

impl ClusterDirectory<'_> {
    fn at(&self, path: &str) -> String {
        format!("{}/{path}", self.directory)
    }

    async fn existing(&self, path: &str) -> torchfs_core::Result<torchfs_core::File> {
        let ino = self.client.stat(self.at(path)).await?.ino;
        self.client.open_inode(ino).await
    }

    async fn answer(&self, step: &Operation, number: u64) -> torchfs_core::Result<Output> {
        let (client, at) = (&self.client, |path: &String| self.at(path));
        match step {
            Operation::Write(path, len) => {
                let file = client.create(at(path)).await?;
                file.write_at(0, content(number, *len).into()).await?;
                file.close().await?;
            }
            Operation::CreateNew(path) => {
                torchfs_core::OpenOptions::new().write(true).create_new(true).open(client, at(path)).await?;
            }
            Operation::WriteAt(path, offset, len) => {
                let file = self.existing(path).await?;
                if *len > 0 {
                    file.write_at(*offset, content(number, *len).into()).await?;
                }
                file.commit().await?;
            }
            Operation::Append(path, len) => {
                let file = torchfs_core::OpenOptions::new().append(true).create(true).open(client, at(path)).await?;
                file.write_at(file.attr().size, content(number, *len).into()).await?;
                file.commit().await?;
            }
            Operation::Truncate(path, size) => {
                let file = self.existing(path).await?;
                file.truncate(*size).await?;
                file.commit().await?;
            }
            Operation::Edit(path, edits) => {
                let file = torchfs_core::OpenOptions::new().write(true).create(true).open(client, at(path)).await?;
                for edit in edits {
                    match *edit {
                        FileEdit::WriteAt(offset, len) => {
                            file.write_at(offset, content(number + offset, len).into()).await?;
                        }
                        FileEdit::Truncate(size) => file.truncate(size).await?,
                    }
                }
                let bytes = file.read_at(0, file.attr().size as usize).await?;
                file.close().await?;
                return Ok(Output::Bytes(bytes.to_vec()));
            }
            Operation::Read(path) => return Ok(Output::Bytes(client.read_file(at(path)).await?.to_vec())),
            Operation::Mkdir(path) => _ = client.mkdir(at(path)).await?,
            Operation::Rmdir(path) => client.rmdir(at(path)).await?,
            Operation::Unlink(path) => client.unlink(at(path)).await?,
            Operation::Rename(from, to) => client.rename(at(from), at(to)).await?,
            Operation::Link(from, to) => _ = client.link(at(from), at(to)).await?,
            Operation::Symlink(target, path) => _ = client.symlink(target, at(path)).await?,
            Operation::ReadLink(path) => return Ok(Output::Bytes(client.read_link(at(path)).await?)),
            Operation::Chmod(path, mode) => {
                let change = AttrChange { mode: Some(*mode), ..AttrChange::default() };
                client.set_attr(at(path), change).await?;
            }
            Operation::Touch(path, seconds) => {
                let file = self.existing(path).await?;
                let time = SystemTime::UNIX_EPOCH + Duration::from_secs(*seconds);
                let change = AttrChange { mtime: Some(SetTime::At(time.into())), ..AttrChange::default() };
                let set = client.vfs().set_attr_inode(file.ino(), change).await?;
                let mtime = SystemTime::from(set.mtime).duration_since(SystemTime::UNIX_EPOCH).expect("after 1970");
                let Output::Stat { kind, mode, size, links, .. } = stat(&client.lstat(at(path)).await?) else {
                    unreachable!("stat answers a stat")
                };
                return Ok(Output::Stat { kind, mode, size, links, mtime: Some(mtime.as_secs()) });
            }
            Operation::SetXattr(path, value) => {
                let ino = self.client.stat(at(path)).await?.ino;
                let name = torchfs_protocol::meta::XattrName::new(XATTR).expect("a name");
                let mode = torchfs_protocol::meta::XattrMode::Either;
                client.meta().set_xattr(ino, name, value.clone(), mode).await?;
            }
            Operation::Xattr(path) => {
                let ino = self.client.stat(at(path)).await?.ino;
                let name = torchfs_protocol::meta::XattrName::new(XATTR).expect("a name");
                return Ok(Output::Bytes(client.meta().xattr(ino, name).await?));
            }
            Operation::Stat(path) => return Ok(stat(&client.lstat(at(path)).await?)),
            Operation::List(path) => {
                let entries = client.list(at(path)).await?;
                return Ok(Output::Names(entries.iter().map(|entry| entry.name.as_bytes().to_vec()).collect()));
            }
        }
        Ok(Output::Done)
    }
}

fn stat(attr: &Attr) -> Output {
    let (mode, size, links) = (attr.mode, attr.size, attr.nlink.into());
    match attr.kind {
        FileKind::Directory => Output::Stat { kind: 'd', mode, size: 0, links: 0, mtime: None },
        FileKind::Symlink => Output::Stat { kind: 'l', mode: 0, size, links, mtime: None },
        _ => Output::Stat { kind: 'f', mode, size, links, mtime: None },
    }
}

impl TestDirectory for ClusterDirectory<'_> {
    fn run(&self, step: &Operation, number: u64) -> OutputResult {
        self.runtime.block_on(self.answer(step, number)).map_err(|error| errno(&error))
    }
}

/// Lists the whole tree: each path with its attributes and content.
fn list_tree(place: &dyn TestDirectory, directory: &str, found: &mut Vec<(String, OutputResult, OutputResult)>) {
    let Ok(Output::Names(names)) = place.run(&Operation::List(directory.to_owned()), 0) else {
        panic!("cannot list {directory}")
    };
    for name in names {
        let name = String::from_utf8(name).expect("as it was made");
        let path = if directory == "." { name } else { format!("{directory}/{name}") };
        let stat = place.run(&Operation::Stat(path.clone()), 0);
        let is = |wanted| matches!(stat, Ok(Output::Stat { kind, .. }) if kind == wanted);
        let content = match () {
            () if is('f') => place.run(&Operation::Read(path.clone()), 0),
            () if is('l') => place.run(&Operation::ReadLink(path.clone()), 0),
            () => Ok(Output::Done),
        };
        let is_directory = is('d');
        found.push((path.clone(), stat, content));
        if is_directory {
            list_tree(place, &path, found);
        }
    }
}

/// Runs each step on the reference and on one of `tried`, and compares all of them after it.
fn compare(reference: &dyn TestDirectory, tried: &[&dyn TestDirectory], steps: &[(usize, Operation)]) {
    for (number, (by, step)) in (1u64..).zip(steps) {
        let expected = reference.run(step, number);
        let found = tried[by % tried.len()].run(step, number);
        assert!(found == expected, "step {number}, {step:?}: {} instead of {}", short(&found), short(&expected));
        let mut all = Vec::new();
        list_tree(reference, ".", &mut all);
        for place in tried {
            let mut of_place = Vec::new();
            list_tree(*place, ".", &mut of_place);
            for (found, expected) in of_place.iter().zip(&all) {
                assert!(
                    found == expected,
                    "after step {number}, {step:?}: {} is {}, {} instead of {}, {}: {}",
                    found.0,
                    short(&found.1),
                    short(&found.2),
                    short(&expected.1),
                    short(&expected.2),
                    expected.0
                );
            }
            assert_eq!(of_place.len(), all.len(), "after step {number}, {step:?}");
        }
    }
}

/// Shortens a result for messages.
fn short(answer: &OutputResult) -> String {
    let text = format!("{answer:?}");
    if text.len() < 200 { text } else { format!("{}... of {} characters", &text[..200], text.len()) }
}

/// A cluster, and a new directory for each test case.
struct TestCluster {
    runtime: tokio::runtime::Runtime,
    cluster: LocalCluster,
    disk: tempfile::TempDir,
    cases: std::cell::Cell<u32>,
}

impl TestCluster {
    fn start() -> TestCluster {
        // So that local files get the same modes as files created by the library.
        rustix::process::umask(0o022.into());
        let disk = tempfile::tempdir().expect("a directory");
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().expect("a runtime");
        let cluster = LocalCluster::builder().data_dir(disk.path().join("cluster"));
        let cluster = runtime.block_on(cluster.start()).expect("starts");
        TestCluster { runtime, cluster, disk, cases: std::cell::Cell::new(0) }
    }

    /// A new name, and a local directory of that name.
    fn next(&self) -> (String, LocalDirectory) {
        self.cases.set(self.cases.get() + 1);
        let name = format!("case-{}", self.cases.get());
        let local = self.disk.path().join("local").join(&name);
        fs::create_dir_all(&local).expect("mkdir");
        (name, LocalDirectory(local))
    }

    fn client(&self) -> Client {
        self.runtime.block_on(self.cluster.client()).expect("a client")
    }

    fn mount(&self, name: &str) -> MountSession {
        let point = self.disk.path().join(name);
        fs::create_dir(&point).expect("mkdir");
        // The kernel caches nothing, so that each result comes from the mount.
        let options = MountOptions { kernel_ttl: Duration::ZERO, ..MountOptions::default() };
        let client = self.client();
        self.runtime.block_on(async { torchfs_fuse::mount(client, &point, options) }).expect("mounts")
    }

    fn end(self) {
        self.runtime.block_on(self.cluster.shutdown()).expect("shuts down");
    }
}

fn steps() -> impl Strategy<Value = Vec<(usize, Operation)>> {
    prop::collection::vec((0usize..2, step()), 1..50)
}

fn check(cases: u32, run: impl Fn(Vec<(usize, Operation)>)) {
    let config =
        ProptestConfig { cases, max_shrink_iters: 200, failure_persistence: None, ..ProptestConfig::default() };
    let mut runner = proptest::test_runner::TestRunner::new(config);
    let result = runner.run(&steps(), |steps| {
        run(steps);
        Ok(())
    });
    if let Err(error) = result {
        panic!("{error}");
    }
}

#[test]
#[ignore = "long tier"]
fn the_library_behaves_like_a_local_directory() {
    let cluster = TestCluster::start();
    let client = cluster.client();
    check(48, |steps| {
        let (name, local) = cluster.next();
        let directory = format!("/{name}");
        cluster.runtime.block_on(client.mkdir(&directory)).expect("mkdir");
        let library = ClusterDirectory { client: client.clone(), directory, runtime: &cluster.runtime };
        compare(&local, &[&library], &steps);
    });
    assert!(cluster.runtime.block_on(client.meta().attr(InodeId::ROOT)).expect("is there").nlink > 40);
    cluster.end();
}

#[test]
#[ignore = "long tier"]
fn two_mounts_behave_like_one_local_directory() {
    if !torchfs_tests::fuse_or_skip() {
        return;
    }
    let cluster = TestCluster::start();
    let mounts = [cluster.mount("one"), cluster.mount("two")];
    check(24, |steps| {
        let (name, local) = cluster.next();
        let [one, two] = [0, 1].map(|number| LocalDirectory(mounts[number].mountpoint().join(&name)));
        fs::create_dir(&one.0).expect("mkdir");
        compare(&local, &[&one, &two], &steps);
    });
    for mount in &mounts {
        cluster.runtime.block_on(mount.unmount()).expect("unmounts");
    }
    cluster.end();
}
