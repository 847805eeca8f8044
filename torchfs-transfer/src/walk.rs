//! The local side of `put`: walks a tree and reports its entries, in an order that keeps related files together. It
//! reads names, attributes, holes and extended attributes, but at most two bytes of content. It runs on a blocking
//! thread. Each entry is accessed through its open directory, so other users cannot redirect the walk out of the tree.
//! A walk that follows links resolves each to a path without links, and continues there.

use crate::exclusions::{Exclusions, is_unfinished};
use crate::links::SourceLinks;
use crate::local_tree::{FileId, LocalTree, inode_on_mount, into_itself, open_directory, open_source, path_of_open};
use crate::scratch::{ScratchTable, warn_of_memory};
use crate::sync::plan::ListedEntry;
use crate::xattr::{self, Xattrs};
use bytes::Bytes;
use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, SeekFrom, Stat};
use std::ffi::OsStr;
use std::fs::File;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::mpsc::Sender;
use torchfs_core::client::bulk::WrittenContent;
use torchfs_core::namespace::warn_of_unfinished;
use torchfs_core::{Client, ClusterId, Error, ErrorKind, InodeId, IoContext, Result};
use torchfs_protocol::external_sort::{ExternalSort, RunMerge, SpillSettings};
use torchfs_protocol::meta::{AttrChange, Name, NewInode, NewKind, OriginObject, Timestamp};

/// Names that are sorted in memory. Tests have less, so that their small directories need several runs.
const RUN_NAMES: usize = if cfg!(test) { 100 } else { 100_000 };

/// The names of a local directory, in ascending order.
pub type SortedNames = RunMerge<'static, Name, ()>;

/// Placeholder for an inode number that is not known yet but that other entries refer to.
pub type InodeSlot = usize;

/// The directory that receives the copy.
pub const TARGET_PARENT: InodeSlot = 0;

/// What a walk finds. A sync adds what it learns from the target, and removes entries that the target has.
#[derive(Debug)]
pub enum WalkEvent {
    /// An entry to copy.
    Entry(Box<SourceEntry>),
    /// A path that cannot be read.
    Failed(PathBuf, Error),
    /// A snapshot, or unfinished work. It is not copied, and an entry of the target with its name stays.
    Omitted(Name),
    /// All entries of a directory were sent, or it cannot be listed. Only for a sync.
    DirectoryEnd {
        /// The directory.
        slot: InodeSlot,
        /// Whether it was listed.
        is_listed: bool,
    },
    /// The target has an entry that others may refer to. Only from a sync.
    Kept {
        /// The entry.
        slot: InodeSlot,
        /// Its inode in the cluster.
        ino: InodeId,
    },
    /// Attributes that an existing directory gets when everything is in it. Only from a sync.
    Attributes(PathBuf, InodeSlot, AttrChange),
    /// An entry that cannot be copied to its target. Only from a sync.
    Skipped(Box<SourceEntry>, Error),
    /// The small files so far are stored without waiting for a full stripe.
    Flush,
}

/// A file, directory or link to copy.
#[derive(Debug)]
pub struct SourceEntry {
    /// Its path, on this machine or in the cluster.
    pub path: PathBuf,
    /// The directory that receives it.
    pub parent: InodeSlot,
    /// Its name in that directory.
    pub name: Name,
    /// Set if other operations refer to this entry.
    pub slot: Option<InodeSlot>,
    /// Set if the file has several names.
    pub linked: Option<FileId>,
    /// The existing file with this name must keep its content, because it may have other names.
    pub needs_new_inode: bool,
    /// The inode to create.
    pub inode: NewInode,
    /// The content, if any.
    pub what: EntryContent,
    /// Extended attributes `user.*`.
    pub xattrs: Xattrs,
}

impl SourceEntry {
    /// The data that a sync compares.
    pub fn listed(&self) -> ListedEntry {
        let size = match &self.what {
            EntryContent::Content(content) => Some(content.stamp.size),
            EntryContent::Shared(content) => Some(content.size),
            _ => None,
        };
        let mut xattrs = self.xattrs.clone();
        xattrs.sort_unstable();
        let (name, inode) = (self.name.clone(), self.inode.clone());
        ListedEntry { name, inode, size, linked: self.linked, xattrs, has_source_content: None }
    }
}

