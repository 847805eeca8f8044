//! Finds the members of a tar archive. Archives that follow each other count as one, so that no member is overlooked.
//!
//! The `tar` crate decodes headers. Its iterator is not used: it knows no sparse files in the PAX format, hides where the
//! data of other sparse files is, and accepts an archive that is cut between two members.

use super::archive_file::ArchiveCursor;
use super::format::{is_tar_header, other_data, refusal};
use super::group::MemberSender;
use super::member::{Member, MemberContent, MemberHeader, MemberKind};
use super::tar_records::{BLOCK_BYTES, EXTENSION_BYTES_MAX, TarRecords};
use crate::sharing::shared_range;
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;
use tar::Header;
use torchfs_core::client::bulk::WrittenContent;
use torchfs_core::content::FileContent;
use torchfs_core::meta::Timestamp;
use torchfs_core::{Error, ErrorKind};

/// The uncompressed bytes of an archive.
pub enum TarInput<'a> {
    /// The members share the extents of the archive, and only headers are read.
    Shared(ArchiveCursor, &'a FileContent),
    Streamed(&'a mut dyn Read),
}

/// Where a member is in its archive.
#[derive(Debug)]
pub struct TarExtent {
    pub name: Vec<u8>,
    pub kind: MemberKind,
    /// The offsets of its first header, and of its data.
    pub start: u64,
    pub offset: u64,
    pub is_sparse: bool,
}

/// A member whose data comes next.
struct FoundMember {
    header: MemberHeader,
    start: u64,
    is_file: bool,
    is_sparse: bool,
    /// The ranges of the file that the data has.
    ranges: Vec<Range<u64>>,
    data_bytes: u64,
    /// With the map of a sparse file.
    stored_bytes: u64,
}

/// Sends all members.
///
/// # Errors
/// Those of `input` and `sender`; `UnexpectedEof` for a truncated archive; others for a damaged one.
pub fn read(input: TarInput<'_>, sender: &mut MemberSender) -> io::Result<()> {
    each_member(input, &mut |input, member| match sender.admit(member.header)? {
        Some(admitted) if member.is_file => input.add_file(admitted, member.ranges, sender),
        other => {
            other.into_iter().for_each(|admitted| sender.add(admitted));
            input.skip(member.data_bytes)
        }
    })
}

/// Finds where all members are, and reads only their headers.
///
/// # Errors
/// As [`read`], and those of `visit`.
pub fn scan(
    cursor: ArchiveCursor,
    archive: &FileContent,
    mut visit: impl FnMut(TarExtent) -> io::Result<()>,
) -> io::Result<()> {
    each_member(TarInput::Shared(cursor, archive), &mut |input, member| {
        let FoundMember { header: MemberHeader { name, kind, .. }, start, is_sparse, data_bytes, .. } = member;
        visit(TarExtent { name, kind, start, offset: input.position(), is_sparse })?;
        input.skip(data_bytes)
    })
}

/// `consume` reads or skips the data of a member.
fn each_member(
    mut input: TarInput<'_>,
    consume: &mut dyn FnMut(&mut TarInput<'_>, FoundMember) -> io::Result<()>,
) -> io::Result<()> {
    let (mut global, mut records, mut start) = (TarRecords::default(), None, 0);
    let mut next = input.first_header()?;
    while let Some(header) = next {
        if records.is_none() {
            start = input.position().saturating_sub(BLOCK_BYTES);
        }
        match header.entry_type().as_byte() {
            b'g' => global.add_pax(&input.extension(&header)?)?,
            b'x' | b'X' => records.get_or_insert_with(|| global.clone()).add_pax(&input.extension(&header)?)?,
            b'L' => records.get_or_insert_with(|| global.clone()).path = Some(until_nul(input.extension(&header)?)),
            b'K' => records.get_or_insert_with(|| global.clone()).link = Some(until_nul(input.extension(&header)?)),
            // The label of a volume is no member.
            b'V' => records = None,
            b'M' => {
                let message = "is a later volume of a multi-volume archive, which is not supported";
                return Err(io::Error::other(Error::new(ErrorKind::Unsupported, message)));
            }
            _ => {
                let member = input.member(&header, records.take().unwrap_or_else(|| global.clone()), start)?;
                let stored_bytes = member.stored_bytes;
                consume(&mut input, member)?;
                input.skip(padding(stored_bytes))?;
            }
        }
        next = input.next_header(0)?;
    }
    if records.is_some() { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(()) }
}

/// Reads the next block. It is shorter at the end of the input.
///
/// # Errors
/// Those of `input`.
pub fn read_block(input: &mut dyn Read) -> io::Result<Vec<u8>> {
    let mut block = Vec::with_capacity(BLOCK_BYTES as usize);
    input.take(BLOCK_BYTES).read_to_end(&mut block)?;
    Ok(block)
}

impl TarInput<'_> {
    fn reader(&mut self) -> &mut dyn Read {
        match self {
            TarInput::Shared(cursor, _) => cursor,
            TarInput::Streamed(reader) => reader,
        }
    }

    /// Zero for a stream.
    fn position(&self) -> u64 {
        if let TarInput::Shared(cursor, _) = self { cursor.position() } else { 0 }
    }

    fn first_header(&mut self) -> io::Result<Option<Header>> {
        let block = read_block(self.reader())?;
        if is_tar_header(&block) {
            return Ok(Some(Header::from_byte_slice(&block).clone()));
        }
        if block == [0; BLOCK_BYTES as usize] {
            return self.next_header(1);
        }
        Err(refusal(&block))
    }

    /// Returns `None` at the end of the input, which must follow an end marker of zeros.
    fn next_header(&mut self, mut zero_blocks: u64) -> io::Result<Option<Header>> {
        loop {
            let block = read_block(self.reader())?;
            let (is_whole, is_zeros) = (block.len() as u64 == BLOCK_BYTES, block.iter().all(|&byte| byte == 0));
            match (is_zeros, is_whole, zero_blocks) {
                (true, true, _) => zero_blocks += 1,
                (true, false, 1..) => return Ok(None),
                (_, false, 0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                (false, _, 1) => return Err(io::Error::other("a header consists of zeros")),
                _ if is_tar_header(&block) => return Ok(Some(Header::from_byte_slice(&block).clone())),
                (_, _, 0) => return Err(io::Error::other("a header has a wrong checksum")),
                _ => {
                    // The checksum of a compressed stream is at its end, and shows whether the members are intact.
                    if let TarInput::Streamed(reader) = self {
                        io::copy(reader, &mut io::sink())?;
                    }
                    return Err(other_data("the archive"));
                }
            }
        }
    }

    fn extension(&mut self, header: &Header) -> io::Result<Vec<u8>> {
        let size = header.entry_size()?;
        if size > EXTENSION_BYTES_MAX {
            return Err(io::Error::other(format!("an extended header has {size} bytes")));
        }
        let mut data = vec![0; size as usize];
        self.reader().read_exact(&mut data)?;
        self.skip(padding(size))?;
        Ok(data)
    }

    /// Reads the member whose header was read last, up to its data.
    fn member(&mut self, header: &Header, mut records: TarRecords, start: u64) -> io::Result<FoundMember> {
        let ends_with_slash = records.path.as_ref().map_or_else(|| header.path_bytes(), Into::into).ends_with(b"/");
        let stored_bytes = match header.entry_type().as_byte() {
            // Links, devices, directories and pipes have no data, whatever their size says.
            b'1'..=b'6' => 0,
            // Old programs write a directory as a file.
            b'0' | b'7' if ends_with_slash => 0,
            _ => records.size.map_or_else(|| header.entry_size(), Ok)?,
        };
        let mut data_bytes = stored_bytes;
        if header.entry_type().is_gnu_sparse() {
            records.read_gnu_map(header, self.reader())?;
        } else if records.has_map_in_data {
            data_bytes = data_bytes.saturating_sub(records.read_map_in_data(self.reader())?);
        }
        let (size, ranges) = records.data_ranges(data_bytes)?;
        let is_sparse = header.entry_type().is_gnu_sparse()
            || records.sparse_size.or(records.sparse_map.first().copied()).is_some();
        let header = describe(header, records, size);
        let is_file = matches!(header.kind, MemberKind::File { .. });
        Ok(FoundMember { header, start, is_file, is_sparse, ranges, data_bytes, stored_bytes })
    }

    fn add_file(&mut self, member: Member, ranges: Vec<Range<u64>>, sender: &mut MemberSender) -> io::Result<()> {
        let data_bytes = ranges.iter().map(|range| range.end - range.start).sum();
        let (mut start, archive) = match self {
            TarInput::Shared(cursor, archive) => (cursor.position(), *archive),
            TarInput::Streamed(reader) => return sender.add_with_data(member, ranges, &mut reader.take(data_bytes)),
        };
        self.skip(data_bytes)?;
        let mut stored = WrittenContent::default();
        for range in ranges {
            let data = archive.range(start..start + (range.end - range.start)).map_err(io::Error::other)?;
            start = data.offsets().end;
            stored.extend(shared_range(data, range.start).expect("all of the archive can be shared"));
        }
        // The pieces of a sparse member follow each other in the archive.
        stored.stripes.dedup_by_key(|stripe| stripe.id);
        sender.add(Member { content: MemberContent::Stored(stored), ..member });
        Ok(())
    }

    fn skip(&mut self, bytes: u64) -> io::Result<()> {
        let is_whole = match self {
            TarInput::Shared(cursor, archive) => {
                cursor.seek(SeekFrom::Start(cursor.position().saturating_add(bytes)))? <= archive.attr().size
            }
            TarInput::Streamed(reader) => io::copy(&mut reader.take(bytes), &mut io::sink())? == bytes,
        };
        if is_whole { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    }
}

fn describe(header: &Header, records: TarRecords, size: u64) -> MemberHeader {
    let name = records.sparse_path.or(records.path).unwrap_or_else(|| header.path_bytes().into_owned());
    let link = || records.link.unwrap_or_else(|| header.link_name_bytes().unwrap_or_default().into_owned());
    let kind = match header.entry_type().as_byte() {
        b'1' => MemberKind::HardLink(link()),
        b'2' => MemberKind::Symlink(link()),
        b'3' | b'4' => MemberKind::Special("device"),
        b'6' => MemberKind::Special("named pipe"),
        b'5' | b'D' => MemberKind::Directory,
        _ if name.ends_with(b"/") => MemberKind::Directory,
        // POSIX makes a regular file of every unknown type.
        _ => MemberKind::File { size },
    };
    let id = |record: Option<u64>, field: io::Result<u64>| u32::try_from(record.or(field.ok())?).ok();
    let owner = id(records.uid, header.uid()).zip(id(records.gid, header.gid()));
    // A time before 1970 is stored in two's complement.
    let mtime = header.mtime().ok().map(|seconds| Timestamp { seconds: seconds as i64, nanos: 0 });
    MemberHeader { name, kind, mode: header.mode().ok(), owner, mtime: records.mtime.or(mtime) }
}

fn padding(bytes: u64) -> u64 {
    bytes.wrapping_neg() % BLOCK_BYTES
}

fn until_nul(mut name: Vec<u8>) -> Vec<u8> {
    name.truncate(name.iter().position(|&byte| byte == 0).unwrap_or(name.len()));
    name
}
