//! Runs a case, compares its bytes with the model, and shrinks a case that fails.

use crate::case::{CacheState, Condition, Frontend, ModelRead, ReadCase, ReadUnit};
use crate::files::{ARCHIVE, LIVE, Layout, ORIGIN, PACKED, SNAPSHOT, TEXT};
use crate::frontends::RunningFrontend;
use crate::request::{PathRange, ReadRequest};
use crate::site::Site;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

const SHRINK_TIME: Duration = Duration::from_secs(20);

/// Returns the first difference or error.
pub fn check(site: &Site, case: &ReadCase) -> Result<(), String> {
    // A read stores a lazy file, so each case has its own import.
    static IMPORTS: AtomicUsize = AtomicUsize::new(0);
    let lazy_root = format!("/bucket/lazy{}", IMPORTS.fetch_add(1, Ordering::Relaxed));
    if case.reads.iter().any(|read| read.file.layout == Layout::Lazy) {
        site.torchfs(&["import", "--lazy", ORIGIN, &lazy_root]);
    }
    let run = CaseRun { case, lazy_root, frontend: RunningFrontend::start(site, case.reader.frontend, &case.state) };
    let result = run.fill_cache().and_then(|()| run.read());
    run.frontend.stop();
    result
}

/// As [`check`] for a Rust reader of stored files without a cache. Returns the bytes that storage nodes have sent to it.
pub fn count_received_bytes(site: &Site, case: &ReadCase) -> Result<u64, String> {
    let frontend = RunningFrontend::start(site, case.reader.frontend, &case.state);
    let run = CaseRun { case, lazy_root: String::new(), frontend };
    let result = run.read().map(|()| run.frontend.received_bytes());
    run.frontend.stop();
    result
}

/// Returns a small case that also fails, with its failure.
pub fn shrink<'a>(site: &Site, case: ReadCase<'a>, failure: String) -> (ReadCase<'a>, String) {
    let deadline = Instant::now() + SHRINK_TIME;
    let smaller_failure = |(case, _): &(ReadCase<'a>, String)| {
        let mut candidates = case.smaller().into_iter().take_while(|_| Instant::now() < deadline);
        candidates.find_map(|smaller| check(site, &smaller).err().map(|failure| (smaller, failure)))
    };
    std::iter::successors(Some((case, failure)), smaller_failure).last().expect("has the first")
}

struct CaseRun<'a> {
    case: &'a ReadCase<'a>,
    lazy_root: String,
    frontend: RunningFrontend<'a>,
}

impl CaseRun<'_> {
    /// Reads through the cache: all files of the case, or the middle of every other read.
    fn fill_cache(&self) -> Result<(), String> {
        let reader = match self.case.reader.frontend {
            Frontend::Rust => "File::read_at",
            Frontend::Python => "fsspec open",
            Frontend::Mount | Frontend::BucketMount => "read",
            Frontend::S3 => "ranged GET",
            Frontend::Command => return Ok(()),
        };
        let mut reads = Vec::new();
        match self.case.state.cache {
            CacheState::Absent | CacheState::Cold => return Ok(()),
            CacheState::Partial => {
                for read in self.case.reads.iter().step_by(2) {
                    let third = read.expected().len() as u64 / 3;
                    let start = read.range.start + third;
                    reads.push(ModelRead { range: start..start + third + 1, ..read.clone() });
                }
            }
            CacheState::Full => {
                reads.extend(self.case.reads.iter().map(|read| ModelRead::whole(read.file)));
                reads.sort_by(|one, other| one.file.name.cmp(&other.file.name));
                reads.dedup_by(|one, other| one.file.name == other.file.name);
            }
        }
        let request = ReadRequest { reader, is_announced: false, ..self.request("fill", &reads) };
        self.compare(&request, &reads).map_err(|failure| format!("while {reader} filled the cache: {failure}"))?;
        // The members of an archive are cached by an earlier epoch.
        if self.case.reader.unit == ReadUnit::Sample(Layout::Unpacked) {
            let request = ReadRequest { is_announced: true, ..self.request("earlier", &self.case.reads) };
            self.compare(&request, &self.case.reads)?;
        }
        Ok(())
    }

    fn read(&self) -> Result<(), String> {
        let read = |order| self.compare(&self.request(order, &self.case.reads), &self.case.reads);
        if !self.case.state.has(Condition::Concurrent) {
            return read("first");
        }
        std::thread::scope(|scope| {
            let second = scope.spawn(|| read("second"));
            read("first").and(second.join().expect("does not panic"))
        })
    }

    fn request(&self, order: &str, reads: &[ModelRead]) -> ReadRequest {
        let reader = self.case.reader;
        // Rust finds the members of an archive only in an index.
        let needs_index = reader.frontend == Frontend::Rust && reader.unit == ReadUnit::Sample(Layout::Unpacked);
        let root = if needs_index || self.case.state.has(Condition::Snapshot) { SNAPSHOT } else { LIVE };
        let source = match reader.unit {
            ReadUnit::Sample(Layout::Unpacked) => ARCHIVE,
            ReadUnit::Line => TEXT,
            _ => PACKED,
        };
        let locate = |read: &ModelRead| {
            let directory = match (reader.frontend, read.file.layout) {
                (Frontend::BucketMount, _) => "",
                (_, Layout::Lazy) => &self.lazy_root,
                _ => root,
            };
            let path = format!("{directory}/{}", read.file.name);
            PathRange { path, offset: read.range.start, length: read.range.end - read.range.start, sample: read.sample }
        };
        ReadRequest {
            reader: reader.name,
            source: format!("{root}/{source}"),
            is_announced: self.case.state.has(Condition::Announced),
            order: order.to_owned(),
            reads: reads.iter().map(locate).collect(),
        }
    }

    fn compare(&self, request: &ReadRequest, reads: &[ModelRead]) -> Result<(), String> {
        let contents = self.frontend.read(request).map_err(|error| error.to_string())?;
        if contents.len() != reads.len() {
            return Err(format!("{} results for {} reads", contents.len(), reads.len()));
        }
        for (read, content) in reads.iter().zip(contents) {
            let expected = read.expected();
            if content != expected {
                let right = content.iter().zip(expected).take_while(|(one, other)| one == other).count();
                return Err(format!(
                    "{read:?}: {} bytes of {}, and the first {right} are right",
                    content.len(),
                    expected.len()
                ));
            }
        }
        Ok(())
    }
}
