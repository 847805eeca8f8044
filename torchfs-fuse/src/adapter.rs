//! [`Adapter`]: the FUSE callbacks. Each converts its arguments, starts a task, and the task replies. No callback
//! waits.

mod answer;
mod convert;
mod errno;
mod init;
mod locks;
mod notifier;
mod once;
mod reply;
mod resume;

pub use init::MESSAGE_BYTES_MAX;
pub use notifier::FuseNotifier;

use crate::fs::caller::{Caller, WritingThread};
use crate::fs::handles::{AccessMode, Handle, OpenDir};
use crate::fs::signals::{ExitingThreads, Interrupts};
use crate::fs::special::{COMMIT_ATTRIBUTE, CREDENTIALS_ATTRIBUTE, ControlInode};
use crate::fs::volume::{OpenReply, ReaddirEntry, SeekTarget, Volume, WritePosition};
use crate::journal::is_resent;
use convert::{call, caller, new_inode, open_request};
use fuser::{
    CopyFileRangeFlags, Errno, FallocateFlags, FileHandle, FileType, Filesystem, FopenFlags, INodeNo, KernelConfig,
    LockOwner, LockType, Mode, OpenAccMode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCopyFileRange, ReplyCreate,
    ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyLock, ReplyLseek, ReplyOpen,
    ReplyStatfs, ReplyWrite, ReplyXattr, Request, RequestId, SecurityContext, SetAttr, Whence, WriteFlags, XattrFlags,
};
use locks::lock_range;
use once::{changes_attributes, changes_content, changes_name};
use reply::{GENERATION, ListingReply, NEW_INODE_TTL, Reply, SizedXattrReply};
use rustix::fs::OFlags;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime;
use tokio_util::task::TaskTracker;
use torchfs_core::{InodeId, Result};
use torchfs_protocol::meta::{AttrChange, LockAction, NewKind, RenameMode, XattrMode};
use torchfs_protocol::settings::CLUSTER_ATTRIBUTE;
use torchfs_trace::TracedOp;

/// The callbacks of one connection to the kernel.
#[derive(Clone, Debug)]
pub struct Adapter {
    volume: Arc<Volume>,
    mode: AdapterMode,
    runtime: runtime::Handle,
    tasks: TaskTracker,
    exits: ExitingThreads,
    interrupts: Interrupts,
}

/// Which files a connection to the kernel serves, and how.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdapterMode {
    /// All files.
    Files,
    /// All files, which the kernel reads without opening them: see [`control_mount`](crate::control_mount).
    FilesWithoutOpen,
    /// Only the directory `.torchfs`, as the root.
    ControlFiles,
}

impl Adapter {
    pub fn new(volume: Arc<Volume>, mode: AdapterMode, tasks: TaskTracker) -> Self {
        Adapter {
            volume,
            mode,
            runtime: runtime::Handle::current(),
            tasks,
            exits: ExitingThreads::default(),
            interrupts: Interrupts::default(),
        }
    }

    /// The inode behind a number of the kernel.
    fn ino(&self, number: INodeNo) -> InodeId {
        match self.mode {
            AdapterMode::ControlFiles if number == INodeNo::ROOT => ControlInode::Directory.ino(),
            _ => InodeId(number.0),
        }
    }

    fn skips_open(&self) -> bool {
        self.mode == AdapterMode::FilesWithoutOpen
    }

    /// The directory that a request lists.
    fn listed_dir(&self, ino: INodeNo, handle: FileHandle) -> Result<Arc<OpenDir>> {
        let handles = &self.volume.handles;
        if self.skips_open() { Ok(Arc::new(OpenDir::without_handle(self.ino(ino)))) } else { handles.dir(handle.0) }
    }
}

impl Filesystem for Adapter {
    fn init(&mut self, _request: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        self.configure(config);
        Ok(())
    }

    fn interrupt(&self, _request: &Request, interrupted: RequestId) -> Result<(), Errno> {
        // After EAGAIN, fuser calls this again while the request is unanswered.
        if self.interrupts.interrupt(interrupted.0) { Ok(()) } else { Err(Errno::EAGAIN) }
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let name = convert::name(name);
        self.answer(call(TracedOp::Lookup, request, parent), reply, |volume, parent| async move {
            volume.lookup(parent, name?).await
        });
    }

    fn forget(&self, _request: &Request, ino: INodeNo, lookups: u64) {
        self.volume.forget(self.ino(ino), lookups);
    }

