//! Progress bars on stderr: bytes, files, remaining time and rate. Hidden with `--quiet` or if stderr is not a
//! terminal.
//!
//! Each update is one line that fits the terminal and shows all counters at one moment.

use crate::args::GlobalArgs;
use crate::output::{count_text, duration_text, size_text};
use indicatif::{ProgressBar, ProgressState, ProgressStyle};
use rustix::termios::tcgetwinsize;
use std::fmt::Write;
use std::io::{IsTerminal, stderr};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;
use torchfs_transfer::Progress;

const REDRAW: Duration = Duration::from_millis(100);

/// Width of a terminal that does not report it.
const COLUMNS: usize = 80;

/// Width of the bar, depending on the available space.
const BAR_COLUMNS_MIN: usize = 10;
const BAR_COLUMNS_MAX: usize = 24;

/// Longer estimates are too inaccurate to be shown.
const LEFT_MAX: Duration = Duration::from_secs(100 * 3600);

/// A progress bar, which disappears when it is dropped.
#[derive(Debug)]
pub struct ProgressDisplay {
    bar: ProgressBar,
    _redraw: Option<AbortOnDropHandle<()>>,
}

impl ProgressDisplay {
    /// Shows `progress` with a label. Must be called inside a runtime.
    pub fn start(word: &str, progress: Arc<Progress>, global: &GlobalArgs) -> Self {
        ProgressDisplay::of("files", word, progress, global)
    }

    /// Shows `progress` with a label and another word for the items than "files". Must be called inside a runtime.
    pub fn of(things: &'static str, word: &str, progress: Arc<Progress>, global: &GlobalArgs) -> Self {
        ProgressDisplay::with_style(style(things, word.to_owned(), progress.clone()), progress, global)
    }

    /// Shows how many objects a listing has found. Their total is unknown. Must be called inside a runtime.
    pub fn of_listing(progress: Arc<Progress>, global: &GlobalArgs) -> Self {
        let style = ProgressStyle::with_template("listing: {human_pos} objects in {elapsed}");
        ProgressDisplay::with_style(style.unwrap_or_else(|_| ProgressStyle::default_spinner()), progress, global)
    }

    fn with_style(style: ProgressStyle, progress: Arc<Progress>, global: &GlobalArgs) -> Self {
        if global.quiet || !stderr().is_terminal() {
            return ProgressDisplay { bar: ProgressBar::hidden(), _redraw: None };
        }
        let bar = ProgressBar::no_length().with_style(style);
        let redraw = tokio::spawn(redraw(bar.clone(), progress));
        ProgressDisplay { bar, _redraw: Some(AbortOnDropHandle::new(redraw)) }
    }
}

impl Drop for ProgressDisplay {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

async fn redraw(bar: ProgressBar, progress: Arc<Progress>) {
    loop {
        let (done, total) = main_counter(&progress);
        // Update both values in one redraw.
        bar.update(|state| {
            state.set_len(total);
            state.set_pos(done);
        });
        tokio::time::sleep(REDRAW).await;
    }
}

/// Bytes if they are counted, else files.
fn main_counter(progress: &Progress) -> (u64, u64) {
    match progress.bytes_total.load(Relaxed) {
        0 => (progress.files.load(Relaxed), progress.files_total.load(Relaxed)),
        total => (progress.bytes.load(Relaxed), total),
    }
}

fn style(things: &'static str, word: String, progress: Arc<Progress>) -> ProgressStyle {
    let style = ProgressStyle::with_template("{frame}").unwrap_or_else(|_| ProgressStyle::default_bar());
    style.with_key("frame", move |state: &ProgressState, w: &mut dyn Write| {
        let (done, total) = (state.pos(), state.len().unwrap_or(0));
        let frame = ProgressLine {
            things,
            word: &word,
            bytes: (progress.bytes_total.load(Relaxed) > 0).then_some((done, total)),
            files: (progress.files.load(Relaxed), progress.files_total.load(Relaxed)),
            streamed_bytes: progress.bytes.load(Relaxed),
            per_second: state.per_sec() as u64,
            left: state.eta(),
            elapsed: state.elapsed(),
        };
        let _ = w.write_str(&frame.line(columns()));
    })
}

/// Usable columns: a character in the last column would move the cursor to the next line.
fn columns() -> usize {
    let width = tcgetwinsize(stderr()).map_or(0, |size| usize::from(size.ws_col));
    if width == 0 { COLUMNS - 1 } else { width - 1 }
}

/// The values shown at one moment.
#[derive(Clone, Debug)]
struct ProgressLine<'a> {
    things: &'static str,
    word: &'a str,
    /// Done and total, if bytes are counted.
    bytes: Option<(u64, u64)>,
    files: (u64, u64),
    /// Shown while no total is known.
    streamed_bytes: u64,
    /// Throughput in bytes per second, or in files if no bytes are counted.
    per_second: u64,
    left: Duration,
    elapsed: Duration,
}

