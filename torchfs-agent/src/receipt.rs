//! [`CommitAcknowledgement`]: a file that tells programs whether all changes that an agent has queued are stored, also
//! after its end.
//!
//! It is empty before an answer has `queued`, and has one byte while nothing is queued or refused. The agent locks it
//! while it runs. Programs keep it open, so the loss of its directory takes nothing from them.

use parking_lot::Mutex;
use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Acknowledgements of ended agents are removed at this age. A job reads those of its workers only when it ends.
const RETENTION: Duration = Duration::from_secs(30 * 24 * 3600);

/// Most files of one acknowledgement. Each loss of the directory adds one.
const FILES_MAX: usize = 16;

#[derive(Debug)]
pub struct CommitAcknowledgement {
    path: PathBuf,
    state: Mutex<ReceiptFiles>,
}

#[derive(Debug, Default)]
struct ReceiptFiles {
    /// None before the first queued change. All but the last have lost their name.
    files: Vec<File>,
    is_stored: bool,
}

impl ReceiptFiles {
    fn is_pending(&self) -> bool {
        !self.is_stored && !self.files.is_empty()
    }
}

impl CommitAcknowledgement {
    /// The commit acknowledgement of the agent with this socket and instance. It has no file yet.
    pub fn new(socket: &Path, instance: &str) -> CommitAcknowledgement {
        socket.parent().into_iter().for_each(remove_old);
        CommitAcknowledgement { path: socket.with_file_name(format!("{instance}.receipt")), state: Mutex::default() }
    }

    /// Call it after a change was queued, and before its answer.
    pub fn note_queued(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        if state.is_stored {
            state.files.iter().try_for_each(|file| file.set_len(0))?;
            state.is_stored = false;
        }
        if state.files.is_empty() {
            // Without an acknowledgement, programs sync each change.
            state.files.extend(self.create(false).ok());
        }
        Ok(())
    }

    /// Whether changes were queued since the last confirmation.
    pub fn is_pending(&self) -> bool {
        self.state.lock().is_pending()
    }

    /// Confirms all changes if `is_stored`. A change that is queued meanwhile is seen by it, or noted afterwards.
    pub fn confirm_if(&self, is_stored: impl FnOnce() -> bool) {
        let mut state = self.state.lock();
        if state.is_pending() && is_stored() {
            state.is_stored = true;
            // A file that stays empty confirms nothing, which is safe.
            state.files.iter().for_each(|file| _ = file.set_len(1));
        }
    }

    /// Creates the file again after its name was removed.
    pub fn restore(&self) {
        let mut state = self.state.lock();
        if (1..FILES_MAX).contains(&state.files.len()) && !self.path.exists() {
            let created = self.create(state.is_stored);
            state.files.extend(created.ok());
        }
    }

    /// A program must never see it without the lock.
    fn create(&self, is_stored: bool) -> io::Result<File> {
        let unnamed = self.path.with_extension("new");
        let file = File::options().create(true).write(true).truncate(true).mode(0o600).open(&unnamed)?;
        file.set_len(is_stored.into())?;
        file.try_lock()?;
        std::fs::rename(&unnamed, &self.path)?;
        Ok(file)
    }
}

fn remove_old(directory: &Path) {
    let paths = std::fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    for path in paths.filter(|path| path.extension().is_some_and(|extension| extension == "receipt")) {
        let age = path.metadata().and_then(|found| found.modified()).ok().and_then(|time| time.elapsed().ok());
        if age > Some(RETENTION) && File::open(&path).is_ok_and(|file| file.try_lock_shared().is_ok()) {
            // The next agent tries again.
            std::fs::remove_file(&path).ok();
        }
    }
}
