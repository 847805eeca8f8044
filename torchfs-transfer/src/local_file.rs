//! The local side of `get`: creates files, directories and links, on blocking threads.
//!
//! The rule: an entry gets its final name only when it is complete. Until then a file has no name at all, so that a
//! killed process leaves nothing behind. Entries that cannot be created without a name get a temporary name in the same
//! directory and are then renamed. An aborted copy removes temporary names.
//!
//! Other users may own directories of the destination. Therefore names are only used relative to directories of the
//! [`LocalTree`]. Owner and mode are only set through open descriptors that are known to refer to the created entry.

use crate::local_tree::{FileId, LocalTree, open_directory, open_source, path_of_open};
use crate::options::{ExistingPermissions, Progress};
use crate::xattr::{self, Xattrs};
use bytes::Bytes;
use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid};
use rustix::io::Errno;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use torchfs_core::{Error, ErrorKind, InodeId, IoContext, Result};
use torchfs_protocol::meta::{Attr, FileKind, Timestamp};

/// Returns a random temporary name.
fn temporary() -> OsString {
    format!(".torchfs-{:016x}", rand::random::<u64>()).into()
}

fn shown(what: &str, path: &Path) -> String {
    format!("{what} {}", path.display())
}

/// Attributes of a file or directory, without its content.
#[derive(Clone, Debug)]
pub struct FileMetadata {
    /// Standard attributes.
    pub attr: Attr,
    /// Extended attributes.
    pub xattrs: Xattrs,
    /// Handling of the permissions of an existing file that is replaced.
    pub existing_permissions: ExistingPermissions,
}

/// A regular file that is being written locally.
#[derive(Debug)]
pub struct LocalFile {
    tree: Arc<LocalTree>,
    path: PathBuf,
    metadata: FileMetadata,
    pieces_left: AtomicUsize,
    /// The largest offset that was written.
    written_end: AtomicU64,
    progress: Mutex<WriteState>,
}

#[derive(Debug)]
enum WriteState {
    New,
    Open { file: Arc<File>, directory: OwnedFd, temporary_file: TemporaryFile },
    Done(FileId),
    Failed,
}

/// An incomplete file, without its final name.
#[derive(Debug)]
enum TemporaryFile {
    Unnamed,
    Named(OsString),
}

impl TemporaryFile {
    /// Creates an empty file in the directory of `path`.
    fn make(directory: &OwnedFd, path: &Path) -> Result<(File, TemporaryFile)> {
        if let Some(file) = create_unnamed_file(directory) {
            return Ok((file, TemporaryFile::Unnamed));
        }
        let temporary = temporary();
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let file = rustix::fs::openat(directory, &temporary, flags, Mode::RUSR | Mode::WUSR);
        Ok((file.io(|| shown("create", path))?.into(), TemporaryFile::Named(temporary)))
    }

    /// Gives the file its final name and replaces an existing entry.
    fn publish(&self, file: &File, directory: &OwnedFd, name: &OsStr) -> rustix::io::Result<()> {
        match self {
            TemporaryFile::Named(temporary) => rustix::fs::renameat(directory, temporary, directory, name),
            TemporaryFile::Unnamed => match link_open_file(file, directory, name) {
                // linkat(2) cannot replace an existing entry, but renameat(2) can.
                Err(Errno::EXIST) => {
                    let temporary = temporary();
                    link_open_file(file, directory, &temporary)?;
                    let renamed = rustix::fs::renameat(directory, &temporary, directory, name);
                    renamed.inspect_err(|_| remove(directory, &temporary))
                }
                linked => linked,
            },
        }
    }

    fn remove(&self, directory: &OwnedFd) {
        if let TemporaryFile::Named(temporary) = self {
            remove(directory, temporary);
        }
    }
}

/// Creates a file without a name (`O_TMPFILE` in open(2)). Returns `None` if that is not possible. The reason does not
/// matter: the caller falls back to a named file, which fails too if the cause persists.
fn create_unnamed_file(directory: &OwnedFd) -> Option<File> {
    // Linking the descriptor itself requires a privilege; linking through /proc does not.
    path_of_open(directory)?;
    let flags = OFlags::WRONLY | OFlags::TMPFILE | OFlags::CLOEXEC;
    rustix::fs::openat(directory, ".", flags, Mode::RUSR | Mode::WUSR).ok().map(File::from)
}

