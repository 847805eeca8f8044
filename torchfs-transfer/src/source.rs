//! Reads local files into stripe buffers, on blocking threads, and detects concurrent changes.

use crate::local_tree::open_source;
use crate::walk::{EntryContent, FileStamp, SourceContent, SourceEntry, SourceTree};
use bytes::Bytes;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use torchfs_core::layout::StripeShape;
use torchfs_core::stripe::PackedStripe;
use torchfs_core::{Error, ErrorKind, IoContext, Result};

/// Attempts to read a file that keeps changing, before it is skipped.
const ATTEMPTS_MAX: u32 = 2;

/// A regular file to upload.
#[derive(Debug)]
pub struct FileItem {
    /// Its entry.
    pub entry: Box<SourceEntry>,
    /// The location of its data.
    pub content: SourceContent,
    /// Number of earlier attempts that found it changed.
    pub attempt: u32,
}

impl FileItem {
    /// Converts an entry of the walker if it is a regular file. The error is the entry, if it is something else.
    pub fn new(mut entry: Box<SourceEntry>, attempt: u32) -> Result<Self, Box<SourceEntry>> {
        match std::mem::replace(&mut entry.what, EntryContent::Plain) {
            EntryContent::Content(content) => Ok(FileItem { entry, content, attempt }),
            what => {
                entry.what = what;
                Err(entry)
            }
        }
    }
}

/// The content of a packed stripe.
#[derive(Debug)]
pub struct PackedData {
    /// The shape of the stripe.
    pub shape: StripeShape,
    /// The bytes of the stripe.
    pub data: Bytes,
    /// The files that were read completely, with their offsets in the stripe.
    pub whole: Vec<(FileItem, u32)>,
    /// Files that changed or could not be read. Their space in the stripe is unused.
    pub bad: Vec<(FileItem, Error)>,
}

/// Reads the files of a packed stripe, each at its offset.
pub fn read_pack(packed: PackedStripe<FileItem>) -> PackedData {
    let mut data = vec![0; packed.shape.data_bytes as usize];
    let (mut whole, mut bad) = (Vec::with_capacity(packed.places.len()), Vec::new());
    for place in packed.places {
        let room = &mut data[place.offset as usize..][..place.len as usize];
        match read_ranges(&place.file.entry, &place.file.content, &place.file.content.data, room) {
            Ok(()) => whole.push((place.file, place.offset)),
            Err(error) => {
                // A stripe contains only complete files and zeros, so partly read files are erased.
                room.fill(0);
                bad.push((place.file, error));
            }
        }
    }
    PackedData { shape: packed.shape, data: data.into(), whole, bad }
}

/// Reads ranges of a file into one contiguous buffer.
/// Fails with `Conflict` if the file has changed since it was found.
pub fn read_part(item: &FileItem, ranges: &[Range<u64>]) -> Result<Bytes> {
    let bytes: u64 = ranges.iter().map(|range| range.end - range.start).sum();
    let mut data = vec![0; bytes as usize];
    read_ranges(&item.entry, &item.content, ranges, &mut data)?;
    Ok(data.into())
}

fn read_ranges(entry: &SourceEntry, content: &SourceContent, ranges: &[Range<u64>], mut room: &mut [u8]) -> Result<()> {
    // The path may refer to another file by now. The stamp detects that.
    let file = open_source(rustix::fs::CWD, &entry.path, &entry.path)?;
    check_unchanged(&file, content.stamp)?;
    for range in ranges {
        let (piece, rest) = room.split_at_mut((range.end - range.start) as usize);
        file.read_exact_at(piece, range.start).map_err(|error| match error.kind() {
            std::io::ErrorKind::UnexpectedEof => changed(),
            _ => Error::io(format!("read {}", entry.path.display()), error),
        })?;
        room = rest;
    }
    check_unchanged(&file, content.stamp)
}

fn check_unchanged(file: &File, stamp: FileStamp) -> Result<()> {
    let now = FileStamp::from(&rustix::fs::fstat(file).io(|| "stat an open file")?);
    if now == stamp { Ok(()) } else { Err(changed()) }
}

fn changed() -> Error {
    Error::new(
        ErrorKind::Conflict,
        "the file changes while it is read: stop the program that writes to it, and copy it again",
    )
}

/// A file that is not copied.
#[derive(Debug)]
pub struct SkippedFile {
    /// Its entry.
    pub entry: Box<SourceEntry>,
    /// The reason.
    pub error: Error,
}

/// Examines a file again after a failed read, to retry it.
/// The error is the file and the reason, if it must be skipped.
pub fn retry_file(item: FileItem, error: Error, source: &SourceTree) -> Result<FileItem, SkippedFile> {
    let attempt = item.attempt + 1;
    let give_up = |entry, error| SkippedFile { entry, error };
    if error.kind() != ErrorKind::Conflict || attempt >= ATTEMPTS_MAX {
        return Err(give_up(item.entry, error));
    }
    match source.describe_again(&item.entry) {
        Ok(entry) => FileItem::new(Box::new(entry), attempt).map_err(|entry| give_up(entry, changed())),
        Err(error) => Err(give_up(item.entry, error)),
    }
}

