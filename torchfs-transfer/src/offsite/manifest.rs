//! Reads and writes the manifest of an export.
//!
//! The rule: a [`Manifest`] is checked whole before it is used. The parent of each entry is an earlier directory, so no
//! path or link leads a write out of the target.

use super::entry::{ManifestEntry, is_plain_key, split_path};
use super::manifest_line::{EntryLine, ManifestHeader, ManifestLine, VersionLine, damaged, require};
use crate::scratch::{ScratchList, ScratchTable, scratch_error, scratch_file};
use blake3::{Hash, Hasher};
use serde::Serialize;
use std::fs::File;
use std::io::{BufRead, BufReader, BufWriter, Read, Write};
use torchfs_core::{Context, Error, ErrorKind, IoContext, Result};
use torchfs_protocol::meta::{Name, check_snapshot_message};
use torchfs_protocol::settings::DIRECTORY_DEPTH_MAX;
use torchfs_protocol::text::printable;

const VERSION: u32 = 1;

/// It has room for the escaped attributes of any inode.
const LINE_BYTES_MAX: u64 = 16 << 20;

/// Generations of copies whose ids a manifest has.
pub const IDS_MAX: usize = 16;
const ID_BYTES_MAX: usize = 64;

/// All of a snapshot but the content of its files.
#[derive(Debug)]
pub struct Manifest {
    pub header: ManifestHeader,
    /// Sorted by path, so the root is the first.
    pub entries: ScratchList<ManifestEntry>,
    pub digest: Hash,
}

impl Manifest {
    /// Blocks. Fails with `Corrupt` for a damaged manifest, and with `Unsupported` for another version.
    pub fn parse(text: impl Read) -> Result<Manifest> {
        let mut parser = ManifestParser {
            text: BufReader::new(text),
            line: Vec::new(),
            line_number: 0,
            checksum: Hasher::new(),
            previous_path: None,
            directories: ScratchTable::default(),
            first_names: ScratchTable::default(),
        };
        parser.parse().map_err(|error| match error.kind() {
            ErrorKind::Corrupt => error.context(format!("the manifest is damaged in line {}", parser.line_number)),
            _ => error,
        })
    }
}

struct ManifestParser<R> {
    text: BufReader<R>,
    line: Vec<u8>,
    line_number: u64,
    /// Of the lines before the present one.
    checksum: Hasher,
    previous_path: Option<Vec<u8>>,
    directories: ScratchTable<[u8], ()>,
    first_names: ScratchTable<[u8], ManifestEntry>,
}

impl<R: Read> ManifestParser<R> {
    fn parse(&mut self) -> Result<Manifest> {
        let header = self.parse_header()?;
        let mut entries = ScratchList::default();
        let mut records = Hasher::new();
        loop {
            match self.next_line()? {
                ManifestLine::Entry(line) => {
                    let shown = || format!("'{}'", printable(line.path.as_bytes()));
                    let entry = line.to_entry().map_err(damaged).context(shown)?;
                    self.check_path(&entry).context(shown)?;
                    self.check_link(&entry).context(shown)?;
                    records.update(&entry.digest_record());
                    entries.push(&entry)?;
                }
                ManifestLine::End { digest, checksum } => {
                    require(checksum == self.checksum.finalize().to_string(), "checksum mismatch")?;
                    require(digest == records.finalize().to_string(), "the entries have another digest")?;
                    require(entries.count() > 0, "the root is missing")?;
                    require(self.text.fill_buf().io(|| "read the manifest")?.is_empty(), "data follows the end")?;
                    return Ok(Manifest { header, entries, digest: records.finalize() });
                }
                ManifestLine::Snapshot(_) => return Err(damaged("expected an entry")),
            }
        }
    }

    fn parse_header(&mut self) -> Result<ManifestHeader> {
        let VersionLine { torchfs_manifest: version } = self.next_line()?;
        if version != VERSION {
            let message = format!("the manifest has version {version}, and this release reads version {VERSION}");
            return Err(Error::new(ErrorKind::Unsupported, message));
        }
        let ManifestLine::Snapshot(header) = self.next_line()? else { return Err(damaged("expected the snapshot")) };
        let is_id = |id: &String| {
            (1..=ID_BYTES_MAX).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-')
        };
        require((1..=IDS_MAX).contains(&header.ids.len()) && header.ids.iter().all(is_id), "invalid snapshot ids")?;
        check_snapshot_message(&header.message).map_err(damaged)?;
        Ok(header)
    }

