//! [`ControlSession`]: a request of a program through `.torchfs/control`. docs/mount/control.md defines it.
//!
//! Each open of the file is one session. The program writes a request and then reads the answers, one per line. Closing
//! the file ends the work for the request.

use super::input::{ByteBudget, ControlInput};
use super::order_text::parse_order;
use crate::UserCredentials;
use crate::cache::CacheCoverage;
use crate::client::{Client, EpochOrder, Pin, WarmOrder};
use crate::{Error, ErrorKind, Result};
use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// How long a read waits for a new answer. After this time it returns the latest answer again.
const TIMEOUT: Duration = Duration::from_millis(250);

/// Time between two progress reports.
const SAID_EVERY: Duration = Duration::from_millis(100);

/// A request: the first line that a program writes to `.torchfs/control`, as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case", deny_unknown_fields)]
pub enum ControlRequest {
    /// Brings a file, or all files below a directory, into the cache. An order may follow, in the format of
    /// `.torchfs/schedule`. Then only its files are fetched, in that order.
    Warm {
        /// From the root of the mount.
        path: String,
    },
    /// Reports how much of these files is in the cache.
    Check {
        /// From the root of the mount.
        path: String,
    },
    /// Brings a file, or all files below a directory, into the cache, and keeps them there.
    Pin {
        /// From the root of the mount.
        path: String,
    },
    /// Unpins a path.
    Unpin {
        /// From the root of the mount.
        path: String,
    },
    /// Lists the pinned paths.
    Pins,
}

/// An answer of the mount. The last answer is the first that [is final](ControlAnswer::is_last).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum ControlAnswer {
    /// The mount is listing the files.
    Listing,
    /// The mount is fetching files.
    Fetching(CacheCoverage),
    /// The request is finished: all files are in the cache that can be.
    Done(CacheCoverage),
    /// The paths that are pinned now.
    Pinned {
        /// In the order in which they were pinned.
        pins: Vec<Pin>,
    },
    /// The request failed.
    Failed {
        /// The kind of error.
        kind: ErrorKind,
        /// The error message.
        message: String,
    },
}

impl ControlAnswer {
    /// Whether this is the last answer.
    pub fn is_last(&self) -> bool {
        !matches!(self, ControlAnswer::Listing | ControlAnswer::Fetching(_))
    }
}

/// `.torchfs/control` of one mount.
#[derive(Debug)]
pub struct ControlFile {
    mountpoint: PathBuf,
    budget: ByteBudget,
    is_stopped: CancellationToken,
}

/// A request and its answers.
#[derive(Debug)]
pub struct ControlSession {
    mountpoint: PathBuf,
    /// The user that opened the file. Its permissions apply to the request.
    user: UserCredentials,
    /// Cancelled when the mount ends.
    is_stopped: CancellationToken,
    state: tokio::sync::Mutex<SessionState>,
}

#[derive(Debug)]
enum SessionState {
    Request(ControlInput),
    AnswerStream(AnswerStream),
}

#[derive(Debug)]
struct AnswerStream {
    answers: watch::Receiver<ControlAnswer>,
    /// Bytes that no read has taken yet.
    ready: BytesMut,
    is_over: bool,
    _task: AbortOnDropHandle<()>,
}

impl ControlFile {
    /// Creates the file of the mount on `mountpoint`.
    pub(super) fn new(mountpoint: PathBuf, budget: ByteBudget) -> Self {
        ControlFile { mountpoint, budget, is_stopped: CancellationToken::new() }
    }

    /// Opens the file for one session.
    pub fn open(&self, user: UserCredentials) -> ControlSession {
        let state = tokio::sync::Mutex::new(SessionState::Request(ControlInput::new(&self.budget, user.uid)));
        ControlSession { mountpoint: self.mountpoint.clone(), user, is_stopped: self.is_stopped.clone(), state }
    }

    /// Ends the work of all sessions, because the mount ends.
    pub fn stop(&self) {
        self.is_stopped.cancel();
    }
}

