//! Converts between types of the kernel interface and types of TorchFS. No decisions.

use crate::fs::block_size::block_bytes;
use crate::fs::caller::Caller;
use crate::fs::handles::AccessMode;
use crate::fs::kernel_cache::KernelCache;
use crate::fs::special::ControlInode;
use crate::fs::volume::{FallocateMode, OpenRequest, WritePosition};
use fuser::{
    FallocateFlags, FileAttr, FileHandle, FileType, INodeNo, Mode, OpenAccMode, OpenFlags, Owner, Request, TimeOrNow,
};
use rustix::fs::OFlags;
use std::ffi::OsStr;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::time::SystemTime;
use torchfs_core::{Error, ErrorKind, InodeId, Result};
use torchfs_protocol::meta::{Attr, FileKind, Name, NewInode, NewKind, SetTime, XattrName};
use torchfs_trace::{OperationRecord, TracedOp};

/// The flag with which the kernel opens a program.
const FMODE_EXEC: i32 = 0x20;

pub fn caller(request: &Request) -> Caller {
    Caller(request.pid())
}

/// User and group of the caller. The kernel always sends them, because the mount does not support id mappings.
pub fn ids(request: &Request) -> (u32, u32) {
    const NOBODY: u32 = 65534;
    (request.uid().unwrap_or(NOBODY), request.gid().unwrap_or(NOBODY))
}

/// What [`Adapter::answer`](super::Adapter::answer) needs of a request.
#[derive(Clone, Copy, Debug)]
pub struct KernelRequest {
    /// The number by which the kernel interrupts it.
    pub id: u64,
    pub record: OperationRecord,
    pub uid: u32,
    /// Its opcode and argument, if the next server can make it up.
    pub repeatable: Option<(u32, [u64; 3])>,
    /// Whether it may fail before it has begun. The kernel repeats neither a release nor the write of a mapped page.
    pub can_time_out: bool,
}

impl KernelRequest {
    /// Adds the handle that the request names.
    pub fn through(self, handle: FileHandle) -> Self {
        KernelRequest { record: OperationRecord { handle: handle.0, ..self.record }, ..self }
    }

    pub fn repeatable(self, opcode: u32, argument: [u64; 3]) -> Self {
        KernelRequest { repeatable: Some((opcode, argument)), ..self }
    }

    pub fn timing_out(self, can_time_out: bool) -> Self {
        KernelRequest { can_time_out, ..self }
    }

    /// Adds the range that the request names.
    pub fn at(self, offset: u64, len: u64) -> Self {
        KernelRequest { record: OperationRecord { offset, len, ..self.record }, ..self }
    }
}

pub fn call(op: TracedOp, request: &Request, number: INodeNo) -> KernelRequest {
    let record = OperationRecord { thread: request.pid(), ino: InodeId(number.0), ..OperationRecord::of(op) };
    KernelRequest { id: request.request_id().0, record, uid: ids(request).0, repeatable: None, can_time_out: true }
}

pub fn open_request(request: &Request, flags: OpenFlags) -> OpenRequest {
    let truncate = flags.0 & OFlags::TRUNC.bits() as i32 != 0;
    let writes = truncate || flags.acc_mode() != OpenAccMode::O_RDONLY;
    let access = if writes { AccessMode::Write } else { AccessMode::Read };
    let is_readable = flags.acc_mode() != OpenAccMode::O_WRONLY;
    let is_executed = flags.0 & FMODE_EXEC != 0;
    OpenRequest {
        id: request.request_id().0,
        truncate,
        access,
        is_readable,
        is_executed,
        caller: caller(request),
        ids: ids(request),
    }
}

/// The byte range whose pages the kernel locks until the read is answered. With O_DIRECT, the kernel caches no pages.
pub fn locked_bytes(offset: u64, size: u32, flags: OpenFlags) -> Range<u64> {
    let is_direct = OFlags::from_bits_retain(flags.0 as u32).contains(OFlags::DIRECT);
    let end = if is_direct { offset } else { offset + u64::from(size) };
    offset..end
}

/// The position of a write(2).
pub fn write_at(offset: u64, flags: OpenFlags) -> WritePosition {
    let appends = OFlags::from_bits_retain(flags.0 as u32).contains(OFlags::APPEND);
    if appends { WritePosition::End(offset) } else { WritePosition::Offset(offset) }
}