/// The content of an entry.
#[derive(Debug)]
pub enum EntryContent {
    /// None: a directory, symbolic link or special file.
    Plain,
    /// The content of a regular file.
    Content(SourceContent),
    /// A regular file whose reported size is not its length, as in /proc and /sys.
    Stream(FileId),
    /// Another name of an entry that was found earlier.
    LinkTo(InodeSlot),
    /// The bytes of a file that is small enough to be packed. The sender counts it in the totals of the progress.
    Memory(Bytes),
    /// Content that is on storage nodes already. The sender counts it in the totals and bytes of the progress.
    Stored { written: Box<WrittenContent>, size: u64 },
    /// An object that stays at its origin. The sender counts it in the totals of the progress.
    Lazy(Box<OriginObject>),
    /// The content of a file of the same cluster.
    Shared(Box<SharedContent>),
}

/// A file of the cluster whose stripes a copy shares.
#[derive(Debug)]
pub struct SharedContent {
    pub ino: InodeId,
    /// Length in bytes.
    pub size: u64,
    /// Its extents. `None` if it must be filled first.
    pub stored: Option<WrittenContent>,
}

/// Location of a file's data, and a stamp that detects changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceContent {
    /// Identity, size and mtime when the file was found.
    pub stamp: FileStamp,
    /// Ranges with data, in order. The rest are holes.
    pub data: Vec<Range<u64>>,
}

impl SourceContent {
    /// Number of bytes outside holes.
    pub fn data_bytes(&self) -> u64 {
        self.data.iter().map(|range| range.end - range.start).sum()
    }
}

/// Changes when a file is modified or replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileStamp {
    file: FileId,
    /// Length in bytes.
    pub size: u64,
    mtime: Timestamp,
}

impl From<&Stat> for FileStamp {
    fn from(found: &Stat) -> Self {
        FileStamp { file: FileId::from(found), size: found.st_size as u64, mtime: mtime(found) }
    }
}

fn mtime(found: &Stat) -> Timestamp {
    Timestamp { seconds: found.st_mtime, nanos: found.st_mtime_nsec as u32 }
}

/// The owner of copies in the cluster.
#[derive(Clone, Copy, Debug)]
pub enum OwnerPolicy {
    /// The same owner as the source. Requires root.
    Kept,
    /// This user and group.
    Fixed(u32, u32),
}

impl OwnerPolicy {
    /// The policy for the copies that this process makes with a client.
    pub fn of(client: &Client) -> Self {
        match (rustix::process::geteuid().is_root(), client.owner()) {
            (true, _) => OwnerPolicy::Kept,
            (false, (uid, gid)) => OwnerPolicy::Fixed(uid, gid),
        }
    }
}

/// The tree that is copied.
#[derive(Debug)]
pub struct SourceTree {
    tree: LocalTree,
    owner: OwnerPolicy,
}

/// An entry of an open directory.
#[derive(Clone, Copy, Debug)]
struct EntryRef<'a> {
    directory: &'a OwnedFd,
    name: &'a OsStr,
    path: &'a Path,
}

/// The directory in the cluster that the copy creates or fills.
#[derive(Clone, Debug)]
pub struct TargetDirectory {
    pub cluster: ClusterId,
    pub parent: InodeId,
    pub name: Name,
    /// Its inode number, if it exists.
    pub ino: Option<InodeId>,
}

impl TargetDirectory {
    /// Whether a local entry is this directory, seen through a mount, and existed before the copy.
    fn is_at(&self, entry_ref: EntryRef<'_>, found: &Stat) -> bool {
        self.ino == Some(InodeId(found.st_ino)) && entry_ref.inode_on_mount(self.cluster) == self.ino
    }

    /// Whether the copy creates this directory in a local one, seen through a mount.
    fn is_created_in(&self, directory: &OwnedFd) -> bool {
        self.ino.is_none()
            && rustix::fs::fstat(directory).is_ok_and(|found| found.st_ino == self.parent.0)
            && inode_on_mount(directory, self.cluster) == Some(self.parent)
    }
}

