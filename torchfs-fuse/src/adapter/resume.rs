//! Continues a connection to the kernel that an earlier server has begun.
//!
//! Kernels with FUSE_HAS_RESEND resend the requests without a reply. On others, each server reads its own clone of the
//! device. The next one answers through that clone what it can, and closing it ends the rest.

use super::{Adapter, AdapterMode};
use crate::journal::{JournalSlot, RepeatableRequest};
use crate::kept::KeptConnection;
use fuser::{Config, InitFlags, KernelConfig, Session, SessionACL};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::atomic::Ordering::Relaxed;

/// Codes of include/uapi/linux/fuse.h in Linux.
pub const GETATTR: u32 = 3;
pub const RELEASE: u32 = 18;
pub const FSYNC: u32 = 20;
pub const FLUSH: u32 = 25;
const INIT: u32 = 26;
pub const READDIR: u32 = 28;
const DESTROY: u32 = 38;
pub const READDIRPLUS: u32 = 44;
const NOTIFY_RESEND: i32 = 7;

/// The size of a listing that is repeated. Every kernel asks for at least a page.
pub const LISTING_BYTES: u64 = 4096;

/// The words of a connection's slot.
const FLAGS_AT: usize = 0;
const MINOR_VERSION_AT: usize = 1;
const LATEST_REQUEST_AT: usize = 2;

/// The kernel counts requests in steps of two. So many around the latest one get ESTALE.
const REQUESTS_BEFORE: u64 = 32_768;
const REQUESTS_AFTER: u64 = 2048;

impl Adapter {
    fn connection(&self) -> Option<JournalSlot> {
        Some(self.volume.journal?.connections[usize::from(self.mode == AdapterMode::ControlFiles)])
    }

    /// A later program may want more features, but the kernel has agreed to these.
    pub(super) fn record_agreement(&self, config: &KernelConfig, agreed: InitFlags) {
        let Some(connection) = self.connection() else { return };
        let implied = InitFlags::FUSE_INIT_EXT | InitFlags::FUSE_HAS_EXPIRE_ONLY;
        connection.set(FLAGS_AT, (config.capabilities() & (agreed | implied)).bits());
        connection.set(MINOR_VERSION_AT, config.kernel_abi().1.into());
    }

    pub(super) fn note_request(&self, request: u64) {
        if !self.volume.resends_requests() {
            self.connection().inspect(|slot| _ = slot.word(LATEST_REQUEST_AT).fetch_max(request, Relaxed));
        }
    }

    /// A session on the device of an earlier server.
    pub fn resume(
        &self,
        device: BorrowedFd<'_>,
        earlier_clone: Option<OwnedFd>,
        config: Config,
    ) -> io::Result<Session<Adapter>> {
        self.volume.can_resend.get_or_init(|| earlier_clone.is_none());
        // fuser cannot skip FUSE_INIT, which the kernel sends only once.
        let (session, _) = self.made_up_session(config)?;
        replace_descriptor(session.as_fd(), device)?;
        match earlier_clone {
            Some(clone) => self.end_requests(clone.into())?,
            None => match rustix::io::write(device, &reply_header(0, NOTIFY_RESEND)) {
                Err(error) if !is_disconnected(device) => return Err(error.into()),
                _ => {}
            },
        }
        Ok(session)
    }

    /// Returns the descriptors that the next server needs. Call it before the session runs.
    pub fn keep(&self, session: &Session<Adapter>) -> io::Result<KeptConnection> {
        let device = session.as_fd().try_clone_to_owned()?;
        let clone = (!self.volume.resends_requests()).then(|| clone_device(device.as_fd())).transpose()?;
        clone.iter().try_for_each(|clone| replace_descriptor(session.as_fd(), clone.as_fd()))?;
        Ok(KeptConnection { device: Some(device), clone })
    }

    /// A session on a socket, and its other end.
    fn made_up_session(&self, config: Config) -> io::Result<(Session<Adapter>, File)> {
        let connection = self.connection().ok_or(io::ErrorKind::Unsupported)?;
        let (own, other) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        let (mut own, flags) = (File::from(own), connection.get(FLAGS_AT));
        let mut argument = [0; 16];
        argument[..5].copy_from_slice(&[
            7,
            connection.get(MINOR_VERSION_AT) as u32,
            u32::MAX,
            flags as u32,
            (flags >> 32) as u32,
        ]);
        own.write_all(&request_bytes(INIT, 2, 0, 0, argument.map(u32::to_ne_bytes).as_flattened()))?;
        let session = Session::from_fd(self.clone(), other, config.acl, config)?;
        let _reply_bytes = own.read(&mut [0; 1024])?;
        Ok((session, own))
    }

