//! What the clients of a chaos run did and saw: one [`RegisterOperation`] for each call, with its times.

use std::fmt;
use std::time::Duration;

/// Identifies a content. No two writes store the same one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ContentId {
    /// The client that wrote it.
    pub client: u32,
    /// Its number among the contents of this client.
    pub number: u32,
}

impl fmt::Display for ContentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "content {}-{}", self.client, self.number)
    }
}

/// How a client replaces the whole content of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteMethod {
    /// `Client::write_file`.
    Whole,
    /// Opens the file, truncates and writes it.
    InPlace,
    /// Writes another file, and renames it over this one.
    Rename,
}

/// What a client tried to do with a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RegisterAction {
    /// Replaces the content.
    Write(ContentId, WriteMethod),
    /// Removes the file.
    Delete,
    /// Reads the whole file.
    Read,
}

/// What the client was told.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RegisterResult {
    /// A write or deletion was acknowledged.
    Done,
    /// A read returned this content, intact.
    Found(ContentId),
    /// There is no such file.
    NotFound,
    /// The cluster did not answer, or had no space. A write or deletion may still take effect, at any later time.
    Failed(String),
    /// The cluster must never answer like this: with damaged content, or an error that no fault explains.
    Wrong(String),
}

/// One call of a client.
#[derive(Clone, Debug)]
pub struct RegisterOperation {
    /// The client's number.
    pub client: u32,
    /// The file's number.
    pub file: usize,
    /// When it began, since the start of the run.
    pub start: Duration,
    /// When it returned.
    pub end: Duration,
    /// What the client tried.
    pub action: RegisterAction,
    /// What it was told.
    pub result: RegisterResult,
}

impl RegisterOperation {
    /// Whether the client got what it asked for.
    pub fn is_answered(&self) -> bool {
        matches!(self.result, RegisterResult::Done | RegisterResult::Found(_) | RegisterResult::NotFound)
    }
}

impl fmt::Display for RegisterOperation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (start, end) = (self.start.as_secs_f64(), self.end.as_secs_f64());
        write!(f, "client {}, {start:.3} to {end:.3} s, file {}: ", self.client, self.file)?;
        match self.action {
            RegisterAction::Write(content, method) => write!(f, "write {content} ({method:?})")?,
            RegisterAction::Delete => write!(f, "delete")?,
            RegisterAction::Read => write!(f, "read")?,
        }
        match &self.result {
            RegisterResult::Done => write!(f, ", acknowledged"),
            RegisterResult::Found(content) => write!(f, " {content}"),
            RegisterResult::NotFound => write!(f, ", not found"),
            RegisterResult::Failed(error) => write!(f, ", failed: {error}"),
            RegisterResult::Wrong(error) => write!(f, ", WRONG: {error}"),
        }
    }
}