/// Walks a tree depth first. In each directory, entries are visited in byte order of their names, and subdirectories
/// are entered after that.
#[derive(Debug)]
pub struct Walker {
    source: Arc<SourceTree>,
    slots: InodeSlot,
    linked: ScratchTable<FileId, InodeSlot>,
    found: Sender<WalkEvent>,
    target: Option<TargetDirectory>,
    /// Set for a sync.
    exclusions: Option<Exclusions>,
    links: SourceLinks,
}

/// An entry that the walk has reached. A directory waits like this until it is listed.
#[derive(Clone, Debug, Default)]
struct WalkPosition {
    /// Its path on this machine.
    path: PathBuf,
    /// Its path in the copy, relative to the root.
    below: PathBuf,
    /// The links that were followed on the way to it.
    followed: Vec<PathBuf>,
}

/// The receiver was dropped, so the walk ends.
struct ReceiverClosed;

impl Walker {
    /// Creates a walker that sends entries to `found`.
    pub fn new(source: Arc<SourceTree>, found: Sender<WalkEvent>) -> Self {
        let (target, exclusions, links) = (None, None, SourceLinks::default());
        Walker { source, slots: TARGET_PARENT, linked: ScratchTable::default(), found, target, exclusions, links }
    }

    /// Follows symbolic links, or takes note of them.
    pub fn with_links(self, links: SourceLinks) -> Self {
        Walker { links, ..self }
    }

    /// Excludes the target directory of the copy, which may be in the tree on a mount.
    pub fn without(self, target: TargetDirectory) -> Self {
        Walker { target: Some(target), ..self }
    }

    /// Leaves out excluded entries, and reports the end of each directory.
    pub fn for_sync(self, exclusions: Exclusions) -> Self {
        Walker { exclusions: Some(exclusions), ..self }
    }

    /// Walks the tree at `path`, which is copied as `name`. Ends early when the receiver is dropped.
    pub fn walk(mut self, path: &Path, name: Name) {
        // The only error is a dropped receiver.
        drop(self.walk_all(path, name));
    }

    fn walk_all(&mut self, path: &Path, name: Name) -> Result<(), ReceiverClosed> {
        let mut directories = Vec::new();
        match self.source.tree.locate(path) {
            Ok((directory, here)) => {
                let root = WalkPosition { path: path.to_owned(), ..WalkPosition::default() };
                self.visit((&directory, here), root, TARGET_PARENT, name, &mut directories)?;
            }
            Err(error) => self.send(WalkEvent::Failed(path.to_owned(), error))?,
        }
        self.end_directory(TARGET_PARENT, true)?;
        while let Some((WalkPosition { path, below, followed }, slot)) = directories.pop() {
            let listed = self.source.tree.open_directory(&path);
            let listed = listed.and_then(|directory| Ok((sorted_names(&directory, &path)?, directory)));
            let (names, directory) = match listed {
                Ok(listed) => listed,
                Err(error) => {
                    self.send(WalkEvent::Failed(path, error))?;
                    self.end_directory(slot, false)?;
                    continue;
                }
            };
            let new_target = self.report_new_target(&directory, &path, &below)?;
            let first = directories.len();
            let mut is_listed = true;
            for name in names {
                let name = match name {
                    Ok((name, ())) if new_target.as_ref() == Some(&name) => continue,
                    Ok((name, ())) => name,
                    Err(error) => {
                        self.send(WalkEvent::Failed(path, error))?;
                        is_listed = false;
                        break;
                    }
                };
                let here = OsStr::from_bytes(name.as_bytes()).to_owned();
                let at = WalkPosition { path: path.join(&here), below: below.join(&here), followed: followed.clone() };
                self.visit((&directory, &here), at, slot, name, &mut directories)?;
            }
            directories[first..].reverse();
            self.end_directory(slot, is_listed)?;
        }
        Ok(())
    }

    fn end_directory(&self, slot: InodeSlot, is_listed: bool) -> Result<(), ReceiverClosed> {
        if self.exclusions.is_some() { self.send(WalkEvent::DirectoryEnd { slot, is_listed }) } else { Ok(()) }
    }

