//! [`TracePlayer`]: the threads of a replay.

use crate::args::{ReadMode, TraceReplayArgs};
use crate::exit::CommandResult;
use crate::output::json;
use parking_lot::{Condvar, Mutex};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::collections::{BTreeMap, HashMap};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use torchfs_core::IoContext;
use torchfs_protocol::latency::Latency;
use torchfs_trace::{ReplayAction, ReplayPlan, ReplayStep};
use torchfs_transfer::Progress;

/// Bytes per read or write.
const PIECE_BYTES: usize = 1024 * 1024;

/// A running replay.
pub struct TracePlayer {
    pub plan: ReplayPlan,
    pub args: TraceReplayArgs,
    progress: Arc<Progress>,
    opens: Latency,
    reads: Latency,
    read_bytes: AtomicU64,
    nameless_opens: AtomicU64,
    /// Errors by file number.
    failed: Mutex<BTreeMap<u32, String>>,
    is_stopped: Mutex<bool>,
    stopped: Condvar,
}

/// The files that one thread has open.
struct ReplayThread {
    files: HashMap<u32, (u32, File)>,
    buffer: Vec<u8>,
}

impl TracePlayer {
    pub fn new(plan: ReplayPlan, args: TraceReplayArgs, progress: Arc<Progress>) -> TracePlayer {
        progress.files_total.store(plan.opens, Ordering::Relaxed);
        progress.bytes_total.store(bytes_to_read(&plan, args.reads), Ordering::Relaxed);
        TracePlayer {
            plan,
            args,
            progress,
            opens: Latency::default(),
            reads: Latency::default(),
            read_bytes: AtomicU64::new(0),
            nameless_opens: AtomicU64::new(0),
            failed: Mutex::default(),
            is_stopped: Mutex::new(false),
            stopped: Condvar::new(),
        }
    }

    /// Replays the trace. Blocks until it is complete or stopped.
    pub fn play(&self) -> CommandResult<json::ReplayedJson> {
        let made_files = if self.args.make_files { self.make_files()? } else { 0 };
        let began = Instant::now();
        std::thread::scope(|scope| {
            for steps in &self.plan.lanes {
                scope.spawn(|| self.replay_thread(steps));
            }
        });
        let seconds = began.elapsed().as_secs_f64();
        let (opens, read_bytes) = (self.opens.stats(), self.read_bytes.load(Ordering::Relaxed));
        Ok(json::ReplayedJson {
            seconds,
            threads: self.plan.lanes.len() as u64,
            opens,
            reads: self.reads.stats(),
            read_bytes,
            files_per_second: (opens.requests - opens.failures) as f64 / seconds,
            bytes_per_second: read_bytes as f64 / seconds,
            made_files,
            failed_files: self.failed.lock().len() as u64,
            nameless_opens: self.nameless_opens.load(Ordering::Relaxed),
        })
    }

    /// Stops all threads after their current step.
    pub fn stop(&self) {
        *self.is_stopped.lock() = true;
        self.stopped.notify_all();
    }

    /// The paths of the failed files, and their errors.
    pub fn failed(&self) -> Vec<(PathBuf, String)> {
        let path = |file: u32| self.path(file).unwrap_or_default();
        self.failed.lock().iter().map(|(&file, reason)| (path(file), reason.clone())).collect()
    }

    fn replay_thread(&self, steps: &[ReplayStep]) {
        let mut thread = ReplayThread { files: HashMap::new(), buffer: vec![0; PIECE_BYTES] };
        for step in steps {
            if self.pause(self.args.speed.pause(step.gap)) {
                return;
            }
            match step.action {
                ReplayAction::Open { handle, file } => self.open(&mut thread, handle, file),
                ReplayAction::Read { handle, offset, len } if self.args.reads == ReadMode::Recorded => {
                    self.read(&mut thread, handle, offset, len);
                }
                ReplayAction::Read { .. } => {}
                ReplayAction::Close { handle } => drop(thread.files.remove(&handle)),
            }
        }
    }