fn link_open_file(file: &File, directory: &OwnedFd, name: &OsStr) -> rustix::io::Result<()> {
    let open = path_of_open(file).ok_or(Errno::NOENT)?;
    rustix::fs::linkat(CWD, open, directory, name, AtFlags::SYMLINK_FOLLOW)
}

/// Fetched bytes of a file.
#[derive(Debug)]
pub struct FetchedPiece {
    /// The file.
    pub file: Arc<LocalFile>,
    /// Offset in the file.
    pub offset: u64,
    /// The bytes, or the error of the fetch.
    pub data: Result<Bytes>,
}

/// A file that was completed or has failed.
#[derive(Debug)]
pub struct FinishedFile {
    /// Its local path.
    pub path: PathBuf,
    /// Its size, or the error.
    pub result: Result<u64>,
}

impl LocalFile {
    /// Prepares a file that is written in `pieces` pieces. It is created with the first one.
    pub fn new(tree: Arc<LocalTree>, path: PathBuf, metadata: FileMetadata, pieces: usize) -> Self {
        let (pieces_left, written_end) = (AtomicUsize::new(pieces), AtomicU64::new(0));
        LocalFile { tree, path, metadata, pieces_left, written_end, progress: Mutex::new(WriteState::New) }
    }

    /// A complete file that was there before. It may get further names.
    pub fn existing(tree: Arc<LocalTree>, path: PathBuf, metadata: FileMetadata, id: FileId) -> Self {
        let file = LocalFile::new(tree, path, metadata, 0);
        *file.progress.lock() = WriteState::Done(id);
        file
    }

    /// Writes a piece. Returns a result once: after the last piece, or after the first failure.
    fn write(&self, offset: u64, data: Result<Bytes>) -> Option<FinishedFile> {
        let data = self.tree.check_not_given_up().and(data);
        let written = data.and_then(|data| match self.open()? {
            Some(file) => {
                self.written_end.fetch_max(offset + data.len() as u64, Ordering::Relaxed);
                file.write_all_at(&data, offset).io(|| shown("write", &self.path))
            }
            None => Ok(()),
        });
        let last = self.pieces_left.fetch_sub(1, Ordering::AcqRel) == 1;
        match written {
            Err(error) => self.fail(error),
            Ok(()) if last => self.finish(),
            Ok(()) => None,
        }
    }

    /// Opens the file; `None` if it is already completed or has failed.
    fn open(&self) -> Result<Option<Arc<File>>> {
        let mut progress = self.progress.lock();
        match &*progress {
            WriteState::Open { file, .. } => Ok(Some(Arc::clone(file))),
            WriteState::Done(_) | WriteState::Failed => Ok(None),
            WriteState::New => {
                let (directory, _) = self.tree.locate(&self.path)?;
                let (file, temporary_file) = TemporaryFile::make(&directory, &self.path)?;
                let file = Arc::new(file);
                *progress = WriteState::Open { file: Arc::clone(&file), directory, temporary_file };
                Ok(Some(file))
            }
        }
    }

    fn fail(&self, error: Error) -> Option<FinishedFile> {
        match std::mem::replace(&mut *self.progress.lock(), WriteState::Failed) {
            WriteState::Failed => return None,
            WriteState::Open { temporary_file, directory, .. } => temporary_file.remove(&directory),
            WriteState::New | WriteState::Done(_) => {}
        }
        Some(FinishedFile { path: self.path.clone(), result: Err(error) })
    }

