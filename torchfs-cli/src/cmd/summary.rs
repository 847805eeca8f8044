//! [`Summary`]: the line on stderr that says what a command has copied or removed, and how to continue after Ctrl-C.

use crate::args::{GlobalArgs, RemotePath};
use crate::exit::{BatchResult, CommandError, CommandResult, Exit};
use crate::output::{counted, duration_text, printable, shell_quoted, size_text};
use std::fmt::Display;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use torchfs_transfer::{LinkCount, Progress};

/// Longer times are shown without fractions.
const PRECISE_MAX: Duration = Duration::from_secs(60);

/// Measures a command. Shows nothing with `--quiet` or `--json`.
#[derive(Clone, Copy, Debug)]
pub struct Summary {
    start: Instant,
    is_shown: bool,
}

impl Summary {
    /// Starts the measurement.
    pub fn start(global: &GlobalArgs) -> Self {
        Summary { start: Instant::now(), is_shown: !global.quiet }
    }

    /// Shows nothing if the command prints JSON.
    pub fn unless_json(self, is_json: bool) -> Self {
        Summary { is_shown: self.is_shown && !is_json, ..self }
    }

    /// `5,000 files, 2.40 MiB in 0.8 s`.
    pub fn text(&self, files: u64, bytes: u64) -> String {
        format!("{}, {} in {}", counted(files, "file", "files"), size_text(bytes), self.time())
    }

    /// The text for all that was counted.
    pub fn text_of(&self, progress: &Progress) -> String {
        self.text(progress.files.load(Relaxed), progress.bytes.load(Relaxed))
    }

    /// The time since the start.
    pub fn time(&self) -> String {
        let elapsed = self.start.elapsed();
        if elapsed < PRECISE_MAX { format!("{:.1} s", elapsed.as_secs_f64()) } else { duration_text(elapsed) }
    }

    /// Prints a line.
    pub fn show(&self, line: impl Display) {
        if self.is_shown {
            note!("{line}");
        }
    }

    /// Prints what was copied, unless everything has failed.
    pub fn show_copied(&self, progress: &Progress, target: impl Display, results: &BatchResult) {
        if progress.files_total.load(Relaxed) > 0 || !results.has_failed() {
            self.show(format_args!("{} to {target}", self.text_of(progress)));
        }
    }

    /// Prints what was done before a signal, and how to continue. Returns the result of the command.
    pub fn interrupted(&self, progress: &Progress, target: impl Display, next_step: impl Display) -> CommandResult {
        self.show(format_args!("interrupted after {} to {target}\n  hint: {next_step}", self.text_of(progress)));
        Err(CommandError::silent(Exit::Interrupted))
    }
}

/// Warns of symbolic links, if there are any. `what` says what they do, in the singular and in the plural.
pub fn warn_of_links(links: &LinkCount, what: [&str; 2], hint: &str) {
    let Some((path, text)) = &links.example else { return };
    let [one, many] = [format!("symbolic link {}", what[0]), format!("symbolic links {}", what[1])];
    let (bound, count) = (if links.is_lower_bound { "at least " } else { "" }, counted(links.count, &one, &many));
    let such_as = if links.count > 1 { ", such as" } else { ":" };
    note!("warning: {bound}{count}{such_as} {path} -> {}\n  hint: {hint}", printable(text));
}

/// Warns of links that a copy has stored, and that dangle in the cluster.
pub fn warn_of_dangling(links: &LinkCount) {
    let what = ["leads to nothing in TorchFS", "lead to nothing in TorchFS"];
    warn_of_links(links, what, "-L copies the targets of symlinks on this machine");
}

/// The next step after an interrupted copy of a directory. `left` is the number of sources after it.
pub fn sync_hint(flags: &str, source: &str, target: &str, left: usize) -> String {
    let left = match left {
        0 => String::new(),
        left => format!("; {} after it", counted(left as u64, "source comes", "sources come")),
    };
    format!("`{} sync {flags}{source} {target}` copies the rest{left}", super::program())
}

/// The next step after another interrupted command.
pub const REPEAT_HINT: &str = "run the same command again";

/// A local path and one in TorchFS as arguments of `torchfs sync`. If both are absolute, the latter is a URL.
pub fn sync_arguments(local: &Path, remote: &RemotePath) -> (String, String) {
    let mark: &[u8] = if local.is_absolute() { b"torchfs://" } else { b"" };
    (shell_quoted(local.as_os_str().as_bytes()), shell_quoted(&[mark, remote.bytes()].concat()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::SyncPaths;
    use std::ffi::OsStr;

    #[test]
    fn the_text_names_files_bytes_and_time() {
        let summary = |seconds| {
            let start = Instant::now().checked_sub(Duration::from_secs(seconds)).expect("the machine runs for longer");
            Summary { start, is_shown: true }
        };
        assert_eq!(summary(0).text(5000, 2_516_582), "5,000 files, 2.40 MiB in 0.0 s");
        assert_eq!(summary(2).text(1, 3), "1 file, 3 B in 2.0 s");
        assert_eq!(summary(600).text(0, 0), "0 files, 0 B in 10 min");
    }

    #[test]
    fn proposed_arguments_have_the_right_direction() {
        let remote = RemotePath::from_bytes(b"/data/images".to_vec());
        for local in ["images", "/srv/images"] {
            let (one, other) = sync_arguments(Path::new(local), &remote);
            let parsed = SyncPaths::parse(OsStr::new(&one), OsStr::new(&other.replace("torchfs://", "/")));
            assert_eq!(parsed, Ok(SyncPaths::Up { source: local.into(), target: remote.clone() }));
        }
    }
}