    fn next_line<T: serde::de::DeserializeOwned>(&mut self) -> Result<T> {
        self.checksum.update(&self.line);
        self.line.clear();
        self.line_number += 1;
        (&mut self.text).take(LINE_BYTES_MAX).read_until(b'\n', &mut self.line).io(|| "read the manifest")?;
        require(self.line.ends_with(b"\n"), "the line is truncated or too long")?;
        serde_json::from_slice(&self.line).map_err(|error| damaged(printable(error.to_string().as_bytes())))
    }

    fn check_path(&mut self, entry: &ManifestEntry) -> Result<()> {
        if let Some(previous) = self.previous_path.replace(entry.path.clone()) {
            for (depth, name) in entry.path.split(|&byte| byte == b'/').enumerate() {
                require(!matches!(name, b"" | b"." | b".."), "a path must be relative, without '.', '..' and '//'")?;
                require(depth <= DIRECTORY_DEPTH_MAX, "the path is too deep")?;
            }
            let (parent, name) = split_path(&entry.path);
            Name::new(name).map_err(damaged)?;
            require(previous < entry.path, "the path is repeated or out of order")?;
            require(self.directories.contains(parent)?, "its parent is not a directory of the manifest")?;
        } else {
            require(entry.path.is_empty() && entry.is_directory(), "the first entry must be the root directory")?;
        }
        if entry.is_directory() {
            self.directories.insert(&entry.path, &())?;
        }
        require(!entry.is_file() || entry.has_hashed_key || is_plain_key(&entry.path), "the path cannot be a key")
    }

    fn check_link(&self, entry: &ManifestEntry) -> Result<()> {
        let Some(first_name) = &entry.first_name else { return Ok(()) };
        require(!entry.is_directory(), "a directory cannot have hard links")?;
        if *first_name == entry.path {
            return self.first_names.insert(first_name, entry);
        }
        let is_same_inode = self.first_names.get(first_name)?.is_some_and(|first| {
            first.inode == entry.inode
                && first.xattrs == entry.xattrs
                && first.size == entry.size
                && first.hash == entry.hash
        });
        require(is_same_inode, "the hard link leads to no equal, earlier entry of the manifest")
    }
}

/// Writes a manifest to a temporary file.
pub struct ManifestWriter {
    file: BufWriter<File>,
    checksum: Box<Hasher>,
    records: Box<Hasher>,
}

impl ManifestWriter {
    pub fn new(header: ManifestHeader) -> Result<Self> {
        let file = BufWriter::new(scratch_file()?);
        let mut writer = ManifestWriter { file, checksum: Box::default(), records: Box::default() };
        writer.write_line(&VersionLine { torchfs_manifest: VERSION })?;
        writer.write_line(&ManifestLine::Snapshot(header))?;
        Ok(writer)
    }

    pub fn push(&mut self, entry: &ManifestEntry) -> Result<()> {
        self.records.update(&entry.digest_record());
        self.write_line(&ManifestLine::Entry(Box::new(EntryLine::of(entry))))
    }

    /// Returns the text, and the digest of the snapshot.
    pub fn finish(mut self) -> Result<(File, Hash)> {
        let digest = self.records.finalize();
        let checksum = self.checksum.finalize().to_string();
        self.write_line(&ManifestLine::End { digest: digest.to_string(), checksum })?;
        let file = self.file.into_inner().map_err(|error| scratch_error(error.into_error()))?;
        Ok((file, digest))
    }

    fn write_line(&mut self, line: &impl Serialize) -> Result<()> {
        let mut text = serde_json::to_vec(line).map_err(|error| scratch_error(error.into()))?;
        text.push(b'\n');
        if text.len() as u64 > LINE_BYTES_MAX {
            return Err(Error::new(ErrorKind::TooLarge, "its extended attributes are too large for a manifest"));
        }
        self.checksum.update(&text);
        self.file.write_all(&text).map_err(scratch_error)
    }
}
