//! Reads, writes and commits the content of open files.

use super::{FallocateMode, SeekTarget, Volume, WritePosition, differs_for_writers};
use crate::fs::caller::{Caller, WritingThread};
use crate::fs::handles::{AccessMode, Handle, OpenFile, OpenSchedule, bad_handle};
use crate::journal::{FileChange, RequestRecord};
use bytes::Bytes;
use futures::{StreamExt, stream};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use torchfs_core::namespace::refuse_frozen;
use torchfs_core::{ErrorKind, File, InodeId, PeriodicCommits, Result};
use torchfs_protocol::meta::AttrChange;

/// Below this size, waiting for the cluster takes longer than sending the content.
const SMALL_FILE_BYTES: u64 = 256 * 1024;

/// Maximum number of files that [`Volume::commit_all`] commits at a time.
const COMMITS_MAX: usize = 16;

/// When a commit must be durable.
#[derive(Clone, Copy, Debug)]
enum CommitUrgency {
    Now,
    /// Within a second in a directory with write-back, otherwise now.
    Later,
}

impl Volume {
    pub async fn read(&self, handle: u64, offset: u64, len: usize) -> Result<Bytes> {
        let open = match self.handles.get(handle)? {
            Handle::Trace => return Ok(self.recorder.read(len).await),
            Handle::Control(session) => return Ok(session.read(&self.client, len).await),
            Handle::Text(text) => {
                let start = text.len().min(usize::try_from(offset).unwrap_or(usize::MAX));
                return Ok(text.slice(start..text.len().min(start.saturating_add(len))));
            }
            Handle::File(open) => open,
            Handle::Schedule(_) | Handle::Directory(_) | Handle::Lost => return Err(bad_handle(handle)),
        };
        if open.take_reliance() {
            self.kernel.reused_pages_checked(true);
        }
        let data = open.file.read_at(offset, len).await?;
        open.note_read(data.len() as u64);
        if data.len() < len {
            self.kernel.end_read(&open.file);
        }
        Ok(data)
    }

    /// Gives an append the offset that it keeps if the kernel sends it again.
    pub fn fix_position(&self, handle: u64, at: WritePosition, record: &RequestRecord) -> WritePosition {
        let Ok(Handle::File(open)) = self.handles.get(handle) else { return at };
        WritePosition::Offset(record.append_offset(at.offset(open.file.attr().size)))
    }

    /// write(2), or the write-back of a memory mapping, which has no caller. Pages of a mapping add no writer: a
    /// program that maps a file for writing has opened it for writing.
    pub async fn write(
        &self,
        handle: u64,
        at: WritePosition,
        data: Bytes,
        caller: Option<WritingThread>,
    ) -> Result<()> {
        let open = match self.handles.get(handle)? {
            Handle::Schedule(open) => {
                open.writers.add(caller.unwrap_or_default());
                return self.schedule.write(&open.order, at.given(), &data);
            }
            Handle::Control(session) => return session.write(at.given(), &data).await,
            Handle::File(open) => open,
            Handle::Text(_) | Handle::Trace | Handle::Directory(_) | Handle::Lost => return Err(bad_handle(handle)),
        };
        self.client.namespace().locks().check_writable(open.file.ino())?;
        let is_mapped = caller.is_none();
        if let Some(caller) = caller {
            self.client.vfs().require_settled(open.file.ino()).await?;
            self.add_writer(handle, &open, caller);
        }
        let file = open.change();
        let (is_direct, len) = (open.is_direct && !is_mapped, data.len());
        if is_direct && !self.maps_direct_handles.load(Ordering::Relaxed) {
            // Such a kernel has not written back what mappings have changed there, which would overwrite this data.
            self.kernel.bypass_pages(&open, at.offset(file.attr().size), len).await;
        }
        let offset = at.offset(file.attr().size);
        let staged = data.clone();
        let written =
            if is_mapped { file.write_mapped(offset, staged).await } else { file.write_at(offset, staged).await };
        if is_direct {
            self.kernel.bypass_pages(&open, offset, len).await;
        }
        if let (true, Err(error)) = (is_mapped, &written) {
            file.write_lost(error.clone());
        }
        match written {
            Ok(()) => self.log(file, handle, FileChange::Write { offset }, &data),
            Err(_) => self.mark(file),
        }
        written
    }

    fn add_writer(&self, handle: u64, open: &OpenFile, writer: WritingThread) {
        if open.writers.add(writer) {
            self.handles.record_writers(handle);
        }
    }

    /// Tells the next server that it cannot repeat the uncommitted changes of a file.
    fn mark(&self, file: &File) {
        self.logs().inspect(|logs| logs.mark(file));
    }

    /// Removes the setuid and setgid bits before a write of an ordinary user. For direct writes, the kernel leaves that
    /// to the mount.
    pub async fn remove_set_id(&self, handle: u64) -> Result<()> {
        let Handle::File(open) = self.handles.get(handle)? else { return Ok(()) };
        let attr = open.file.attr();
        // Without the group's permission to execute, the setgid bit gives no rights.
        let mode = attr.mode & !if attr.mode & 0o010 == 0 { 0o4000 } else { 0o6000 };
        if mode != attr.mode {
            self.client
                .vfs()
                .set_attr_inode(attr.ino, AttrChange { mode: Some(mode), ..AttrChange::default() })
                .await?;
            self.kernel.invalidate_attributes(attr.ino);
        }
        Ok(())
    }