impl ControlSession {
    /// Appends to the request: see [`ControlInput::write`]. Fails with `InvalidInput` after the first read.
    pub async fn write(&self, offset: Option<u64>, data: &[u8]) -> Result<()> {
        let SessionState::Request(input) = &mut *self.state.lock().await else {
            return Err(Error::new(
                ErrorKind::InvalidInput,
                "the request already has a response: open .torchfs/control again for each request",
            ));
        };
        input.write(offset, data)
    }

    /// Returns the next bytes of the answers; none at the end. The first read completes the request.
    pub async fn read(&self, client: &Client, len: usize) -> Bytes {
        let mut state = self.state.lock().await;
        if let SessionState::Request(input) = &mut *state {
            let input = std::mem::take(input);
            *state = SessionState::AnswerStream(self.begin(client, input));
        }
        let SessionState::AnswerStream(answers) = &mut *state else { return Bytes::new() };
        answers.read(len).await
    }

    fn begin(&self, client: &Client, input: ControlInput) -> AnswerStream {
        let (report, answers) = watch::channel(ControlAnswer::Listing);
        let (client, mountpoint, user) = (client.clone(), self.mountpoint.clone(), self.user.clone());
        let is_stopped = self.is_stopped.clone();
        let task = tokio::spawn(async move {
            let done = tokio::select! {
                done = work(&client, input, &user, mountpoint, &report) => done,
                () = is_stopped.cancelled() => Err(Error::new(ErrorKind::Cancelled, "the mount ends")),
            };
            let failed = |error: Error| ControlAnswer::Failed { kind: error.kind(), message: error.to_string() };
            report.send_replace(done.unwrap_or_else(failed));
        });
        AnswerStream { answers, ready: BytesMut::new(), is_over: false, _task: AbortOnDropHandle::new(task) }
    }
}

impl AnswerStream {
    async fn read(&mut self, len: usize) -> Bytes {
        if self.ready.is_empty() && !self.is_over {
            // After a new answer or a timeout, the read returns the current state. The wait fails when the last answer
            // is there.
            let _ = tokio::time::timeout(TIMEOUT, self.answers.changed()).await;
            let answer = self.answers.borrow_and_update().clone();
            self.is_over = answer.is_last();
            self.ready.extend_from_slice(&line(&answer));
        }
        let len = len.min(self.ready.len());
        self.ready.split_to(len).freeze()
    }
}

fn line(answer: &ControlAnswer) -> Vec<u8> {
    // All answers can be represented as JSON.
    let mut line = serde_json::to_vec(answer).unwrap_or_default();
    line.push(b'\n');
    line
}

/// Executes a request and reports its progress.
async fn work(
    client: &Client,
    input: ControlInput,
    user: &UserCredentials,
    mountpoint: PathBuf,
    report: &watch::Sender<ControlAnswer>,
) -> Result<ControlAnswer> {
    let (text, _reserved) = input.into_parts()?;
    let parsed = tokio::task::spawn_blocking(move || parse(&text, &mountpoint)).await;
    let (request, order) = parsed.map_err(|error| Error::caused(ErrorKind::Cancelled, "read the request", error))??;
    let below = |path: String| WarmOrder::below(path).readable_by(user.clone());
    let of = |path: String| match order.clone() {
        Some(order) => below(path).in_order_of(order),
        None => below(path),
    };
    match request {
        ControlRequest::Check { path } => Ok(ControlAnswer::Done(client.warmth(of(path)).await?)),
        ControlRequest::Warm { path } => warm(client, of(path), report).await,
        ControlRequest::Pin { path } => {
            client.pin_for(user, &path).await?;
            // The mount continues to fetch the files when the session ends.
            warm(client, below(path), report).await
        }
        ControlRequest::Unpin { path } => {
            client.unpin_for(user, path).await?;
            Ok(ControlAnswer::Pinned { pins: client.pins_of(user).await? })
        }
        ControlRequest::Pins => Ok(ControlAnswer::Pinned { pins: client.pins_of(user).await? }),
    }
}