    /// Sets size and attributes, then publishes the name. Files without pieces are completed here too.
    pub fn finish(&self) -> Option<FinishedFile> {
        let FileMetadata { attr, existing_permissions, .. } = &self.metadata;
        let finished = self.open().and_then(|_| {
            let progress = self.progress.lock();
            let WriteState::Open { file, directory, temporary_file } = &*progress else { return Ok(None) };
            // The last extent may end before the file does; a hole at the end needs the size.
            if self.written_end.load(Ordering::Relaxed) != attr.size {
                file.set_len(attr.size).io(|| shown("resize", &self.path))?;
            }
            xattr::set(file, &self.path, &self.metadata.xattrs)?;
            let name = self.path.file_name().unwrap_or_default();
            let kept = match existing_permissions {
                ExistingPermissions::Keep => replaced_permissions(file, directory, name),
                ExistingPermissions::Ignore => None,
            };
            let (mode, uid, gid) = kept.unwrap_or((attr.mode, attr.uid, attr.gid));
            let permissions = Attr { mode, uid, gid, ..attr.clone() };
            set_owner_and_mode(file, &permissions, &self.path, |mode| rustix::fs::fchmod(file, mode))?;
            rustix::fs::futimens(file, &times(attr)).io(|| shown("set times of", &self.path))?;
            temporary_file.publish(file, directory, name).io(|| shown("create", &self.path))?;
            FileId::of(file).map(Some).io(|| shown("stat", &self.path))
        });
        match finished {
            Ok(Some(id)) => {
                *self.progress.lock() = WriteState::Done(id);
                Some(FinishedFile { path: self.path.clone(), result: Ok(attr.size) })
            }
            Ok(None) => None,
            Err(error) => self.fail(error),
        }
    }

    /// Adds another name for a completed file.
    pub fn link(&self, second: &Path) -> Result<()> {
        let WriteState::Done(id) = *self.progress.lock() else {
            let message = format!("hard link to {}, which could not be copied", self.path.display());
            return Err(Error::new(ErrorKind::NotFound, message));
        };
        let (directory, name) = self.tree.locate(&self.path)?;
        create_and_rename(&self.tree, second, |there, temporary_name| {
            let linked = rustix::fs::linkat(&directory, name, there, temporary_name, AtFlags::empty());
            linked.io(|| shown("link", second))?;
            check_id(FileId::at(there, temporary_name), id, &self.path)
        })
    }
}

impl Drop for LocalFile {
    fn drop(&mut self) {
        if let WriteState::Open { directory, temporary_file, .. } = &*self.progress.lock() {
            temporary_file.remove(directory);
        }
    }
}

/// Returns mode, user and group of the file that `file` replaces. In a directory that every user can write to, another
/// user may have created that file to gain access to the copy. Its permissions are then ignored.
fn replaced_permissions(file: &File, directory: &OwnedFd, name: &OsStr) -> Option<(u32, u32, u32)> {
    let there = rustix::fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW).ok()?;
    let above = rustix::fs::fstat(directory).ok()?;
    let is_trusted = above.st_mode & 0o002 == 0
        || there.st_uid == above.st_uid
        || there.st_uid == rustix::process::geteuid().as_raw();
    if FileType::from_raw_mode(there.st_mode) != FileType::RegularFile || !is_trusted {
        return None;
    }
    // Group permissions are dropped if the group cannot be set: they would apply to another group.
    let has_group = rustix::fs::fchown(file, None, Some(Gid::from_raw(there.st_gid))).is_ok();
    let mask = if has_group { 0o1777 } else { 0o1707 };
    Some((there.st_mode & mask, there.st_uid, there.st_gid))
}

/// Removes a temporary name. Errors are ignored; the name shows that the entry is temporary.
fn remove(directory: &OwnedFd, temporary: &OsStr) {
    let _ = rustix::fs::unlinkat(directory, temporary, AtFlags::empty());
}

/// Writes fetched pieces and returns the files that are finished. Counts each at once, because the copy may be
/// interrupted.
pub fn write_pieces(pieces: Vec<FetchedPiece>, progress: &Progress) -> Vec<FinishedFile> {
    let write = |piece: FetchedPiece| {
        progress.bytes.fetch_add(piece.data.as_ref().map_or(0, |data| data.len() as u64), Ordering::Relaxed);
        let finished = piece.file.write(piece.offset, piece.data)?;
        progress.files.fetch_add(finished.result.is_ok().into(), Ordering::Relaxed);
        Some(finished)
    };
    pieces.into_iter().filter_map(write).collect()
}

/// An entry that needs no data from storage nodes.
#[derive(Debug)]
pub enum DatalessEntry {
    /// A directory.
    Directory(PathBuf, FileMetadata),
    /// A file that is empty or consists of one hole.
    Empty(Arc<LocalFile>),
    /// A symbolic link.
    Symlink(PathBuf, Attr, Vec<u8>),
    /// A pipe, socket or device.
    Special(PathBuf, Attr),
}