    /// Reports the target if the copy creates it in this directory, whether or not it exists yet. Returns its name then.
    fn report_new_target(
        &self,
        directory: &OwnedFd,
        path: &Path,
        below: &Path,
    ) -> Result<Option<Name>, ReceiverClosed> {
        let Some(target) = self.target.as_ref().filter(|target| target.is_created_in(directory)) else {
            return Ok(None);
        };
        let name = OsStr::from_bytes(target.name.as_bytes());
        if !self.is_excluded(&below.join(name), FileType::Directory) {
            self.send(WalkEvent::Failed(path.join(name), into_itself()))?;
        }
        Ok(Some(target.name.clone()))
    }

    fn is_excluded(&self, below: &Path, kind: FileType) -> bool {
        is_unfinished(below)
            || self.exclusions.as_ref().is_some_and(|exclusions| exclusions.matches(below, kind == FileType::Directory))
    }

    fn visit(
        &mut self,
        (directory, here): (&OwnedFd, &OsStr),
        mut at: WalkPosition,
        parent: InodeSlot,
        name: Name,
        directories: &mut Vec<(WalkPosition, InodeSlot)>,
    ) -> Result<(), ReceiverClosed> {
        let path = at.path.clone();
        let entry = match self.examine(EntryRef { directory, name: here, path: &path }, &mut at, parent, name) {
            Ok(Some(entry)) => entry,
            Ok(None) => return Ok(()),
            Err(error) => return self.send(WalkEvent::Failed(path, error)),
        };
        match (&entry.inode.kind, entry.slot) {
            (NewKind::Directory, Some(slot)) => directories.push((at, slot)),
            (NewKind::Symlink(text), _) => self.links.note(&at.below, &path, text),
            _ => {}
        }
        self.send(WalkEvent::Entry(Box::new(entry)))
    }

    /// Describes an entry, unless it is excluded. If it is a link that is followed, `at` moves to its end.
    fn examine(
        &mut self,
        entry_ref: EntryRef<'_>,
        at: &mut WalkPosition,
        parent: InodeSlot,
        name: Name,
    ) -> Result<Option<SourceEntry>> {
        let found = entry_ref.look()?;
        let kind = FileType::from_raw_mode(found.st_mode);
        let is_followed = kind == FileType::Symlink && self.links.is_followed();
        let kind = if is_followed && entry_ref.path.is_dir() { FileType::Directory } else { kind };
        if self.is_excluded(&at.below, kind) {
            if is_unfinished(&at.below) {
                warn_of_unfinished(torchfs_protocol::text::printable(at.below.as_os_str().as_bytes()));
            }
            return Ok(None);
        }
        if !is_followed {
            return self.describe(entry_ref, &found, parent, name).map(Some);
        }
        at.path = entry_ref.path.canonicalize().io(|| "follow the link")?;
        at.followed.push(entry_ref.path.to_owned());
        if at.followed.iter().any(|link| link.starts_with(&at.path)) {
            let message = format!("the link makes a loop: it leads to {}, which is above it", at.path.display());
            return Err(Error::new(ErrorKind::SymlinkLoop, message));
        }
        let (directory, here) = self.source.tree.locate(&at.path)?;
        let entry_ref = EntryRef { directory: &directory, name: here, path: &at.path };
        self.describe(entry_ref, &entry_ref.look()?, parent, name).map(Some)
    }

    fn describe(
        &mut self,
        entry_ref: EntryRef<'_>,
        found: &Stat,
        parent: InodeSlot,
        name: Name,
    ) -> Result<SourceEntry> {
        let mut entry = entry_ref.describe(found, self.source.owner, parent, name)?;
        if entry.inode.kind == NewKind::Directory {
            if self.target.as_ref().is_some_and(|target| target.is_at(entry_ref, found)) {
                return Err(into_itself());
            }
            entry.slot = Some(self.next_slot());
        } else if found.st_nlink > 1 {
            let file = FileId::from(found);
            entry.linked = Some(file);
            match self.linked.get(&file)? {
                Some(first) => (entry.what, entry.xattrs) = (EntryContent::LinkTo(first), Vec::new()),
                None => {
                    let slot = self.next_slot();
                    self.linked.insert(&file, &slot)?;
                    entry.slot = Some(slot);
                }
            }
        }
        Ok(entry)
    }

