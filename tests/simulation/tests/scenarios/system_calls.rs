//! Replaces the clocks and the random numbers of the C library on the thread of a scenario, so also those of all libraries.
//!
//! The linker prefers the functions of a program to those of the C library. Both functions here have the signatures of
//! those, and write only what their callers permit. Other threads get the system calls.

#![expect(unsafe_code, reason = "replaces two functions of the C library; the proof is above")]

use libc::{c_int, c_uint, clockid_t, timespec};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::cell::{Cell, RefCell};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::Instant;

/// The wall clock at the start, which is in January 2027.
const WALL_START: Duration = Duration::from_secs(1_800_000_000);

/// The monotonic clock at the start. Programs subtract durations from it.
const MONOTONIC_START: Duration = Duration::from_secs(10_000_000);

thread_local! {
    static RANDOM: RefCell<Option<StdRng>> = const { RefCell::new(None) };
    static IS_MONOTONIC_SIMULATED: Cell<bool> = const { Cell::new(false) };
    /// The paused clock at the start.
    static START: Cell<Option<Instant>> = const { Cell::new(None) };
    /// The latest simulated time since the start.
    static ELAPSED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Seeds all random numbers. Call it before anything takes one, such as the hash function of a map.
pub fn simulate_random_numbers(seed: u64) {
    RANDOM.set(Some(StdRng::seed_from_u64(seed)));
}

/// Lets `std::time::Instant` follow the paused clock too. Call it before the runtime is built, and only if no other thread
/// gets such an instant.
pub fn simulate_monotonic_clock() {
    IS_MONOTONIC_SIMULATED.set(true);
}

/// Lets the wall clock follow the paused clock of the current runtime.
pub fn start_clocks() {
    START.set(Some(Instant::now()));
}

/// The simulated time since the start. It stands still outside of the runtime.
pub fn elapsed() -> Duration {
    if let Some(start) = START.get()
        && Handle::try_current().is_ok()
    {
        ELAPSED.set(start.elapsed());
    }
    ELAPSED.get()
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    let now = match clock {
        libc::CLOCK_REALTIME if START.get().is_some() => WALL_START + elapsed(),
        libc::CLOCK_MONOTONIC if IS_MONOTONIC_SIMULATED.get() => MONOTONIC_START + elapsed(),
        _ => return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) as c_int },
    };
    unsafe { time.write(timespec { tv_sec: now.as_secs() as _, tv_nsec: now.subsec_nanos() as _ }) };
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, len: usize, flags: c_uint) -> isize {
    RANDOM.with_borrow_mut(|random| match random {
        // Libraries probe for this function with an empty buffer.
        Some(random) if len > 0 => {
            let mut bytes = vec![0; len];
            random.fill_bytes(&mut bytes);
            unsafe { buffer.copy_from_nonoverlapping(bytes.as_ptr(), len) };
            len as isize
        }
        _ => unsafe { libc::syscall(libc::SYS_getrandom, buffer, len, flags) as isize },
    })
}
