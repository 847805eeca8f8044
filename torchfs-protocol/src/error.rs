//! [`Error`]: the one public error. Its [`ErrorKind`] tells the caller what to do next. Its text tells people what failed.

use rustix::io::Errno;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::sync::Arc;
use std::{fmt, io};

/// The result of everything in TorchFS that can fail.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The kind of a failure, which determines what the caller can do about it.
///
/// Later releases may add kinds. Treat an unknown kind as a failure without a remedy, as [`ErrorKind::Io`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ErrorKind {
    /// No such file, directory, node or shard.
    NotFound,
    /// The name is taken.
    Exists,
    /// The operation needs a directory, but the object is something else.
    NotDirectory,
    /// The object is a directory, but the operation needs something else.
    IsDirectory,
    /// The directory has entries.
    NotEmpty,
    /// The request is invalid. Do not repeat it.
    InvalidInput,
    /// A name is longer than 255 bytes, a path or link target longer than 4095.
    NameTooLong,
    /// A file would be larger than the file system can hold.
    FileTooLarge,
    /// The caller lacks the permission bits (EACCES).
    PermissionDenied,
    /// The operation is not allowed at all to this caller or on this object (EPERM).
    NotPermitted,
    /// An inode has the maximum number of links.
    TooManyLinks,
    /// A path has too many symbolic links.
    SymlinkLoop,
    /// The extended attribute does not exist.
    NoAttribute,
    /// A value exceeds a size limit (ERANGE, E2BIG).
    TooLarge,
    /// The mount or the cluster does not accept writes.
    ReadOnly,
    /// The operation is not supported.
    Unsupported,
    /// Disks are full, or a [quota](Error::is_over_quota) is. Free space or raise the quota, then repeat.
    NoSpace,
    /// The object was replaced or deleted meanwhile. Open it again.
    Stale,
    /// Another change came first. Read again and repeat.
    Conflict,
    /// Too few nodes answer, or they are [busy](Error::is_busy). Repeat later; nothing is lost.
    Unavailable,
    /// A deadline passed. The outcome is unknown unless the request is repeated under its id.
    Timeout,
    /// A checksum does not match. Another copy may be good.
    Corrupt,
    /// Fewer than k good shards exist although every node with a shard answers. The data cannot be restored.
    DataLoss,
    /// The peer or the data directory belongs to another cluster.
    WrongCluster,
    /// The peer does not speak this protocol, or another version of it; or a file has another format version.
    Protocol,
    /// The local operating system refused or failed.
    Io,
    /// The operation was aborted because its owner no longer exists.
    Cancelled,
    /// The client lost a lock on the file because metadata did not hear from it. It may not change the file before it
    /// has closed it.
    LockLost,
}

impl ErrorKind {
    /// Whether the same request may succeed later without any action by the caller.
    pub fn is_transient(self) -> bool {
        matches!(self, ErrorKind::Unavailable | ErrorKind::Timeout | ErrorKind::Conflict)
    }

    /// The errno that a system call returns for this failure.
    pub fn errno(self) -> i32 {
        let errno = match self {
            ErrorKind::NotFound => Errno::NOENT,
            ErrorKind::Exists => Errno::EXIST,
            ErrorKind::NotDirectory => Errno::NOTDIR,
            ErrorKind::IsDirectory => Errno::ISDIR,
            ErrorKind::NotEmpty => Errno::NOTEMPTY,
            ErrorKind::InvalidInput => Errno::INVAL,
            ErrorKind::NameTooLong => Errno::NAMETOOLONG,
            ErrorKind::FileTooLarge => Errno::FBIG,
            ErrorKind::PermissionDenied => Errno::ACCESS,
            ErrorKind::NotPermitted => Errno::PERM,
            ErrorKind::TooManyLinks => Errno::MLINK,
            ErrorKind::SymlinkLoop => Errno::LOOP,
            ErrorKind::NoAttribute => Errno::NODATA,
            ErrorKind::TooLarge => Errno::TOOBIG,
            ErrorKind::ReadOnly => Errno::ROFS,
            ErrorKind::Unsupported => Errno::OPNOTSUPP,
            ErrorKind::NoSpace => Errno::NOSPC,
            ErrorKind::Stale => Errno::STALE,
            ErrorKind::Cancelled => Errno::INTR,
            // Applications know "input/output error" as a failure of storage.
            ErrorKind::Conflict
            | ErrorKind::Unavailable
            | ErrorKind::Timeout
            | ErrorKind::Corrupt
            | ErrorKind::DataLoss
            | ErrorKind::WrongCluster
            | ErrorKind::Protocol
            | ErrorKind::LockLost
            | ErrorKind::Io => Errno::IO,
        };
        errno.raw_os_error()
    }
}

/// Tells failures of one [`ErrorKind`] apart. A peer of 0.7 cannot decode a new kind, so a new failure is a new detail.
/// Only the extended service of metadata sends it; other peers get the kind and the text. The encoding depends on the
/// order of the variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ErrorDetail {
    /// `Unavailable`: see [`Error::is_busy`].
    Busy,
    /// `NoSpace`: see [`Error::is_over_quota`].
    Quota,
    /// Any kind: see [`Error::is_refusal`].
    Refused,
}