    /// Waits, and returns whether the replay was stopped.
    fn pause(&self, time: Duration) -> bool {
        let mut is_stopped = self.is_stopped.lock();
        self.stopped.wait_while_for(&mut is_stopped, |is_stopped| !*is_stopped, time);
        *is_stopped
    }

    fn open(&self, thread: &mut ReplayThread, handle: u32, file: u32) {
        let Some(path) = self.path(file) else {
            self.nameless_opens.fetch_add(1, Ordering::Relaxed);
            return;
        };
        let began = Instant::now();
        let opened = File::open(&path);
        self.opens.add(began.elapsed(), opened.is_err());
        self.progress.files.fetch_add(1, Ordering::Relaxed);
        match opened {
            Ok(opened) => {
                thread.files.insert(handle, (file, opened));
                if self.args.reads == ReadMode::Whole {
                    self.read(thread, handle, 0, u64::MAX);
                }
            }
            Err(error) => self.fail(file, &error),
        }
    }

    /// Reads a range up to the end of the file.
    fn read(&self, thread: &mut ReplayThread, handle: u32, mut offset: u64, mut len: u64) {
        let Some((file, opened)) = thread.files.get(&handle) else { return };
        while len > 0 {
            let piece = usize::try_from(len).unwrap_or(usize::MAX).min(PIECE_BYTES);
            let began = Instant::now();
            let read = opened.read_at(&mut thread.buffer[..piece], offset);
            self.reads.add(began.elapsed(), read.is_err());
            match read {
                Ok(0) => return,
                Ok(read) => {
                    self.read_bytes.fetch_add(read as u64, Ordering::Relaxed);
                    self.progress.bytes.fetch_add(read as u64, Ordering::Relaxed);
                    offset += read as u64;
                    len = if read < piece { 0 } else { len - read as u64 };
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return self.fail(*file, &error),
            }
        }
    }

    fn fail(&self, file: u32, error: &io::Error) {
        self.failed.lock().entry(file).or_insert_with(|| error.to_string());
    }

    /// The local path of a file, if its name was recorded.
    fn path(&self, file: u32) -> Option<PathBuf> {
        let path = self.plan.files[file as usize].path.as_deref()?;
        let path = Path::new(OsStr::from_bytes(path.strip_prefix(b"/")?));
        // A recording from another user must not lead out of the directory.
        let is_inside = path.components().all(|component| matches!(component, Component::Normal(_)));
        is_inside.then(|| self.args.dir.join(path))
    }

    /// Creates missing files and returns their number.
    fn make_files(&self) -> CommandResult<u64> {
        let mut noise = vec![0; PIECE_BYTES];
        StdRng::seed_from_u64(1).fill_bytes(&mut noise);
        let mut made = 0;
        for (number, file) in (0..).zip(&self.plan.files) {
            let Some(path) = self.path(number) else { continue };
            let written = write_new(&path, &noise, file.bytes).io(|| format!("create {}", path.display()))?;
            made += u64::from(written);
        }
        Ok(made)
    }
}

/// Creates a file and its parent directories. Returns `false` if the file exists.
fn write_new(path: &PathBuf, noise: &[u8], bytes: u64) -> io::Result<bool> {
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
    }
    let mut file = match File::options().write(true).create_new(true).open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == ErrorKind::AlreadyExists => return Ok(false),
        Err(error) => return Err(error),
    };
    let mut left = bytes;
    while left > 0 {
        let piece = left.min(noise.len() as u64);
        file.write_all(&noise[..piece as usize])?;
        left -= piece;
    }
    Ok(true)
}

fn bytes_to_read(plan: &ReplayPlan, reads: ReadMode) -> u64 {
    let file_bytes = |step: &ReplayStep| match step.action {
        ReplayAction::Open { file, .. } => plan.files[file as usize].bytes,
        ReplayAction::Read { .. } | ReplayAction::Close { .. } => 0,
    };
    match reads {
        ReadMode::Recorded => plan.read_bytes,
        ReadMode::Whole => plan.lanes.iter().flatten().map(file_bytes).fold(0, u64::saturating_add),
    }
}