/// The result of creating an entry.
#[derive(Debug)]
pub enum CreatedEntry {
    /// A directory that can be filled.
    Directory {
        /// Its local path.
        path: PathBuf,
        /// Its inode number in the cluster.
        ino: InodeId,
        /// Set if this copy created it.
        new: Option<NewDirectory>,
    },
    /// A file.
    File(FinishedFile),
    /// A link or special file.
    Other(PathBuf, Result<()>),
}

/// A directory that this copy created, or that a sync fills. It gets its attributes when all entries are in it.
#[derive(Debug)]
pub struct NewDirectory {
    /// Its local path.
    pub path: PathBuf,
    /// The attributes to set.
    pub metadata: FileMetadata,
    id: FileId,
    /// If it had these attributes before: its last change at that time.
    complete_since: Option<Timestamp>,
}

impl NewDirectory {
    /// A directory that was there before.
    pub fn existing(path: PathBuf, metadata: FileMetadata, id: FileId, complete_since: Option<Timestamp>) -> Self {
        NewDirectory { path, metadata, id, complete_since }
    }
}

/// Creates an entry. Returns `None` for a file whose result was already reported.
pub fn make(tree: &LocalTree, plain: DatalessEntry) -> Option<CreatedEntry> {
    match plain {
        DatalessEntry::Directory(path, metadata) => Some(create_directory(tree, path, metadata)),
        DatalessEntry::Empty(file) => file.finish().map(CreatedEntry::File),
        DatalessEntry::Symlink(path, attr, target) => {
            let made = create_and_rename(tree, &path, |directory, name| {
                rustix::fs::symlinkat(&target[..], directory, name).io(|| shown("make link", &path))?;
                if is_root() {
                    let link = open_made(directory, name, FileType::Symlink, &path)?;
                    set_owner(link, &attr).io(|| shown("set owner of", &path))?;
                }
                set_times(directory, name, &attr, &path)
            });
            Some(CreatedEntry::Other(path, made))
        }
        DatalessEntry::Special(path, attr) => {
            let made = create_and_rename(tree, &path, |directory, name| make_node(directory, name, &attr, &path));
            Some(CreatedEntry::Other(path, made))
        }
    }
}

/// Creates a directory or opens an existing one.
pub fn create_directory(tree: &LocalTree, path: PathBuf, metadata: FileMetadata) -> CreatedEntry {
    let ino = metadata.attr.ino;
    match open_or_create_directory(tree, &path) {
        Ok(id) => {
            let new = id.map(|id| NewDirectory { path: path.clone(), metadata, id, complete_since: None });
            CreatedEntry::Directory { path, ino, new }
        }
        Err(error) => CreatedEntry::Other(path, Err(error)),
    }
}

/// Returns the identity of the directory if it was created here.
fn open_or_create_directory(tree: &LocalTree, path: &Path) -> Result<Option<FileId>> {
    let (above, name) = tree.locate(path)?;
    // Until the final mode is set, only the owner has access.
    let is_new = match rustix::fs::mkdirat(&above, name, Mode::RWXU) {
        Ok(()) => true,
        Err(Errno::EXIST) => false,
        Err(error) => return Err(error).io(|| shown("make directory", path)),
    };
    let directory = open_directory(&above, name, path)?;
    is_new.then(|| FileId::of(directory)).transpose().io(|| shown("stat", path))
}

/// Sets the attributes of a directory that is completely filled.
pub fn finish_directory(tree: &LocalTree, new: &NewDirectory) -> Result<()> {
    let NewDirectory { path, metadata, id, complete_since } = new;
    let (above, name) = tree.locate(path)?;
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let directory = rustix::fs::openat(above, name, flags, Mode::empty()).io(|| shown("open directory", path))?;
    let found = rustix::fs::fstat(&directory).io(|| shown("stat", path))?;
    let changed = Timestamp { seconds: found.st_ctime, nanos: found.st_ctime_nsec as u32 };
    if complete_since.is_some_and(|since| since == changed) {
        return Ok(());
    }
    check_id(Ok(FileId::from(&found)), *id, path)?;
    set_metadata(&directory, path, metadata)
}