    fn getattr(&self, request: &Request, ino: INodeNo, handle: Option<FileHandle>, reply: ReplyAttr) {
        let call = call(TracedOp::Getattr, request, ino).repeatable(resume::GETATTR, [0; 3]);
        self.answer(call, reply, |volume, ino| async move {
            handle.map_or(Ok(()), |handle| volume.handles.check(handle.0))?;
            // The kernel sends a handle before a read, but not for fstat(2).
            if handle.is_some() || volume.kernel.open_file(ino).is_some() {
                volume.attr_of_open(ino).await
            } else {
                volume.attr(ino).await
            }
        });
    }

    fn setattr(
        &self,
        request: &Request,
        ino: INodeNo,
        changes: SetAttr,
        handle: Option<FileHandle>,
        _kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let SetAttr { mode, uid, gid, size, atime, mtime, .. } = changes;
        let (mode, atime, mtime) =
            (mode.map(|mode| mode.bits().into()), atime.map(convert::time), mtime.map(convert::time));
        let (handle, change) = (handle.map(|handle| handle.0), AttrChange { mode, uid, gid, atime, mtime });
        // truncate(2) commits before it changes other attributes.
        let commits = size.is_some() && handle.is_none();
        let (concerns, rest): (fn(&_) -> _, _) =
            if commits { (changes_content, change.clone()) } else { (changes_attributes, AttrChange::default()) };
        self.answer_once(
            (call(TracedOp::Setattr, request, ino), concerns),
            reply,
            |volume, ino| async move { volume.set_attr(ino, size, handle, change).await },
            |volume, ino, _| async move { volume.set_attr(ino, None, None, rest).await },
        );
    }

    fn readlink(&self, request: &Request, ino: INodeNo, reply: ReplyData) {
        self.answer(
            call(TracedOp::Readlink, request, ino),
            reply,
            |volume, ino| async move { volume.read_link(ino).await },
        );
    }

    fn mknod(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        _umask: Mode,
        rdev: u32,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let (name, kind) = (convert::name(name), convert::node_kind(kind, rdev));
        self.answer_once(
            (call(TracedOp::Mknod, request, parent), changes_name),
            reply,
            |volume, parent| async move { volume.make(parent, name?, new_inode(kind?, mode, owner)).await },
            Volume::made,
        );
    }

    fn mkdir(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        _umask: Mode,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let name = convert::name(name);
        self.answer_once((call(TracedOp::Mkdir, request, parent), changes_name), reply, |volume, parent| async move {
            volume.make(parent, name?, new_inode(NewKind::Directory, mode, owner)).await
        }, Volume::made);
    }

    fn symlink(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let (name, kind) = (convert::name(name), NewKind::Symlink(target.as_os_str().as_bytes().to_vec()));
        self.answer_once(
            (call(TracedOp::Symlink, request, parent), changes_name),
            reply,
            |volume, parent| async move {
                volume.make(parent, name?, new_inode(kind, Mode::from_bits_retain(0o777), owner)).await
            },
            Volume::made,
        );
    }

    fn unlink(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let name = convert::name(name);
        self.confirm_once(call(TracedOp::Unlink, request, parent), reply, |volume, parent| async move {
            volume.unlink(parent, name?).await
        });
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let name = convert::name(name);
        self.confirm_once(call(TracedOp::Rmdir, request, parent), reply, |volume, parent| async move {
            volume.rmdir(parent, name?).await
        });
    }

    fn rename(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        _owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let mode = if flags.is_empty() {
            RenameMode::Replace
        } else if flags == RenameFlags::RENAME_NOREPLACE {
            RenameMode::NoReplace
        } else if flags == RenameFlags::RENAME_EXCHANGE {
            RenameMode::Exchange
        } else {
            return reply.error(Errno::EINVAL);
        };
        let (name, new_parent, new_name) = (convert::name(name), self.ino(new_parent), convert::name(new_name));
        let caller = Caller(request.pid());
        self.confirm_once(call(TracedOp::Rename, request, parent), reply, |volume, parent| async move {
            volume.rename((parent, name?), (new_parent, new_name?), mode, caller).await
        });
    }

    fn link(&self, request: &Request, ino: INodeNo, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let (ino, name) = (self.ino(ino), convert::name(name));
        self.answer_once(
            (call(TracedOp::Link, request, parent), changes_name),
            reply,
            |volume, parent| async move { volume.link(ino, parent, name?).await },
            Volume::made,
        );
    }