/// How far a connection came to a peer that has neither answered nor refused. It is never sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PeerSilence {
    /// Nothing has accepted it in time. The address may be wrong.
    BeforeAccept,
    /// It was accepted, and one side has given up its handshake.
    InHandshake,
}

/// A failure: its kind, the failed operation, and the cause.
///
/// ```
/// use torchfs_protocol::{Error, ErrorKind};
/// let error = Error::new(ErrorKind::NotFound, "no such file").context("open /data/a.png");
/// assert_eq!(error.kind(), ErrorKind::NotFound);
/// assert_eq!(error.to_string(), "open /data/a.png: no such file");
/// ```
#[derive(Clone)]
pub struct Error(Box<Inner>);

#[derive(Clone)]
struct Inner {
    kind: ErrorKind,
    message: String,
    source: Option<Arc<dyn std::error::Error + Send + Sync>>,
    detail: Option<ErrorDetail>,
    silence: Option<PeerSilence>,
}

impl Error {
    /// Creates an error. The message is lower case, names the object, and has no full stop.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Error(Box::new(Inner { kind, message: message.into(), source: None, detail: None, silence: None }))
    }

    /// Creates the error of a node that refused a request because it has too many others.
    pub fn busy(message: impl Into<String>) -> Self {
        Error::new(ErrorKind::Unavailable, message).with_detail(Some(ErrorDetail::Busy))
    }

    /// Creates an error with the error that caused it.
    pub fn caused(
        kind: ErrorKind,
        message: impl Into<String>,
        source: impl std::error::Error + Send + Sync + 'static,
    ) -> Self {
        Error(Box::new(Inner {
            kind,
            message: message.into(),
            source: Some(Arc::new(source)),
            detail: None,
            silence: None,
        }))
    }

    /// Creates an error of the local operating system for the operation `what`. ENOSPC and EDQUOT become
    /// [`ErrorKind::NoSpace`], so that applications can recognise a full disk.
    pub fn io(what: impl Into<String>, source: io::Error) -> Self {
        let kind = match source.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => ErrorKind::NoSpace,
            io::ErrorKind::NotFound => ErrorKind::NotFound,
            io::ErrorKind::AlreadyExists => ErrorKind::Exists,
            io::ErrorKind::PermissionDenied => ErrorKind::PermissionDenied,
            io::ErrorKind::NotADirectory => ErrorKind::NotDirectory,
            io::ErrorKind::IsADirectory => ErrorKind::IsDirectory,
            io::ErrorKind::DirectoryNotEmpty => ErrorKind::NotEmpty,
            io::ErrorKind::ReadOnlyFilesystem => ErrorKind::ReadOnly,
            io::ErrorKind::TimedOut => ErrorKind::Timeout,
            _ => ErrorKind::Io,
        };
        Error::caused(kind, what, source)
    }

    /// The kind of the failure.
    pub fn kind(&self) -> ErrorKind {
        self.0.kind
    }

    /// Whether a node refused the request because it has too many others. The node works and has done nothing. Repeat
    /// the request after a pause.
    pub fn is_busy(&self) -> bool {
        self.0.detail == Some(ErrorDetail::Busy)
    }

    /// Whether the change would exceed the quota of a directory. The kind is [`ErrorKind::NoSpace`].
    pub fn is_over_quota(&self) -> bool {
        self.0.kind == ErrorKind::NoSpace && self.0.detail == Some(ErrorDetail::Quota)
    }

    /// Whether no attempt of the request has taken effect, and none will. The kind does not tell: a node may reject the
    /// retry of a change that was applied. Only the state machine checks the quota of a change, and it stores its response.
    pub fn is_refusal(&self) -> bool {
        matches!(self.0.detail, Some(ErrorDetail::Refused | ErrorDetail::Quota))
    }

    /// Makes it a [refusal](Error::is_refusal), unless it has another detail.
    pub fn into_refusal(mut self) -> Self {
        self.0.detail.get_or_insert(ErrorDetail::Refused);
        self
    }

    /// The errno that a system call returns for this failure: that of its kind, or EDQUOT.
    pub fn errno(&self) -> i32 {
        if self.is_over_quota() { Errno::DQUOT.raw_os_error() } else { self.kind().errno() }
    }

    /// What is known beyond the kind.
    pub fn detail(&self) -> Option<ErrorDetail> {
        self.0.detail
    }

    /// Replaces the detail.
    pub fn with_detail(mut self, detail: Option<ErrorDetail>) -> Self {
        self.0.detail = detail;
        self
    }

    /// Set if a connection has failed because its peer may be slow.
    pub fn silence(&self) -> Option<PeerSilence> {
        self.0.silence
    }

    /// Replaces the [silence](Error::silence).
    pub fn with_silence(mut self, silence: impl Into<Option<PeerSilence>>) -> Self {
        self.0.silence = silence.into();
        self
    }

    /// The errno of the local operating system that caused the failure. Errors from other machines have none.
    pub fn os_error(&self) -> Option<i32> {
        self.0.source.as_ref()?.downcast_ref::<io::Error>()?.raw_os_error()
    }

    /// Whether this process or this machine has too many open files (EMFILE, ENFILE). That says nothing about the file or
    /// its disk, and the operation may succeed later.
    pub fn is_out_of_descriptors(&self) -> bool {
        matches!(self.os_error().map(Errno::from_raw_os_error), Some(Errno::MFILE | Errno::NFILE))
    }

    /// Puts `context` in front of the message.
    pub fn context(mut self, context: impl fmt::Display) -> Self {
        self.0.message = format!("{context}: {}", self.0.message);
        self
    }

    /// Changes the kind and keeps the text.
    pub fn with_kind(mut self, kind: ErrorKind) -> Self {
        self.0.kind = kind;
        self
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.message)?;
        let mut cause = self.0.source.as_ref().map(|source| source as &dyn std::error::Error);
        while let Some(error) = cause {
            write!(f, ": {error}")?;
            cause = error.source();
        }
        Ok(())
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}({self})", self.0.kind)
    }
}

