//! `torchfs read-table`: gives the Python package access to [`torchfs_core::read_table`]. One JSON request on stdin
//! gets one JSON response on stdout. docs/internals/read-table-format.md lists their fields.

use super::{blocking, connect};
use crate::args::GlobalArgs;
use crate::exit::{CommandError, CommandResult};
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::fs::File;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::sync::Arc;
use torchfs_core::read_table::{ReadTable, ReadTableDefect, RecordedFile, RecordedRange, join_parts, write_table};
use torchfs_core::{Client, Error, IoContext, Result};

/// The name, the size, and the offset and length of each range.
type FileTuple = (Latin1Path, u64, Vec<(u64, u64)>);
/// The position of the file, the offset and the length.
type RangeTuple = (u32, u64, u64);

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum TableRequest {
    Write { output: PathBuf, notes: String, files: Vec<FileTuple>, samples: Vec<Vec<RangeTuple>> },
    Join { input: PathBuf, part_bytes: Vec<u64>, output: PathBuf },
    Describe { path: Latin1Path, in_cluster: bool },
    Lookup { path: Latin1Path, in_cluster: bool, identity: u32, indices: Vec<u64> },
}

#[derive(Serialize)]
#[serde(untagged)]
enum TableResponse {
    Done {},
    Header {
        samples: u64,
        files: u64,
        ranges: u64,
        bytes: u64,
        identity: u32,
        root: Latin1Path,
        notes: String,
        first_file: Option<FileTuple>,
    },
    Samples {
        files: Vec<FileTuple>,
        samples: Vec<Vec<RangeTuple>>,
    },
    Failure {
        error: String,
        errno: i32,
        problem: Option<&'static str>,
    },
}

pub async fn run(global: &GlobalArgs) -> CommandResult {
    let text = blocking(|| Ok(std::io::read_to_string(std::io::stdin())?)).await?;
    let request =
        serde_json::from_str(&text).map_err(|error| CommandError::usage(format!("invalid request: {error}")))?;
    let client = match request {
        TableRequest::Describe { in_cluster: true, .. } | TableRequest::Lookup { in_cluster: true, .. } => {
            Some(Box::pin(connect(global)).await?)
        }
        _ => None,
    };
    let response = Box::pin(respond(client.as_ref(), request)).await.unwrap_or_else(|error| failure(&error));
    Ok(print_result!("{}", serde_json::to_string(&response).map_err(std::io::Error::from)?)?)
}

async fn respond(client: Option<&Client>, request: TableRequest) -> Result<TableResponse> {
    match request {
        TableRequest::Write { output, notes, files, samples } => {
            let files = files.into_iter().map(recorded_file).collect();
            let samples = samples.into_iter().map(|ranges| {
                ranges.into_iter().map(|(file, offset, length)| RecordedRange { file, offset, length }).collect()
            });
            write(output, move |output| write_table(output, notes, files, samples)).await
        }
        TableRequest::Join { input, part_bytes, output } => {
            write(output, move |output| join_parts(File::open(input).io(|| "open the parts")?, &part_bytes, output))
                .await
        }
        TableRequest::Describe { path, .. } => {
            let table = open(client, path).await?;
            let header = table.header();
            Ok(TableResponse::Header {
                samples: header.samples,
                files: header.files,
                ranges: header.ranges,
                bytes: header.table_bytes(),
                identity: header.identity(),
                root: Latin1Path { bytes: header.root.clone() },
                notes: header.notes.clone(),
                first_file: table.first_file().await?.map(file_tuple),
            })
        }
        TableRequest::Lookup { path, identity, indices, .. } => {
            let table = open(client, path).await?;
            table.header().check_identity(identity)?;
            let found = table.lookup(&indices).await?;
            let tuple = |range: RecordedRange| (range.file, range.offset, range.length);
            Ok(TableResponse::Samples {
                files: found.files.into_iter().map(file_tuple).collect(),
                samples: found.samples.into_iter().map(|ranges| ranges.into_iter().map(tuple).collect()).collect(),
            })
        }
    }
}

async fn write(output: PathBuf, fill: impl FnOnce(File) -> Result<()> + Send + 'static) -> Result<TableResponse> {
    torchfs_protocol::blocking::blocking(move || fill(File::create(output).io(|| "create the read table")?)).await?;
    Ok(TableResponse::Done {})
}

async fn open(client: Option<&Client>, path: Latin1Path) -> Result<ReadTable> {
    let Some(client) = client else { return ReadTable::open_local(OsString::from_vec(path.bytes).into()).await };
    let file = Arc::new(client.open(&path.bytes[..]).await?);
    ReadTable::open(file.attr().size, move |offset, length| {
        let file = file.clone();
        async move { file.read_at(offset, length).await }
    })
    .await
}

fn failure(error: &Error) -> TableResponse {
    let defect = ReadTableDefect::of(error);
    TableResponse::Failure {
        error: defect.map_or_else(|| error.to_string(), |defect| defect.to_string()),
        errno: error.os_error().unwrap_or(error.errno()),
        problem: defect.map(|defect| match defect {
            ReadTableDefect::NotATable => "not-a-table",
            ReadTableDefect::NewerVersion(_) => "newer-version",
            ReadTableDefect::Truncated(_) => "truncated",
            ReadTableDefect::Damaged(_) => "damaged",
            ReadTableDefect::Replaced => "replaced",
        }),
    }
}

fn recorded_file((name, size, ranges): FileTuple) -> RecordedFile {
    let ranges = ranges.into_iter().map(|(offset, length)| offset..offset.saturating_add(length));
    RecordedFile { name: name.bytes, size, ranges: ranges.collect() }
}

fn file_tuple(file: RecordedFile) -> FileTuple {
    let ranges = file.ranges.into_iter().map(|range| (range.start, range.end - range.start));
    (Latin1Path { bytes: file.name }, file.size, ranges.collect())
}

/// A path as a JSON string with one character for each byte, because paths need not be UTF-8.
#[derive(Clone, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
struct Latin1Path {
    bytes: Vec<u8>,
}

impl TryFrom<String> for Latin1Path {
    type Error = std::char::TryFromCharError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Ok(Self { bytes: text.chars().map(u8::try_from).collect::<Result<_, _>>()? })
    }
}

impl From<Latin1Path> for String {
    fn from(path: Latin1Path) -> Self {
        path.bytes.into_iter().map(char::from).collect()
    }
}
