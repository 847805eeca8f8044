//! Output that no command depends on: the log, notes on stderr, and announcements on stdout. What cannot be written is
//! dropped, and stops nothing.

use std::fmt::Debug;
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

/// A server waits this long for a pipe or terminal that takes nothing. Then it drops its lines until one takes them again.
const STALL_MS: libc::c_int = 1000;

static IS_SERVER: AtomicBool = AtomicBool::new(false);
static IS_STDERR_STALLED: AtomicBool = AtomicBool::new(false);
static IS_STDOUT_STALLED: AtomicBool = AtomicBool::new(false);

/// From now on, lines are also dropped while their reader does not read. Other commands wait, for example for a pager.
pub fn never_wait_for_readers() {
    IS_SERVER.store(true, Relaxed);
}

/// Writes to stderr, as far as that works.
pub fn write_stderr(text: &[u8]) {
    // The lock keeps the lines of different threads apart.
    write_or_drop(io::stderr().lock().as_fd(), text, &IS_STDERR_STALLED);
}

/// Writes to stdout, as far as that works. A result of a command goes to [`output::stdout`](crate::output::stdout).
pub fn write_stdout(text: &[u8]) {
    write_or_drop(io::stdout().lock().as_fd(), text, &IS_STDOUT_STALLED);
}

/// The writer of a log on stderr. It never fails.
#[derive(Clone, Copy, Debug)]
pub struct StderrLog;

impl Write for StderrLog {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        write_stderr(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn write_or_drop(out: BorrowedFd<'_>, mut text: &[u8], is_stalled: &AtomicBool) {
    while !text.is_empty() {
        if IS_SERVER.load(Relaxed) {
            let is_ready = is_writable(out, if is_stalled.load(Relaxed) { 0 } else { STALL_MS });
            is_stalled.store(!is_ready, Relaxed);
            if !is_ready {
                return;
            }
        }
        // A pipe that is ready takes this much without blocking.
        match rustix::io::write(out, &text[..text.len().min(libc::PIPE_BUF)]) {
            Err(rustix::io::Errno::INTR) => {}
            Ok(0) | Err(_) => return,
            Ok(written) => text = &text[written..],
        }
    }
}

fn is_writable(out: BorrowedFd<'_>, wait_ms: libc::c_int) -> bool {
    let mut asked = libc::pollfd { fd: out.as_raw_fd(), events: libc::POLLOUT, revents: 0 };
    #[expect(unsafe_code, reason = "the standard library has no poll(2)")]
    // SAFETY: the pointer is to one `pollfd`, which lives until the call returns.
    let ready = unsafe { libc::poll(&raw mut asked, 1, wait_ms) };
    ready > 0
}

/// Drops the advice of lsm-tree to enlarge a cache for its filters. Metadata nodes keep those in memory beside the cache.
pub struct WithoutCacheAdvice;

impl<S: Subscriber> Layer<S> for WithoutCacheAdvice {
    fn event_enabled(&self, event: &Event<'_>, _context: Context<'_, S>) -> bool {
        let mut is_advice = false;
        if *event.metadata().level() == Level::WARN {
            event.record(&mut |field: &Field, value: &dyn Debug| {
                is_advice |= field.name() == "message" && format!("{value:?}").starts_with("Cache shard capacity");
            });
        }
        !is_advice
    }
}
