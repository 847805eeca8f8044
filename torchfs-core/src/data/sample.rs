//! [`Sample`]: the bytes of one sample, with its name and class.

use super::array_format::ArrayType;
use super::invalid;
use crate::archive::tar_fields::SampleFields;
use crate::error::{Error, ErrorKind, Result};
use bytes::Bytes;
use smallvec::SmallVec;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

/// One sample of a [`SampleSet`](super::SampleSet).
///
/// Its bytes may share a buffer with other samples. Copy those that you keep for long.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sample {
    pub(super) info: SampleInfo,
    /// At least one.
    pub(super) parts: SmallVec<Bytes, 1>,
    /// For webdataset: the name of each part.
    pub(super) fields: Vec<String>,
    pub(super) array: Option<Arc<ArrayType>>,
}

/// A sample without its content, from [`SampleSet::describe`](super::SampleSet::describe).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SampleInfo {
    pub(super) index: usize,
    pub(super) source: usize,
    pub(super) class: Option<usize>,
    pub(super) name: Vec<u8>,
    pub(super) size: u64,
}

impl SampleInfo {
    /// As [`Sample::index`].
    pub fn index(&self) -> usize {
        self.index
    }

    /// As [`Sample::source`].
    pub fn source(&self) -> usize {
        self.source
    }

    /// As [`Sample::name`].
    pub fn name(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.name))
    }

    /// As [`Sample::class`].
    pub fn class(&self) -> Option<usize> {
        self.class
    }

    /// The bytes of all its parts when the dataset was made. For webdataset, the tar headers of its fields count too.
    pub fn size(&self) -> u64 {
        self.size
    }
}

impl Sample {
    /// Its index in the dataset.
    pub fn index(&self) -> usize {
        self.info.index
    }

    /// Its content. Of several [parts](Sample::parts), the first.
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

    /// Decodes a sample of [`Source::tokens`](super::Source::tokens), or a row of integers, such as `tokens::<i64>()`.
    ///
    /// # Errors
    /// `InvalidInput` for another kind of sample, or for a value that does not fit into `T`.
    pub fn tokens<T: TryFrom<i128>>(&self) -> Result<Vec<T>> {
        let name = self.name().display();
        let element = self.array.as_ref().map(|array| &array.element).filter(|element| element.is_integer());
        let element = element.ok_or_else(|| invalid(format!("{name}: the sample is no array of integers")))?;
        let convert = |bytes| {
            let value = element.decode(bytes);
            T::try_from(value).map_err(|_| invalid(format!("{name}: {value} is no {}", std::any::type_name::<T>())))
        };
        self.bytes().chunks_exact(element.bytes as usize).map(convert).collect()
    }

    /// For tokens and rows of `.npy` files: the type of an element as in NumPy's `dtype.str`, such as `<f4`.
    pub fn dtype(&self) -> Option<&str> {
        self.array.as_ref().map(|array| array.element.text.as_str())
    }

    /// For tokens and rows of `.npy` files: its shape. The bytes are in row-major order.
    pub fn shape(&self) -> Option<&[usize]> {
        self.array.as_ref().map(|array| &array.shape[..])
    }

    /// Which of [concatenated](super::SampleSet::concat) datasets it is from, counted from 0.
    pub fn source(&self) -> usize {
        self.info.source
    }

    /// The content of each of its files, ranges or fields.
    pub fn parts(&self) -> &[Bytes] {
        &self.parts
    }

    /// Its path below the dataset's directory, its name in an archive, or its key in webdataset. With paths, ranges or arrays, it is
    /// the whole path of its first part. A line has `PATH:NUMBER`.
    pub fn name(&self) -> &Path {
        self.info.name()
    }

    /// With [`Source::classes`](super::Source::classes): its index in [`SampleSet::classes`](super::SampleSet::classes).
    pub fn class(&self) -> Option<usize> {
        self.info.class
    }

    /// With [`Source::webdataset`](super::Source::webdataset): the content of a field, such as `jpg` or `seg.png`.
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
