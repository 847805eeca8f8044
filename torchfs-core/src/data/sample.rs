//! [`Sample`]: the bytes of one sample, with its name and class.

use crate::error::{Error, ErrorKind, Result};
use crate::snapshot_index::is_of_macos;
use bytes::Bytes;
use std::ffi::OsStr;
use std::io;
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
        let mut split = || {
            for member in tar::Archive::new(&range[..]).entries()? {
                let member = member?;
                let is_file = !matches!(member.header().entry_type().as_byte(), b'1'..=b'6' | b'D' | b'V' | b'g');
                if let Some((_, field)) = webdataset_field(&member.path_bytes()).filter(|_| is_file) {
                    let rest = range.get(member.raw_file_position() as usize..);
                    let content = rest.and_then(|rest| rest.get(..member.size() as usize));
                    self.parts.push(range.slice_ref(content.ok_or(io::ErrorKind::UnexpectedEof)?));
                    self.fields.push(String::from_utf8_lossy(field).to_lowercase());
                }
            }
            if self.parts.is_empty() { Err(io::Error::other("it has none")) } else { Ok(()) }
        };
        split().map_err(|error| {
            Error::caused(ErrorKind::Corrupt, format!("read the fields of {}", self.name().display()), error)
        })
    }
}

/// The name of a member before and after the first dot of its last part. `None` if webdataset skips the member.
#[doc(hidden)]
#[must_use]
pub fn webdataset_field(name: &[u8]) -> Option<(&[u8], &[u8])> {
    let start = name.iter().rposition(|&byte| byte == b'/').map_or(0, |slash| slash + 1);
    let dot = start + name[start..].iter().position(|&byte| byte == b'.').filter(|&dot| dot > 0)?;
    let top = name.split(|&byte| byte == b'/').next()?;
    let is_metadata = (top.starts_with(b"__") && top.ends_with(b"__")) || is_of_macos(name);
    (!is_metadata).then(|| (&name[..dot], &name[dot + 1..]))
}
