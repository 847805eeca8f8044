//! How a command ends: [`Exit`], the documented exit codes, and [`CommandError`], an exit code with a message and a
//! hint.

use crate::output::{printable, without_tokens};
use serde::{Deserialize, Serialize};
use std::process::ExitCode;
use std::{fmt, io};
use torchfs_core::admin::Verdict;
use torchfs_core::messages::{is_blocked_by_holder, split_hint};
use torchfs_core::{Error, ErrorKind};

/// The exit codes. Scripts rely on them: a number never gets a new meaning.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[repr(u8)]
pub enum Exit {
    Ok = 0,
    Failed = 1,
    Usage = 2,
    NotFound = 3,
    Exists = 4,
    Permission = 5,
    Unavailable = 6,
    DataLoss = 7,
    NoSpace = 8,
    WrongPeer = 9,
    WrongType = 10,
    AtRisk = 11,
    Interrupted = 130,
}

impl Exit {
    const ALL: [Exit; 13] = [
        Exit::Ok,
        Exit::Failed,
        Exit::Usage,
        Exit::NotFound,
        Exit::Exists,
        Exit::Permission,
        Exit::Unavailable,
        Exit::DataLoss,
        Exit::NoSpace,
        Exit::WrongPeer,
        Exit::WrongType,
        Exit::AtRisk,
        Exit::Interrupted,
    ];

    /// The exit code with this number.
    pub fn from_code(code: u8) -> Option<Exit> {
        Exit::ALL.into_iter().find(|exit| *exit as u8 == code)
    }
}

/// The table at the end of `torchfs --help`.
pub const EXIT_CODES: &str = "\
Exit codes:
  0    success
  1    any error not listed below
  2    invalid flags, arguments or request
  3    not found
  4    already exists, or port in use
  5    permission denied, or read-only
  6    unavailable: too few nodes respond, or timeout; try again later
  7    data lost or corrupt
  8    no space left, or quota exceeded
  9    wrong cluster, not TorchFS, or an incompatible version
  10   directory instead of file or the reverse, or directory not empty
  11   at risk: every file is readable, but redundancy is missing (status)
  130  interrupted";

impl From<ErrorKind> for Exit {
    fn from(kind: ErrorKind) -> Self {
        match kind {
            ErrorKind::InvalidInput | ErrorKind::NameTooLong => Exit::Usage,
            ErrorKind::NotFound | ErrorKind::NoAttribute => Exit::NotFound,
            ErrorKind::Exists => Exit::Exists,
            ErrorKind::PermissionDenied | ErrorKind::NotPermitted | ErrorKind::ReadOnly => Exit::Permission,
            ErrorKind::Unavailable | ErrorKind::Timeout => Exit::Unavailable,
            ErrorKind::Corrupt | ErrorKind::DataLoss => Exit::DataLoss,
            ErrorKind::NoSpace => Exit::NoSpace,
            ErrorKind::WrongCluster | ErrorKind::Protocol => Exit::WrongPeer,
            ErrorKind::NotDirectory | ErrorKind::IsDirectory | ErrorKind::NotEmpty => Exit::WrongType,
            ErrorKind::Cancelled => Exit::Interrupted,
            _ => Exit::Failed,
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        ExitCode::from(exit as u8)
    }
}

/// An unsuccessful command: exit code, message, and the next step for the user if there is one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandError {
    pub exit: Exit,
    /// The subject of the message: a path or a pair of paths.
    pub about: Option<String>,
    /// Empty if the error was already reported.
    pub message: String,
    pub hint: Option<String>,
}

/// The result of every command.
pub type CommandResult<T = ()> = Result<T, CommandError>;

/// The result of a command that has printed a verdict.
pub fn verdict_result(verdict: Verdict) -> CommandResult {
    Err(CommandError::silent(match verdict {
        Verdict::Healthy => return Ok(()),
        Verdict::Unavailable => Exit::Unavailable,
        Verdict::DataLoss => Exit::DataLoss,
        _ => Exit::AtRisk,
    }))
}

impl CommandError {
    /// Creates a failure without a hint.
    pub fn new(exit: Exit, message: impl Into<String>) -> Self {
        CommandError { exit, about: None, message: message.into(), hint: None }
    }

    /// An invalid request, like the errors of clap.
    pub fn usage(message: impl Into<String>) -> Self {
        CommandError::new(Exit::Usage, message)
    }

    /// A failure without a message; only the exit code counts.
    pub fn silent(exit: Exit) -> Self {
        CommandError::new(exit, "")
    }

    /// Adds a hint: what the user can do next.
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Removes the hint, for lists of failures.
    pub fn without_hint(mut self) -> Self {
        self.hint = None;
        self
    }