/// Splits the data ranges of a large file into the content of successive stripes.
#[derive(Debug)]
pub struct StripeSplitter {
    left: std::vec::IntoIter<Range<u64>>,
    rest: Range<u64>,
    stripe_bytes: u64,
}

impl StripeSplitter {
    /// Creates a splitter for stripes of up to `stripe_bytes` each.
    pub fn new(data: Vec<Range<u64>>, stripe_bytes: u64) -> Self {
        StripeSplitter { left: data.into_iter(), rest: 0..0, stripe_bytes }
    }
}

impl Iterator for StripeSplitter {
    type Item = Vec<Range<u64>>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut part = Vec::new();
        let mut room = self.stripe_bytes;
        while room > 0 {
            if self.rest.is_empty() {
                match self.left.next() {
                    Some(range) => self.rest = range,
                    None => break,
                }
            }
            let end = self.rest.end.min(self.rest.start + room);
            room -= end - self.rest.start;
            part.push(self.rest.start..end);
            self.rest.start = end;
        }
        (!part.is_empty()).then_some(part)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::walk::{OwnerPolicy, WalkEvent, Walker};
    use proptest::prelude::*;
    use std::path::Path;
    use std::sync::Arc;
    use torchfs_core::layout::Profile;
    use torchfs_core::stripe::StripePacker;
    use torchfs_protocol::meta::Name;

    fn source(path: &Path) -> Arc<SourceTree> {
        Arc::new(SourceTree::new(path, OwnerPolicy::Fixed(1, 1)).unwrap())
    }

    fn find(path: &Path) -> FileItem {
        let (sender, mut found) = tokio::sync::mpsc::channel(8);
        Walker::new(source(path), sender).walk(path, Name::new("f").unwrap());
        match found.blocking_recv() {
            Some(WalkEvent::Entry(entry)) => FileItem::new(entry, 0).expect("a regular file"),
            other => panic!("{other:?}"),
        }
    }

    fn read(item: FileItem, beside: FileItem) -> PackedData {
        let mut packer = StripePacker::new(Profile::DEFAULT);
        for item in [item, beside] {
            let bytes = item.content.data_bytes() as u32;
            assert!(packer.push(item, bytes).is_none());
        }
        read_pack(packer.finish().unwrap())
    }

    #[test]
    fn a_file_that_changes_is_looked_at_once_more_and_then_given_up() {
        let directory = tempfile::tempdir().unwrap();
        let (path, calm) = (directory.path().join("f"), directory.path().join("calm"));
        std::fs::write(&path, "first").unwrap();
        std::fs::write(&calm, "calm").unwrap();
        let item = find(&path);
        std::fs::write(&path, "then longer").unwrap();
        let mut read_one = read(item, find(&calm));
        assert_eq!(&read_one.data[..], b"\0\0\0\0\0calm");
        let (item, error) = read_one.bad.pop().unwrap();
        let again = retry_file(item, error, &source(&path)).expect("one more look");
        assert_eq!(again.content.stamp.size, 11);
        assert_eq!(&read_part(&again, &[0..4, 9..11]).unwrap()[..], b"thener");
        std::fs::write(&path, "short").unwrap();
        let (item, error) = read(again, find(&calm)).bad.pop().unwrap();
        let given_up = retry_file(item, error, &source(&path)).expect_err("no third look");
        assert_eq!((given_up.entry.path, given_up.error.kind()), (path, ErrorKind::Conflict));
    }

    #[test]
    fn a_file_that_vanishes_is_given_up_at_once() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("f");
        std::fs::write(&path, "here").unwrap();
        let item = find(&path);
        std::fs::remove_file(&path).unwrap();
        let (item, error) = read(
            item,
            find(&{
                std::fs::write(directory.path().join("calm"), "calm").unwrap();
                directory.path().join("calm")
            }),
        )
        .bad
        .pop()
        .unwrap();
        assert_eq!(retry_file(item, error, &source(&path)).expect_err("gone").error.kind(), ErrorKind::NotFound);
    }

    proptest! {
        #[test]
        fn cutting_keeps_every_byte_in_order(pieces in prop::collection::vec((1u64..50, 0u64..5), 0..30), stripe in 1u64..40) {
            let mut at = 0;
            let ranges: Vec<_> = pieces.iter().map(|(len, hole)| {
                let range = at + hole..at + hole + len;
                at = range.end;
                range
            }).collect();
            let parts: Vec<_> = StripeSplitter::new(ranges.clone(), stripe).collect();
            let bytes = |ranges: &[Range<u64>]| ranges.iter().cloned().flatten().collect::<Vec<_>>();
            prop_assert_eq!(bytes(&parts.concat()), bytes(&ranges));
            let sizes: Vec<_> = parts.iter().map(|part| bytes(part).len() as u64).collect();
            prop_assert!(sizes.iter().rev().skip(1).all(|&size| size == stripe));
            prop_assert!(sizes.last().is_none_or(|&size| size <= stripe));
        }
    }
}