    /// close(2) of any descriptor of the handle: commits the changes made through it. Does nothing for a process that
    /// only inherited the descriptor, because its parent may still be writing.
    pub async fn flush(&self, handle: u64, caller: WritingThread) -> Result<()> {
        match self.handles.get(handle)? {
            Handle::File(open) => {
                // For `> FILE`, a shell opens the file, duplicates the descriptor, and closes the first before any write.
                let is_redirection = open.file.is_only_emptied() && caller.thread.writes_to(open.file.ino());
                if is_redirection || !open.writers.close(caller) {
                    return Ok(());
                }
                let committed = self.commit_handle(&open).await;
                self.handles.record_writers(handle);
                committed
            }
            Handle::Schedule(open) if open.writers.close(caller) => self.announce(&open).await,
            _ => Ok(()),
        }
    }

    async fn commit_handle(&self, open: &OpenFile) -> Result<()> {
        let _turn = open.commit_turn.lock().await;
        if open.take_uncommitted() { self.commit_changed(open, CommitUrgency::Later).await } else { Ok(()) }
    }

    /// Commits an open file that is about to get a name, which must not lead to less than what was written.
    pub(super) async fn commit_before_naming(&self, ino: InodeId, writers: Vec<Arc<OpenFile>>) -> Result<()> {
        for open in writers.iter().filter(|open| open.file.ino() == ino) {
            self.commit_handle(open).await?;
        }
        Ok(())
    }

    /// fsync(2): commits all writes to the file, through any handle.
    pub async fn sync(&self, handle: u64) -> Result<()> {
        let open = match self.handles.get(handle)? {
            Handle::Schedule(open) => return self.announce(&open).await,
            Handle::Control(_) => return Ok(()),
            Handle::File(open) => open,
            Handle::Text(_) | Handle::Trace | Handle::Directory(_) | Handle::Lost => return Err(bad_handle(handle)),
        };
        let _turn = open.commit_turn.lock().await;
        open.take_uncommitted();
        self.commit_changed(&open, CommitUrgency::Now).await
    }

    /// Commits the changes of all handles, and waits for commits in progress and the queue. Returns the first failure.
    pub async fn commit_all(&self) -> Result<()> {
        let commit = |open: Arc<OpenFile>| async move {
            let _turn = open.commit_turn.lock().await;
            if open.take_changed() { self.commit_changed(&open, CommitUrgency::Now).await } else { Ok(()) }
        };
        let commits = stream::iter(self.handles.writable_files()).map(commit).buffer_unordered(COMMITS_MAX);
        let committed: Result<()> = commits.collect::<Vec<_>>().await.into_iter().collect();
        committed.and(self.client.sync_all_jobs().await)
    }

    async fn announce(&self, open: &OpenSchedule) -> Result<()> {
        open.writers.clear();
        self.schedule.announce(&self.client, &open.order).await
    }

    /// Commits for a close(2) or fsync(2), which reports a failure.
    async fn commit_changed(&self, open: &OpenFile, durability: CommitUrgency) -> Result<()> {
        let began = Instant::now();
        let committed = self.commit(&open.file, durability).await;
        // A commit that is not queued has waited for the queue, and leaves it empty.
        let is_queued = self.client.write_back_stats().is_some_and(|queue| queue.queued_changes > 0);
        if !is_queued && open.file.attr().size < SMALL_FILE_BYTES {
            self.small_files_written.add(began.elapsed(), committed.is_err());
        }
        if committed.is_err() {
            open.commit_failed();
            self.kernel.mark_unknown(open.file.ino());
        }
        committed
    }

    /// Releases a handle after its last descriptor is closed. Commits data that a memory mapping wrote after close(2).
    /// Does not retry a commit that close(2) reported as failed: the data would appear later, although the program was
    /// told otherwise.
    pub async fn release(&self, handle: u64) -> Result<()> {
        let released = self.handles.get(handle).unwrap_or(Handle::Lost);
        let mut committed = Ok(());
        match &released {
            Handle::File(open) => committed = self.release_file(open).await,
            Handle::Trace => self.recorder.close(),
            Handle::Schedule(open) => self.schedule.release(&self.client, &open.order).await,
            Handle::Text(_) | Handle::Control(_) | Handle::Directory(_) | Handle::Lost => {}
        }
        self.handles.remove(handle);
        committed
    }

    async fn release_file(&self, open: &OpenFile) -> Result<()> {
        if open.take_reliance() {
            self.kernel.reused_pages_checked(false);
        } else {
            self.kernel.note_witness(open);
        }
        // The handle stays open until the commit is done, so that attributes include the data being committed.
        let turn = open.commit_turn.lock().await;
        let committed = if open.take_changed() { self.commit(&open.file, CommitUrgency::Later).await } else { Ok(()) };
        drop(turn);
        self.close_file(open);
        let ino = open.file.ino();
        if open.access == AccessMode::Write && !self.kernel.has_writer(ino) && differs_for_writers(&open.file.attr()) {
            self.kernel.invalidate_attributes(ino);
        }
        // Uncommitted data is lost with the last handle. Other programs may have opened the file after the failed
        // commit, so the kernel may have that data.
        if open.file.is_dirty() && self.kernel.open_attr(ino).is_none() {
            self.kernel.mark_unknown(ino);
        }
        committed
    }