    fn next_slot(&mut self) -> InodeSlot {
        self.slots += 1;
        self.slots
    }

    fn send(&self, found: WalkEvent) -> Result<(), ReceiverClosed> {
        self.found.blocking_send(found).map_err(|_| ReceiverClosed)
    }
}

/// The names in an open directory.
pub fn sorted_names(directory: &OwnedFd, path: &Path) -> Result<SortedNames> {
    let what = || format!("list {}", path.display());
    let readable = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let opened = rustix::fs::openat(directory, ".", readable, Mode::empty()).and_then(Dir::new);

    let temporary = std::env::temp_dir();
    let spill = SpillSettings { directory: &temporary, run_additions: RUN_NAMES };
    let mut names = ExternalSort::new(Some(spill), |(), ()| ());
    for entry in opened.io(what)? {
        let name = entry.io(what)?.file_name().to_bytes().to_vec();
        if name == b"." || name == b".." {
            continue;
        }
        if let Err(error) = names.add(Name::new(name)?, ()) {
            warn_of_memory(&error.context("sort names in TMPDIR"));
        }
    }
    names.into_rows()
}

/// An existing entry of a local directory that a sync updates.
#[derive(Debug)]
pub struct LocalEntry {
    pub id: FileId,
    pub listed: ListedEntry,
    /// Last change of its content or attributes.
    pub ctime: Timestamp,
}

