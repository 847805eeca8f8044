//! Group fsync: one fsync of a directory serves all puts that wait for it. After a failed fsync no write is
//! acknowledged.
//!
//! When fsync fails, the kernel may already have dropped the dirty pages. A later fsync that succeeds proves nothing
//! (fsync(2), NOTES on error reporting). The store then accepts no writes until an operator has checked the disk and
//! restarted the node.

use parking_lot::{Condvar, Mutex, MutexGuard};
use std::collections::BTreeSet;
use std::fs::File;
use std::path::PathBuf;
use std::sync::OnceLock;
use torchfs_core::{Error, ErrorKind, IoContext, Result};
use torchfs_protocol::private_dir;
use tracing::error;

/// Makes files and directories durable. Blocking.
#[derive(Debug)]
pub struct FsyncCoordinator {
    rounds: Mutex<FsyncRounds>,
    finished: Condvar,
    poison: OnceLock<String>,
    #[cfg(test)]
    pub(super) fail: std::sync::atomic::AtomicBool,
}

/// A round is one pass of fsyncs over the directories collected since the previous round began.
#[derive(Debug)]
struct FsyncRounds {
    collecting: u64,
    finished: u64,
    running: bool,
    dirs: BTreeSet<PathBuf>,
    /// The latest round that had no descriptor for a directory, and its error.
    skipped: Option<(u64, Error)>,
}

impl Default for FsyncCoordinator {
    fn default() -> Self {
        let rounds = FsyncRounds { collecting: 1, finished: 0, running: false, dirs: BTreeSet::new(), skipped: None };
        FsyncCoordinator {
            rounds: Mutex::new(rounds),
            finished: Condvar::new(),
            poison: OnceLock::new(),
            #[cfg(test)]
            fail: false.into(),
        }
    }
}

impl FsyncCoordinator {
    /// The reason why no writes are accepted, if an fsync has failed.
    pub fn poisoned(&self) -> Option<&str> {
        self.poison.get().map(String::as_str)
    }

    /// Fails if an earlier fsync has failed.
    pub fn check(&self) -> Result<()> {
        match self.poisoned() {
            None => Ok(()),
            Some(reason) => Err(Error::new(
                ErrorKind::Io,
                format!(
                    "node accepts no writes since an fsync failed ({reason}); check the disk, then restart the node"
                ),
            )),
        }
    }

    /// Calls fdatasync on a file that has no name in `data/` yet. `NoSpace` does not poison the store, because the file
    /// is discarded. An error other than `NoSpace` poisons the store.
    pub fn sync_file(&self, file: &File, what: &std::path::Path) -> Result<()> {
        let result = self.injected().and_then(|()| file.sync_data()).io(|| format!("fdatasync {}", what.display()));
        match result {
            Err(error) if error.kind() != ErrorKind::NoSpace => Err(self.poison_with(error)),
            other => other,
        }
    }

    /// Runs `work`, which writes and syncs bytes that acknowledged shards depend on. Any failure poisons the store.
    pub fn write(&self, what: &std::path::Path, work: impl FnOnce() -> std::io::Result<()>) -> Result<()> {
        let result = self.injected().and_then(|()| work());
        result.io(|| format!("write and fdatasync {}", what.display())).map_err(|error| self.poison_with(error))
    }

    /// Makes the names in a directory durable. Concurrent callers share one fsync.
    /// Fails with `Io` if this fsync or an earlier one failed. It also fails if the process had no descriptor for it,
    /// which does not poison the store.
    pub fn sync_names(&self, dir: PathBuf) -> Result<()> {
        let mut rounds = self.rounds.lock();
        let mine = rounds.collecting;
        rounds.dirs.insert(dir);
        while rounds.finished < mine {
            if rounds.running {
                self.finished.wait(&mut rounds);
            } else {
                rounds = self.run_round(rounds);
            }
        }
        let skipped = rounds.skipped.clone().filter(|(round, _)| *round >= mine);
        drop(rounds);
        self.check()?;
        skipped.map_or(Ok(()), |(_, error)| Err(error))
    }

    fn run_round<'a>(&'a self, mut rounds: MutexGuard<'a, FsyncRounds>) -> MutexGuard<'a, FsyncRounds> {
        rounds.running = true;
        let dirs = std::mem::take(&mut rounds.dirs);
        let this = rounds.collecting;
        rounds.collecting += 1;
        drop(rounds);
        for dir in dirs {
            let result = self.injected().io(|| format!("fsync {}", dir.display()));
            match result.and_then(|()| private_dir::sync(&dir)) {
                // A group's directory is removed only when it is empty, so no name is left to make durable.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) if error.is_out_of_descriptors() => self.rounds.lock().skipped = Some((this, error)),
                Err(error) => drop(self.poison_with(error)),
                Ok(()) => {}
            }
        }
        let mut rounds = self.rounds.lock();
        rounds.running = false;
        rounds.finished = this;
        self.finished.notify_all();
        rounds
    }

    fn poison_with(&self, cause: Error) -> Error {
        if self.poison.set(cause.to_string()).is_ok() {
            error!(%cause, "fsync failed: this node accepts no writes until it is restarted");
        }
        self.check().err().unwrap_or(cause)
    }

    #[cfg(not(test))]
    fn injected(&self) -> std::io::Result<()> {
        Ok(())
    }

    #[cfg(test)]
    fn injected(&self) -> std::io::Result<()> {
        match self.fail.load(std::sync::atomic::Ordering::SeqCst) {
            true => Err(std::io::Error::from_raw_os_error(5)),
            false => Ok(()),
        }
    }
}
