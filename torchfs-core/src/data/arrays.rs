//! [`ArrayRanges`]: sequences of tokens, or rows of `.npy` files. They are computed, so any number takes no memory.

use super::array_format::{ArrayType, ElementType, NPY_MAGIC, START_LEN, StoredArray, header_format, packed_format};
use super::invalid;
use super::token_layout::{StridedArrays, TokenLayout};
use crate::client::{BatchEntry, Client, RecordRange};
use crate::error::{Context, Error, ErrorKind, Result};
use crate::namespace::glob::unless_missing;
use crate::policy::DataFile;
use crate::remote_path::RemotePath;
use std::sync::Arc;

const HEADERS_AT_A_TIME: usize = 256;

#[derive(Debug, Default)]
pub(super) struct ArrayRanges {
    files: Vec<StridedArrays>,
    /// The row behind the last one of each file.
    ends: Vec<u32>,
}

impl ArrayRanges {
    /// Without a layout, it finds the rows of `.npy` files.
    pub async fn find(
        client: &Client,
        files: &[(RemotePath, DataFile)],
        layout: Option<&TokenLayout>,
    ) -> Result<ArrayRanges> {
        let mut found = ArrayRanges::default();
        for files in files.chunks(HEADERS_AT_A_TIME) {
            let index_paths = Vec::from_iter(files.iter().map(|(path, _)| layout.and(megatron_index_of(path))));
            let mut entries = Vec::new();
            for (path, file) in files {
                entries.push(BatchEntry::range(path, 0, START_LEN.into()).of_version(file.key, file.bytes));
            }
            entries.extend(index_paths.iter().flatten().map(|path| BatchEntry::range(path, 0, START_LEN.into())));
            let mut starts = client.read_batch(&entries).await;
            let mut index_starts = starts.split_off(files.len()).into_iter();

            for (((path, file), start), index_path) in files.iter().zip(starts).zip(&index_paths) {
                let index_start = unless_missing(index_path.as_ref().and_then(|_| index_starts.next()).transpose())?;
                let indexed = index_start.flatten().and_then(|start| ElementType::of_megatron(&start));
                let start = start?;
                let arrays = match layout {
                    Some(layout) => layout.sequences(&start, file.bytes, indexed),
                    None => npy_rows(&start, file.bytes),
                };
                arrays.and_then(|arrays| found.push(arrays)).context(|| path)?;
                refuse_further_array(client, path, file, &start).await?;
            }
        }
        Ok(found)
    }

    fn push(&mut self, arrays: StridedArrays) -> Result<()> {
        let too_large = |message| Error::new(ErrorKind::TooLarge, message);
        let bytes = arrays.array.bytes();
        u32::try_from(bytes)
            .map_err(|_| too_large(format!("a sample has {bytes} bytes, and must have less than 4 GiB")))?;
        let end = u32::try_from(arrays.count.saturating_add(self.len() as u64));
        self.ends.push(end.map_err(|_| too_large(format!("a dataset has at most {} samples", u32::MAX)))?);
        self.files.push(arrays);
        Ok(())
    }

    pub fn len(&self) -> usize {
        self.ends.last().map_or(0, |&end| end as usize)
    }

    pub fn range(&self, row: u32) -> RecordRange {
        let file = self.file_of(row);
        let StridedArrays { offset, stride, count, array } = &self.files[file];
        let number = count - u64::from(self.ends[file] - row);
        RecordRange::new(file as u32, offset + number * stride, array.bytes() as u32)
    }

    pub fn array(&self, row: u32) -> Arc<ArrayType> {
        self.files[self.file_of(row)].array.clone()
    }

    /// Whether neighbours share more than half of their bytes.
    pub fn overlap(&self) -> bool {
        self.files.iter().any(|file| file.stride.saturating_mul(2) < file.array.bytes())
    }

    fn file_of(&self, row: u32) -> usize {
        self.ends.partition_point(|&end| end <= row)
    }
}

/// Repeated calls of `numpy.save` write several arrays into one file.
async fn refuse_further_array(client: &Client, path: &RemotePath, file: &DataFile, start: &[u8]) -> Result<()> {
    let Some(StoredArray { offset, array }) = StoredArray::of_npy(start, file.bytes)? else { return Ok(()) };
    let end = offset + array.bytes();
    if end == file.bytes {
        return Ok(());
    }
    let next = BatchEntry::range(path, end.cast_signed(), NPY_MAGIC.len() as u64).of_version(file.key, file.bytes);
    if client.read_batch(&[next]).await.remove(0)? == NPY_MAGIC {
        let message = format!("it has a further .npy header at offset {end}: save each array in a file of its own");
        return Err(invalid(message).context(path));
    }
    Ok(())
}

fn megatron_index_of(path: &RemotePath) -> Option<Vec<u8>> {
    path.bytes().strip_suffix(b".bin").map(|prefix| [prefix, b".idx"].concat())
}

fn npy_rows(start: &[u8], size: u64) -> Result<StridedArrays> {
    let Some(StoredArray { offset, mut array }) = StoredArray::of_npy(start, size)? else {
        let other = packed_format(start).or(header_format(start)).map(|other| format!(": it is {other}"));
        return Err(invalid(format!("it is not in the format .npy{}", other.unwrap_or_default())));
    };
    if array.shape.is_empty() {
        return Err(invalid("it holds a single value, and has no rows"));
    }
    let count = array.shape.remove(0) as u64;
    Ok(StridedArrays { offset, stride: array.bytes(), count, array: array.into() })
}
