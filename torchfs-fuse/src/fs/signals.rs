//! Detects signals for threads that wait for a reply, and threads that exit. fuser does not forward FUSE_INTERRUPT of
//! the kernel, so this reads /proc.

use crate::fs::caller::Caller;
use parking_lot::{Mutex, MutexGuard};
use rustix::process::Signal;
use std::collections::HashSet;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

/// Time before the first look at /proc. Faster requests cost none.
const GRACE: Duration = Duration::from_secs(1);

/// [`GRACE`] while the cluster does not answer. Threads that wait for one directory send their requests one after the
/// other. So a signal for all of them must not take a second for each.
const OUTAGE_GRACE: Duration = Duration::from_millis(20);

/// Time between two looks at /proc.
const INTERVAL: Duration = Duration::from_millis(250);

/// The signals that end no program, unless a handler does.
const HARMLESS: [Signal; 8] =
    [Signal::CHILD, Signal::CONT, Signal::STOP, Signal::TSTP, Signal::TTIN, Signal::TTOU, Signal::URG, Signal::WINCH];

/// A signal in the masks of /proc/PID/status.
fn bit(signal: Signal) -> u64 {
    1 << (signal.as_raw() - 1)
}

/// The signals that are pending for a thread and neither blocked nor ignored, and those of them without a handler.
fn pending_signals(status: &str) -> (u64, u64) {
    let mask = |field: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(field));
        line.and_then(|value| u64::from_str_radix(value.trim(), 16).ok()).unwrap_or(0)
    };
    let pending = (mask("SigPnd:") | mask("ShdPnd:")) & !mask("SigBlk:") & !mask("SigIgn:");
    (pending, pending & !mask("SigCgt:"))
}

/// Whether Ctrl-C is pending for the thread, or a signal that ends its process. `None` if /proc does not show it.
fn has_ending_signal(thread: Caller) -> Option<bool> {
    let (pending, unhandled) = pending_signals(&thread.status()?);
    let fatal = HARMLESS.into_iter().fold(unhandled, |fatal, signal| fatal & !bit(signal));
    Some(fatal != 0 || pending & bit(Signal::INT) != 0)
}

/// Returns when the request of a thread should fail with EINTR: after Ctrl-C or a signal that ends its process, or when
/// the thread has ended. A thread can end during a request if the kernel reads ahead for it.
///
/// Other signals wait for the reply, as on a local disk. Programs handle SIGTERM in order to save their state, and few
/// of them repeat a close(2) or rename(2).
pub async fn ending_signal(thread: Caller, is_outage: impl Fn() -> bool) {
    tokio::time::sleep(if is_outage() { OUTAGE_GRACE } else { GRACE }).await;
    while !has_ending_signal(thread).unwrap_or_else(|| thread.has_ended()) {
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Returns when any signal is pending for the thread.
pub async fn any_signal(thread: Caller) {
    tokio::time::sleep(GRACE).await;
    while thread.status().is_none_or(|status| pending_signals(&status).0 == 0) && !thread.has_ended() {
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Maximum number of remembered threads.
const THREADS_MAX: usize = 4096;

/// Threads that a request delayed while they exited. An exiting process receives no signals and closes its files one
/// after the other. The results reach no program.
#[derive(Clone, Debug, Default)]
pub struct ExitingThreads(Arc<Mutex<HashSet<Caller>>>);

impl ExitingThreads {
    /// Returns when an exiting thread should not wait any longer. That is after a second, if a signal ended its process
    /// or there is an outage, and at once for its further requests.
    pub async fn overdue(&self, thread: Caller, is_outage: impl Fn() -> bool) {
        if !thread.is_known() {
            return pending().await;
        }
        let is_known = self.threads().contains(&thread);
        if is_known && thread.exit_signal().is_some() {
            return;
        }
        tokio::time::sleep(GRACE).await;
        while !thread.exit_signal().is_some_and(|signal| signal != 0 || is_outage()) {
            tokio::time::sleep(INTERVAL).await;
        }
        let mut threads = self.threads();
        if threads.len() >= THREADS_MAX {
            threads.clear();
        }
        threads.insert(thread);
    }

    fn threads(&self) -> MutexGuard<'_, HashSet<Caller>> {
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Child, Command, Stdio};

    fn send(signal: &str, child: &Child) {
        let sent = Command::new("kill").args([signal, &child.id().to_string()]).status().expect("runs");
        assert!(sent.success());
    }

    /// Starts a program and stops it, so that it does not handle signals, like one that waits for a reply.
    fn stopped(script: &str) -> (Child, Caller) {
        let mut child = Command::new("python3").args(["-c", script]).stdout(Stdio::piped()).spawn().expect("starts");
        std::io::Read::read_exact(child.stdout.as_mut().expect("is piped"), &mut [0]).expect("is ready");
        send("-STOP", &child);
        let thread = Caller(child.id());
        while !thread.status().expect("is there").contains("T (stopped)") {
            std::thread::yield_now();
        }
        (child, thread)
    }

    #[test]
    fn only_ctrl_c_and_signals_that_end_the_program_end_its_wait() {
        let handle_all = "[signal.signal(number, lambda *_: None) for number in (1, 2, 3, 10, 15)]";
        for (setup, signals, ends) in [
            ("pass", "-TERM", true),
            ("pass", "-USR1", true),
            ("pass", "-WINCH", false),
            (handle_all, "-TERM -HUP -QUIT -USR1", false),
            (handle_all, "-INT", true),
            (handle_all, "-TERM -USR2", true),
            ("signal.signal(15, signal.SIG_IGN)", "-TERM", false),
            ("signal.pthread_sigmask(signal.SIG_BLOCK, [15])", "-TERM", false),
        ] {
            let (mut child, thread) =
                stopped(&format!("import signal, time; {setup}; print(flush=True); time.sleep(60)"));
            signals.split(' ').for_each(|signal| send(signal, &child));
            assert_eq!(has_ending_signal(thread), Some(ends), "{setup} {signals}");
            child.kill().expect("is killed");
            child.wait().expect("ends");
            assert_eq!(has_ending_signal(thread), None, "the process has ended");
        }
    }
}
