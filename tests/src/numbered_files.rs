//! [`NumberedWriter`]: a program that writes numbered files in order, each followed by a marker. The cluster must have a
//! prefix of them, whatever happens to the mount.

use crate::cluster::{Cluster, run};
use crate::waiting::wait_until;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// The writer calls fsync(2) after this many files.
const FILES_PER_SYNC: usize = 25;

/// Prints a line for each file whose calls have all succeeded. Ends at the first error, or with its input.
const PROGRAM: &str = r"
import itertools, os, select, sys
directory, per_sync = sys.argv[1], int(sys.argv[2])
for number in itertools.count():
    with open(f'{directory}/{number}.data', 'xb') as data:
        data.write(b'%07d\n' % number * (150_000 if number % 32 == 5 else 1 + number % 7 * 500))
    with open(f'{directory}/{number}.done', 'xb') as marker:
        if (number + 1) % per_sync == 0: os.fsync(marker)
    os.write(1, b'\n')
    if select.select([0], [], [], 0.02)[0]: break
";

/// The content that [`PROGRAM`] writes. Some files are too large for the write-back queue.
fn content(number: usize) -> Vec<u8> {
    format!("{number:07}\n").repeat(if number % 32 == 5 { 150_000 } else { 1 + number % 7 * 500 }).into_bytes()
}

/// The writing process. It is killed when dropped.
#[derive(Debug)]
pub struct NumberedWriter {
    process: Child,
    progress: PathBuf,
}

impl NumberedWriter {
    /// Starts to write in an empty directory. `progress` is a new file outside of the mount.
    ///
    /// # Panics
    /// If python3 does not start.
    pub fn start(directory: &Path, progress: PathBuf) -> Self {
        let mut python = Command::new("python3");
        python.args(["-c", PROGRAM]).arg(directory).arg(FILES_PER_SYNC.to_string());
        let lines = std::fs::File::create(&progress).expect("a file for the progress");
        let process = python.stdin(Stdio::piped()).stdout(lines).stderr(Stdio::null()).spawn().expect("python3 runs");
        NumberedWriter { process, progress }
    }

    /// Number of files that the mount has accepted.
    ///
    /// # Panics
    /// If the progress cannot be read.
    pub fn accepted(&self) -> usize {
        std::fs::read(&self.progress).expect("reads the progress").len()
    }

    /// Number of files before the last successful fsync(2).
    pub fn synced(&self) -> usize {
        self.accepted() / FILES_PER_SYNC * FILES_PER_SYNC
    }

    /// Lets the program finish its file, and waits for its end.
    ///
    /// # Panics
    /// If it does not end in time.
    pub fn stop(&mut self) {
        drop(self.process.stdin.take());
        wait_until("the writer ends", || self.process.try_wait().expect("it can be asked").is_some());
    }
}

impl Drop for NumberedWriter {
    fn drop(&mut self) {
        // No wait: a call on a mount that hangs may outlast the signal.
        let _ = self.process.kill();
    }
}

/// Returns the number of complete files of a [`NumberedWriter`] in a directory of the cluster. Waits for the end of a
/// delegation first. Fails if the directory is no prefix of the writer's calls.
///
/// # Panics
/// If the directory cannot be read.
pub fn numbered_prefix(cluster: &Cluster, directory: &str) -> Result<usize, String> {
    wait_until("the directory is not delegated", || cluster.torchfs(["ls", directory]).code == Some(0));
    let scratch = tempfile::tempdir().expect("a temporary directory");
    let copy = scratch.path().join("copy");
    run(cluster.command(["get", "-r", directory]).arg(&copy)).ok();
    let entries = std::fs::read_dir(&copy).expect("lists the copy").flatten();
    let names: BTreeSet<String> = entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    let mut calls = (0..names.len()).map(|call| format!("{}.{}", call / 2, ["data", "done"][call % 2]));
    if let Some(missing) = calls.find(|name| !names.contains(name)) {
        return Err(format!("{directory} lacks {missing}, and has later files: {names:?}"));
    }
    let complete = names.len() / 2;
    for number in 0..names.len().div_ceil(2) {
        let (found, written) = (std::fs::read(copy.join(format!("{number}.data"))).expect("reads"), content(number));
        if !written.starts_with(&found) {
            return Err(format!("{directory}/{number}.data has other bytes"));
        } else if number < complete && found != written {
            return Err(format!("{directory}/{number}.data has only {} bytes, and its marker exists", found.len()));
        }
    }
    Ok(complete)
}