    pub(super) fn close_file(&self, open: &OpenFile) {
        let ino = open.file.ino();
        self.kernel.close(open);
        self.logs().inspect(|logs| logs.close(ino, || self.kernel.open_file(ino).is_none()));
    }

    /// fallocate(2). The cluster cannot reserve space, so this changes only the size and the holes.
    pub async fn allocate(&self, handle: u64, range: Range<u64>, mode: FallocateMode) -> Result<()> {
        let open = self.handles.file(handle)?;
        if mode.zero {
            open.change().punch(range.clone())?;
            self.log(&open.file, handle, FileChange::Punch { start: range.start, end: range.end }, &[]);
        }
        if mode.grow && range.end > open.file.attr().size {
            open.change().truncate(range.end).await?;
            self.log(&open.file, handle, FileChange::Truncate { size: range.end }, &[]);
        }
        Ok(())
    }

    /// copy_file_range(2), from a handle and offset to another. Includes uncommitted writes to the source.
    pub async fn copy_range(&self, from: (u64, u64), to: (u64, u64), bytes: u64, caller: Caller) -> Result<u64> {
        let (source, target) = (self.handles.file(from.0)?, self.handles.file(to.0)?);
        self.add_writer(to.0, &target, caller.into());
        // The copy names the stripes of the source, and a notification about their compaction may have been dropped.
        self.refresh(source.file.ino()).await;
        source.file.check_access().await?;
        match source.file.fill(from.1..from.1.saturating_add(bytes)).await {
            // The token may only read a lazy file. After the `Unsupported` below, the kernel reads and writes the bytes.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {}
            filled => filled?,
        }
        let copied = source.file.copy_range(from.1, target.change(), to.1, bytes)?;
        if let Some(logs) = self.logs().filter(|_| copied > 0) {
            logs.record_copy(&target.file, to.0, to.1..to.1 + copied).await;
        }
        Ok(copied)
    }

    /// lseek(2) with SEEK_DATA and SEEK_HOLE. `None` if there is no data or hole after `offset`. A file with a writer
    /// is all data, which matches its attributes.
    pub fn seek(&self, file: &File, offset: u64, what: SeekTarget) -> Option<u64> {
        if self.kernel.has_writer(file.ino()) {
            let size = file.attr().size;
            let found = match what {
                SeekTarget::Data => offset,
                SeekTarget::Hole => size,
            };
            return (offset < size).then_some(found);
        }
        match what {
            SeekTarget::Data => file.next_data(offset),
            SeekTarget::Hole => file.next_hole(offset),
        }
    }

    /// Truncates a file. ftruncate(2) is committed with the other changes of its handle, truncate(2) at once.
    pub(super) async fn truncate(&self, ino: InodeId, size: u64, handle: Option<u64>) -> Result<()> {
        if let Some(number) = handle {
            let open = self.handles.file(number)?;
            open.change().truncate(size).await?;
            self.log(&open.file, number, FileChange::Truncate { size }, &[]);
            return Ok(());
        }
        let file = match self.client.vfs().open_inode(ino).await {
            // The file is deleted, but still open here.
            Err(error) if error.kind() == ErrorKind::NotFound => self.kernel.open_file(ino).ok_or(error)?,
            opened => opened?,
        };
        refuse_frozen(&file.attr())?;
        file.truncate(size).await?;
        self.commit(&file, CommitUrgency::Now).await
    }

    /// Periodically commits data that is appended to files that stay open, until the result is dropped.
    pub fn commit_appended_every(&self, interval: Duration) -> PeriodicCommits {
        let (kernel, locks) = (self.kernel.clone(), self.client.namespace().locks().clone());
        self.client.commit_appended_every(interval, move |attr| {
            kernel.committed(attr.ino, attr.version);
            locks.committed(attr.ino, attr.version);
        })
    }

    async fn commit(&self, file: &File, durability: CommitUrgency) -> Result<()> {
        let shown_ctime = file.attr().ctime;
        let committed = match durability {
            CommitUrgency::Now => file.commit_changes().await,
            CommitUrgency::Later => Box::pin(file.commit_or_queue()).await,
        };
        if committed.is_err() && self.kernel.open_file(file.ino()).is_some() {
            self.mark(file);
        }
        if let Some(attr) = self.client.namespace().locks().note_loss(file.ino(), committed)? {
            self.kernel.committed(attr.ino, attr.version);
            // Metadata dates deferred attributes when it gets them.
            if attr.ctime != shown_ctime {
                self.kernel.invalidate_attributes(attr.ino);
            }
            self.client.namespace().locks().committed(attr.ino, attr.version);
        }
        Ok(())
    }
}
