//! [`ReadDetails`]: what the header of a `read` says about its entries, so that the peer needs no second request or parser.

use crate::answer::{RequestResult, quoted};
use crate::indexes::{bound_dataset, positions};
use crate::request::{AgentRequest, check_entries, required, required_path};
use bytes::Bytes;
use std::fmt::Write;
use torchfs_core::archive::tar_fields::SampleFields;
use torchfs_core::{BatchReader, Client};

/// A sample stays in memory until its last part is sent. The peer finds the fields of a larger one itself.
const SAMPLE_BYTES_MAX: u64 = 4 << 20;

#[derive(Debug)]
pub enum ReadDetails {
    None,
    /// As JSON.
    Names(Vec<String>),
    Fields(FieldBounds),
}

#[derive(Debug, Default)]
pub struct FieldBounds {
    lengths: Vec<u64>,
    /// The JSON of each entry.
    entries: Vec<Option<String>>,
    /// The entry that has several parts, and its bytes so far.
    begun: usize,
    bytes: Vec<u8>,
}

impl ReadDetails {
    pub async fn of(client: &Client, request: &AgentRequest, payload: &[u8]) -> RequestResult<ReadDetails> {
        if !request.names {
            return Ok(if request.fields { ReadDetails::Fields(FieldBounds::default()) } else { ReadDetails::None });
        }
        let rows = positions(payload, request.count)?;
        check_entries(rows.len())?;
        let path = required_path(request.directory.clone(), "directory")?;
        let data = bound_dataset(client, &path, request.bound, required(request.select.clone(), "select")?).await?;
        Ok(ReadDetails::Names(data.describe_rows(&rows).await?.iter().map(|row| quoted(&row.name)).collect()))
    }

    pub fn begin(&mut self, batch: &BatchReader) {
        if let ReadDetails::Fields(bounds) = self {
            bounds.lengths = batch.lengths().iter().map(|len| *len.as_ref().unwrap_or(&0)).collect();
            bounds.entries = vec![None; bounds.lengths.len()];
        }
    }

    /// Takes the parts of the entries in their order.
    pub fn add_part(&mut self, index: usize, part: &Bytes) {
        let ReadDetails::Fields(bounds) = self else { return };
        let len = bounds.lengths[index];
        if part.len() as u64 == len {
            bounds.entries[index] = fields_of(part);
        } else if len <= SAMPLE_BYTES_MAX {
            if std::mem::replace(&mut bounds.begun, index) != index {
                bounds.bytes.clear();
            }
            bounds.bytes.extend_from_slice(part);
            if bounds.bytes.len() as u64 == len {
                bounds.entries[index] = fields_of(&bounds.bytes);
            }
        }
    }

    /// Adds them to a header that has other fields.
    pub fn complete(self, header: String) -> String {
        let (field, items) = match self {
            ReadDetails::None => return header,
            ReadDetails::Names(names) => ("names", names),
            ReadDetails::Fields(bounds) => {
                ("fields", bounds.entries.into_iter().map(|it| it.unwrap_or_else(|| "null".to_owned())).collect())
            }
        };
        format!(r#"{{"{field}":[{}],{}"#, items.join(","), &header[1..])
    }
}

/// `None` leaves the sample, and its error, to the peer.
fn fields_of(sample: &[u8]) -> Option<String> {
    let SampleFields { key, fields } = SampleFields::of(sample).ok()?;
    let mut text = format!("[{}", quoted(&key));
    for (name, bounds) in fields {
        write!(text, ",[{},{},{}]", quoted(&name), bounds.start, bounds.end).ok()?;
    }
    Some(text + "]")
}
