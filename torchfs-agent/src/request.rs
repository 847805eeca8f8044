//! [`AgentRequest`]: the header of a request, and the columns of its payload.

use crate::answer::{RequestError, RequestResult};
use rustix::io::Errno;
use serde::{Deserialize, Deserializer, de};
use torchfs_core::policy::OrderName;
use torchfs_core::snapshot_index::Selection;

/// The version of the protocol. Requests and fields are added without a new one.
pub const PROTOCOL: u32 = 1;

/// What `hello` announces. Each name stands for requests and fields that not every agent of this protocol has.
pub const CAPABILITIES: [&str; 10] = [
    "versions",
    "snapshots",
    "exchange",
    "skip_snapshots",
    "snapshot_details",
    "indexes",
    "staged_directories",
    "lines",
    "datasets",
    "dropped_datasets",
];

/// Most entries of one request.
pub const ENTRIES_MAX: usize = 65_536;

/// What a request asks for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AgentOp {
    Hello,
    Read,
    Open,
    Close,
    Stat,
    List,
    ListFiles,
    ListDirectories,
    Settings,
    Mkdir,
    Rename,
    Copy,
    CopyFiles,
    Remove,
    Rmdir,
    Touch,
    CheckRoom,
    Create,
    CreateCopy,
    Write,
    Seal,
    Commit,
    Put,
    Sync,
    Announce,
    AnnounceRecords,
    AnnounceIndices,
    Orders,
    Stats,
    Control,
    Stop,
    CreateSnapshot,
    FindSnapshots,
    ListSnapshots,
    RemoveSnapshot,
    SnapshotDigest,
    DiffSnapshot,
    RestoreSnapshot,
    ProtectSnapshot,
    UnprotectSnapshot,
    IndexSnapshot,
    OpenFrozen,
    IndexRows,
    OpenDataset,
    DatasetRows,
    StageDirectory,
    MkdirStaged,
    PublishDirectory,
    AbortDirectory,
    Unpublish,
    #[default]
    #[serde(other)]
    Unknown,
}

impl AgentOp {
    /// Whether it changes files or names, so that write-back may queue it.
    pub fn changes_files(self) -> bool {
        use AgentOp::{AbortDirectory, MkdirStaged, PublishDirectory, StageDirectory, Unpublish};
        use AgentOp::{Commit, Copy, CopyFiles, Mkdir, Put, Remove, Rename, Rmdir, Touch};
        matches!(self, Mkdir | Rename | Copy | CopyFiles | Remove | Rmdir | Touch | Commit | Put)
            || matches!(self, StageDirectory | MkdirStaged | PublishDirectory | AbortDirectory | Unpublish)
    }

    /// Whether it gains from a lease, unless it is bound to a snapshot. A read decides that by its files, and an
    /// order of live files asks for the lease itself.
    pub fn uses_live_data(self) -> bool {
        use AgentOp::{Announce, AnnounceRecords, Hello, OpenFrozen, Orders, Read, Stats, Stop, Sync};
        !matches!(self, Hello | OpenFrozen | Read | Announce | AnnounceRecords | Orders | Stats | Sync | Stop)
            && !matches!(self, AgentOp::OpenDataset | AgentOp::DatasetRows | AgentOp::AnnounceIndices)
    }

    pub fn is_about_snapshots(self) -> bool {
        matches!(
            self,
            AgentOp::CreateSnapshot
                | AgentOp::FindSnapshots
                | AgentOp::ListSnapshots
                | AgentOp::RemoveSnapshot
                | AgentOp::SnapshotDigest
                | AgentOp::DiffSnapshot
                | AgentOp::RestoreSnapshot
                | AgentOp::ProtectSnapshot
                | AgentOp::UnprotectSnapshot
                | AgentOp::IndexSnapshot
                | AgentOp::OpenFrozen
        )
    }
}

/// The fields of all requests. serde's tagged enums would refuse the surrogates in paths.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AgentRequest {
    pub op: AgentOp,
    pub protocol: Option<u32>,
    pub umask: Option<u32>,
    pub path: Option<WirePath>,
    pub paths: Option<Vec<WirePath>>,
    pub targets: Option<Vec<WirePath>>,
    pub directory: Option<WirePath>,
    pub from: Option<WirePath>,
    pub to: Option<WirePath>,
    pub handle: Option<u64>,
    pub handles: Option<Vec<u64>>,
    pub count: Option<usize>,
    pub streams: Option<u64>,
    pub size: Option<u64>,
    pub ranges: bool,
    pub versions: bool,
    pub inode: Option<u64>,
    pub version: Option<u64>,
    pub no_follow: bool,
    /// `Some(None)` for `null`.
    #[serde(deserialize_with = "present")]
    pub depth: Option<Option<usize>>,
    pub parents: bool,
    pub recursive: bool,
    pub exclusive: bool,
    pub exchange: bool,
    pub skip_snapshots: bool,
    pub append: bool,
    pub gather: bool,
    pub mode: Option<u32>,
    pub mtime_ns: Option<i64>,
    pub files: Option<FilesField>,
    pub name: Option<OrderName>,
    pub epoch: Option<u64>,
    pub rank: u32,
    pub world_size: Option<u32>,
    pub workers: usize,
    pub batch_size: usize,
    pub digest: Option<String>,
    pub begins: bool,
    pub continues: bool,
    pub until: Option<OrderLifetime>,
    pub label: Option<String>,
    pub message: String,
    pub protect: bool,
    pub exist_ok: bool,
    pub force: bool,
    pub id: Option<String>,
    pub to_id: Option<String>,
    pub index: Option<bool>,
    pub bound: Option<u64>,
    pub select: Option<Selection>,
    pub dataset: Option<String>,
    pub dropped: Option<Vec<String>>,
    pub names: bool,
    pub fields: bool,
    pub sources: Option<Vec<SourceField>>,
}