impl ProgressLine<'_> {
    /// Formats the values in at most `columns` characters. The least important ones are left out first.
    fn line(&self, columns: usize) -> String {
        let (done, total) = self.bytes.unwrap_or(self.files);
        if total == 0 {
            let spinner = ["|", "/", "-", "\\"][(self.elapsed.as_millis() / REDRAW.as_millis()) as usize % 4];
            let state = if self.streamed_bytes == 0 { "listing...".to_owned() } else { size_text(self.streamed_bytes) };
            return cut(format!("{} {spinner} {state}", self.word), columns);
        }
        let is_moving = self.per_second > 0 && done > 0;
        let left = (is_moving && done < total && self.left < LEFT_MAX).then(|| duration_text(self.left));
        let parts = [
            self.bytes.map(|(done, total)| format!("{} of {}", size_text(done), size_text(total))),
            left.map(|left| format!("{left} left")),
            Some(format!("{} of {} {}", count_text(self.files.0), count_text(self.files.1), self.things)),
            self.bytes.filter(|_| is_moving).map(|_| format!("{}/s", size_text(self.per_second))),
        ];
        let mut text = String::new();
        let room = columns.saturating_sub(self.word.len() + 1 + BAR_COLUMNS_MIN);
        for part in parts.into_iter().flatten() {
            if text.len() + 2 + part.len() > room {
                break;
            }
            text.push_str("  ");
            text.push_str(&part);
        }
        let bar = (room - text.len().min(room) + BAR_COLUMNS_MIN).min(BAR_COLUMNS_MAX);
        cut(format!("{} {}{text}", self.word, bar_text(done, total, bar)), columns)
    }
}

/// `=====>    `
fn bar_text(done: u64, total: u64, columns: usize) -> String {
    let full = (u128::from(done.min(total)) * columns as u128 / u128::from(total.max(1))) as usize;
    let head = if full < columns { ">" } else { "" };
    let bar = format!("{}{head}", "=".repeat(full));
    format!("{bar:columns$}")
}

fn cut(line: String, columns: usize) -> String {
    if line.len() <= columns { line } else { line.chars().take(columns).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FRAME: ProgressLine<'_> = ProgressLine {
        things: "files",
        word: "warming",
        bytes: Some((4 << 30, 137 << 30)),
        files: (41_000, 1_281_167),
        streamed_bytes: 0,
        per_second: 300 << 20,
        left: Duration::from_secs(454),
        elapsed: Duration::from_millis(250),
    };

    #[test]
    fn a_line_fits_the_terminal() {
        for columns in 1..200 {
            assert!(FRAME.line(columns).len() <= columns, "{}", FRAME.line(columns));
        }
        let text = "4.00 GiB of 137 GiB  8 min left  41,000 of 1,281,167 files";
        assert_eq!(FRAME.line(79), format!("warming >{:10}  {text}", ""));
        assert_eq!(FRAME.line(40), format!("warming >{:10}  4.00 GiB of 137 GiB", ""));
        let wide = FRAME.line(120);
        assert!(wide.ends_with("8 min left  41,000 of 1,281,167 files  300 MiB/s"), "{wide}");
    }

    #[test]
    fn unknown_values_are_not_estimated() {
        let unknown = ProgressLine { bytes: None, files: (0, 0), per_second: 0, left: Duration::ZERO, ..FRAME };
        assert_eq!(unknown.line(79), "warming - listing...");
        assert_eq!(ProgressLine { streamed_bytes: 5 << 20, ..unknown }.line(79), "warming - 5.00 MiB");
        let still =
            ProgressLine { bytes: Some((0, 5 << 20)), files: (0, 3), per_second: 0, left: Duration::ZERO, ..FRAME };
        assert_eq!(still.line(60), format!("warming >{:20}  0 B of 5.00 MiB  0 of 3 files", ""));
        let ends = ProgressLine { bytes: Some((5 << 20, 5 << 20)), files: (3, 3), ..FRAME };
        assert!(ends.line(79).contains(" ========================  5.00 MiB of") && !ends.line(79).contains("left"));
        let epochs =
            ProgressLine { things: "epochs", word: "sim", bytes: None, files: (5, 20), per_second: 1, ..FRAME };
        assert!(epochs.line(79).ends_with("  8 min left  5 of 20 epochs"), "{}", epochs.line(79));
    }
}