/// Converts the error of open(2) with O_CREAT and without O_EXCL, if another machine has just created the name. The
/// kernel assumes that FUSE_CREATE returns a new file, and checks no permissions. ESTALE makes it look the name up and
/// open the file as usual.
pub fn retried_if_exists(error: Error) -> Error {
    if error.kind() == ErrorKind::Exists {
        Error::caused(ErrorKind::Stale, "another client has just created the name", error)
    } else {
        error
    }
}

pub fn name(text: &OsStr) -> Result<Name> {
    Name::new(text.as_bytes())
}

pub fn xattr_name(text: &OsStr) -> Result<XattrName> {
    XattrName::new(text.as_bytes())
}

pub fn file_type(kind: FileKind) -> FileType {
    match kind {
        FileKind::File => FileType::RegularFile,
        FileKind::Directory => FileType::Directory,
        FileKind::Symlink => FileType::Symlink,
        FileKind::Fifo => FileType::NamedPipe,
        FileKind::Socket => FileType::Socket,
        FileKind::CharDevice => FileType::CharDevice,
        FileKind::BlockDevice => FileType::BlockDevice,
    }
}

pub fn attr(attr: &Attr, kernel: &KernelCache) -> FileAttr {
    FileAttr {
        ino: INodeNo(attr.ino.0),
        size: attr.size,
        blocks: attr.allocated.div_ceil(512),
        atime: attr.atime.into(),
        mtime: attr.mtime.into(),
        ctime: attr.ctime.into(),
        crtime: attr.ctime.into(),
        kind: file_type(attr.kind),
        perm: (attr.mode & 0o7777) as u16,
        nlink: attr.nlink,
        uid: attr.uid,
        gid: attr.gid,
        rdev: attr.rdev,
        blksize: block_bytes(attr, kernel),
        flags: 0,
    }
}

pub fn time(time: TimeOrNow) -> SetTime {
    match time {
        TimeOrNow::Now => SetTime::Now,
        TimeOrNow::SpecificTime(at) => SetTime::At(at.into()),
    }
}

/// The supported modes of fallocate(2). Inserting and removing ranges is not supported.
pub fn allocation(flags: FallocateFlags) -> Option<FallocateMode> {
    let keep = FallocateFlags::FALLOC_FL_KEEP_SIZE;
    let (punch, zero) = (FallocateFlags::FALLOC_FL_PUNCH_HOLE, FallocateFlags::FALLOC_FL_ZERO_RANGE);
    match flags {
        _ if flags.is_empty() => Some(FallocateMode { grow: true, zero: false }),
        _ if flags == keep => Some(FallocateMode { grow: false, zero: false }),
        _ if flags == keep | punch || flags == keep | zero => Some(FallocateMode { grow: false, zero: true }),
        _ if flags == zero => Some(FallocateMode { grow: true, zero: true }),
        _ => None,
    }
}

/// The type of inode that mknod(2) creates.
pub fn node_kind(kind: FileType, rdev: u32) -> Result<NewKind> {
    match kind {
        FileType::RegularFile => Ok(NewKind::File),
        FileType::NamedPipe => Ok(NewKind::Fifo),
        FileType::Socket => Ok(NewKind::Socket),
        FileType::CharDevice => Ok(NewKind::CharDevice(rdev)),
        FileType::BlockDevice => Ok(NewKind::BlockDevice(rdev)),
        FileType::Directory | FileType::Symlink => {
            Err(Error::new(ErrorKind::InvalidInput, format!("mknod cannot create a file of the type {kind:?}")))
        }
    }
}

/// A new inode owned by the caller.
pub fn new_inode(kind: NewKind, mode: Mode, owner: Owner) -> NewInode {
    NewInode { kind, mode: mode.bits().into(), uid: owner.uid, gid: owner.gid, mtime: None }
}

/// Attributes of a directory of which the kernel uses only the type and the number.
pub fn bare_directory(ino: InodeId, kernel: &KernelCache) -> FileAttr {
    attr(&Attr { ino, ..ControlInode::Directory.attr(SystemTime::UNIX_EPOCH) }, kernel)
}