/// What indices refer to: an open `dataset`, the files below a `path`, or ranges of `files` in the payload.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SourceField {
    pub count: usize,
    pub dataset: Option<String>,
    pub path: Option<WirePath>,
    pub digest: Option<String>,
    pub bound: Option<u64>,
    pub select: Option<Selection>,
    pub files: Option<u64>,
}

/// Both end the orders of a name with their connection.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OrderLifetime {
    Close,
    Exit,
}

/// The field `files`: the paths and lengths of `put`, or the number of paths of `announce_records`.
#[derive(Clone, Debug)]
pub enum FilesField {
    Listed(Vec<(WirePath, usize)>),
    Counted(u64),
}

/// A path in JSON, in which the surrogates U+DC80 to U+DCFF stand for bytes that are not UTF-8.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WirePath(pub Vec<u8>);

fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(input: D) -> Result<Option<T>, D::Error> {
    T::deserialize(input).map(Some)
}

impl AgentRequest {
    pub fn parse(header: &[u8]) -> RequestResult<AgentRequest> {
        /// What a later program's request has in common with this one's.
        #[derive(Deserialize)]
        struct RequestKind {
            op: AgentOp,
            protocol: Option<u32>,
        }
        let invalid = |error| {
            RequestError::invalid(format!("the header is no request: {error}; see docs/internals/agent-protocol.md"))
        };
        if !header.trim_ascii_start().starts_with(b"{") {
            return Err(invalid("expected a JSON object".to_owned()));
        }
        serde_json::from_slice(header).or_else(|error| match serde_json::from_slice(header) {
            Ok(RequestKind { op, protocol }) if op == AgentOp::Unknown || protocol.is_some_and(|it| it != PROTOCOL) => {
                Ok(AgentRequest { op, protocol, ..AgentRequest::default() })
            }
            // The message may quote a long value.
            _ => Err(invalid(error.to_string().chars().take(200).collect())),
        })
    }
}

/// The value of a field that the request must have.
pub fn required<T>(value: Option<T>, field: &str) -> RequestResult<T> {
    value.ok_or_else(|| RequestError::invalid(format!("the request lacks the field `{field}`")))
}

/// The path in a field that the request must have.
pub fn required_path(value: Option<WirePath>, field: &str) -> RequestResult<Vec<u8>> {
    required(value, field).map(|path| path.0)
}

pub fn check_entries(count: usize) -> RequestResult<()> {
    let message = || format!("a request may have {ENTRIES_MAX} entries, and this one has {count}");
    if count <= ENTRIES_MAX { Ok(()) } else { Err(RequestError::new(Errno::TOOBIG, message())) }
}

/// Takes a column of `count` numbers of `N` bytes from the beginning of a payload.
pub fn take_column<'a, const N: usize>(payload: &mut &'a [u8], count: usize) -> RequestResult<&'a [[u8; N]]> {
    let short = || RequestError::invalid(format!("the payload is too short for {count} entries"));
    let column = payload.split_off(..count.checked_mul(N).ok_or_else(short)?).ok_or_else(short)?;
    Ok(column.as_chunks().0)
}

/// The paths at the end of a payload. Fails unless there are `count`.
pub fn split_paths(payload: &[u8], count: usize) -> RequestResult<impl Iterator<Item = &[u8]>> {
    let found = payload.iter().filter(|&&byte| byte == 0).count() + usize::from(count > 0 || !payload.is_empty());
    if found != count {
        return Err(RequestError::invalid(format!("expected {count} paths in the payload, found {found}")));
    }
    Ok(payload.split(|&byte| byte == 0).take(count))
}

impl<'de> Deserialize<'de> for WirePath {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        struct PathVisitor;
        impl de::Visitor<'_> for PathVisitor {
            type Value = WirePath;

            fn expecting(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                out.write_str("a path")
            }

            /// serde_json passes a lone surrogate as three bytes, like any other character.
            fn visit_bytes<E: de::Error>(self, mut rest: &[u8]) -> Result<WirePath, E> {
                let mut path = Vec::with_capacity(rest.len());
                loop {
                    let (byte, tail) = match rest {
                        [0xed, high @ (0xb2 | 0xb3), low, tail @ ..] => ((high << 6) | (low & 0x3f), tail),
                        [byte, tail @ ..] => (*byte, tail),
                        [] => return Ok(WirePath(path)),
                    };
                    path.push(byte);
                    rest = tail;
                }
            }
        }
        input.deserialize_bytes(PathVisitor)
    }
}

impl<'de> Deserialize<'de> for FilesField {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        struct FilesVisitor;
        impl<'de> de::Visitor<'de> for FilesVisitor {
            type Value = FilesField;

            fn expecting(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                out.write_str("a number of files, or their paths and lengths")
            }

            fn visit_u64<E: de::Error>(self, count: u64) -> Result<FilesField, E> {
                Ok(FilesField::Counted(count))
            }

            fn visit_seq<A: de::SeqAccess<'de>>(self, files: A) -> Result<FilesField, A::Error> {
                Vec::deserialize(de::value::SeqAccessDeserializer::new(files)).map(FilesField::Listed)
            }
        }
        input.deserialize_any(FilesVisitor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::answer::quoted;

    #[test]
    fn every_byte_of_a_path_survives_json() {
        let all: Vec<u8> = (1..=255).collect();
        for path in [&all[..], "größe/\"😀\"\n".as_bytes(), b"\xed\xb2\x80", b""] {
            assert_eq!(serde_json::from_str::<WirePath>(&quoted(path)).unwrap().0, path);
        }
        assert_eq!(quoted(b"a\xff"), r#""a\udcff""#);
    }
}