    /// Sets the subject, unless there is one already.
    pub fn context(mut self, about: impl fmt::Display) -> Self {
        let mut about = about.to_string();
        if self.about.is_none() && !self.message.is_empty() {
            let said = self.message.strip_prefix("rename ").unwrap_or(&self.message);
            if let Some(rest) = said.strip_prefix(&about).and_then(|rest| rest.strip_prefix(": ")) {
                self.message = rest.to_owned();
            } else if let Some((above, rest)) = said.split_once(": ")
                && above.starts_with('/')
                && about.starts_with(above)
            {
                // A parent directory of the path: it is more precise, and paths are long.
                (about, self.message) = (above.to_owned(), rest.to_owned());
            }
            self.message = without_inode(&self.message).to_owned();
            self.about = Some(about);
        }
        self
    }

    /// The lines for stderr: `torchfs: COMMAND SUBJECT: message`, and the hint.
    pub fn lines(&self, command: &str) -> Vec<String> {
        let mut lines = Vec::new();
        if !self.message.is_empty() {
            let about = self.about.as_ref().map(|about| format!(" {about}")).unwrap_or_default();
            lines.push(format!("torchfs: {command}{about}: {}", self.message));
        }
        lines.extend(self.hint.iter().map(|hint| format!("  hint: {hint}")));
        lines.iter().map(|line| without_tokens(line)).collect()
    }

    /// Prints the failure on stderr and returns the exit code.
    pub fn report(&self, command: &str) -> ExitCode {
        for line in self.lines(command) {
            note!("{line}");
        }
        self.exit.into()
    }
}

impl From<Error> for CommandError {
    fn from(error: Error) -> Self {
        let (message, hint) = split_hint(&error);
        let message = if error.is_over_quota() { with_units(&message) } else { message };
        // Text from a server may contain control characters.
        let failure = CommandError::new(error.kind().into(), printable(message.as_bytes()));
        CommandError { hint: hint.or(next_step(&error)).map(str::to_owned), ..failure }
    }
}

/// An error of writing to stdout. A closed pipe (`torchfs ls | head`) is not reported.
impl From<io::Error> for CommandError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => CommandError::silent(Exit::Ok),
            _ => Error::io("write to stdout", error).into(),
        }
    }
}

/// Adds units to the bytes in the message of a quota. Metadata stores that text with its answer, so it cannot change there.
fn with_units(message: &str) -> String {
    let mut words: Vec<String> = message.split(' ').map(str::to_owned).collect();
    let Some(unit) = words.iter().rposition(|word| word == "bytes,").filter(|&at| at > 0) else {
        return message.to_owned();
    };
    for word in &mut words[unit - 1..] {
        let digits = word.trim_end_matches(':');
        if let Ok(bytes) = digits.parse() {
            *word = crate::output::size_text(bytes) + &word[digits.len()..];
        }
    }
    format!("{}, {}", words[..unit].join(" "), words[unit + 1..].join(" "))
}

/// Removes the inode number from a message that follows a path.
fn without_inode(message: &str) -> &str {
    let rest = message.strip_prefix("inode ").map(|rest| rest.trim_start_matches(|c: char| c.is_ascii_digit()));
    rest.and_then(|rest| rest.strip_prefix(' ')).unwrap_or(message)
}

fn next_step(error: &Error) -> Option<&'static str> {
    match error.kind() {
        ErrorKind::NoSpace if error.is_over_quota() => {
            Some("free space there, or let an administrator raise the limit; `torchfs quota ls` shows all limits")
        }
        ErrorKind::NoSpace if error.os_error().is_some() => {
            Some("free space on the disk of this machine that holds the file")
        }
        ErrorKind::NoSpace => {
            Some("`torchfs df` shows what fills the storage nodes, and `torchfs status` full metadata disks")
        }
        ErrorKind::Unavailable | ErrorKind::Timeout if is_blocked_by_holder(error) => {
            Some("try again: a client that stores nothing loses the directory within a minute, if storage nodes are up")
        }
        ErrorKind::Unavailable | ErrorKind::Timeout => {
            Some("`torchfs status` shows which nodes are down; it is safe to try again")
        }
        ErrorKind::DataLoss => Some("`torchfs status --files` lists the lost files"),
        ErrorKind::WrongCluster => Some("check the addresses in --meta or TORCHFS_META"),
        // Damaged files and unknown formats are mostly local. The message names the file.
        _ => None,
    }
}

/// Results of several independent items, where one failure does not stop the others. Reports each failure at once and
/// ends with the exit code of the first.
#[derive(Debug)]
pub struct BatchResult {
    command: &'static str,
    first: Option<Exit>,
    /// Failures with this code are neither reported nor counted.
    ignored: Option<Exit>,
}

impl BatchResult {
    pub fn new(command: &'static str) -> Self {
        BatchResult { command, first: None, ignored: None }
    }

    /// Does not count failures with this code.
    pub fn ignoring(command: &'static str, ignored: Exit) -> Self {
        BatchResult { ignored: Some(ignored), ..BatchResult::new(command) }
    }

    /// Adds the result of one item. Fails if stdout is a closed pipe, which ends the command.
    pub fn note(&mut self, outcome: CommandResult) -> CommandResult {
        match outcome {
            Ok(()) => Ok(()),
            Err(failure) if failure.exit == Exit::Ok => Err(failure),
            Err(failure) if Some(failure.exit) == self.ignored => Ok(()),
            Err(failure) => {
                let _ = failure.report(self.command);
                self.first.get_or_insert(failure.exit);
                Ok(())
            }
        }
    }