/// Gives an existing regular file the attributes of its source. The caller has seen it under `id`, with one name.
pub fn update_file(tree: &LocalTree, path: &Path, metadata: &FileMetadata, id: FileId) -> Result<()> {
    let (directory, name) = tree.locate(path)?;
    let file = open_source(directory, Path::new(name), path)?;
    let found = rustix::fs::fstat(&file).io(|| shown("stat", path))?;
    // A further name may be one that another user has made for a file which that user cannot change.
    if FileId::from(&found) != id || found.st_nlink != 1 {
        return Err(replaced(path));
    }
    set_metadata(&file, path, metadata)
}

fn set_metadata(file: impl AsFd, path: &Path, metadata: &FileMetadata) -> Result<()> {
    xattr::remove_others(&file, path, &metadata.xattrs)?;
    xattr::set(&file, path, &metadata.xattrs)?;
    set_owner_and_mode(&file, &metadata.attr, path, |mode| rustix::fs::fchmod(&file, mode))?;
    rustix::fs::futimens(&file, &times(&metadata.attr)).io(|| shown("set times of", path))
}

/// Creates an entry under a temporary name and renames it to its final one. Replaces an existing entry.
fn create_and_rename(tree: &LocalTree, path: &Path, make: impl FnOnce(&OwnedFd, &OsStr) -> Result<()>) -> Result<()> {
    let (directory, name) = tree.locate(path)?;
    let temporary_name = temporary();
    let made = make(&directory, &temporary_name).and_then(|()| {
        rustix::fs::renameat(&directory, &temporary_name, &directory, name).io(|| shown("rename to", path))
    });
    // If both names refer to the same file, rename(2) does nothing and keeps both. Therefore the temporary name is
    // removed after success too.
    remove(&directory, &temporary_name);
    made
}

/// Creates a pipe, socket or device.
fn make_node(directory: &OwnedFd, name: &OsStr, attr: &Attr, path: &Path) -> Result<()> {
    let kind = match attr.kind {
        FileKind::Fifo => FileType::Fifo,
        FileKind::Socket => FileType::Socket,
        FileKind::CharDevice => FileType::CharacterDevice,
        FileKind::BlockDevice => FileType::BlockDevice,
        FileKind::File | FileKind::Directory | FileKind::Symlink => unreachable!("{:?} is no special file", attr.kind),
    };
    let made = rustix::fs::mknodat(directory, name, kind, Mode::RUSR | Mode::WUSR, attr.rdev.into());
    made.io(|| shown("make", path))?;
    let node = open_made(directory, name, kind, path)?;
    // The name may refer to another entry by now, and fchmod(2) does not accept `O_PATH` descriptors.
    let open = path_of_open(&node).unwrap_or_default();
    set_owner_and_mode(&node, attr, path, |mode| rustix::fs::chmod(open, mode))?;
    set_times(directory, name, attr, path)
}

/// Opens a created entry with `O_PATH`. Fails if the owner of the directory has replaced it.
fn open_made(directory: &OwnedFd, name: &OsStr, kind: FileType, path: &Path) -> Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let made = rustix::fs::openat(directory, name, flags, Mode::empty()).io(|| shown("open", path))?;
    let found = rustix::fs::fstat(&made).io(|| shown("stat", path))?;
    if FileType::from_raw_mode(found.st_mode) == kind && found.st_nlink == 1 { Ok(made) } else { Err(replaced(path)) }
}

fn check_id(found: rustix::io::Result<FileId>, made: FileId, path: &Path) -> Result<()> {
    if found.io(|| shown("stat", path))? == made { Ok(()) } else { Err(replaced(path)) }
}

fn replaced(path: &Path) -> Error {
    Error::new(ErrorKind::Conflict, format!("{} was replaced by something else during the copy", path.display()))
}

/// Sets owner (as root) and mode. The owner comes first, because changing it clears the setuid and setgid bits.
fn set_owner_and_mode(
    file: impl AsFd,
    attr: &Attr,
    path: &Path,
    set_mode: impl FnOnce(Mode) -> rustix::io::Result<()>,
) -> Result<()> {
    let mut mode = attr.mode & 0o7777;
    if is_root() {
        set_owner(file, attr).io(|| shown("set owner of", path))?;
    } else if attr.uid != rustix::process::geteuid().as_raw() {
        // A program of another user must not run with the rights of the user who copies it.
        mode &= 0o1777;
    }
    set_mode(Mode::from_raw_mode(mode)).io(|| shown("set mode of", path))
}

