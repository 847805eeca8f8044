//! [`IndexWriter`]: encodes the entries of a snapshot as they arrive. It keeps only the head and one block of each table.

use super::attributes::AttributeWriter;
use super::block::{BlockEncoder, IndexRow, RowPlace, append};
use super::head::{IndexHead, IndexedArchive, IndexedDirectory, IndexedText, KindTally, RowSegment, RowTable};
use super::kinds::{OTHER, is_of_macos};
use super::lines::{HashedRecord, TextLine};
use super::{BLOCK_ROWS, damaged};
use crate::content::FileContent;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::InodeId;
use rustc_hash::FxHashMap;
use std::ops::Range;
use torchfs_protocol::integrity::FileHash;
use torchfs_protocol::meta::{Attr, FileKind};

/// A byte range of an archive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ArchiveMember {
    pub name: Vec<u8>,
    pub offset: u64,
    pub size: u32,
}

/// What an index has of one archive. `None` leaves that to its readers.
#[derive(Debug, Default)]
pub struct ArchiveRows {
    pub members: Option<Vec<ArchiveMember>>,
    pub samples: Option<Vec<ArchiveMember>>,
}

impl ArchiveRows {
    /// The ranges of the members, and then those of the samples.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = Range<u64>> {
        self.members.iter().chain(&self.samples).flatten().map(|row| row.offset..row.offset + u64::from(row.size))
    }
}

#[derive(Debug, Default)]
pub(crate) struct IndexWriter {
    output: IndexOutput,
    /// In the order of their arrival.
    directories: Vec<IndexedDirectory>,
    directory_numbers: FxHashMap<Vec<u8>, u32>,
    archives: Vec<IndexedArchive>,
    texts: Vec<IndexedText>,
    files: TableWriter,
    members: TableWriter,
    samples: TableWriter,
    attributes: AttributeWriter,
}

/// The bytes that were not taken yet.
#[derive(Debug, Default)]
struct IndexOutput {
    taken_bytes: u64,
    bytes: Vec<u8>,
}

#[derive(Debug, Default)]
struct TableWriter {
    table: RowTable,
    rows: u32,
    block: BlockEncoder,
    /// Where the kinds of `block` begin.
    first_kind: usize,
}

impl IndexOutput {
    fn add(&mut self, write: impl FnOnce(&mut Vec<u8>) -> Result<()>) -> Result<Range<u64>> {
        let start = self.end();
        write(&mut self.bytes).map(|()| start..self.end())
    }

    fn end(&self) -> u64 {
        self.taken_bytes + self.bytes.len() as u64
    }
}

impl IndexWriter {
    pub fn new(root: InodeId) -> Self {
        let mut writer = IndexWriter::default();
        writer.add_directory(Vec::new(), root);
        writer
    }

    /// `prefix` has a `/` at its end.
    pub fn add_directory(&mut self, prefix: Vec<u8>, ino: InodeId) {
        self.directory_numbers.insert(prefix.clone(), self.directories.len() as u32);
        self.directories.push(IndexedDirectory { prefix, ino: ino.0, ..IndexedDirectory::default() });
    }

    /// Notes a name in its directory, and returns the number of that.
    fn add_name(&mut self, path: &[u8]) -> Result<u32> {
        let (prefix, name) = path.split_at(path.iter().rposition(|&byte| byte == b'/').map_or(0, |slash| slash + 1));
        let number = *self.directory_numbers.get(prefix).ok_or_else(|| damaged("a name comes before its directory"))?;
        let directory = &mut self.directories[number as usize];
        directory.has_raw_names |= std::str::from_utf8(name).is_err();
        Ok(number)
    }