    fn open(&self, request: &Request, ino: INodeNo, flags: OpenFlags, _kill_suid_gid: bool, reply: ReplyOpen) {
        if self.skips_open() {
            return reply.error(Errno::ENOSYS);
        }
        let open = open_request(request, flags);
        if let Some(inode) = ControlInode::of(self.ino(ino)) {
            let in_flight = self.tasks.len() as u64;
            return self.answer(call(TracedOp::Open, request, INodeNo(inode.ino().0)), reply, |volume, _| async move {
                volume.open_control(inode, open, in_flight).map(OpenReply::of_control)
            });
        }
        // For O_RDONLY, the kernel checks this only after the truncation.
        if open.truncate && flags.acc_mode() == OpenAccMode::O_RDONLY && self.volume.handles.is_executed(self.ino(ino))
        {
            return reply.error(Errno::ETXTBSY);
        }
        let op = if open.access == AccessMode::Write { TracedOp::OpenWrite } else { TracedOp::Open };
        self.answer(call(op, request, ino), reply, |volume, ino| async move { volume.open(ino, open).await });
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        _umask: Mode,
        flags: OpenFlags,
        _kill_suid_gid: bool,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let (name, open) = (convert::name(name), open_request(request, flags));
        let is_exclusive = flags.0 & OFlags::EXCL.bits() as i32 != 0;
        self.answer_once(
            (call(TracedOp::Create, request, parent), changes_name),
            reply,
            |volume, parent| async move {
                let created = volume.create(parent, name?, new_inode(NewKind::File, mode, owner), open).await;
                created.map_err(|error| if is_exclusive { error } else { convert::retried_if_exists(error) })
            },
            move |volume, parent, ino| volume.created(parent, ino, open),
        );
    }

    fn tmpfile(
        &self,
        request: &Request,
        parent: INodeNo,
        mode: Mode,
        _umask: Mode,
        flags: OpenFlags,
        _kill_suid_gid: bool,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let open = open_request(request, flags);
        self.answer(call(TracedOp::Create, request, parent), reply, |volume, parent| async move {
            volume.create_unnamed(parent, new_inode(NewKind::File, mode, owner), open).await
        });
    }

    fn read(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let skips_open = self.skips_open();
        let call = call(TracedOp::Read, request, ino).through(handle).at(offset, size.into());
        self.volume.kernel.readahead.read((self.ino(ino), handle.0), offset, size);
        self.answer(call, reply, move |volume, ino| async move {
            if skips_open {
                let (bytes, locked) = (offset..offset + u64::from(size), convert::locked_bytes(offset, size, flags));
                volume.read_inode(ino, bytes, locked).await
            } else {
                volume.read(handle.0, offset, size as usize).await
            }
        });
    }