    /// Adds the result of the item `about`, and returns its value if it has succeeded.
    pub fn check<T>(
        &mut self,
        about: impl fmt::Display,
        outcome: Result<T, impl Into<CommandError>>,
    ) -> CommandResult<Option<T>> {
        outcome.map(Some).or_else(|failure| self.note(Err(failure.into().context(about))).map(|()| None))
    }

    /// Whether an item has failed.
    pub fn has_failed(&self) -> bool {
        self.first.is_some()
    }

    /// The result of the command. The error is the exit code of the first failure.
    pub fn finish(self) -> CommandResult {
        self.first.map_or(Ok(()), |exit| Err(CommandError::silent(exit)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_help_lists_every_code() {
        for exit in Exit::ALL {
            let number = (exit as u8).to_string();
            let listed = EXIT_CODES.lines().any(|line| line.split_whitespace().next() == Some(&number));
            assert!(listed, "{exit:?} = {number} is not in the help");
        }
        assert_eq!(EXIT_CODES.lines().count(), Exit::ALL.len() + 1);
    }

    #[test]
    fn error_kinds_have_the_documented_codes() {
        let table = [
            (ErrorKind::NotFound, 3),
            (ErrorKind::Exists, 4),
            (ErrorKind::PermissionDenied, 5),
            (ErrorKind::Unavailable, 6),
            (ErrorKind::Timeout, 6),
            (ErrorKind::DataLoss, 7),
            (ErrorKind::Corrupt, 7),
            (ErrorKind::NoSpace, 8),
            (ErrorKind::WrongCluster, 9),
            (ErrorKind::Protocol, 9),
            (ErrorKind::NotEmpty, 10),
            (ErrorKind::IsDirectory, 10),
            (ErrorKind::InvalidInput, 2),
            (ErrorKind::Io, 1),
        ];
        for (kind, code) in table {
            assert_eq!(Exit::from(kind) as u8, code, "{kind:?}");
        }
    }

    #[test]
    fn messages_contain_command_and_path_once() {
        let failure =
            CommandError::from(Error::new(ErrorKind::NotFound, "no such file")).context("/a").context("/outer");
        assert_eq!(failure.lines("put"), ["torchfs: put /a: no such file"]);
        let failure = CommandError::from(Error::new(ErrorKind::NotFound, "/a: no such file")).context("/a");
        assert_eq!(failure.lines("put"), ["torchfs: put /a: no such file"]);
        let failure = CommandError::from(Error::new(ErrorKind::Exists, "rename /a to /b: exists")).context("/a to /b");
        assert_eq!(failure.lines("mv"), ["torchfs: mv /a to /b: exists"]);
        let failure = CommandError::from(Error::new(ErrorKind::NameTooLong, "/a/b: is too deep")).context("/a/b/c");
        assert_eq!(failure.lines("mkdir"), ["torchfs: mkdir /a/b: is too deep"]);
        let failure = CommandError::from(Error::new(ErrorKind::Io, "\u{1b}[2J")).context("/a");
        assert!(!failure.lines("put")[0].contains(char::is_control), "a server does not control the terminal");
        let failure = CommandError::from(Error::new(ErrorKind::IsDirectory, "inode 15 is a directory")).context("/a");
        assert_eq!(failure.lines("cat"), ["torchfs: cat /a: is a directory"]);
        let failure = CommandError::usage("several sources need a directory").hint("create it first");
        assert_eq!(failure.lines("put"), ["torchfs: put: several sources need a directory", "  hint: create it first"]);
        assert!(CommandError::silent(Exit::Failed).lines("put").is_empty());
    }

    #[test]
    fn full_local_disks_and_full_clusters_have_different_hints() {
        let hint = |error| CommandError::from(error).hint.expect("there is a next step");
        let local = Error::io("write x", io::Error::from_raw_os_error(28));
        assert!(hint(local).contains("this machine"));
        assert!(hint(Error::new(ErrorKind::NoSpace, "no space: storage node 1: full")).contains("torchfs df"));
        assert_eq!(CommandError::from(Error::new(ErrorKind::Corrupt, "x.record: damaged")).hint, None);
    }

    #[test]
    fn a_tally_keeps_the_first_code() {
        let mut results = BatchResult::new("rm");
        results.note(Ok(())).expect("goes on");
        results.note(Err(CommandError::silent(Exit::NotFound))).expect("goes on");
        results.note(Err(CommandError::silent(Exit::Failed))).expect("goes on");
        assert_eq!(results.finish().expect_err("failed").exit, Exit::NotFound);
        assert!(BatchResult::new("rm").finish().is_ok());
    }

    #[test]
    fn a_closed_pipe_is_quiet() {
        let failure = CommandError::from(io::Error::from(io::ErrorKind::BrokenPipe));
        assert_eq!(failure, CommandError::silent(Exit::Ok));
    }
}