/// Describes the entries of a directory with these names. Skips those that no longer exist.
pub fn describe_entries(tree: &LocalTree, path: &Path, names: Vec<Name>) -> Result<Vec<LocalEntry>> {
    let directory = tree.open_directory(path)?;
    let mut entries = Vec::with_capacity(names.len());
    for name in names {
        let here = OsStr::from_bytes(name.as_bytes()).to_owned();
        let entry_ref = EntryRef { directory: &directory, name: &here, path: &path.join(&here) };
        match entry_ref.look() {
            Ok(found) => entries.push(entry_ref.local_entry(&found, name)?),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(entries)
}

impl SourceTree {
    /// Opens the tree at a path given by the user.
    pub fn new(path: &Path, owner: OwnerPolicy) -> Result<SourceTree> {
        Ok(SourceTree { tree: LocalTree::new(path)?, owner })
    }

    /// Examines a file again that changed while it was read.
    /// Fails if it is no longer a regular file or cannot be accessed.
    pub fn describe_again(&self, entry: &SourceEntry) -> Result<SourceEntry> {
        let (directory, name) = self.tree.locate(&entry.path)?;
        let entry_ref = EntryRef { directory: &directory, name, path: &entry.path };
        let found = entry_ref.look()?;
        if FileType::from_raw_mode(found.st_mode) != FileType::RegularFile {
            return Err(Error::new(ErrorKind::Conflict, "no longer a regular file"));
        }
        let again = entry_ref.describe(&found, self.owner, entry.parent, entry.name.clone())?;
        let SourceEntry { slot, linked, needs_new_inode, .. } = *entry;
        Ok(SourceEntry { slot, linked, needs_new_inode, ..again })
    }
}

impl EntryRef<'_> {
    fn look(&self) -> Result<Stat> {
        let found = rustix::fs::statat(self.directory, self.name, AtFlags::SYMLINK_NOFOLLOW);
        found.io(|| format!("stat {}", self.path.display()))
    }

    fn inode_on_mount(&self, cluster: ClusterId) -> Option<InodeId> {
        inode_on_mount(&open_directory(self.directory, self.name, self.path).ok()?, cluster)
    }

    fn describe(&self, found: &Stat, owner: OwnerPolicy, parent: InodeSlot, name: Name) -> Result<SourceEntry> {
        let kind = self.kind(found)?;
        let what = match kind {
            NewKind::File if found.st_blocks == 0 && !self.ends_at(found.st_size as u64)? => {
                EntryContent::Stream(FileId::from(found))
            }
            NewKind::File => {
                EntryContent::Content(SourceContent { stamp: FileStamp::from(found), data: self.data_ranges(found)? })
            }
            _ => EntryContent::Plain,
        };
        let xattrs = match kind {
            NewKind::File | NewKind::Directory => xattr::read(&self.direct_path(), self.path)?,
            _ => Vec::new(),
        };
        let (uid, gid) = match owner {
            OwnerPolicy::Kept => (found.st_uid, found.st_gid),
            OwnerPolicy::Fixed(uid, gid) => (uid, gid),
        };
        let inode = NewInode { kind, mode: found.st_mode & 0o7777, uid, gid, mtime: Some(mtime(found)) };
        let (path, slot, linked, needs_new_inode) = (self.path.to_owned(), None, None, false);
        Ok(SourceEntry { path, parent, name, slot, linked, needs_new_inode, inode, what, xattrs })
    }

    fn local_entry(&self, found: &Stat, name: Name) -> Result<LocalEntry> {
        let (kind, id) = (self.kind(found)?, FileId::from(found));
        let mut xattrs = match kind {
            NewKind::File | NewKind::Directory => xattr::read(&self.direct_path(), self.path)?,
            _ => Vec::new(),
        };
        xattrs.sort_unstable();
        let is_linked = kind != NewKind::Directory && found.st_nlink > 1;
        let (mode, uid, gid) = (found.st_mode & 0o7777, found.st_uid, found.st_gid);
        let listed = ListedEntry {
            name,
            size: (kind == NewKind::File).then_some(found.st_size as u64),
            inode: NewInode { kind, mode, uid, gid, mtime: Some(mtime(found)) },
            linked: is_linked.then_some(id),
            xattrs,
            has_source_content: None,
        };
        let ctime = Timestamp { seconds: found.st_ctime, nanos: found.st_ctime_nsec as u32 };
        Ok(LocalEntry { id, listed, ctime })
    }

    fn kind(&self, found: &Stat) -> Result<NewKind> {
        Ok(match FileType::from_raw_mode(found.st_mode) {
            FileType::Symlink => {
                let target = rustix::fs::readlinkat(self.directory, self.name, Vec::new());
                NewKind::Symlink(target.io(|| format!("read link {}", self.path.display()))?.into_bytes())
            }
            FileType::Directory => NewKind::Directory,
            FileType::Fifo => NewKind::Fifo,
            FileType::Socket => NewKind::Socket,
            FileType::CharacterDevice => NewKind::CharDevice(found.st_rdev as u32),
            FileType::BlockDevice => NewKind::BlockDevice(found.st_rdev as u32),
            FileType::RegularFile | FileType::Unknown => NewKind::File,
        })
    }

    /// A path for system calls without a descriptor argument. Without /proc it is the ordinary path.
    fn direct_path(&self) -> PathBuf {
        path_of_open(self.directory).map_or_else(|| self.path.to_owned(), |directory| directory.join(self.name))
    }

    fn open(&self) -> Result<File> {
        open_source(self.directory, Path::new(self.name), self.path)
    }

    /// Whether a file ends where its size says. Only needed for files without allocated blocks, as in /proc.
    fn ends_at(&self, size: u64) -> Result<bool> {
        let file = self.open()?;
        let is_there = |at| -> Result<bool> {
            let found = file.read_at(&mut [0], at).io(|| format!("read {}", self.path.display()))?;
            Ok(found > 0)
        };
        Ok(!is_there(size)? && (size == 0 || is_there(size - 1)?))
    }

    /// The ranges of a file that have data. Searches for holes only if the file has fewer blocks than its size needs.
    fn data_ranges(&self, found: &Stat) -> Result<Vec<Range<u64>>> {
        let size = found.st_size as u64;
        if size == 0 {
            return Ok(Vec::new());
        }
        if found.st_blocks as u64 * 512 >= size {
            return Ok(std::iter::once(0..size).collect());
        }
        let what = || format!("find holes of {}", self.path.display());
        let file = self.open()?;
        let mut ranges = Vec::new();
        let mut at = 0;
        while at < size {
            let start = match rustix::fs::seek(&file, SeekFrom::Data(at)) {
                Ok(start) if start < size => start,
                Ok(_) | Err(rustix::io::Errno::NXIO) => break,
                Err(error) => return Err(error).io(what),
            };
            let end = rustix::fs::seek(&file, SeekFrom::Hole(start)).io(what)?;
            ranges.push(start..end.min(size));
            at = end;
        }
        Ok(ranges)
    }
}
