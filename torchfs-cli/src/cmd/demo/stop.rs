//! A stop flag for async tasks and threads.

use crate::exit::{CommandError, CommandResult, Exit};
use tokio::sync::watch;

/// Clones share the flag.
#[derive(Clone, Debug, Default)]
pub struct StopFlag(watch::Sender<bool>);

impl StopFlag {
    pub fn set(&self) {
        self.0.send_replace(true);
    }

    /// Whether the flag is set. Threads check it between two files.
    pub fn is_set(&self) -> bool {
        *self.0.borrow()
    }

    /// Runs `work` until the flag is set, then drops it.
    pub async fn or<T>(&self, work: impl Future<Output = CommandResult<T>>) -> CommandResult<T> {
        let mut stop = self.0.subscribe();
        tokio::select! {
            outcome = work => outcome,
            Ok(_) = stop.wait_for(|stop| *stop) => Err(CommandError::silent(Exit::Interrupted)),
        }
    }
}
