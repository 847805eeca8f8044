//! SIGINT and SIGTERM stop a command. A signal that arrives between two waits is found by the next one.

use crate::exit::{CommandError, CommandResult, Exit};
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use std::sync::Arc;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::Semaphore;
use torchfs_core::IoContext;

/// The signals that stop this process. While this value exists, their default action is disabled.
pub struct StopSignals {
    interrupt: Signal,
    terminate: Signal,
    /// A permit for each signal that the keeper of a mount has passed on.
    relay: Arc<Semaphore>,
    /// The signals that this process has got itself, and those that were passed on.
    counts: [u32; 2],
}

impl StopSignals {
    /// Installs the signal handlers.
    pub fn listen() -> CommandResult<StopSignals> {
        let interrupt = signal(SignalKind::interrupt()).io(|| "install a handler for SIGINT")?;
        let terminate = signal(SignalKind::terminate()).io(|| "install a handler for SIGTERM")?;
        Ok(StopSignals { interrupt, terminate, relay: Arc::new(Semaphore::new(0)), counts: [0; 2] })
    }

    /// Each permit counts as a signal. One that also reaches this process itself, like Ctrl-C, counts once.
    pub fn relay(&self) -> Arc<Semaphore> {
        self.relay.clone()
    }

    /// Waits for the next signal. Returns at once if one has already arrived.
    pub async fn next(&mut self) {
        loop {
            let is_relayed = tokio::select! {
                _ = self.interrupt.recv() => false,
                _ = self.terminate.recv() => false,
                Ok(permit) = self.relay.acquire() => {
                    permit.forget();
                    true
                }
            };
            self.counts[usize::from(is_relayed)] += 1;
            if self.counts[usize::from(is_relayed)] > self.counts[usize::from(!is_relayed)] {
                return;
            }
        }
    }

    /// Runs `work` until a signal arrives. In that case it drops `work` and returns `None`.
    pub async fn before<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            done = work => Some(done),
            () = self.next() => None,
        }
    }

    /// Runs `work`, or fails with [`Exit::Interrupted`] if a signal arrives.
    /// An interrupt fails with [`Exit::Interrupted`].
    pub fn or_interrupted<'a>(
        &'a mut self,
        work: impl Future<Output = CommandResult> + 'a,
    ) -> LocalBoxFuture<'a, CommandResult> {
        let work: LocalBoxFuture<'a, CommandResult> = Box::pin(work);
        Box::pin(self.before(work).map(or_interruption))
    }
}

fn or_interruption(outcome: Option<CommandResult>) -> CommandResult {
    outcome.unwrap_or_else(|| Err(CommandError::silent(Exit::Interrupted)))
}

/// Keeps this process alive when a scheduler warns all processes of a job, or when their terminal is closed.
pub fn ignore_warning_signals() -> CommandResult {
    use libc::{SIGALRM, SIGHUP, SIGUSR1, SIGUSR2, SIGXCPU};
    for number in [SIGUSR1, SIGUSR2, SIGHUP, SIGXCPU, SIGALRM] {
        // The handler outlives its stream. Unlike SIG_IGN, child processes do not inherit it.
        drop(signal(SignalKind::from_raw(number)).io(|| format!("install a handler for signal {number}"))?);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::process::{Signal, getpid, kill_process};
    use std::time::Duration;
    use tokio::time::{sleep, timeout};

    #[tokio::test]
    async fn a_signal_between_two_waits_is_found_by_the_second() {
        let mut stop = StopSignals::listen().expect("listens");
        assert_eq!(stop.before(async { 7 }).await, Some(7));
        kill_process(getpid(), Signal::TERM).expect("is running");
        sleep(Duration::from_millis(50)).await;
        timeout(Duration::from_secs(20), stop.next()).await.expect("the signal is not lost");
    }
}