async fn warm(client: &Client, order: WarmOrder, report: &watch::Sender<ControlAnswer>) -> Result<ControlAnswer> {
    let warming = client.warm(order).await?;
    report.send_replace(ControlAnswer::Fetching(warming.warmth()));
    while tokio::time::timeout(SAID_EVERY, warming.ended()).await.is_err() {
        report.send_replace(ControlAnswer::Fetching(warming.warmth()));
    }
    Ok(ControlAnswer::Done(warming.warmth()))
}

fn parse(text: &[u8], mountpoint: &Path) -> Result<(ControlRequest, Option<EpochOrder>)> {
    let end = text.iter().position(|&byte| byte == b'\n').unwrap_or(text.len());
    let (first, rest) = text.split_at(end);
    let request = serde_json::from_slice(first).map_err(|error| {
        let message = format!("the first line is no request: {error}; see docs/mount/control.md");
        Error::new(ErrorKind::InvalidInput, message)
    })?;
    let rest = rest.strip_prefix(b"\n").unwrap_or(rest);
    if rest.is_empty() {
        return Ok((request, None));
    }
    if !matches!(request, ControlRequest::Warm { .. } | ControlRequest::Check { .. }) {
        return Err(Error::new(ErrorKind::InvalidInput, "only warm and check take an order after the first line"));
    }
    let order = parse_order(rest, Some(mountpoint), 0).map_err(|error| error.context("the order"))?;
    let empty = || Error::new(ErrorKind::InvalidInput, "the order names no file");
    Ok((request, Some(order.ok_or_else(empty)?)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use torchfs_corpus::Corpus;

    fn parsed(text: &str) -> Result<(ControlRequest, Option<EpochOrder>)> {
        parse(text.as_bytes(), Path::new("/mnt"))
    }

    #[test]
    fn a_request_is_a_line_and_an_order_may_follow() {
        let warm = ControlRequest::Warm { path: "data".to_owned() };
        let (request, order) = parsed("{\"do\": \"warm\", \"path\": \"data\"}").expect("is understood");
        assert!(request == warm && order.is_none());
        let text = format!("{}\n/mnt/data/b\ndata/a\n", serde_json::to_string(&warm).expect("JSON"));
        let (request, order) = parsed(&text).expect("is understood");
        let expected = EpochOrder::paths(0, vec!["/data/b".to_owned(), "data/a".to_owned()]);
        assert_eq!((request, format!("{order:?}")), (warm, format!("{:?}", Some(expected))));
        for (text, what) in [
            ("", "docs/mount/control.md"),
            ("data\n", "no request"),
            ("{\"do\": \"melt\", \"path\": \"data\"}", "melt"),
            ("{\"do\": \"warm\", \"path\": \"data\"}\n{\"epok\": 1}\n", "line 1 "),
            ("{\"do\": \"warm\", \"path\": \"data\"}\n\n\n", "names no file"),
            ("{\"do\": \"pin\", \"path\": \"data\"}\ndata/a\n", "take an order"),
        ] {
            let error = parsed(text).expect_err(text);
            assert!(error.kind() == ErrorKind::InvalidInput && error.to_string().contains(what), "{error}");
        }
    }

    #[test]
    fn an_answer_is_a_line_of_json() {
        let done = ControlAnswer::Done(CacheCoverage { files: 3, ..CacheCoverage::default() });
        let text = String::from_utf8(line(&done)).expect("UTF-8");
        assert!(text.starts_with("{\"state\":\"done\",\"files\":3,") && text.ends_with("}\n"), "{text}");
        assert_eq!(serde_json::from_str::<ControlAnswer>(&text).expect("JSON"), done);
        let failed = ControlAnswer::Failed { kind: ErrorKind::NotFound, message: "/a: no such file".to_owned() };
        let text = String::from_utf8(line(&failed)).expect("UTF-8");
        assert_eq!(serde_json::from_str::<ControlAnswer>(&text).expect("JSON"), failed);
        assert!(failed.is_last() && !ControlAnswer::Listing.is_last());
    }

    #[test]
    fn no_bytes_in_a_request_crash_a_mount() {
        Corpus::read("control").fuzz(|bytes| drop(parse(bytes, Path::new("/mnt"))));
    }
}