fn set_owner(file: impl AsFd, attr: &Attr) -> rustix::io::Result<()> {
    let (uid, gid) = (Uid::from_raw(attr.uid), Gid::from_raw(attr.gid));
    rustix::fs::chownat(file, "", Some(uid), Some(gid), AtFlags::EMPTY_PATH)
}

fn set_times(directory: &OwnedFd, name: &OsStr, attr: &Attr, path: &Path) -> Result<()> {
    let set = rustix::fs::utimensat(directory, name, &times(attr), AtFlags::SYMLINK_NOFOLLOW);
    set.io(|| shown("set times of", path))
}

fn times(attr: &Attr) -> Timestamps {
    let time = |at: Timestamp| Timespec { tv_sec: at.seconds, tv_nsec: at.nanos.into() };
    Timestamps { last_access: time(attr.atime), last_modification: time(attr.mtime) }
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rig_test;

    fn file_of_two_pieces(path: &Path) -> LocalFile {
        let attr = Attr {
            mode: 0o644,
            uid: rustix::process::geteuid().as_raw(),
            gid: rustix::process::getegid().as_raw(),
            size: 4,
            ..rig_test::attr(2, FileKind::File)
        };
        let tree = Arc::new(LocalTree::new(path).expect("opens"));
        LocalFile::new(
            tree,
            path.to_owned(),
            FileMetadata { attr, xattrs: Vec::new(), existing_permissions: ExistingPermissions::Ignore },
            2,
        )
    }

    fn names(directory: &Path) -> Vec<OsString> {
        std::fs::read_dir(directory).expect("lists").map(|entry| entry.expect("an entry").file_name()).collect()
    }

    /// The directory in the middle of a copy shows what a killed process would leave behind.
    #[test]
    fn a_file_that_is_not_whole_has_no_name() {
        let directory = tempfile::tempdir().expect("directory");
        let (opened, _) =
            LocalTree::new(directory.path()).and_then(|tree| tree.locate(directory.path())).expect("opens");
        if create_unnamed_file(&opened).is_none() {
            torchfs_skip::skip(&format!("no unnamed files in {}", directory.path().display()));
            return;
        }
        for content in ["ab", "cd"] {
            let before = names(directory.path());
            let file = file_of_two_pieces(&directory.path().join("f"));
            assert!(file.write(2, Ok(Bytes::from_static(b"34"))).is_none());
            assert_eq!(names(directory.path()), before);
            let finished = file.write(0, Ok(Bytes::from(content))).expect("the last piece");
            assert_eq!(finished.result.expect("whole"), 4);
            assert_eq!(names(directory.path()), ["f"]);
            let read = std::fs::read_to_string(directory.path().join("f")).expect("reads");
            assert_eq!(read, format!("{content}34"), "also in the place of another");
        }
    }

    #[test]
    fn a_temporary_name_is_the_other_way() {
        let directory = tempfile::tempdir().expect("directory");
        let (path, name) = (directory.path().join("f"), temporary());
        let under_way = || {
            let file = Arc::new(File::create_new(directory.path().join(&name)).expect("creates"));
            let under_way = file_of_two_pieces(&path);
            let (directory, _) = under_way.tree.locate(&path).expect("opens");
            *under_way.progress.lock() =
                WriteState::Open { file, directory, temporary_file: TemporaryFile::Named(name.clone()) };
            under_way
        };
        let whole = under_way();
        assert!(whole.write(0, Ok(Bytes::from_static(b"12"))).is_none());
        let finished = whole.write(2, Ok(Bytes::from_static(b"34"))).expect("the last piece");
        assert_eq!(finished.result.expect("whole"), 4);
        assert_eq!((std::fs::read(&path).expect("reads"), names(directory.path()).len()), (b"1234".to_vec(), 1));
        drop(under_way());
        assert_eq!(names(directory.path()), ["f"]);
        // Regression: a thread that was still writing when the program ended left the file behind.
        let interrupted = under_way();
        assert!(interrupted.write(0, Ok(Bytes::from_static(b"12"))).is_none());
        interrupted.tree.give_up();
        let finished = interrupted.write(2, Ok(Bytes::from_static(b"34"))).expect("ends at once");
        assert_eq!(finished.result.expect_err("given up").kind(), ErrorKind::Cancelled);
        assert_eq!(names(directory.path()), ["f"]);
    }
}
