//! [`WindowBudget`]: the memory for the windows of concurrent decoders.
//!
//! The rule: decoders get their memory in the order of their turns, so none waits for one whose output is needed later. A
//! window above the budget runs alone.

use parking_lot::{Condvar, Mutex};
use rustix::process::{Resource, getrlimit};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use torchfs_protocol::process_limit::ProcessLimit;

/// The windows get this part of the process's limit. The rest is for stripes and other programs.
const LIMIT_PART: u64 = 2;

pub struct WindowBudget {
    bytes_max: u64,
    state: Mutex<WindowUsage>,
    changed: Condvar,
}

#[derive(Default)]
struct WindowUsage {
    bytes: u64,
    turns: u64,
    /// The turns that have neither their memory nor ended.
    waiting: BTreeSet<u64>,
}

/// The position of a decoder in the queue, and then its memory.
pub struct DecoderTurn {
    budget: Arc<WindowBudget>,
    number: u64,
    bytes: u64,
}

impl WindowBudget {
    pub fn of_process() -> Arc<Self> {
        let physical = ProcessLimit::read(Path::new("/")).map(|limit| limit.bytes);
        let limits = [physical, getrlimit(Resource::As).current, getrlimit(Resource::Data).current];
        WindowBudget::new(limits.into_iter().flatten().min().unwrap_or(u64::MAX) / LIMIT_PART)
    }

    fn new(bytes_max: u64) -> Arc<Self> {
        Arc::new(WindowBudget { bytes_max, state: Mutex::default(), changed: Condvar::new() })
    }

    pub fn turn(self: &Arc<Self>) -> DecoderTurn {
        let mut state = self.state.lock();
        state.turns += 1;
        let number = state.turns;
        state.waiting.insert(number);
        DecoderTurn { budget: self.clone(), number, bytes: 0 }
    }
}

impl DecoderTurn {
    /// Blocks until the window of the stream that begins with `start` fits. Each earlier decoder has its own deadlines.
    pub fn reserve(&mut self, start: &[u8]) {
        let bytes = window_bytes(start).unwrap_or(0);
        let WindowBudget { bytes_max, state, changed } = &*self.budget;
        let mut state = state.lock();
        changed.wait_while(&mut state, |state| {
            let fits = state.bytes == 0 || state.bytes.saturating_add(bytes) <= *bytes_max;
            bytes > 0 && !(fits && state.waiting.first() == Some(&self.number))
        });
        state.waiting.remove(&self.number);
        state.bytes += bytes;
        self.bytes = bytes;
        changed.notify_all();
    }
}

impl Drop for DecoderTurn {
    fn drop(&mut self) {
        let mut state = self.budget.state.lock();
        state.waiting.remove(&self.number);
        state.bytes -= self.bytes;
        self.budget.changed.notify_all();
    }
}

/// What the header of a stream of zstd or xz asks for. The other formats need a few MB at most.
fn window_bytes(start: &[u8]) -> Option<u64> {
    match start {
        [0x28, 0xb5, 0x2f, 0xfd, flags, rest @ ..] => zstd_window_bytes(*flags, rest),
        // A skippable frame, as pzstd writes before each other one.
        &[0x50..=0x5f, 0x2a, 0x4d, 0x18, a, b, c, d, ref rest @ ..] => {
            window_bytes(rest.get(u32::from_le_bytes([a, b, c, d]) as usize..)?)
        }
        // The stream's header, and then the size and flags of the first block's header.
        [0xfd, b'7', b'z', b'X', b'Z', 0, _, _, _, _, _, _, 1..=255, flags, rest @ ..] => xz_window_bytes(*flags, rest),
        _ => None,
    }
}

/// RFC 8878, section 3.1.1.1.
fn zstd_window_bytes(flags: u8, rest: &[u8]) -> Option<u64> {
    let is_single_segment = flags & 0x20 != 0;
    if !is_single_segment {
        let descriptor = rest.first()?;
        let base = 1_u64 << (10 + (descriptor >> 3));
        return Some(base + base / 8 * u64::from(descriptor & 7));
    }
    // The window is the whole content.
    let dictionary_id_bytes = [0, 1, 2, 4][usize::from(flags & 3)];
    let size = rest.get(dictionary_id_bytes..)?.get(..1 << (flags >> 6))?;
    Some(size.iter().rev().fold(0, |size, byte| size << 8 | u64::from(*byte)).min(1 << 41))
}

/// The dictionary is the only property of the last filter, LZMA2.
fn xz_window_bytes(flags: u8, mut rest: &[u8]) -> Option<u64> {
    for _size in 0..(flags & 0xc0).count_ones() {
        rest = &rest[rest.iter().position(|byte| byte & 0x80 == 0)? + 1..];
    }
    for _filter in 0..flags & 3 {
        rest = rest.get(2 + usize::from(*rest.get(1)?)..)?;
    }
    let &[0x21, 1, property @ 0..=40, ..] = rest else { return None };
    Some((2 | u64::from(property & 1)) << (property / 2 + 11))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    fn compressed(command: &str) -> Vec<u8> {
        let directory = tempfile::tempdir().unwrap();
        let script = format!("head -c 100000 /dev/zero > plain; {command}");
        Command::new("sh").args(["-ec", &script]).current_dir(&directory).output().unwrap().stdout
    }

    #[test]
    fn windows_are_those_that_the_compressors_were_given() {
        for (command, expected) in [
            ("cat plain | zstd --long=31", Some(1 << 31)),
            ("cat plain | zstd --zstd=wlog=17", Some(1 << 17)),
            (r"printf 'P*M\030\2\0\0\0ab'; cat plain | zstd --long=30", Some(1 << 30)),
            ("zstd -c --long=31 plain", Some(100_000)),
            ("xz -c -T1 --lzma2=dict=3MiB plain", Some(3 << 20)),
            ("xz -c -T2 --delta --x86 --lzma2=dict=2MiB plain", Some(2 << 20)),
            ("gzip -c plain", None),
        ] {
            assert_eq!(window_bytes(&compressed(command)), expected, "{command}");
        }
    }

    #[test]
    fn decoders_start_in_their_order_and_within_the_budget() {
        let budget = WindowBudget::new(5 << 20);
        let started = Mutex::new(Vec::new());
        let turns = [21, 21, 21, 23, 20].map(|log: u8| (log, budget.turn()));
        std::thread::scope(|scope| {
            for (log, mut turn) in turns.into_iter().rev() {
                let (budget, started) = (&budget, &started);
                scope.spawn(move || {
                    turn.reserve(&[0x28, 0xb5, 0x2f, 0xfd, 0, (log - 10) << 3]);
                    started.lock().push(log);
                    std::thread::park_timeout(std::time::Duration::from_millis(20));
                    assert!(budget.state.lock().bytes <= (5 << 20).max(1 << log));
                });
            }
        });
        assert_eq!(started.into_inner(), [21, 21, 21, 23, 20]);
    }
}