/// The text contains the causes. So print either the text or the chain of sources, not both.
impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.0.source.as_ref().map(|source| &**source as &(dyn std::error::Error + 'static))
    }
}

/// Keeps the whole text. The kind is the one with the same meaning, [`io::ErrorKind::Other`] if there is none.
impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        let errno = error.errno();
        let kind = match error.kind() {
            ErrorKind::Timeout => io::ErrorKind::TimedOut,
            _ if errno == Errno::IO.raw_os_error() => io::ErrorKind::Other,
            _ => io::Error::from_raw_os_error(errno).kind(),
        };
        io::Error::new(kind, error)
    }
}

/// Errors are equal if they have the same kind, because callers act on the kind.
impl Eq for Error {}

impl PartialEq for Error {
    fn eq(&self, other: &Self) -> bool {
        self.0.kind == other.0.kind
    }
}

/// The wire format: the kind and the whole text.
impl Serialize for Error {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (self.0.kind, self.to_string()).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Error {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (kind, message) = <(ErrorKind, String)>::deserialize(deserializer)?;
        Ok(Error::new(kind, message))
    }
}

/// Adds the failed operation to an error.
pub trait Context<T> {
    /// Puts `what()` in front of the error's message.
    fn context<D: fmt::Display>(self, what: impl FnOnce() -> D) -> Result<T>;
}

impl<T> Context<T> for Result<T> {
    fn context<D: fmt::Display>(self, what: impl FnOnce() -> D) -> Result<T> {
        self.map_err(|error| error.context(what()))
    }
}

/// Converts a result of the operating system.
pub trait IoContext<T> {
    /// See [`Error::io`].
    fn io<D: fmt::Display>(self, what: impl FnOnce() -> D) -> Result<T>;
}

impl<T, E: Into<io::Error>> IoContext<T> for std::result::Result<T, E> {
    fn io<D: fmt::Display>(self, what: impl FnOnce() -> D) -> Result<T> {
        self.map_err(|error| Error::io(what().to_string(), error.into()))
    }
}

/// For results where a missing file or name is no error.
pub trait IfFound<T> {
    /// Turns [`ErrorKind::NotFound`] into `None`.
    fn if_found(self) -> Result<Option<T>>;
}

impl<T> IfFound<T> for Result<T> {
    fn if_found(self) -> Result<Option<T>> {
        match self {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            result => result.map(Some),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_survives_the_wire_with_its_cause() {
        let error = Error::io("write /d/x", io::Error::from_raw_os_error(28)).context("put a");
        assert_eq!((error.kind(), error.os_error()), (ErrorKind::NoSpace, Some(28)));
        let bytes = postcard::to_vec(&error).expect("serializes");
        let back: Error = postcard::from_bytes(&bytes).expect("deserializes");
        assert_eq!((back.kind(), back.os_error()), (ErrorKind::NoSpace, None));
        assert_eq!(back.to_string(), error.to_string());
        assert!(back.to_string().starts_with("put a: write /d/x: No space left"));
    }

    #[test]
    fn the_cause_is_the_source() {
        use std::error::Error as _;
        let error = Error::io("write /d/x", io::Error::from_raw_os_error(28));
        let source = error.source().expect("a source").downcast_ref::<io::Error>().expect("of the operating system");
        assert_eq!(source.raw_os_error(), Some(28));
        assert!(Error::new(ErrorKind::NotFound, "no such file").source().is_none());
    }

    #[test]
    fn it_becomes_an_io_error_of_the_matching_kind() {
        let kind = |kind| io::Error::from(Error::new(kind, "x")).kind();
        assert_eq!(kind(ErrorKind::NotFound), io::ErrorKind::NotFound);
        assert_eq!(kind(ErrorKind::Exists), io::ErrorKind::AlreadyExists);
        assert_eq!(kind(ErrorKind::NoSpace), io::ErrorKind::StorageFull);
        assert_eq!(kind(ErrorKind::Timeout), io::ErrorKind::TimedOut);
        assert_eq!(kind(ErrorKind::Unavailable), io::ErrorKind::Other);
    }
}
