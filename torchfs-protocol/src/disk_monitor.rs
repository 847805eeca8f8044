//! [`DiskMonitor`]: detects that the disk of a data directory has failed, also without client requests.
//!
//! The kernel answers many requests from memory, such as the free space of a removed disk. So the monitor writes a
//! small file, syncs it, and reads it back from the disk.

use crate::blocking::spawn_blocking;
use crate::error::{Error, ErrorKind, IoContext, Result};
use rustix::fs::{Advice, OFlags, fadvise};
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

/// The name of the probe file in the data directory.
pub const PROBE_FILE: &str = "disk-probe";

/// The content of the probe file. It never changes, so two probes at once do not disturb each other.
const PROBE_CONTENT: &[u8] = b"torchfs writes and reads this file to check the disk\n";

/// Time between two probes of a disk without known errors.
const PROBE_INTERVAL: Duration = Duration::from_secs(20);

/// Minimum time between two probes.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Probes the disk of one data directory.
#[derive(Debug)]
pub struct DiskMonitor {
    path: PathBuf,
    deadline: Duration,
    suspicion: Notify,
    failure: watch::Sender<Option<Error>>,
}

impl DiskMonitor {
    /// Creates a monitor for the disk of `directory`. The disk has failed if a probe takes longer than `deadline`.
    pub fn new(directory: &Path, deadline: Duration) -> Self {
        let (failure, _) = watch::channel(None);
        DiskMonitor { path: directory.join(PROBE_FILE), deadline, suspicion: Notify::new(), failure }
    }

    /// Returns the error of the last probe, if it failed.
    pub fn failure(&self) -> Option<Error> {
        self.failure.borrow().clone()
    }

    /// Waits until a probe fails, and returns its error.
    pub async fn failed(&self) -> Error {
        let mut failure = self.failure.subscribe();
        loop {
            if let Some(error) = &*failure.borrow_and_update() {
                return error.clone();
            }
            if failure.changed().await.is_err() {
                // The sender lives as long as `self`.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Probes the disk soon, because an operation on it has failed.
    pub fn suspect(&self) {
        self.suspicion.notify_one();
    }

    /// Probes the disk now. Blocks the thread. A full disk is no error.
    pub fn probe(&self) -> Result<()> {
        match self.write_and_read().io(|| format!("write and read {}", self.path.display())) {
            Err(error) if error.kind() == ErrorKind::NoSpace => Ok(()),
            probed => probed,
        }
    }

    fn write_and_read(&self) -> io::Result<()> {
        let mut options = File::options();
        options.create(true).truncate(false).read(true).write(true).custom_flags(OFlags::NOFOLLOW.bits() as i32);
        let file = options.open(&self.path)?;
        file.write_all_at(PROBE_CONTENT, 0)?;
        file.sync_data()?;
        // Some file systems keep the file in memory nevertheless. Then only the write is tested.
        fadvise(&file, 0, None, Advice::DontNeed).ok();
        let mut content = [0; PROBE_CONTENT.len()];
        file.read_exact_at(&mut content, 0)?;
        match content == PROBE_CONTENT {
            true => Ok(()),
            false => Err(io::Error::other("the disk does not return the bytes that were written")),
        }
    }

    /// Probes the disk regularly until it is dropped.
    pub async fn run(self: Arc<Self>) {
        loop {
            let monitor = self.clone();
            let mut probe = spawn_blocking(move || monitor.probe());
            let probed = match timeout(self.deadline, &mut probe).await {
                Ok(probed) => probed,
                Err(_) => {
                    let (path, seconds) = (self.path.display(), self.deadline.as_secs());
                    let message = format!("write and read {path}: the disk has not responded for {seconds} s");
                    self.failure.send_replace(Some(Error::new(ErrorKind::Io, message)));
                    // Only one probe waits for a disk that hangs.
                    probe.await
                }
            };
            // The runtime is shutting down.
            let Ok(probed) = probed else { return };
            match probed {
                // The probe has not reached the disk.
                Err(error) if error.is_out_of_descriptors() => tracing::warn!("cannot check the disk now: {error}"),
                probed => drop(self.failure.send_replace(probed.err())),
            }
            sleep(RETRY_INTERVAL).await;
            if self.failure().is_none() {
                timeout(PROBE_INTERVAL, self.suspicion.notified()).await.ok();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_directory_that_cannot_be_written_is_noticed_and_also_that_it_can_again() {
        let directory = tempfile::tempdir().expect("folder");
        let data = directory.path().join("data");
        let monitor = Arc::new(DiskMonitor::new(&data, Duration::from_secs(60)));
        let running = tokio::spawn(monitor.clone().run());
        let error = monitor.failed().await;
        assert!(error.to_string().contains(PROBE_FILE), "{error}");
        std::fs::create_dir(&data).expect("makes");
        while monitor.failure().is_some() {
            sleep(Duration::from_millis(20)).await;
        }
        std::fs::remove_dir_all(&data).expect("removes");
        monitor.suspect();
        assert_eq!(monitor.failed().await.kind(), ErrorKind::NotFound);
        running.abort();
    }
}
