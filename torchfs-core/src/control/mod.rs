//! The control files of a mount, over a [`Client`]: what programs write to and read from `.torchfs`. Everything is text
//! and independent of FUSE. A mount opens, reads, writes and closes the files; an agent passes the texts of its socket.
//!
//! docs/mount/schedule.md, docs/mount/control.md and docs/mount/stats.md define the texts.
//!
//! [`Client`]: crate::Client

mod input;
mod loop_report;
mod named_orders;
mod order_text;
mod schedule;
mod session;
mod stats;

pub use order_text::parse_order;
pub use schedule::{OrderInput, OrderTerms, ScheduleFile};
pub use session::{ControlAnswer, ControlFile, ControlRequest, ControlSession};
pub use stats::{MountReport, MountStats, OutageStats, RestartStats};

use input::ByteBudget;
use serde::Serialize;
use std::path::Path;

/// Returns `.torchfs/schedule` and `.torchfs/control` of the mount on `mountpoint`. Texts that are being written to
/// them share one limit.
pub fn files(mountpoint: &Path) -> (ScheduleFile, ControlFile) {
    let budget = ByteBudget::default();
    (ScheduleFile::new(mountpoint.to_owned(), budget.clone()), ControlFile::new(mountpoint.to_owned(), budget))
}

/// Formats a value as JSON. All values here can be represented.
fn json(text: &impl Serialize) -> String {
    serde_json::to_string_pretty(text).unwrap_or_default() + "\n"
}