    /// Adds the entries in the order of the bytes of their paths. Returns whether this one is an archive.
    pub fn add(&mut self, path: &[u8], ino: InodeId, content: &FileContent, hash: Option<FileHash>) -> Result<bool> {
        let attr = content.attr();
        if attr.kind != FileKind::File {
            let number = self.add_name(path)? as usize;
            match attr.kind {
                FileKind::Directory => {
                    self.add_directory([path, b"/"].concat(), ino);
                    self.attributes.add_directory(Attr { ino, ..attr.clone() });
                }
                FileKind::Symlink => self.directories[number].links += 1,
                _ => self.directories[number].special_files += 1,
            }
            return Ok(false);
        }
        let is_archive =
            path.last_chunk::<4>().is_some_and(|end| end.eq_ignore_ascii_case(b".tar")) && !is_of_macos(path);
        let place = match &content.stripe_extents()?[..] {
            [] if attr.size == 0 && !is_archive => RowPlace::Nowhere,
            [(only, stripe)] if u64::from(only.len) == attr.size && !is_archive => {
                RowPlace::Stripe(stripe.clone(), only.stripe_offset)
            }
            _ => {
                let extents = self.output.add(|out| append(&(attr, content.to_content()), out))?;
                let (path, ino, size, is_in) = (path.to_vec(), ino.0, attr.size, (false, false));
                self.archives.extend(is_archive.then(|| IndexedArchive {
                    path,
                    ino,
                    size,
                    extents: extents.clone(),
                    is_in,
                }));
                RowPlace::Extents(extents)
            }
        };
        self.add_file(&IndexRow { path: path.to_vec(), ino, size: attr.size, place, hash })?;
        self.attributes.add_file(attr)?;
        if self.files.rows.is_multiple_of(BLOCK_ROWS) {
            self.attributes.end_block(self.output.end(), &mut self.output.bytes);
        }
        Ok(is_archive)
    }

    pub fn add_file(&mut self, row: &IndexRow) -> Result<()> {
        let (number, ino) = (self.add_name(&row.path)?, row.ino.0);
        let inodes = self.directories[number as usize].inodes.get_or_insert((ino, ino));
        *inodes = (inodes.0.min(ino), inodes.1.max(ino));
        let kind = self.files.table.kinds.add(&row.path);
        self.files.push(&mut self.output, number, kind, row)
    }

    pub fn archive_inode(&self, number: u32) -> InodeId {
        InodeId(self.archives[number as usize].ino)
    }

    /// Adds the rows of the archives in the order in which they were [added](IndexWriter::add).
    /// `hashes` are those of [`ArchiveRows::ranges`].
    pub fn add_archive(
        &mut self,
        number: u32,
        ArchiveRows { members, samples }: ArchiveRows,
        hashes: Vec<Option<FileHash>>,
    ) -> Result<()> {
        self.archives[number as usize].is_in = (members.is_some(), samples.is_some());
        let mut hashes = hashes.into_iter();
        let mut row = |ArchiveMember { name, offset, size }| IndexRow {
            path: name,
            ino: InodeId(0),
            size: size.into(),
            place: RowPlace::Archive(number, offset),
            hash: hashes.next().flatten(),
        };
        for row in members.into_iter().flatten().map(&mut row) {
            let kind = self.members.table.kinds.add(&row.path);
            self.members.push(&mut self.output, number, kind, &row)?;
        }
        samples
            .into_iter()
            .flatten()
            .try_for_each(|sample| self.samples.push(&mut self.output, number, OTHER, &row(sample)))
    }

    /// Appends rows of a text file. Nothing else may be added until it [ends](IndexWriter::end_text).
    pub fn add_lines(&mut self, lines: &[TextLine]) {
        lines.iter().for_each(|line| self.output.bytes.extend_from_slice(&line.encode()));
    }

    /// Gives a file the last `lines` rows. Files come in the order of their paths.
    pub fn end_text(&mut self, path: Vec<u8>, content: &FileContent, lines: u64) -> Result<()> {
        let (attr, rows) = (content.attr(), self.output.end() - lines * TextLine::ROW_BYTES..self.output.end());
        let extents = self.output.add(|out| append(&(attr, content.to_content()), out))?;
        let file = IndexedArchive { path, ino: attr.ino.0, size: attr.size, extents, is_in: (false, false) };
        self.texts.push(IndexedText { file, rows, hashed_rows: self.output.end()..self.output.end() });
        Ok(())
    }

