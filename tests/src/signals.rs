//! Gives the programs that tests start the default handling of signals.

use tokio::signal::unix::{SignalKind, signal};

/// A background job of a shell ignores SIGINT and SIGQUIT, and nohup(1) SIGHUP. Programs inherit that, but they inherit
/// no handler. So this catches each of these signals that this process ignores, and does nothing with it.
pub fn stop_passing_on_ignored() {
    let status = std::fs::read_to_string("/proc/self/status").expect("every process has it");
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:")).expect("the kernel says");
    let ignored = u64::from_str_radix(ignored.trim(), 16).expect("a mask");
    // A separate thread, because the caller may be in a runtime. The handlers outlive this one.
    let catching = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().expect("a runtime");
        let _context = runtime.enter();
        for kind in [SignalKind::hangup(), SignalKind::interrupt(), SignalKind::quit(), SignalKind::terminate()] {
            if ignored >> (kind.as_raw_value() - 1) & 1 == 1 {
                drop(signal(kind).expect("a handler"));
            }
        }
    });
    catching.join().expect("the signals are caught");
}
