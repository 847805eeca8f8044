//! The headers of answers, and errors as errno.

use rustix::io::Errno;
use serde::Serialize;
use serde_json::json;
use std::fmt::Write;
use torchfs_core::Error;
use torchfs_protocol::meta::{Attr, FileKind};

/// Longest message of one entry's error. A batch may have 65,536 of them.
const MESSAGE_CHARS_MAX: usize = 512;

/// Why a request, or an entry of it, has failed.
#[derive(Clone, Debug, Serialize)]
pub struct RequestError {
    pub errno: i32,
    pub message: String,
}

pub type RequestResult<T = String> = Result<T, RequestError>;

impl RequestError {
    pub fn new(errno: Errno, message: impl Into<String>) -> Self {
        RequestError { errno: errno.raw_os_error(), message: message.into() }
    }

    pub fn invalid(message: impl Into<String>) -> Self {
        RequestError::new(Errno::INVAL, message)
    }

    pub fn header(&self) -> String {
        json!({ "error": self }).to_string()
    }
}

impl From<Error> for RequestError {
    fn from(error: Error) -> Self {
        RequestError { errno: error.errno(), message: error.to_string() }
    }
}

/// The header of a request that has nothing to report.
pub fn done() -> String {
    "{}".to_owned()
}

/// Adds `"queued": true` to a header.
pub fn with_queued(header: &str) -> String {
    let fields = header.strip_prefix('{').unwrap_or(header);
    let separator = if fields == "}" { "" } else { "," };
    format!(r#"{{"queued":true{separator}{fields}"#)
}

/// Whether [`with_queued`] has made a header.
pub fn has_queued(header: &str) -> bool {
    header.starts_with(r#"{"queued":true"#)
}

/// The errors of the entries of a request.
#[derive(Debug, Default, Serialize)]
pub struct EntryErrors {
    errors: Vec<EntryError>,
}

#[derive(Debug, Serialize)]
struct EntryError {
    index: usize,
    errno: i32,
    message: String,
}

impl EntryErrors {
    /// Adds the error of an entry, unless the entry was the last to be added.
    pub fn add(&mut self, index: usize, error: impl Into<RequestError>) {
        if self.errors.last().is_none_or(|last| last.index != index) {
            let RequestError { errno, message } = error.into();
            self.errors.push(EntryError { index, errno, message: shortened(message) });
        }
    }

    pub fn header(mut self) -> String {
        self.errors.sort_by_key(|error| error.index);
        serde_json::to_string(&self).unwrap_or_default()
    }
}

impl<T, E: Into<RequestError>> FromIterator<Result<T, E>> for EntryErrors {
    fn from_iter<I: IntoIterator<Item = Result<T, E>>>(results: I) -> Self {
        let mut errors = EntryErrors::default();
        for (index, error) in results.into_iter().enumerate().filter_map(|(at, result)| Some((at, result.err()?))) {
            errors.add(index, error);
        }
        errors
    }
}

/// Cuts the beginning of a long message, which is its path. The cause is at its end.
fn shortened(message: String) -> String {
    match message.char_indices().nth_back(MESSAGE_CHARS_MAX) {
        Some((start, _)) => format!("…{}", &message[start..]),
        None => message,
    }
}

fn type_name(kind: FileKind) -> &'static str {
    match kind {
        FileKind::File => "file",
        FileKind::Directory => "directory",
        FileKind::Symlink => "link",
        _ => "other",
    }
}

/// The attributes of a file as a JSON object.
pub fn attributes(attr: &Attr) -> String {
    let (Attr { size, mode, uid, gid, .. }, kind, mtime) = (attr, type_name(attr.kind), attr.mtime.as_nanos());
    let (inode, version) = (attr.ino.0, attr.version.0);
    format!(
        r#"{{"type":"{kind}","size":{size},"mtime_ns":{mtime},"mode":{mode},"uid":{uid},"gid":{gid},"inode":{inode},"version":{version}}}"#
    )
}

/// The header with the attributes of a file.
pub fn with_attributes(attr: &Attr) -> String {
    format!(r#"{{"attributes":{}}}"#, attributes(attr))
}

/// An entry of a listing as a JSON array.
pub fn listed(path: &[u8], attr: &Attr) -> String {
    let (Attr { size, mode, uid, gid, .. }, kind, mtime) = (attr, type_name(attr.kind), attr.mtime.as_nanos());
    format!(r#"[{},"{kind}",{size},{mtime},{mode},{uid},{gid},{},{}]"#, quoted(path), attr.ino.0, attr.version.0)
}

/// A path as a JSON string. Bytes that are not UTF-8 become lone surrogates, which serde_json cannot write.
pub fn quoted(path: &[u8]) -> String {
    let mut text = String::from('"');
    for chunk in path.utf8_chunks() {
        let valid = serde_json::to_string(chunk.valid()).unwrap_or_default();
        text.push_str(valid.get(1..valid.len().saturating_sub(1)).unwrap_or_default());
        chunk.invalid().iter().for_each(|byte| _ = write!(text, "\\udc{byte:02x}"));
    }
    text + "\""
}
