//! [`Volume`]: the file system operations of a mount, on top of [`Client`].
//!
//! An inode has one content for all handles. The writes of a handle are committed when it is closed or synced, and
//! close(2) or fsync(2) returns the result. A version of another client reaches the open file first, and the kernel's
//! caches after that: see docs/decisions/0027-one-content.md of the repository.

mod content;
mod handover;
pub mod inode_files;
mod listing;
mod locks;
pub mod page_prefetcher;
mod refused_renames;
mod repeated_opens;
mod request;
mod takeover;
mod xattrs;

pub use listing::ReaddirEntry;
pub use request::{FallocateMode, OpenRequest, SeekTarget, WritePosition};

use crate::control::{self, ControlFile, MountReport, MountStats, OutageStats, ScheduleFile};
use crate::fs::block_size::has_small_blocks;
use crate::fs::caller::{Caller, WriterProcesses};
use crate::fs::handles::{AccessMode, Handle, Handles, OpenFile, OpenSchedule, RecentListings};
use crate::fs::kernel_cache::KernelCache;
use crate::fs::kernel_release::KernelRelease;
use crate::fs::late_client::LateClient;
use crate::fs::special::{
    CACHE_ATTRIBUTE, ControlInode, KEEPER_ATTRIBUTE, PID_ATTRIBUTE, PID_NAMESPACE_ATTRIBUTE, QUEUE_ATTRIBUTE,
    RECORDED_ATTRIBUTE, RESTARTS_ATTRIBUTE, UNLISTED_QUEUE, not_permitted,
};
use crate::fs::volume::page_prefetcher::PagePrefetcher;
use crate::journal::{FileChange, FileLogs, MountJournal};
use crate::kept::KeptMount;
use inode_files::InodeFiles;
use parking_lot::Mutex;
use refused_renames::RefusedRenames;
use repeated_opens::RepeatedOpens;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};
use tokio::time::timeout;
use torchfs_core::client::Outage;
use torchfs_core::namespace::refuse_frozen;
use torchfs_core::policy::DataFile;
use torchfs_core::{Client, Error, ErrorKind, File, InodeId, Result, UserCredentials, Version};
use torchfs_protocol::latency::Latency;
use torchfs_protocol::meta::{Attr, AttrChange, FileKind, IfExists, MetaQuery, Name, NewInode, QueryReply, RenameMode};
use torchfs_protocol::metrics::{InstanceCounter, MOUNT_OPENS};
use torchfs_protocol::security::TokenId;
use torchfs_trace::TraceRecorder;

/// How long to wait for the root's attributes, before the last known ones are used.
const ROOT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the kernel caches names and attributes on a read-only mount: until the unmount.
const FOREVER: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// The result of an open.
#[derive(Debug)]
pub struct OpenReply {
    pub handle: u64,
    pub ino: InodeId,
    /// Whether the kernel's pages belong to the open version.
    pub keep_pages: bool,
    /// Size of the file.
    pub bytes: u64,
    /// Whether the handle is for writing, so that its close may commit changes.
    pub may_change: bool,
    /// See [`OpenFile::is_direct`].
    pub is_direct: bool,
    /// The next file whose pages to store in the kernel.
    pub next: Option<DataFile>,
}

impl OpenReply {
    /// The size of a file in `.torchfs` is unknown, so the kernel must send each read. Its close may announce an order.
    pub fn of_control(handle: u64) -> Self {
        OpenReply {
            handle,
            ino: ControlInode::Directory.ino(),
            keep_pages: false,
            bytes: 0,
            may_change: true,
            is_direct: true,
            next: None,
        }
    }
}

/// Settings of a [`Volume`].
#[derive(Debug)]
pub struct VolumeSettings {
    pub mountpoint: PathBuf,
    /// On a read-only mount: the mountpoint of `.torchfs`.
    pub control_dir: Option<PathBuf>,
    /// How long the kernel may cache names and attributes.
    pub kernel_ttl: Duration,
    pub kernel_release: KernelRelease,
    /// Whether locks apply to this machine only.
    pub has_local_locks: bool,
    pub kept: Option<KeptMount>,
}