    /// Repeats the next lines of the text that has just ended, with their hashes.
    pub fn add_hashed_lines(&mut self, lines: &[TextLine], hashes: Vec<Option<FileHash>>) {
        for (&line, hash) in lines.iter().zip(hashes) {
            self.output.bytes.extend_from_slice(HashedRecord::new(line, hash).encode().as_flattened());
        }
        self.texts.last_mut().expect("a text has ended").hashed_rows.end = self.output.end();
    }

    /// The next bytes of the index, if there are as many.
    pub fn take(&mut self, bytes: usize) -> Option<Vec<u8>> {
        let rest = (self.output.bytes.len() >= bytes).then(|| self.output.bytes.split_off(bytes))?;
        self.output.taken_bytes += bytes as u64;
        Some(std::mem::replace(&mut self.output.bytes, rest))
    }

    /// The remaining bytes.
    pub fn finish(self) -> Result<Vec<u8>> {
        let IndexWriter { mut output, directories, archives, texts, files, members, samples, mut attributes, .. } =
            self;
        if !attributes.rows.is_empty() {
            attributes.end_block(output.end(), &mut output.bytes);
        }
        let attributes = Some(output.add(|out| attributes.finish(out))?);
        let (mut files, members, samples) =
            (files.finish(&mut output)?, members.finish(&mut output)?, samples.finish(&mut output)?);
        let mut sorted: Vec<(usize, IndexedDirectory)> = directories.into_iter().enumerate().collect();
        sorted.sort_by(|(_, one), (_, other)| one.prefix.cmp(&other.prefix));
        let mut numbers = vec![0; sorted.len()];
        (0..).zip(&sorted).for_each(|(number, (arrival, _))| numbers[*arrival] = number);
        files.segments.iter_mut().for_each(|segment| segment.owner = numbers[segment.owner as usize]);
        let directories = sorted.into_iter().map(|(_, directory)| directory).collect();
        IndexHead { directories, archives, texts, files, members, samples, attributes, has_hashes: true }
            .encode(output.end(), &mut output.bytes)?;
        Ok(output.bytes)
    }
}

impl TableWriter {
    fn push(&mut self, output: &mut IndexOutput, owner: u32, kind: u8, row: &IndexRow) -> Result<()> {
        let too_many = || Error::new(ErrorKind::TooLarge, format!("an index takes {} files or members", u32::MAX));
        self.rows = self.rows.checked_add(1).ok_or_else(too_many)?;
        self.block.push(row)?;
        let RowTable { block_kinds, segments, .. } = &mut self.table;
        match block_kinds[self.first_kind..].iter_mut().find(|(known, _)| *known == kind) {
            Some((_, rows)) => *rows += 1,
            None => block_kinds.push((kind, 1)),
        }
        if segments.last().is_none_or(|last| last.owner != owner) {
            segments.push(RowSegment { owner, tallies: Vec::with_capacity(1) });
        }
        let tallies = &mut segments.last_mut().expect("there is one").tallies;
        match tallies.iter_mut().find(|tally| tally.kind == kind) {
            Some(tally) => (tally.rows, tally.bytes) = (tally.rows + 1, tally.bytes.saturating_add(row.size)),
            None => tallies.push(KindTally { kind, rows: 1, bytes: row.size }),
        }
        if self.rows.is_multiple_of(BLOCK_ROWS) { self.end_block(output) } else { Ok(()) }
    }

    fn end_block(&mut self, output: &mut IndexOutput) -> Result<()> {
        let range = output.add(|out| self.block.finish(out))?;
        self.table.blocks.push((range.start, (range.end - range.start) as u32));
        self.first_kind = self.table.block_kinds.len();
        Ok(())
    }

    fn finish(mut self, output: &mut IndexOutput) -> Result<RowTable> {
        if !self.rows.is_multiple_of(BLOCK_ROWS) {
            self.end_block(output)?;
        }
        Ok(self.table)
    }
}
