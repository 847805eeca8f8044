//! An agent that is told to end serves on while uploads are open. A job that ends with it often saves a last checkpoint.

use crate::connection::UPLOADS_DEADLINE;
use crate::state::AgentState;
use serde_json::json;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Open uploads are given up when nothing was written for this time.
const UPLOAD_PAUSE_MAX: Duration = Duration::from_secs(30);

/// Time between two looks at the uploads.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The answer to `stop`.
pub fn answer(agent: &AgentState) -> String {
    let pause = UPLOAD_PAUSE_MAX.as_secs();
    let minutes = UPLOADS_DEADLINE.as_secs() / 60;
    let limits = format!("unfinished ones fail after {pause} s without a write, or after {minutes} minutes");
    json!({"waits_for": agent.handles.shown_uploads().map(|uploads| format!("{uploads}; {limits}"))}).to_string()
}

/// Waits for `signal` or the request `stop`, and then for the open uploads. Returns why the agent ends.
pub async fn stop_after_uploads(agent: &AgentState, signal: impl Future<Output = ()>) -> &'static str {
    let reason = tokio::select! {
        () = signal => "a signal has stopped it",
        () = agent.stop.cancelled() => "a program has stopped it",
    };

    let began = Instant::now();
    let mut last_write = began;
    let mut seen_bytes = agent.counters.bytes_written.load(Relaxed);
    while last_write.elapsed() <= UPLOAD_PAUSE_MAX && began.elapsed() <= UPLOADS_DEADLINE {
        if let Ok(_no_upload) = agent.writing.try_write() {
            agent.closing.cancel();
            return reason;
        }
        sleep(CHECK_INTERVAL).await;
        let written_bytes = agent.counters.bytes_written.load(Relaxed);
        if written_bytes != seen_bytes {
            seen_bytes = written_bytes;
            last_write = Instant::now();
        }
    }

    if let Some(uploads) = agent.handles.shown_uploads() {
        tracing::error!("the agent has waited in vain, and discards {uploads}");
    }
    reason
}
