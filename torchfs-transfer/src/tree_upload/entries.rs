//! Turns the entries that a walk finds into tasks, and into operations of metadata.

use super::TreeUpload;
use super::task::UploadTask;
use crate::op_queue::{CopySource, OpKind, PendingOp, only_mtime};
use crate::options::ExistingPermissions;
use crate::source::FileItem;
use crate::walk::{EntryContent, InodeSlot, SharedContent, SourceEntry, WalkEvent};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use torchfs_core::client::bulk::{ContentPart, WrittenContent};
use torchfs_core::{Error, InodeId, Result};
use torchfs_protocol::meta::{AttrChange, ContentChange, IfExists, NewKind, OriginObject};

/// Sources in the cluster that one task locates, and their bytes. Small lazy files among them fill stripes together.
const LOCATED_FILES_MAX: usize = 1024;
const LOCATED_BYTES_MAX: u64 = 64 << 20;

impl TreeUpload<'_> {
    pub(super) fn add_found(&mut self, found: WalkEvent) -> Result<()> {
        match found {
            WalkEvent::Failed(path, error) => self.report.failed.push((path, error)),
            WalkEvent::DirectoryEnd { .. } | WalkEvent::Omitted(_) => {}
            WalkEvent::Flush => self.flush_packers(),
            WalkEvent::Kept { slot, ino } => {
                let failed = self.ops.resolve_slot(slot, ino);
                self.report_failed(failed);
            }
            WalkEvent::Attributes(path, slot, change) => self.set_at_end(&path, slot, change)?,
            WalkEvent::Skipped(entry, error) => self.skip(*entry, error),
            WalkEvent::Entry(entry) => match FileItem::new(entry, 0) {
                Ok(item) => {
                    self.options.progress.files_total.fetch_add(1, Relaxed);
                    self.options.progress.bytes_total.fetch_add(item.content.data_bytes(), Relaxed);
                    self.add_file(item);
                }
                Err(entry) => match entry.what {
                    EntryContent::Stream(file) => {
                        self.options.progress.files_total.fetch_add(1, Relaxed);
                        self.tasks.push_back(UploadTask::Stream(entry, file));
                    }
                    _ => self.add_plain(*entry)?,
                },
            },
        }
        Ok(())
    }

    fn set_at_end(&mut self, path: &Path, directory: InodeSlot, change: AttrChange) -> Result<()> {
        self.directories.push(&(path.as_os_str().as_bytes().to_vec(), directory, change))
    }

    fn add_plain(&mut self, mut entry: SourceEntry) -> Result<()> {
        if let (NewKind::Directory, Some(slot)) = (&entry.inode.kind, entry.slot) {
            if self.existing_target != Some(InodeId::ROOT) && entry.inode.mtime.is_some() {
                self.set_at_end(&entry.path, slot, only_mtime(&entry.inode))?;
            }
            if let Some(ino) = self.existing_target.take() {
                self.report.directories += 1;
                let waited = self.ops.resolve_slot(slot, ino);
                assert!(waited.is_empty(), "nothing waits for the first directory");
                return Ok(());
            }
        }
        match std::mem::replace(&mut entry.what, EntryContent::Plain) {
            EntryContent::LinkTo(of) => {
                let what = OpKind::Link { of, parent: entry.parent, name: entry.name };
                self.submit(PendingOp::new(entry.path, what, entry.slot));
            }
            EntryContent::Memory(data) if data.is_empty() => self.create_dense(entry, WrittenContent::default()),
            EntryContent::Memory(data) => {
                let (len, file) = (data.len() as u32, (Box::new(entry), ContentPart::at(0, data)));
                self.tasks.extend(self.memory_packer.push(file, len).map(UploadTask::PackMemory));
            }
            EntryContent::Stored { written, size } => {
                self.uncommitted_bytes += written.data_bytes();
                let content = written.into_file(size, entry.inode.mtime);
                self.create(entry, Some(content));
            }
            EntryContent::Lazy(object) => self.create_lazy(entry, object),
            EntryContent::Shared(content) => self.create_shared(entry, *content),
            _ => self.create(entry, None),
        }
        Ok(())
    }

    pub(super) fn create_file(&mut self, item: FileItem, written: WrittenContent) {
        let content = written.into_file(item.content.stamp.size, item.entry.inode.mtime);
        self.create(*item.entry, Some(content));
    }

    /// Creates a file without holes.
    pub(super) fn create_dense(&mut self, entry: SourceEntry, written: WrittenContent) {
        let (size, mtime) = (written.data_bytes(), entry.inode.mtime);
        self.create(entry, Some(written.into_file(size, mtime)));
    }

    /// Creates a file with the extents of another one.
    fn create_shared(&mut self, entry: SourceEntry, SharedContent { ino, size, stored }: SharedContent) {
        self.options.progress.files_total.fetch_add(1, Relaxed);
        self.options.progress.bytes_total.fetch_add(size, Relaxed);
        let content = stored.map(|stored| stored.into_file(size, entry.inode.mtime));
        let is_located = content.is_some();
        let directory = self.directory_for_scopes();
        let source = CopySource { ino, refusals: 0, is_linked: entry.linked.is_some(), directory };
        let entry = SourceEntry { needs_new_inode: entry.needs_new_inode || source.is_linked, ..entry };
        let op = PendingOp { source: Some(source), ..self.creation(entry, content) };
        if is_located && directory.is_none() {
            self.submit(op);
        } else {
            self.unlocated_bytes += if is_located { 0 } else { size };
            self.locate(ino, op);
        }
    }

    /// Lets a copy wait for the present extents of its source, and for their separation.
    pub(super) fn locate(&mut self, source: InodeId, op: PendingOp) {
        self.unlocated.push((source, op));
        if self.unlocated.len() >= LOCATED_FILES_MAX || self.unlocated_bytes >= LOCATED_BYTES_MAX {
            self.flush_unlocated();
        }
    }

    fn create(&mut self, entry: SourceEntry, content: Option<ContentChange>) {
        let op = self.creation(entry, content);
        self.submit(op);
    }

    fn creation(&mut self, entry: SourceEntry, content: Option<ContentChange>) -> PendingOp {
        let SourceEntry { path, parent, name, slot, mut inode, xattrs, needs_new_inode, .. } = entry;
        if !matches!(inode.kind, NewKind::Symlink(_)) {
            let mask = self.options.mode_mask(self.client.umask());
            inode.mode = self.report.copied_mode(inode.mode, mask);
        }
        let if_exists = match inode.kind {
            NewKind::File if self.existing_permissions == ExistingPermissions::Ignore && !needs_new_inode => {
                IfExists::Replace
            }
            NewKind::Directory => IfExists::Keep,
            // A replaced file passes its permissions on to the new one. They are looked up only if a file exists.
            _ => IfExists::Fail,
        };
        let what = OpKind::Create { parent, name, inode, if_exists, content };
        PendingOp { path, what, slot, xattrs, source: None }
    }

    /// The mode of the entry is final, and its last attribute is set together with the content.
    fn create_lazy(&mut self, entry: SourceEntry, object: Box<OriginObject>) {
        let SourceEntry { path, parent, name, slot, inode, mut xattrs, needs_new_inode, .. } = entry;
        let if_exists = if needs_new_inode { IfExists::Fail } else { IfExists::Replace };
        let what = OpKind::CreateLazy { parent, name, inode, if_exists, object, xattr: xattrs.pop() };
        self.submit(PendingOp { path, what, slot, xattrs, source: None });
    }

    pub(super) fn submit(&mut self, op: PendingOp) {
        let failed = self.ops.submit(op);
        self.report_failed(failed);
    }

    fn report_failed(&mut self, failed: Vec<(PendingOp, Error)>) {
        self.report.failed.extend(failed.into_iter().map(|(op, error)| (op.path, error)));
    }

    pub(super) fn skip(&mut self, entry: SourceEntry, error: Error) {
        self.give_up(entry.path, entry.slot, error);
    }

    /// Reports a failure, and those of the operations that wait for the slot.
    pub(super) fn give_up(&mut self, path: PathBuf, slot: Option<InodeSlot>, error: Error) {
        if let Some(slot) = slot {
            let failed = self.ops.fail_slot(slot, error.kind());
            self.report_failed(failed);
        }
        self.report.failed.push((path, error));
    }
}