    fn write(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        flags: OpenFlags,
        owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let (len, data) = (data.len() as u64, torchfs_protocol::buffer_pool::concat(&[data]));
        let writer = WritingThread { thread: caller(request), descriptors: owner.map(|owner| owner.0) };
        let caller = (!write_flags.contains(WriteFlags::FUSE_WRITE_CACHE)).then_some(writer);
        let call = call(TracedOp::Write, request, ino).through(handle).at(offset, len).timing_out(caller.is_some());
        let at = convert::write_at(offset, flags);
        let record = matches!(at, WritePosition::End(_)).then(|| self.record_of(&call)).flatten();
        self.answer_holding(call, reply, record.clone().map(|it| it as _), |volume, _| async move {
            if write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID) {
                volume.remove_set_id(handle.0).await?;
            }
            let at = record.map_or(at, |record| volume.fix_position(handle.0, at, &record));
            volume.write(handle.0, at, data, caller).await.map(|()| len)
        });
    }

    fn flush(&self, request: &Request, ino: INodeNo, handle: FileHandle, owner: LockOwner, reply: ReplyEmpty) {
        if self.skips_open() {
            return reply.error(Errno::ENOSYS);
        }
        let caller = WritingThread { thread: caller(request), descriptors: Some(owner.0) };
        let call =
            call(TracedOp::Flush, request, ino).through(handle).repeatable(resume::FLUSH, [handle.0, 0, owner.0]);
        self.answer(call, reply, |volume, ino| async move {
            let flushed = volume.flush(handle.0, caller).await;
            volume.client.namespace().locks().release_owner(ino, owner.0).await;
            flushed
        });
    }

    fn fsync(&self, request: &Request, ino: INodeNo, handle: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        if self.skips_open() {
            // Nothing was written. The kernel sends no further FSYNC, and lets fsync(2) succeed.
            return reply.error(Errno::ENOSYS);
        }
        let call = call(TracedOp::Fsync, request, ino).through(handle).repeatable(resume::FSYNC, [handle.0, 0, 0]);
        self.answer(call, reply, |volume, _| async move { volume.sync(handle.0).await });
    }

    fn release(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        let call = call(TracedOp::Release, request, ino).through(handle).repeatable(resume::RELEASE, [handle.0, 0, 0]);
        let call = call.timing_out(false);
        self.answer(call, reply, |volume, ino| async move { volume.release_with_locks(ino, handle.0).await });
    }

    fn setlk(
        &self,
        request: &Request,
        _ino: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        kind: LockType,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let action = if sleep { LockAction::Queue } else { LockAction::Try };
        self.set_lock(request, handle.0, lock_range(owner, pid, start, end), kind, action, reply);
    }

    fn getlk(
        &self,
        request: &Request,
        _ino: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        kind: LockType,
        reply: ReplyLock,
    ) {
        self.test_lock(request, handle.0, lock_range(owner, 0, start, end), kind, reply);
    }

    fn fallocate(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let Some(mode) = convert::allocation(mode) else { return reply.error(Errno::EOPNOTSUPP) };
        let Some(end) = offset.checked_add(length) else { return reply.error(Errno::EFBIG) };
        let call = call(TracedOp::Fallocate, request, ino).through(handle).at(offset, length);
        self.answer(call, reply, |volume, _| async move { volume.allocate(handle.0, offset..end, mode).await });
    }

    fn copy_file_range(
        &self,
        request: &Request,
        _from: INodeNo,
        from: FileHandle,
        from_offset: u64,
        ino: INodeNo,
        to: FileHandle,
        to_offset: u64,
        bytes: u64,
        _flags: CopyFileRangeFlags,
        reply: ReplyCopyFileRange,
    ) {
        // The reply to older kernels holds 32 bits. The program copies the rest with its next call.
        let bytes = bytes.min(u32::MAX.into());
        let (call, caller) = (call(TracedOp::CopyFileRange, request, ino), caller(request));
        let call = call.through(to).at(to_offset, bytes);
        self.answer(call, reply, |volume, _| async move {
            volume.copy_range((from.0, from_offset), (to.0, to_offset), bytes, caller).await
        });
    }

    fn lseek(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        whence: Whence,
        reply: ReplyLseek,
    ) {
        let what = match whence {
            Whence::Data => SeekTarget::Data,
            Whence::Hole => SeekTarget::Hole,
        };
        let call = call(TracedOp::Lseek, request, ino).through(handle).at(offset, 0);
        let skips_open = self.skips_open();
        self.answer(call, reply, |volume, ino| async move {
            let file = if skips_open {
                volume.open_uncounted(ino).await?
            } else {
                volume.handles.file(handle.0)?.file.clone()
            };
            Ok(volume.seek(&file, offset, what))
        });
    }

    fn opendir(&self, request: &Request, ino: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        if self.skips_open() {
            return reply.error(Errno::ENOSYS);
        }
        let id = request.request_id().0;
        if is_resent(id) {
            self.volume.drop_undelivered(id);
        }
        let handle = self.volume.handles.insert(id, Handle::Directory(Arc::new(OpenDir::new(self.ino(ino)))));
        self.note(call(TracedOp::Opendir, request, ino).through(FileHandle(handle)));
        reply.opened(FileHandle(handle), FopenFlags::empty());
    }

    fn readdir(&self, request: &Request, ino: INodeNo, handle: FileHandle, offset: u64, reply: ReplyDirectory) {
        let (reply, entries) = ListingReply::new(reply);
        let dir = self.listed_dir(ino, handle);
        let call = call(TracedOp::Readdir, request, ino).through(handle).at(offset, 0);
        let call = call.repeatable(resume::READDIR, [handle.0, offset, resume::LISTING_BYTES]);
        self.answer(call, reply, |volume, _| async move {
            let add = |entry: ReaddirEntry<'_>| {
                let (kind, name) = (convert::file_type(entry.kind), OsStr::from_bytes(entry.name));
                entries.add(|reply| reply.add(INodeNo(entry.ino.0), entry.next, kind, name))
            };
            volume.read_dir(&*dir?, offset, add).await
        });
    }

    fn readdirplus(&self, request: &Request, ino: INodeNo, handle: FileHandle, offset: u64, reply: ReplyDirectoryPlus) {
        let (reply, entries) = ListingReply::new(reply);
        let dir = self.listed_dir(ino, handle);
        let call = call(TracedOp::Readdir, request, ino).through(handle).at(offset, 0);
        let call = call.repeatable(resume::READDIRPLUS, [handle.0, offset, resume::LISTING_BYTES]);
        self.answer(call, reply, |volume, _| async move {
            let add = |entry: ReaddirEntry<'_>| {
                let (ttl, attr) = match &entry.attr {
                    Some(attr) => (
                        volume.handles.attribute_ttl(attr.ino, volume.kernel.ttl.min(NEW_INODE_TTL)),
                        convert::attr(attr, &volume.kernel),
                    ),
                    // The kernel knows `.` and `..` itself, and uses only their type.
                    None => (Duration::ZERO, convert::bare_directory(entry.ino, &volume.kernel)),
                };
                let name = OsStr::from_bytes(entry.name);
                let is_full = entries.add(|reply| reply.add(entry.next, name, &ttl, &attr, GENERATION));
                if let (false, Some(attr)) = (is_full, &entry.attr) {
                    volume.listed_entry_sent(entry.dir, entry.name, attr);
                }
                is_full
            };
            volume.read_dir(&*dir?, offset, add).await
        });
    }

    fn releasedir(&self, request: &Request, ino: INodeNo, handle: FileHandle, _flags: OpenFlags, reply: ReplyEmpty) {
        self.note(call(TracedOp::Releasedir, request, ino).through(handle));
        self.volume.handles.remove(handle.0);
        reply.ok();
    }

    /// Waits for the write-back queue. Other names are durable when the call that creates them returns.
    fn fsyncdir(&self, request: &Request, ino: INodeNo, handle: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        self.answer(call(TracedOp::Fsyncdir, request, ino).through(handle), reply, |volume, ino| async move {
            volume.client.vfs().sync_inode(ino).await
        });
    }

    fn statfs(&self, request: &Request, ino: INodeNo, reply: ReplyStatfs) {
        self.answer(call(TracedOp::Statfs, request, ino), reply, |volume, ino| async move {
            let mut stat = volume.client.fs_stat().await?;
            // Space that no whole stripe can use is neither free nor used.
            if let Some(profile) = stat.profile
                && let Some(bytes) = volume.client.writable_bytes(profile).await?
            {
                let raw_bytes = (bytes / u64::from(profile.data)).saturating_mul(profile.shards() as u64);
                stat.capacity_bytes = stat.capacity_bytes.min(stat.used_bytes.saturating_add(raw_bytes));
            }
            Ok((stat, volume.client.namespace().quota_room(ino).await?))
        });
    }

    fn setxattr(
        &self,
        request: &Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: XattrFlags,
        _position: u32,
        _kill_sgid: bool,
        reply: ReplyEmpty,
    ) {
        let mode = match flags {
            XattrFlags::XATTR_CREATE => XattrMode::Create,
            XattrFlags::XATTR_REPLACE => XattrMode::Replace,
            _ => XattrMode::Either,
        };
        let (name, value) = (convert::xattr_name(name), value.to_vec());
        self.confirm_once(call(TracedOp::Setxattr, request, ino), reply, |volume, ino| async move {
            volume.set_xattr(ino, name?, value, mode).await
        });
    }

    fn getxattr(&self, request: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        let (reply, name) = (SizedXattrReply(reply, size), name.to_owned());
        if ino == INodeNo::ROOT
            && let Some(value) = self.volume.private_attribute(&name)
        {
            return reply.send(value, &self.volume);
        }
        if name == COMMIT_ATTRIBUTE {
            return self.commit_all(call(TracedOp::Fsyncdir, request, ino), reply);
        }
        self.answer(call(TracedOp::Getxattr, request, ino), reply, |volume, ino| async move {
            if name == CREDENTIALS_ATTRIBUTE {
                volume.client.reload_credentials().await;
                volume.follow_token().await;
                return Ok(Vec::new());
            }
            if name == CLUSTER_ATTRIBUTE {
                return Ok(volume.client.namespace().cluster_id().await?.to_string().into());
            }
            volume.xattr(ino, convert::xattr_name(&name)?).await
        });
    }

    fn listxattr(&self, request: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        self.answer(call(TracedOp::Listxattr, request, ino), SizedXattrReply(reply, size), |volume, ino| async move {
            // The format of listxattr(2): each name is followed by NUL.
            let names = volume.xattrs(ino).await?;
            Ok(names.iter().flat_map(|name| name.as_bytes().iter().copied().chain([0])).collect::<Vec<u8>>())
        });
    }

    fn removexattr(&self, request: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let name = convert::xattr_name(name);
        self.confirm_once(call(TracedOp::Removexattr, request, ino), reply, |volume, ino| async move {
            volume.remove_xattr(ino, name?).await
        });
    }
}
