//! [`LogFile`]: the log of a mount or agent in the background, which is its stderr. It consists of two files of limited size.

use crate::log::write_stderr;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

/// Maximum size of each file.
const LOG_BYTES_MAX: u64 = 4 << 20;

/// How long a line waits for the disk. Further lines are dropped until it is written.
const STALL: Duration = Duration::from_secs(1);

/// Writes to stderr. When the file is full, its content replaces the file that ends in `.log.old`.
#[derive(Debug)]
pub struct LogFile {
    path: PathBuf,
}

impl LogFile {
    /// Creates the log of this cache directory.
    pub fn new(cache_dir: &Path) -> LogFile {
        LogFile::at(LogFile::path(cache_dir))
    }

    /// Creates the log with this path, which ends in `.log`.
    pub fn at(path: PathBuf) -> LogFile {
        LogFile { path }
    }

    /// The path of the log file.
    pub fn path(cache_dir: &Path) -> PathBuf {
        cache_dir.join("mount.log")
    }

    /// Starts the thread that writes the log. It ends with the result.
    pub fn start(self) -> io::Result<LogWriter> {
        let (lines, queued) = sync_channel::<Vec<u8>>(1);
        let (done, written) = sync_channel(1);
        std::thread::Builder::new().name("log".to_owned()).spawn(move || {
            for line in queued {
                if self.make_room(io::stderr()).is_ok() {
                    write_stderr(&line);
                }
                done.send(()).ok();
            }
        })?;
        Ok(LogWriter { lines, written, is_stalled: false })
    }

    /// Empties a full log. `log` must be open for appending, so that the next line starts the file.
    fn make_room(&self, log: impl std::os::fd::AsFd) -> io::Result<()> {
        if (rustix::fs::fstat(&log)?.st_size as u64) < LOG_BYTES_MAX {
            return Ok(());
        }
        // If the copy fails on a full disk, only old lines are lost.
        let _ = std::fs::copy(&self.path, self.path.with_extension("log.old"));
        Ok(rustix::fs::ftruncate(log, 0)?)
    }
}

/// Hands lines to the thread of a [`LogFile`]. The log is on the disk of the cache, which must stop nothing if it hangs.
#[derive(Debug)]
pub struct LogWriter {
    lines: SyncSender<Vec<u8>>,
    written: Receiver<()>,
    is_stalled: bool,
}

impl Write for LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if !self.is_stalled || self.written.try_recv().is_ok() {
            self.lines.send(line.to_vec()).map_err(io::Error::other)?;
            self.is_stalled = self.written.recv_timeout(STALL).is_err();
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_has_a_maximum_size() {
        let directory = tempfile::tempdir().expect("a directory");
        let log = LogFile::new(directory.path());
        let mut file = std::fs::File::options().create(true).append(true).open(&log.path).expect("opens");
        let line = vec![b'x'; LOG_BYTES_MAX as usize / 4];
        for _ in 0..10 {
            log.make_room(&file).expect("makes room");
            file.write_all(&line).expect("writes");
        }
        let bytes = |name: &str| std::fs::metadata(directory.path().join(name)).expect("is there").len();
        assert_eq!([bytes("mount.log"), bytes("mount.log.old")], [LOG_BYTES_MAX / 2, LOG_BYTES_MAX]);
    }
}
