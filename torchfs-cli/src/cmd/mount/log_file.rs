//! [`LogFile`]: the log of a mount or agent in the background, which is its stderr. It consists of two files of limited size.

use crate::log::StderrLog;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// Maximum size of each file.
const LOG_BYTES_MAX: u64 = 4 << 20;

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

impl Write for LogFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.make_room(io::stderr())?;
        StderrLog.write(line)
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
