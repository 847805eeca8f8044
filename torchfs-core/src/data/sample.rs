//! [`Sample`]: the bytes of one sample, with its name and class.

use crate::archive::tar_fields::SampleFields;
use crate::error::{Error, ErrorKind, Result};
use bytes::Bytes;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// One sample of a [`SampleSet`](super::SampleSet).
///
/// Its bytes may share a buffer with other samples. Copy those that you keep for long.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sample {
    pub(super) index: usize,
    pub(super) source: usize,
    pub(super) class: Option<usize>,
    pub(super) name: Vec<u8>,
    /// At least one.
    pub(super) parts: Vec<Bytes>,
    /// For webdataset: the name of each part.
    pub(super) fields: Vec<String>,
}

impl Sample {
    /// Its index in the dataset.
    #[must_use]
    pub fn index(&self) -> usize {
        self.index
    }

    /// Its content. Of several [parts](Sample::parts), the first.
    #[must_use]
    pub fn bytes(&self) -> &Bytes {
        &self.parts[0]
    }

    /// Decodes its content as JSON.
    ///
    /// # Errors
    /// `InvalidInput`, with its [name](Sample::name).
    pub fn json<'a, T: serde::Deserialize<'a>>(&'a self) -> Result<T> {
        serde_json::from_slice(self.bytes()).map_err(|error| {
            let reason = error.to_string().replace(" at line 1 column ", " at column ");
            Error::new(ErrorKind::InvalidInput, format!("{} is not the expected JSON: {reason}", self.name().display()))
        })
    }

    /// Which of [concatenated](super::SampleSet::concat) datasets it is from, counted from 0.
    #[must_use]
    pub fn source(&self) -> usize {
        self.source
    }

    /// The content of each of its files, ranges or fields.
    #[must_use]
    pub fn parts(&self) -> &[Bytes] {
        &self.parts
    }

    /// Its path below the dataset's directory, its name in an archive, or its key in webdataset. With paths or ranges, it is
    /// the whole path of its first part. A line has `PATH:NUMBER`.
    #[must_use]
    pub fn name(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.name))
    }

    /// With [`Source::classes`](super::Source::classes): its index in [`SampleSet::classes`](super::SampleSet::classes).
    #[must_use]
    pub fn class(&self) -> Option<usize> {
        self.class
    }

    /// With [`Source::webdataset`](super::Source::webdataset): the content of a field, such as `jpg` or `seg.png`.
    #[must_use]
    pub fn field(&self, name: &str) -> Option<&Bytes> {
        let name = name.strip_prefix('.').unwrap_or(name);
        self.fields().find(|(field, _)| field.eq_ignore_ascii_case(name)).map(|(_, content)| content)
    }

    /// All [fields](Sample::field), with their names in lower case.
    pub fn fields(&self) -> impl Iterator<Item = (&str, &Bytes)> {
        self.fields.iter().map(String::as_str).zip(&self.parts)
    }

    /// Replaces a range of a tar archive by the fields in it.
    pub(super) fn split_fields(&mut self) -> Result<()> {
        let range = self.parts.remove(0);
        let found = SampleFields::of(&range).map_err(|error| {
            Error::caused(ErrorKind::Corrupt, format!("read the fields of {}", self.name().display()), error)
        })?;
        for (field, bounds) in found.fields {
            self.parts.push(range.slice(bounds));
            self.fields.push(String::from_utf8_lossy(&field).to_lowercase());
        }
        Ok(())
    }
}
