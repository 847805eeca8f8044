//! Finds the members of a tar archive. Archives that follow each other count as one, so that no member is overlooked.
//!
//! The `tar` crate decodes headers. Its iterator is not used: it knows no sparse files in the PAX format, hides where the
//! data of other sparse files is, and accepts an archive that is cut between two members.

use super::archive_file::ArchiveCursor;
use super::format::{is_tar_header, other_data, refusal};
use super::tar_records::{BLOCK_BYTES, EXTENSION_BYTES_MAX, TarRecords};
use crate::{Error, ErrorKind};
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;
use tar::Header;
use torchfs_protocol::meta::Timestamp;

/// The uncompressed bytes of an archive.
pub trait TarStream {
    fn reader(&mut self) -> &mut dyn Read;

    /// Zero if it has no offsets.
    fn position(&self) -> u64;

    /// Fails with `UnexpectedEof` beyond the end.
    fn skip(&mut self, bytes: u64) -> io::Result<()>;

    /// Reads up to the checksum of a compressed stream.
    fn verify_rest(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl TarStream for ArchiveCursor {
    fn reader(&mut self) -> &mut dyn Read {
        self
    }

    fn position(&self) -> u64 {
        ArchiveCursor::position(self)
    }

    fn skip(&mut self, bytes: u64) -> io::Result<()> {
        let end = self.seek(SeekFrom::Start(ArchiveCursor::position(self).saturating_add(bytes)))?;
        if end <= self.size() { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    }
}

/// What an archive says about a member. Nothing in it is checked.
#[derive(Debug)]
pub struct MemberHeader {
    pub name: Vec<u8>,
    pub kind: MemberKind,
    pub mode: Option<u32>,
    pub owner: Option<(u32, u32)>,
    pub mtime: Option<Timestamp>,
}

/// The type of a member.
#[derive(Debug)]
pub enum MemberKind {
    File {
        size: u64,
    },
    Directory,
    Symlink(Vec<u8>),
    /// A further name of the earlier member with this name.
    HardLink(Vec<u8>),
    /// A device, pipe or socket, with the word for it.
    Special(&'static str),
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
#[derive(Debug)]
pub struct FoundMember {
    pub header: MemberHeader,
    start: u64,
    pub is_file: bool,
    is_sparse: bool,
    /// The ranges of the file that the data has.
    pub ranges: Vec<Range<u64>>,
    pub data_bytes: u64,
    /// With the map of a sparse file.
    stored_bytes: u64,
}

/// Finds where all members are, and reads only their headers.
pub fn scan(input: &mut impl TarStream, mut visit: impl FnMut(TarExtent) -> io::Result<()>) -> io::Result<()> {
    each_member(input, &mut |input, member| {
        let FoundMember { header: MemberHeader { name, kind, .. }, start, is_sparse, data_bytes, .. } = member;
        visit(TarExtent { name, kind, start, offset: input.position(), is_sparse })?;
        input.skip(data_bytes)
    })
}

/// `consume` reads or skips the data of a member.
/// A truncated archive fails with `UnexpectedEof`, and a damaged one with another kind.
pub fn each_member<S: TarStream>(
    input: &mut S,
    consume: &mut dyn FnMut(&mut S, FoundMember) -> io::Result<()>,
) -> io::Result<()> {
    let mut global = TarRecords::default();
    let mut records = None;
    let mut start = 0;
    let mut next = first_header(input)?;
    while let Some(header) = next {
        if records.is_none() {
            start = input.position().saturating_sub(BLOCK_BYTES);
        }
        match header.entry_type().as_byte() {
            b'g' => global.add_pax(&extension(input, &header)?)?,
            b'x' | b'X' => records.get_or_insert_with(|| global.clone()).add_pax(&extension(input, &header)?)?,
            b'L' => records.get_or_insert_with(|| global.clone()).path = Some(until_nul(extension(input, &header)?)),
            b'K' => records.get_or_insert_with(|| global.clone()).link = Some(until_nul(extension(input, &header)?)),
            // The label of a volume is no member.
            b'V' => records = None,
            b'M' => {
                let message = "is a later volume of a multi-volume archive, which is not supported";
                return Err(io::Error::other(Error::new(ErrorKind::Unsupported, message)));
            }
            _ => {
                let member = member(input, &header, records.take().unwrap_or_else(|| global.clone()), start)?;
                let stored_bytes = member.stored_bytes;
                consume(input, member)?;
                input.skip(padding(stored_bytes))?;
            }
        }
        next = next_header(input, 0)?;
    }
    if records.is_some() { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(()) }
}

/// Reads the next block. It is shorter at the end of the input.
pub fn read_block(input: &mut dyn Read) -> io::Result<Vec<u8>> {
    let mut block = Vec::with_capacity(BLOCK_BYTES as usize);
    input.take(BLOCK_BYTES).read_to_end(&mut block)?;
    Ok(block)
}

fn first_header(input: &mut dyn TarStream) -> io::Result<Option<Header>> {
    let block = read_block(input.reader())?;
    if is_tar_header(&block) {
        return Ok(Some(Header::from_byte_slice(&block).clone()));
    }
    if block == [0; BLOCK_BYTES as usize] {
        return next_header(input, 1);
    }
    Err(refusal(&block))
}

/// Returns `None` at the end of the input, which must follow an end marker of zeros.
fn next_header(input: &mut dyn TarStream, mut zero_blocks: u64) -> io::Result<Option<Header>> {
    loop {
        let block = read_block(input.reader())?;
        let is_whole = block.len() as u64 == BLOCK_BYTES;
        let is_zeros = block.iter().all(|&byte| byte == 0);
        match (is_zeros, is_whole, zero_blocks) {
            (true, true, _) => zero_blocks += 1,
            (true, false, 1..) => return Ok(None),
            (_, false, 0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            (false, _, 1) => return Err(io::Error::other("a header consists of zeros")),
            _ if is_tar_header(&block) => return Ok(Some(Header::from_byte_slice(&block).clone())),
            (_, _, 0) => return Err(io::Error::other("a header has a wrong checksum")),
            _ => {
                // The checksum of a compressed stream is at its end, and shows whether the members are intact.
                input.verify_rest()?;
                return Err(other_data("the archive"));
            }
        }
    }
}

fn extension(input: &mut dyn TarStream, header: &Header) -> io::Result<Vec<u8>> {
    let size = header.entry_size()?;
    if size > EXTENSION_BYTES_MAX {
        return Err(io::Error::other(format!("an extended header has {size} bytes")));
    }
    let mut data = vec![0; size as usize];
    input.reader().read_exact(&mut data)?;
    input.skip(padding(size))?;
    Ok(data)
}

/// Reads the member whose header was read last, up to its data.
fn member(input: &mut dyn TarStream, header: &Header, mut records: TarRecords, start: u64) -> io::Result<FoundMember> {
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
        records.read_gnu_map(header, input.reader())?;
    } else if records.has_map_in_data {
        data_bytes = data_bytes.saturating_sub(records.read_map_in_data(input.reader())?);
    }
    let (size, ranges) = records.data_ranges(data_bytes)?;
    let is_sparse =
        header.entry_type().is_gnu_sparse() || records.sparse_size.or(records.sparse_map.first().copied()).is_some();
    let header = describe(header, records, size);
    let is_file = matches!(header.kind, MemberKind::File { .. });
    Ok(FoundMember { header, start, is_file, is_sparse, ranges, data_bytes, stored_bytes })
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
