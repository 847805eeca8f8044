//! Tests decoders with real bytes and with random changes to them.
//!
//! Each decoder has a directory beside `src`. A decoder passes if no input makes it panic, overflow the stack, allocate
//! much more than the input's length, or run for long.
//!
//! `TORCHFS_FUZZ_SECONDS=60` tests each decoder for a minute, with different changes each time.
//!
//! [`ReleasedBytes`] compares the encodings with those of the release.

mod released;
mod variants;

pub use released::ReleasedBytes;
pub use variants::variants;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::time::{ClockId, clock_gettime};
use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Minimum number of changes per run.
const CHANGES_MIN: usize = 2000;

/// Maximum allocation for any input, and for each byte of it.
const ALLOCATED_BYTES_MAX: usize = 4 << 20;
const ALLOCATED_PER_BYTE_MAX: usize = 256;

/// Maximum CPU time for one input, in a build without optimisation.
const TIME_MAX: Duration = Duration::from_secs(1);

/// The files of one decoder.
#[derive(Debug)]
pub struct Corpus {
    name: String,
    files: Vec<(PathBuf, Vec<u8>)>,
}

impl Corpus {
    /// Reads the files in the directory `name`.
    ///
    /// # Panics
    /// If the directory does not exist.
    pub fn read(name: &str) -> Corpus {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join(name);
        let entries = std::fs::read_dir(&directory).expect("a directory of the corpus");
        let mut paths: Vec<PathBuf> = entries.map(|entry| entry.expect("lists").path()).collect();
        paths.sort();
        assert!(!paths.is_empty(), "{} is empty", directory.display());
        let read = |path: PathBuf| {
            let bytes = std::fs::read(&path).expect("reads");
            (path, bytes)
        };
        Corpus { name: name.to_owned(), files: paths.into_iter().map(read).collect() }
    }

    /// Takes inputs that a test has encoded, for a format that no release has written yet.
    pub fn of(name: &str, inputs: impl IntoIterator<Item = Vec<u8>>) -> Corpus {
        let files = inputs.into_iter().enumerate().map(|(number, bytes)| (format!("input {number}").into(), bytes));
        Corpus { name: name.to_owned(), files: files.collect() }
    }

    /// Returns the content of each file.
    pub fn contents(&self) -> impl Iterator<Item = &[u8]> {
        self.files.iter().map(|(_, bytes)| &bytes[..])
    }

    /// Runs `decode` on each file, and on random changes of it.
    ///
    /// # Panics
    /// If an input fails. The input is kept in the directory for temporary files.
    pub fn fuzz(&self, decode: impl Fn(&[u8])) {
        self.fuzz_each(|_, bytes| decode(bytes));
    }

    /// Like [`Corpus::fuzz`], for a format with checksums. A changed file must be refused with `None`, or decode to the
    /// content of the original.
    ///
    /// # Panics
    /// See [`Corpus::fuzz`]. Also if a change decodes to other content.
    pub fn fuzz_checksummed<T: PartialEq + Debug>(&self, decode: impl Fn(&[u8]) -> Option<T>) {
        let decoded = |bytes| decode(bytes).expect("a file of the corpus is whole");
        let originals: Vec<T> = self.contents().map(decoded).collect();
        self.fuzz_each(|file, bytes| {
            if let Some(content) = decode(bytes) {
                assert_eq!(content, originals[file], "a change gives other content");
            }
        });
    }

    /// Runs `check` on inputs, each with the number of the file that it is derived from.
    fn fuzz_each(&self, check: impl Fn(usize, &[u8])) {
        let seconds = std::env::var("TORCHFS_FUZZ_SECONDS").ok();
        let seconds: Option<u64> = seconds.map(|text| text.parse().expect("a number of seconds"));
        let mut rng = seconds.map_or_else(|| StdRng::seed_from_u64(1), |_| rand::make_rng());
        for (file, (_, bytes)) in self.files.iter().enumerate() {
            self.run(file, bytes, &check);
        }
        let end = Instant::now() + Duration::from_secs(seconds.unwrap_or_default());
        let mut changes = 0;
        while changes < CHANGES_MIN || Instant::now() < end {
            let file = changes % self.files.len();
            self.run(file, &changed(&self.files[file].1, &mut rng), &check);
            changes += 1;
        }
        std::fs::remove_file(self.kept()).expect("removes");
        println!("{}: {changes} changes", self.name);
    }

    /// The path of the input under test.
    fn kept(&self) -> PathBuf {
        std::env::temp_dir().join(format!("torchfs-{}-{}", self.name, std::process::id()))
    }

    fn run(&self, file: usize, bytes: &[u8], check: impl Fn(usize, &[u8])) {
        // Written before the test, because a stack overflow ends the process.
        std::fs::write(self.kept(), bytes).expect("writes");
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            let begin = cpu_time();
            let allocated = allocation_counter::measure(|| check(file, bytes)).bytes_max;
            let time = cpu_time() - begin;
            let allocated_max = ALLOCATED_BYTES_MAX + ALLOCATED_PER_BYTE_MAX * bytes.len();
            assert!(allocated <= allocated_max as u64, "{} bytes of input allocate {allocated} bytes", bytes.len());
            assert!(time <= TIME_MAX, "{} bytes of input take {time:?}", bytes.len());
        }));
        if outcome.is_err() {
            let original = self.files[file].0.display();
            panic!("the decoder of {} fails at a change of {original}, kept as {}", self.name, self.kept().display());
        }
    }
}

/// Processor time of this thread. Other processes do not count.
fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Replaces, removes, repeats or adds some bytes.
fn changed(original: &[u8], rng: &mut StdRng) -> Vec<u8> {
    let mut bytes = original.to_vec();
    for _ in 0..rng.random_range(1..6) {
        let at = rng.random_range(0..=bytes.len());
        let end = (at + rng.random_range(0..9)).min(bytes.len());
        match rng.random_range(0..6) {
            0 => bytes[at..end].fill(rng.random()),
            1 => drop(bytes.drain(at..end)),
            2 => bytes.extend_from_within(at..end),
            3 => bytes.insert(at, rng.random()),
            4 => bytes[at..end].iter_mut().take(1).for_each(|byte| *byte ^= 1 << rng.random_range(0..8)),
            // The largest length that can be encoded.
            _ => drop(bytes.splice(at..end, [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01])),
        }
    }
    bytes
}
