//! [`ReadQueue`]: many reads into one buffer, all in flight at once (io_submit(2)). Unlike io_uring, the default seccomp
//! profiles of containers permit it.
//!
//! The kernel writes to the buffer after a submission has returned. So the queue owns the buffer, and neither shows nor
//! frees it before it has seen the end of each read.

#![expect(unsafe_code, reason = "neither std nor rustix has these system calls")]

use parking_lot::Mutex;
use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, BorrowedFd};
use torchfs_protocol::direct_io::AlignedBuffer;
use torchfs_protocol::settings::GET_MANY_MAX;

/// Contexts without reads. Destroying one takes tens of milliseconds. There are at most as many as reading threads.
static IDLE_CONTEXTS: Mutex<Vec<libc::c_ulong>> = Mutex::new(Vec::new());

/// `struct iocb` of `linux/aio_abi.h`. The opcode 0 reads.
#[derive(Default)]
#[repr(C)]
struct ControlBlock {
    number: u64,
    key_and_flags: [u32; 2],
    opcode_and_priority: [u16; 2],
    descriptor: u32,
    address: u64,
    len: u64,
    offset: u64,
    unused: [u64; 2],
}

/// `struct io_event`: the number of the read, the address of its block, its result, and an unused one.
type Completion = [i64; 4];

/// One read of a [`ReadQueue`].
pub struct QueuedRead<'a> {
    /// Its name in the results.
    pub number: usize,
    pub file: BorrowedFd<'a>,
    pub offset: usize,
    /// Where its bytes go in the buffer.
    pub target: Range<usize>,
}

/// Takes [`GET_MANY_MAX`] reads.
pub struct ReadQueue {
    context: libc::c_ulong,
    buffer: Option<AlignedBuffer>,
    /// The addresses of `buffer`, which is on the heap.
    memory: Range<usize>,
    in_flight: usize,
}

fn checked(result: libc::c_long) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::last_os_error())
}

impl ReadQueue {
    /// Fails if the kernel lacks or forbids these calls, or `fs.aio-max-nr` is reached.
    pub fn new(bytes: usize) -> io::Result<ReadQueue> {
        let mut context = IDLE_CONTEXTS.lock().pop().unwrap_or(0);
        if context == 0 {
            // SAFETY: the call writes only `context`.
            checked(unsafe { libc::syscall(libc::SYS_io_setup, GET_MANY_MAX, &raw mut context) })?;
        }
        let mut buffer = AlignedBuffer::take(bytes);
        let start = buffer.as_mut_ptr().expose_provenance();
        Ok(ReadQueue { context, buffer: Some(buffer), memory: start..start + bytes, in_flight: 0 })
    }

    /// Begins reads. Their files may then be closed. One that the kernel refuses has no result.
    pub fn submit(&mut self, reads: &[QueuedRead<'_>]) {
        let block = |QueuedRead { number, file, offset, target }: &QueuedRead<'_>| {
            assert!(target.start <= target.end && target.end <= self.memory.len(), "a part of the buffer");
            ControlBlock {
                number: *number as u64,
                descriptor: file.as_raw_fd().cast_unsigned(),
                address: (self.memory.start + target.start) as u64,
                len: target.len() as u64,
                offset: *offset as u64,
                ..ControlBlock::default()
            }
        };
        let mut blocks: Vec<ControlBlock> = reads.iter().map(block).collect();
        let pointers: Vec<*mut ControlBlock> = blocks.iter_mut().map(std::ptr::from_mut).collect();
        let mut rest = &pointers[..];
        while !rest.is_empty() {
            // SAFETY: the kernel uses the blocks only during the call. Each names a part of the buffer.
            let begun = unsafe { libc::syscall(libc::SYS_io_submit, self.context, rest.len(), rest.as_ptr()) };
            let begun = checked(begun).unwrap_or(0);
            self.in_flight += begun;
            rest = &rest[begun.max(1)..];
        }
    }

    /// Waits for all reads. Returns the buffer, and the number and the length of each read that has succeeded.
    pub fn finish(mut self) -> io::Result<(AlignedBuffer, Vec<(usize, usize)>)> {
        let mut completions = vec![Completion::default(); self.in_flight];
        while self.in_flight > 0 {
            let (count, no_timeout) = (self.in_flight, std::ptr::null::<libc::timespec>());
            let done = completions.len() - count;
            let rest = completions[done..].as_mut_ptr();
            // SAFETY: the call writes at most `count` completions, for which `rest` has room.
            match checked(unsafe {
                libc::syscall(libc::SYS_io_getevents, self.context, count, count, rest, no_timeout)
            }) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                ended => self.in_flight -= ended?,
            }
        }
        let succeeded = |[number, _, result, _]: Completion| Some((number.try_into().ok()?, result.try_into().ok()?));
        Ok((self.buffer.take().expect("is taken once"), completions.into_iter().filter_map(succeeded).collect()))
    }
}

impl Drop for ReadQueue {
    fn drop(&mut self) {
        match self.in_flight {
            0 => IDLE_CONTEXTS.lock().push(self.context),
            // The kernel may still write to it.
            _ => std::mem::forget(self.buffer.take()),
        }
    }
}
