//! The file `lock` of a data directory, which allows only one process to use the directory.
//!
//! A process that starts while its predecessor is still ending waits for it, with a deadline.

use crate::error::{Error, ErrorKind, IoContext, Result};
use rustix::fs::OFlags;
use std::fs::{File, TryLockError};
use std::io::{Read, Seek, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::{Duration, Instant};
use tracing::info;

/// The name of the lock file.
pub const LOCK_FILE: &str = "lock";

/// How long to wait for a predecessor to end.
const PREDECESSOR_DEADLINE: Duration = Duration::from_secs(5);

/// Time between two attempts to take the lock.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Locks a data directory until the returned file is closed. Blocks the thread while another process holds the lock.
/// Fails with [`ErrorKind::Exists`] if another process still uses the directory after five seconds.
pub fn lock_directory(directory: &Path) -> Result<File> {
    lock_within(directory, PREDECESSOR_DEADLINE)
}

#[expect(clippy::disallowed_methods, reason = "the callers are threads that may block")]
fn lock_within(directory: &Path, deadline: Duration) -> Result<File> {
    let path = directory.join(LOCK_FILE);
    let what = || format!("lock {}", path.display());
    let mut options = File::options();
    // The file is truncated below, which must not happen to the target of a link.
    options.create(true).truncate(false).read(true).write(true).custom_flags(OFlags::NOFOLLOW.bits() as i32);
    let mut file = options.open(&path).io(what)?;
    let begin = Instant::now();
    let mut is_waiting = false;
    loop {
        match file.try_lock() {
            Ok(()) => break,
            Err(TryLockError::WouldBlock) if begin.elapsed() >= deadline => {
                let message = format!(
                    "data directory {} is in use by another process (pid {}): stop that one first, or give this one its \
                     own directory",
                    directory.display(),
                    owner(&mut file)
                );
                return Err(Error::new(ErrorKind::Exists, message));
            }
            Err(TryLockError::WouldBlock) => {
                if !std::mem::replace(&mut is_waiting, true) {
                    let (directory, owner) = (directory.display(), owner(&mut file));
                    info!("data directory {directory} is still in use by process {owner}: waits for its end");
                }
                std::thread::sleep(RETRY_INTERVAL);
            }
            Err(TryLockError::Error(error)) => return Err(Error::io(what(), error)),
        }
    }
    // Used only in the messages above.
    let _ = file.set_len(0).and_then(|()| file.rewind()).and_then(|()| writeln!(file, "{}", std::process::id()));
    Ok(file)
}

fn owner(file: &mut File) -> String {
    let mut owner = String::new();
    let _ = file.rewind().and_then(|()| file.read_to_string(&mut owner));
    owner.trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the thread of a test, no runtime's")]
    fn a_process_waits_for_its_predecessor_to_end() {
        let directory = tempfile::tempdir().expect("directory");
        let predecessor = lock_directory(directory.path()).expect("free");
        let error = lock_within(directory.path(), Duration::from_millis(50)).expect_err("in use");
        assert_eq!(error.kind(), ErrorKind::Exists);
        assert!(error.to_string().contains(&format!("(pid {})", std::process::id())), "{error}");
        std::thread::scope(|scope| {
            let successor = scope.spawn(|| lock_within(directory.path(), Duration::from_secs(60)));
            std::thread::sleep(Duration::from_millis(100));
            drop(predecessor);
            successor.join().expect("no panic").expect("the predecessor has ended");
        });
    }
}