#[cfg(test)]
impl VolumeSettings {
    fn for_tests() -> Self {
        let mountpoint = "/mnt".into();
        VolumeSettings {
            mountpoint,
            control_dir: None,
            kernel_ttl: Duration::from_secs(1),
            kernel_release: KernelRelease::NAME_EPOCHS,
            has_local_locks: false,
            kept: None,
        }
    }
}

/// One mounted file system.
#[derive(Debug)]
pub struct Volume {
    pub client: LateClient,
    pub handles: Handles,
    pub listings: Mutex<RecentListings>,
    pub kernel: Arc<KernelCache>,
    pub kernel_release: KernelRelease,
    /// Whether the kernel has agreed to map [direct](OpenFile::is_direct) handles.
    pub maps_direct_handles: AtomicBool,
    /// Whether the kernel resends requests for the next server. The first server of the mount decides it.
    pub can_resend: OnceLock<bool>,
    /// Whether locks apply to this machine only.
    pub has_local_locks: bool,
    /// Whether listings leave out snapshots.
    pub hides_snapshots: AtomicBool,
    pub recorder: Arc<TraceRecorder>,
    /// The token whose view the kernel has.
    pub followed_token: tokio::sync::Mutex<Option<TokenId>>,
    /// The last known attributes of the root.
    root: Mutex<Option<Attr>>,
    refused_renames: RefusedRenames,
    repeated_opens: RepeatedOpens,
    schedule: ScheduleFile,
    control: ControlFile,
    /// The files that are read without an open, on a read-only mount.
    pub files: InodeFiles,
    pub pages: PagePrefetcher,
    /// On a read-only mount: the mountpoint of `.torchfs`.
    pub control_dir: Option<PathBuf>,
    pub opens: InstanceCounter,
    small_files_written: Latency,
    /// When this server began, and when the mount did.
    began: (Instant, SystemTime),
    pub kept: Option<KeptMount>,
    pub journal: Option<&'static MountJournal>,
    /// With a journal, requests that change something share it. An upgrade takes it for good.
    pub changes: tokio::sync::RwLock<()>,
}

impl Volume {
    /// A volume whose client is not connected yet.
    pub fn new(settings: VolumeSettings) -> Self {
        let (schedule, control) = control::files(&settings.mountpoint);
        let recorder = Arc::<TraceRecorder>::default();
        let caches_forever = settings.control_dir.is_some() && settings.kernel_release >= KernelRelease::NAME_EPOCHS;
        let ttl = if caches_forever { FOREVER } else { settings.kernel_ttl };
        let (kernel, journal) = (KernelCache::new(ttl, recorder.clone()), settings.kept.as_ref().map(|it| it.journal));
        journal.inspect(|journal| kernel.use_journal(journal));
        Volume {
            client: LateClient::default(),
            handles: Handles::new(journal),
            listings: Mutex::default(),
            kernel: Arc::new(kernel),
            kernel_release: settings.kernel_release,
            maps_direct_handles: AtomicBool::new(false),
            can_resend: OnceLock::new(),
            has_local_locks: settings.has_local_locks,
            hides_snapshots: AtomicBool::new(false),
            recorder,
            followed_token: tokio::sync::Mutex::default(),
            root: Mutex::default(),
            refused_renames: RefusedRenames::default(),
            repeated_opens: RepeatedOpens::default(),
            schedule,
            control,
            files: InodeFiles::default(),
            pages: PagePrefetcher::default(),
            control_dir: settings.control_dir,
            opens: InstanceCounter::new(&MOUNT_OPENS),
            small_files_written: Latency::default(),
            began: (Instant::now(), journal.map_or_else(SystemTime::now, MountJournal::began)),
            kept: settings.kept,
            journal,
            changes: tokio::sync::RwLock::default(),
        }
    }

    pub fn resends_requests(&self) -> bool {
        self.can_resend.get() == Some(&true)
    }