    /// After ESTALE, the kernel itself repeats lookups, opens, buffered reads and page faults. A change that may have
    /// taken effect gets EIO, so that nothing repeats it.
    fn end_requests(&self, clone: File) -> io::Result<()> {
        let journal = self.volume.journal.filter(|_| self.mode != AdapterMode::ControlFiles);
        let (changes, repeatable) = journal.map(|journal| journal.requests.take_inherited()).unwrap_or_default();
        let latest = self.connection().map_or(0, |connection| connection.get(LATEST_REQUEST_AT));
        let recent = (latest.saturating_sub(2 * REQUESTS_BEFORE).max(2)..latest + 2 * REQUESTS_AFTER).step_by(2);
        let others = recent.filter(|request| !repeatable.iter().any(|(known, _)| known == request));
        let errors = changes.into_iter().map(|request| (request, Errno::IO)).chain(others.map(|it| (it, Errno::STALE)));
        for (request, error) in errors {
            // The kernel refuses the reply unless the request waits for one.
            if rustix::io::write(&clone, &reply_header(request, -error.raw_os_error())).is_ok() {
                self.volume.drop_undelivered(request);
            }
        }
        if repeatable.is_empty() {
            return Ok(());
        }
        let mut config = Config::default();
        config.acl = SessionACL::All;
        let (session, socket) = self.made_up_session(config)?;
        let session = session.spawn()?;
        // The thread ends with the last reply. Without one, the mount waits for its cluster.
        std::thread::Builder::new().name("torchfs-repeat".to_owned()).spawn(move || {
            if let Err(error) = repeat(repeatable, socket, clone).and_then(|()| session.join()) {
                tracing::warn!("calls that were in progress during the restart fail: {error}");
            }
        })?;
        Ok(())
    }
}

/// Sends requests to a made-up session, and its replies to the kernel. Then ends the session.
fn repeat(requests: Vec<(u64, RepeatableRequest)>, mut session: File, clone: File) -> io::Result<()> {
    let mut reply = vec![0; 2 * LISTING_BYTES as usize];
    for (request, RepeatableRequest { opcode, thread, node, argument: [first, second, third] }) in requests {
        let argument = [first, second, third, 0, 0].map(u64::to_ne_bytes);
        session.write_all(&request_bytes(opcode, request, node, thread, argument.as_flattened()))?;
        let len = session.read(&mut reply)?;
        // The earlier server may have replied.
        let _ = rustix::io::write(&clone, &reply[..len]);
    }
    session.write_all(&request_bytes(DESTROY, 2, 0, 0, &[]))?;
    session.read(&mut reply).map(drop)
}

/// `fuse_in_header`, and an argument.
fn request_bytes(opcode: u32, request: u64, node: u64, thread: u32, argument: &[u8]) -> Vec<u8> {
    let start = [40 + argument.len() as u32, opcode].map(u32::to_ne_bytes);
    let (numbers, caller) = ([request, node].map(u64::to_ne_bytes), [0, 0, thread, 0].map(u32::to_ne_bytes));
    [start.as_flattened(), numbers.as_flattened(), caller.as_flattened(), argument].concat()
}

/// `fuse_out_header`. With the request 0, it is a notification.
fn reply_header(request: u64, code: i32) -> Vec<u8> {
    [&16u32.to_ne_bytes()[..], &code.to_ne_bytes(), &request.to_ne_bytes()].concat()
}

fn checked(result: libc::c_int) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Makes the descriptor `target` lead to the file of `source`.
#[expect(unsafe_code, reason = "fuser lends its descriptor, and dup3(2) of rustix needs its owner")]
fn replace_descriptor(target: BorrowedFd<'_>, source: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: both are open. The target stays open throughout, so its owner still closes it once.
    checked(unsafe { libc::dup3(source.as_raw_fd(), target.as_raw_fd(), libc::O_CLOEXEC) })
}

#[expect(unsafe_code, reason = "there is no safe FUSE_DEV_IOC_CLONE")]
fn clone_device(device: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let clone = File::options().read(true).write(true).open("/dev/fuse")?;
    let (code, source) = (rustix::ioctl::opcode::read::<u32>(229, 0), device.as_raw_fd() as u32);
    // SAFETY: the call reads one u32, which lives until it returns.
    checked(unsafe { libc::ioctl(clone.as_raw_fd(), code as _, &raw const source) })?;
    Ok(clone.into())
}

/// Whether the file system is unmounted.
#[expect(unsafe_code, reason = "the standard library has no poll(2)")]
fn is_disconnected(device: BorrowedFd<'_>) -> bool {
    let mut asked = libc::pollfd { fd: device.as_raw_fd(), events: 0, revents: 0 };
    // SAFETY: the pointer is to one `pollfd`, which lives until the call returns.
    unsafe { libc::poll(&raw mut asked, 1, 0) > 0 && asked.revents & libc::POLLERR != 0 }
}
