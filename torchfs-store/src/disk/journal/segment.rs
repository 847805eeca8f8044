//! One file of the journal. Its length is fixed and all its blocks are written at creation, so a later fdatasync has no
//! file system metadata to write.

use super::record::{
    FIXED_BYTES, PAGE_BYTES, RecordHeader, RecordPosition, SegmentEpoch, decode_segment, encode_segment,
};
use rustix::fs::FallocateFlags;
use rustix::io::Errno;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use torchfs_core::{Context, IoContext, Result};
use torchfs_protocol::{IfFound, private_dir};

/// Size of the writes that fill a new segment with zeros.
const ZEROS_BYTES: usize = 1 << 20;

/// File name extension of a segment that is being created.
const TEMP_EXTENSION: &str = "tmp";

/// An open segment.
#[derive(Debug)]
pub struct Segment {
    path: PathBuf,
    file: File,
    bytes: u64,
}

impl Segment {
    /// Creates a segment durably, under another name until it is complete.
    pub fn make(path: &Path, bytes: u64, epoch: SegmentEpoch) -> Result<Self> {
        let temp = path.with_extension(TEMP_EXTENSION);
        let make = || -> std::io::Result<File> {
            let file = File::options().read(true).write(true).create(true).truncate(true).open(&temp)?;
            match rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, bytes) {
                Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOSYS) => {}
                Err(error) => return Err(error.into()),
            }
            file.write_all_at(&encode_segment(epoch), 0)?;
            let zeros = vec![0; ZEROS_BYTES];
            let mut at = PAGE_BYTES as u64;
            while at < bytes {
                let piece = ZEROS_BYTES.min((bytes - at) as usize);
                file.write_all_at(&zeros[..piece], at)?;
                at += piece as u64;
            }
            file.sync_all()?;
            fs::rename(&temp, path)?;
            Ok(file)
        };
        let made = make().io(|| format!("make journal segment {}", path.display()));
        if made.is_err() {
            // Nothing depends on this file. The next start removes it too.
            let _ = fs::remove_file(&temp);
        }
        let segment = Segment { path: path.to_owned(), file: made?, bytes };
        path.parent().map_or(Ok(()), private_dir::sync)?;
        Ok(segment)
    }

    /// Opens a segment; `None` if it does not exist. Removes an incomplete one.
    pub fn open(path: &Path) -> Result<Option<Self>> {
        // If this fails, the file only takes space.
        let _ = fs::remove_file(path.with_extension(TEMP_EXTENSION));
        let open = File::options().read(true).write(true).open(path);
        let Some(file) = open.io(|| format!("open {}", path.display())).if_found()? else { return Ok(None) };
        let bytes = file.metadata().io(|| format!("stat {}", path.display()))?.len();
        Ok(Some(Segment { path: path.to_owned(), file, bytes }))
    }

    /// The path of the segment.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The length of the segment.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Reads the current epoch from the first page; `None` if the page is damaged.
    /// Fails with `Protocol` for another format version.
    pub fn epoch(&self) -> Result<Option<SegmentEpoch>> {
        match self.fixed(0)? {
            Some(fixed) => decode_segment(&fixed).context(|| self.path.display()),
            None => Ok(None),
        }
    }

    /// Reads the epoch of the first record, if there is one. It replaces the epoch of a damaged first page.
    pub fn first_record(&self) -> Result<Option<SegmentEpoch>> {
        let fixed = self.fixed(PAGE_BYTES as u64)?;
        Ok(fixed.as_ref().and_then(RecordHeader::decode).map(|found| found.place.epoch))
    }

    /// Reads the record at offset `at` with its body; `None` if it is damaged or has another position.
    pub fn record(&self, at: u64, place: RecordPosition) -> Result<Option<(RecordHeader, Vec<u8>)>> {
        let Some(found) = self.fixed(at)?.as_ref().and_then(RecordHeader::decode).filter(|found| found.place == place)
        else {
            return Ok(None);
        };
        let body_at = at + FIXED_BYTES as u64;
        if body_at + found.body_bytes as u64 > self.bytes {
            return Ok(None);
        }
        let mut body = vec![0; found.body_bytes];
        self.file.read_exact_at(&mut body, body_at).io(|| format!("read {}", self.path.display()))?;
        Ok(found.is_body(&body).then_some((found, body)))
    }

    /// Writes records and makes them durable.
    pub fn append(&self, records: &[u8], at: u64) -> std::io::Result<()> {
        self.file.write_all_at(records, at)?;
        self.file.sync_data()
    }

    /// Starts a new epoch durably: the existing records become invalid.
    pub fn reset(&self, epoch: SegmentEpoch) -> std::io::Result<()> {
        self.append(&encode_segment(epoch), 0)
    }

    fn fixed(&self, at: u64) -> Result<Option<[u8; FIXED_BYTES]>> {
        if at + FIXED_BYTES as u64 > self.bytes {
            return Ok(None);
        }
        let mut fixed = [0; FIXED_BYTES];
        self.file.read_exact_at(&mut fixed, at).io(|| format!("read {}", self.path.display()))?;
        Ok(Some(fixed))
    }
}
