//! Decides when a signal for a waiting thread ends its request, and detects threads that exit.
//!
//! FUSE_INTERRUPT says that a signal has arrived, but not which, and only for the first. /proc says which, but does not
//! show every thread. See docs/decisions/0048-callers.md of the repository.

use crate::fs::caller::Caller;
use parking_lot::Mutex;
use rustix::process::Signal;
use std::collections::{HashMap, HashSet};
use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, Instant};
use torchfs_core::client::Outage;

/// Time before the first look at /proc. Faster requests cost none.
const GRACE: Duration = Duration::from_secs(1);

/// [`GRACE`] while the cluster does not answer. Threads that wait for one directory send their requests one after the
/// other. So a signal for all of them must not take a second for each.
const OUTAGE_GRACE: Duration = Duration::from_millis(20);

/// How long an outage must last before an unknown signal ends a request. Longer than the election of a metadata leader.
const UNSEEN_OUTAGE: Duration = Duration::from_secs(6);

/// Time between two looks at /proc.
const INTERVAL: Duration = Duration::from_millis(250);

/// The signals that end no program, unless a handler does.
const HARMLESS: [Signal; 8] =
    [Signal::CHILD, Signal::CONT, Signal::STOP, Signal::TSTP, Signal::TTIN, Signal::TTOU, Signal::URG, Signal::WINCH];

/// A signal in the masks of /proc/PID/status.
fn bit(signal: Signal) -> u64 {
    1 << (signal.as_raw() - 1)
}

/// Whether Ctrl-C is pending for the thread, or a signal that ends its process. `None` if /proc does not show it.
fn has_ending_signal(thread: Caller) -> Option<bool> {
    let status = thread.status()?;
    let mask = |field: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(field));
        line.and_then(|value| u64::from_str_radix(value.trim(), 16).ok()).unwrap_or(0)
    };
    let pending = (mask("SigPnd:") | mask("ShdPnd:")) & !mask("SigBlk:") & !mask("SigIgn:");
    let fatal = HARMLESS.into_iter().fold(pending & !mask("SigCgt:"), |fatal, signal| fatal & !bit(signal));
    Some(fatal != 0 || pending & bit(Signal::INT) != 0)
}

/// The requests of one connection that wait, by the kernel's number, and whether it has interrupted them.
#[derive(Clone, Debug, Default)]
pub struct Interrupts(Arc<Mutex<HashMap<u64, bool>>>);

impl Interrupts {
    /// Call this for FUSE_INTERRUPT. Returns false if the request does not wait yet.
    pub fn interrupt(&self, request: u64) -> bool {
        self.0.lock().get_mut(&request).map(|is_interrupted| *is_interrupted = true).is_some()
    }

    /// Call this when a request of this thread begins to wait.
    pub fn watch(&self, request: u64, thread: Caller) -> SignalWatch {
        self.0.lock().insert(request, false);
        SignalWatch { interrupts: self.clone(), request, thread }
    }
}

/// Watches the signals for the thread of one request.
#[derive(Debug)]
pub struct SignalWatch {
    interrupts: Interrupts,
    request: u64,
    thread: Caller,
}

impl SignalWatch {
    fn is_interrupted(&self) -> bool {
        self.interrupts.0.lock().get(&self.request) == Some(&true)
    }

    /// Returns when the request should fail with EINTR: after Ctrl-C or a signal that ends the process, or when the
    /// thread has ended. A thread can end during a request if the kernel reads ahead for it.
    ///
    /// Other signals wait for the reply, as on a local disk. Programs handle SIGTERM in order to save their state, and
    /// few of them repeat a close(2) or rename(2). If /proc does not show the thread, every signal may be SIGKILL, and
    /// counts in a long outage.
    pub async fn ending_signal(&self, outage: impl Fn() -> Option<Outage>) {
        let began = Instant::now();
        let is_long = |outage| {
            let (Outage::Metadata(lasts) | Outage::StorageNodes(lasts)) = outage;
            // Storage nodes that hang count as an outage only after their deadline.
            began.elapsed().max(lasts) >= UNSEEN_OUTAGE
        };
        let unseen_ends = || self.thread.has_ended() || (self.is_interrupted() && outage().is_some_and(is_long));
        tokio::time::sleep(if outage().is_some() { OUTAGE_GRACE } else { GRACE }).await;
        while !has_ending_signal(self.thread).unwrap_or_else(unseen_ends) {
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Returns when the thread has received any signal.
    pub async fn any_signal(&self) {
        tokio::time::sleep(GRACE).await;
        while !self.is_interrupted() {
            tokio::time::sleep(INTERVAL).await;
        }
    }
}

impl Drop for SignalWatch {
    fn drop(&mut self) {
        self.interrupts.0.lock().remove(&self.request);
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
        let is_known = self.0.lock().contains(&thread);
        if is_known && thread.exit_signal().is_some() {
            return;
        }
        tokio::time::sleep(GRACE).await;
        while !thread.exit_signal().is_some_and(|signal| signal != 0 || is_outage()) {
            tokio::time::sleep(INTERVAL).await;
        }
        let mut threads = self.0.lock();
        if threads.len() >= THREADS_MAX {
            threads.clear();
        }
        threads.insert(thread);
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