    /// The journal, unless this server is the first.
    pub fn inherited_journal(&self) -> Option<&'static MountJournal> {
        self.journal.filter(|journal| journal.is_inherited())
    }

    fn logs(&self) -> Option<&'static FileLogs> {
        self.journal.map(|journal| &journal.logs)
    }

    /// Call this after a change of an open file, for the next server.
    fn log(&self, file: &File, handle: u64, change: FileChange, data: &[u8]) {
        if let Some(logs) = self.logs() {
            logs.record(file, handle, change, data);
        }
    }

    /// The ids of the entries that the servers of this mount have left for `torchfs recover`, if it was restarted.
    pub fn entries_of_all_servers(&self) -> Vec<String> {
        let Some(kept) = self.kept.as_ref().filter(|kept| kept.journal.is_inherited()) else { return Vec::new() };
        let entries = torchfs_core::client::unsaved_since(&kept.cache_dir, kept.journal.began().into());
        let entries = entries.inspect_err(|error| tracing::warn!("{error}"));
        entries.iter().flatten().map(|entry| entry.id().to_owned()).collect()
    }

    fn stats(&self, operations_in_flight: u64) -> MountReport {
        let mut report = MountReport::of(&self.client);
        report.restarts = self.kept.as_ref().map(|kept| kept.restarts.clone());
        report.stats = MountStats {
            uptime_seconds: self.began.0.elapsed().as_secs(),
            opens: self.opens.get(),
            operations_in_flight,
            small_files_written: self.small_files_written.stats(),
            waits: self.outage().map(OutageStats::from),
            ..report.stats
        };
        report
    }

    /// Opens a file in `.torchfs`.
    pub fn open_control(&self, inode: ControlInode, request: OpenRequest, operations_in_flight: u64) -> Result<u64> {
        let (uid, gid) = request.ids;
        let groups = || request.caller.groups().unwrap_or_else(|| self.kernel.shown_groups(uid));
        let user = || UserCredentials { uid, gid, groups: groups() };
        let text = match inode {
            ControlInode::Control => {
                return Ok(self.handles.insert(request.id, Handle::Control(Arc::new(self.control.open(user())))));
            }
            ControlInode::Schedule if request.access == AccessMode::Write => {
                let open = OpenSchedule {
                    order: self.schedule.open_by(user(), request.caller.process()),
                    writers: WriterProcesses::default(),
                };
                return Ok(self.handles.insert(request.id, Handle::Schedule(Arc::new(open))));
            }
            _ if request.access == AccessMode::Write => return Err(not_permitted()),
            ControlInode::Directory | ControlInode::Link => {
                return Err(Error::new(ErrorKind::IsDirectory, "this is a directory"));
            }
            ControlInode::Trace => {
                self.recorder.open()?;
                // The kernel must look up all names again, so that the trace has them.
                self.kernel.expire_all_names();
                return Ok(self.handles.insert(request.id, Handle::Trace));
            }
            ControlInode::Version => format!("{}\n", env!("CARGO_PKG_VERSION")),
            ControlInode::Stats => self.stats(operations_in_flight).text(),
            ControlInode::Schedule => self.schedule.text(&self.client, &user()),
        };
        Ok(self.handles.insert(request.id, Handle::Text(text.into())))
    }

    /// Ends the recording and all control sessions before an unmount. Programs that record or wait for an answer would
    /// otherwise keep the mount in use.
    pub fn stop_sessions(&self) {
        self.recorder.stop();
        self.control.stop();
    }

    /// The value of an extended attribute of the root that listxattr(2) does not return. `torchfs umount` and related
    /// commands read them.
    pub fn private_attribute(&self, name: &OsStr) -> Option<Vec<u8>> {
        match name.to_str()? {
            PID_ATTRIBUTE => Some(std::process::id().to_string().into_bytes()),
            PID_NAMESPACE_ATTRIBUTE => {
                Some(std::fs::read_link("/proc/self/ns/pid").ok()?.as_os_str().as_bytes().to_vec())
            }
            CACHE_ATTRIBUTE => {
                let cache_dir = self.client.connected().and_then(Client::cache_dir);
                let cache_dir = cache_dir.or(self.kept.as_ref().map(|kept| kept.cache_dir.as_path()));
                Some(cache_dir.map_or_else(Vec::new, |dir| dir.as_os_str().as_bytes().to_vec()))
            }
            QUEUE_ATTRIBUTE => {
                let mut queue = self.client.connected().and_then(Client::write_back_stats).unwrap_or_default();
                let has_own_refusal = self.client.connected().and_then(Client::own_refusal).is_some();
                if has_own_refusal && queue.unsettled == queue.inherited {
                    queue.unsettled.push(UNLISTED_QUEUE.to_owned());
                }
                let own = self.entries_of_all_servers();
                queue.inherited.retain(|id| !own.contains(id));
                queue.unsettled.extend(own);
                let (unsettled, inherited) = (queue.unsettled.join(" "), queue.inherited.join(" "));
                Some(format!("{} {unsettled}\n{inherited}", queue.queued_changes).into_bytes())
            }
            KEEPER_ATTRIBUTE => self.kept.as_ref().map(|it| format!("{} {}", it.keeper_pid, it.keeper_address).into()),
            RESTARTS_ATTRIBUTE => Some(self.journal.map_or(0, MountJournal::generation).to_string().into()),
            RECORDED_ATTRIBUTE => Some(if self.recorder.stop() { b"yes".to_vec() } else { b"no".to_vec() }),
            _ => None,
        }
    }

    /// The outage that requests wait for.
    pub fn outage(&self) -> Option<Outage> {
        self.client.connected().map_or(Some(Outage::Metadata(self.began.0.elapsed())), Client::outage)
    }

    /// Prepares attributes that are sent to the kernel with a name.
    async fn send_entry(&self, parent: InodeId, name: &Name, attr: Attr) -> Attr {
        self.recorder.name(parent, name, attr.ino);
        let attr = self.current(attr).await;
        self.kernel.entry_sent(parent, &attr);
        attr
    }

    /// Prepares attributes that are sent to the kernel, and says how long it may cache them.
    async fn send(&self, attr: Attr) -> (Attr, Duration) {
        let attr = self.current(attr).await;
        let ttl = self.handles.attribute_ttl(attr.ino, self.kernel.attributes_sent(&attr));
        // Programs see the inode number in the whole file system, also on a mount of a subdirectory.
        (Attr { ino: self.client.vfs().cluster_inode(attr.ino), ..attr }, ttl)
    }

    /// Adds uncommitted changes to attributes from metadata. If these are newer than the open file, first moves the
    /// file to the new version.
    async fn current(&self, attr: Attr) -> Attr {
        let is_behind = |open: Attr| attr.kind == FileKind::File && open.version < attr.version;
        if self.control_dir.is_some() {
            self.files.attributes_sent(&attr);
        } else if self.kernel.open_attr(attr.ino).is_some_and(is_behind) {
            self.refresh(attr.ino).await;
        }
        self.kernel.with_uncommitted(attr)
    }

    /// Moves an open file to its newest version, and invalidates older data in the kernel.
    pub async fn refresh(&self, ino: InodeId) {
        match self.client.refresh(ino).await {
            Ok(None) => {}
            Ok(Some(attr)) => self.kernel.drop_older(&attr),
            // The kernel must ask for each page, because a new token may not read the file.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                self.kernel.open_attr(ino).inspect(|attr| self.kernel.drop_now(attr));
            }
            Err(error) => tracing::debug!("cannot refresh file {ino}, which may be outdated: {error}"),
        }
    }

    pub async fn lookup(&self, parent: InodeId, name: Name) -> Result<Attr> {
        self.kernel.directory_accessed(parent);
        if let Some(inode) = ControlInode::lookup(parent, &name) {
            let is_link = parent == InodeId::ROOT && self.control_dir.is_some();
            return inode.map(|inode| self.control_attr(if is_link { ControlInode::Link } else { inode }));
        }
        let attr = self.client.namespace().lookup(parent, name.clone()).await?;
        Ok(self.send_entry(parent, &name, attr).await)
    }

    fn control_attr(&self, inode: ControlInode) -> Attr {
        let attr = inode.attr(self.began.1);
        match (&self.control_dir, inode) {
            (Some(target), ControlInode::Link) => Attr { size: target.as_os_str().len() as u64, ..attr },
            _ => attr,
        }
    }

    /// The kernel has forgotten this number of lookups of an inode.
    pub fn forget(&self, ino: InodeId, lookups: u64) {
        if self.kernel.forgotten(ino, lookups) && self.control_dir.is_some() {
            self.files.forget(ino);
            self.listings.lock().forget(ino);
        }
    }

    /// Attributes, and how long the kernel may cache them.
    pub async fn attr(&self, ino: InodeId) -> Result<(Attr, Duration)> {
        if let Some(inode) = ControlInode::of(ino) {
            return Ok((self.control_attr(inode), self.kernel.ttl));
        }
        if ino == InodeId::ROOT {
            return self.root_attr().await;
        }
        match self.client.namespace().attr(ino).await {
            Ok(attr) => Ok(self.send(attr).await),
            // The file is deleted, but still open here.
            Err(error) if error.kind() == ErrorKind::NotFound => {
                Ok((Attr { nlink: 0, ..self.kernel.open_attr(ino).ok_or(error)? }, self.kernel.ttl))
            }
            Err(error) => Err(error),
        }
    }

    /// As [`Volume::attr`], for an open file. It stays readable during an outage. The kernel must not cache its attributes
    /// then, because they would let a read-only mount open it again.
    pub async fn attr_of_open(&self, ino: InodeId) -> Result<(Attr, Duration)> {
        let namespace = self.client.namespace();
        let last_answer = || match namespace.last_answer(&MetaQuery::Attr(ino))? {
            QueryReply::Attr(attr) => Some(attr),
            _ => None,
        };
        let remembered = || {
            let attr = self.kernel.open_attr(ino).or_else(last_answer)?;
            Some((attr, Duration::ZERO))
        };
        namespace.or_in_outage(self.attr(ino), remembered).await
    }

    /// The root's attributes. Uses the last known ones if metadata does not answer in time, so that `.torchfs` stays
    /// reachable and can report the outage.
    async fn root_attr(&self) -> Result<(Attr, Duration)> {
        let request = self.client.namespace().attr(InodeId::ROOT);
        let root = || self.root.lock();
        let before = root().clone();
        let fresh = match before {
            Some(attr) => match timeout(ROOT_TIMEOUT, request).await {
                Ok(Ok(fresh)) => fresh,
                Ok(Err(_)) | Err(_) => return Ok((attr, Duration::ZERO)),
            },
            None => request.await?,
        };
        let (fresh, ttl) = self.send(fresh).await;
        *root() = Some(fresh.clone());
        Ok((fresh, ttl))
    }

    /// Changes the size and other attributes. Uses the handle for the size, if there is one.
    pub async fn set_attr(
        &self,
        ino: InodeId,
        size: Option<u64>,
        handle: Option<u64>,
        change: AttrChange,
    ) -> Result<(Attr, Duration)> {
        ControlInode::refuse_change(ino)?;
        if let Some(size) = size {
            self.truncate(ino, size, handle).await?;
        }
        if change == AttrChange::default() {
            return self.attr(ino).await;
        }
        let attr = self.client.vfs().set_attr_or_defer(ino, change.clone()).await?;
        // Only new files defer attributes. In others, repeated writes would move the time.
        let logged = if attr.version == Version::NEW {
            change
        } else {
            AttrChange { mtime: change.mtime, ..AttrChange::default() }
        };
        if let Some(file) = self.kernel.open_file(ino).filter(|_| logged != AttrChange::default()) {
            self.log(&file, 0, FileChange::Attributes(logged), &[]);
        }
        Ok(self.send(attr).await)
    }

    pub async fn make(&self, parent: InodeId, name: Name, inode: NewInode) -> Result<Attr> {
        ControlInode::refuse_name_change(parent, &name)?;
        let attr = self.client.namespace().create(parent, name.clone(), inode, IfExists::Fail).await?;
        Ok(self.send_entry(parent, &name, attr).await)
    }

    /// The reply to a request for a new name, which an earlier server has made.
    pub async fn made(self: Arc<Self>, parent: InodeId, ino: InodeId) -> Result<Attr> {
        let attr = self.current(self.client.namespace().attr(ino).await?).await;
        self.kernel.entry_sent(parent, &attr);
        Ok(attr)
    }

    /// The same for [`Volume::create`].
    pub async fn created(
        self: Arc<Self>,
        parent: InodeId,
        ino: InodeId,
        request: OpenRequest,
    ) -> Result<(Attr, OpenReply)> {
        let file = self.client.vfs().open_inode(ino).await?;
        let attr = self.current(file.attr()).await;
        self.kernel.entry_sent(parent, &attr);
        Ok((attr, self.opened(file, OpenRequest { truncate: false, ..request }).await?))
    }

    /// open(2) with O_CREAT, for a name that does not exist.
    pub async fn create(
        &self,
        parent: InodeId,
        name: Name,
        inode: NewInode,
        request: OpenRequest,
    ) -> Result<(Attr, OpenReply)> {
        ControlInode::refuse_name_change(parent, &name)?;
        self.repeated_opens.take(request.caller);
        let created = self.client.vfs().create_inode(parent, name.clone(), inode, IfExists::Fail).await;
        if created.as_ref().is_err_and(|error| error.kind() == ErrorKind::Exists) {
            // Without O_EXCL, the kernel gets ESTALE.
            self.repeated_opens.add(request.caller);
        }
        let file = created?;
        let attr = self.send_entry(parent, &name, file.attr()).await;
        // The new file is empty, and truncating it would change the times that the kernel gets.
        Ok((attr, self.opened(file, OpenRequest { truncate: false, ..request }).await?))
    }

    /// open(2) with `O_TMPFILE`.
    pub async fn create_unnamed(
        &self,
        directory: InodeId,
        inode: NewInode,
        request: OpenRequest,
    ) -> Result<(Attr, OpenReply)> {
        ControlInode::refuse_change(directory)?;
        let file = self.client.vfs().create_unnamed(directory, inode).await?;
        let attr = self.current(file.attr()).await;
        self.kernel.entry_sent(directory, &attr);
        Ok((attr, self.opened(file, request).await?))
    }

    pub async fn open(&self, ino: InodeId, request: OpenRequest) -> Result<OpenReply> {
        let is_repeated = self.repeated_opens.take(request.caller);
        let file = self.client.vfs().open_inode(ino).await?;
        if file.attr().nlink == 0 && !is_repeated && self.repeated_opens.add(request.caller) {
            return Err(Error::new(ErrorKind::Stale, "the file was replaced or removed"));
        }
        if request.access == AccessMode::Write || request.truncate {
            refuse_frozen(&file.attr())?;
        }
        if request.access == AccessMode::Read {
            if self.refused_renames.has(request.caller) {
                self.client.vfs().require_unmarked(file.attr()).await?;
            }
            file.begin_reading();
        }
        self.opened(file, request).await
    }

    async fn opened(&self, file: File, request: OpenRequest) -> Result<OpenReply> {
        let mut open = OpenFile::new(file, request.access);
        open.is_executed = request.is_executed;
        let may_change = request.access == AccessMode::Write;
        if may_change {
            open.writers.add(request.caller.into());
            open.is_readable = request.is_readable;
            let breaks_mappings = request.is_readable && !self.maps_direct_handles.load(Ordering::Relaxed);
            open.is_direct = open.writers.has_unknown() && !breaks_mappings;
        }
        let (has_attributes, attr) = (self.kernel.open(&open), open.file.attr());
        let unfinished = UnfinishedOpen { kernel: &self.kernel, open: &open };
        if !has_attributes || (may_change && differs_for_writers(&attr)) {
            self.kernel.replace_attributes(&attr);
        }
        self.opens.add(1);
        if request.truncate {
            open.change().truncate(0).await?;
        }
        std::mem::forget(unfinished);
        let (keep_pages, next) = match request.access {
            AccessMode::Read => {
                (self.kernel.prepare_pages(&open, &attr), self.kernel.next_to_store(&open.file, request.caller))
            }
            AccessMode::Write => (self.kernel.pages_are_of(attr.ino, attr.version) && !request.truncate, None),
        };
        let bytes = if request.truncate { 0 } else { attr.size };
        let (is_direct, truncated) = (open.is_direct, request.truncate.then(|| open.file.clone()));
        let handle = self.handles.insert(request.id, Handle::File(Arc::new(open)));
        truncated.inspect(|file| self.log(file, handle, FileChange::Truncate { size: 0 }, &[]));
        Ok(OpenReply { handle, ino: attr.ino, keep_pages, bytes, may_change, is_direct, next })
    }

    pub async fn unlink(&self, parent: InodeId, name: Name) -> Result<()> {
        ControlInode::refuse_name_change(parent, &name)?;
        self.client.vfs().unlink(parent, name).await.map(drop)
    }

    pub async fn rmdir(&self, parent: InodeId, name: Name) -> Result<()> {
        ControlInode::refuse_name_change(parent, &name)?;
        self.client.namespace().rmdir(parent, name).await
    }

    pub async fn rename(&self, from: (InodeId, Name), to: (InodeId, Name), mode: RenameMode, by: Caller) -> Result<()> {
        let renamed = self.commit_and_rename(from, to, mode).await;
        let is_of_save =
            |error: &Error| matches!(error.kind(), ErrorKind::NoSpace | ErrorKind::PermissionDenied | ErrorKind::Io);
        if renamed.as_ref().is_err_and(|error| is_of_save(error) || error.kind().is_transient()) {
            self.refused_renames.add(by);
        }
        renamed
    }

    async fn commit_and_rename(&self, from: (InodeId, Name), to: (InodeId, Name), mode: RenameMode) -> Result<()> {
        ControlInode::refuse_name_change(from.0, &from.1)?;
        ControlInode::refuse_name_change(to.0, &to.1)?;
        let writers = self.handles.writable_files();
        if writers.iter().any(|open| open.file.is_dirty()) {
            let moved = self.client.namespace().lookup(from.0, from.1.clone()).await?;
            self.commit_before_naming(moved.ino, writers).await?;
        }
        let moved = self.client.vfs().rename(from, to.clone(), mode).await?;
        self.recorder.name(to.0, &to.1, moved.ino);
        Ok(())
    }

    pub async fn link(&self, ino: InodeId, parent: InodeId, name: Name) -> Result<Attr> {
        ControlInode::refuse_change(ino)?;
        ControlInode::refuse_name_change(parent, &name)?;
        self.commit_before_naming(ino, self.handles.writable_files()).await?;
        if self.client.vfs().has_unstored_files() {
            self.client.vfs().require_stored(&self.client.namespace().attr(ino).await?).await?;
        }
        let attr = self.client.vfs().link(ino, parent, name.clone()).await?;
        Ok(self.send_entry(parent, &name, attr).await)
    }

    pub async fn read_link(&self, ino: InodeId) -> Result<Vec<u8>> {
        if let (Some(target), Some(ControlInode::Link)) = (&self.control_dir, ControlInode::of(ino)) {
            return Ok(target.as_os_str().as_bytes().to_vec());
        }
        let target = self.client.namespace().read_link(ino).await?;
        self.kernel.target_sent(ino);
        Ok(target)
    }
}

/// Closes the file when dropped, because the open failed or a signal ended it.
struct UnfinishedOpen<'a> {
    kernel: &'a KernelCache,
    open: &'a OpenFile,
}

impl Drop for UnfinishedOpen<'_> {
    fn drop(&mut self) {
        self.kernel.close(self.open);
    }
}

/// Whether a file has other attributes while it is open for writing. It then shows no holes, and a large block size.
fn differs_for_writers(attr: &Attr) -> bool {
    attr.allocated < attr.size || has_small_blocks(attr)
}

#[cfg(test)]
mod volume_test;
