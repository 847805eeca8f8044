//! [`TarRecords`]: what PAX and GNU extensions say about the next member of a tar archive, and the maps of sparse files.

use std::io::{self, Read};
use std::ops::Range;
use torchfs_protocol::meta::Timestamp;

/// The unit of a tar archive.
pub const BLOCK_BYTES: u64 = 512;

/// Maximum size of an extension or a sparse map. They are held in memory.
pub const EXTENSION_BYTES_MAX: u64 = 16 << 20;

/// Values that take precedence over those of a header.
#[derive(Clone, Debug, Default)]
pub struct TarRecords {
    pub path: Option<Vec<u8>>,
    pub link: Option<Vec<u8>>,
    pub size: Option<u64>,
    pub uid: Option<u64>,
    pub gid: Option<u64>,
    pub mtime: Option<Timestamp>,
    /// The name of a sparse file. Its header has another one, for programs that do not know the format.
    pub sparse_path: Option<Vec<u8>>,
    /// The size of a sparse file, with its holes.
    pub sparse_size: Option<u64>,
    /// The offset and the length of each range with data, in turn.
    pub sparse_map: Vec<u64>,
    /// Whether the sparse map is at the beginning of the member's data.
    pub has_map_in_data: bool,
}

impl TarRecords {
    /// Adds records of the form `LENGTH KEY=VALUE\n`. A value may contain any bytes. Fails if a record is malformed.
    pub fn add_pax(&mut self, mut records: &[u8]) -> io::Result<()> {
        while records.first().is_some_and(|&byte| byte != 0) {
            let added = self.add_first(records);
            records = added.ok_or_else(|| io::Error::other("a PAX record is malformed"))?;
        }
        Ok(())
    }

    /// Returns the other records.
    fn add_first<'a>(&mut self, records: &'a [u8]) -> Option<&'a [u8]> {
        let space = records.iter().position(|&byte| byte == b' ')?;
        let (record, rest) = records.split_at_checked(usize::try_from(number(&records[..space])?).ok()?)?;
        let record = record.get(space + 1..)?.strip_suffix(b"\n")?;
        let equals = record.iter().position(|&byte| byte == b'=')?;
        let value = &record[equals + 1..];
        match &record[..equals] {
            key if value.is_empty() => self.unset(key),
            b"path" => self.path = Some(value.to_vec()),
            b"linkpath" => self.link = Some(value.to_vec()),
            b"size" => self.size = Some(number(value)?),
            b"uid" => self.uid = number(value),
            b"gid" => self.gid = number(value),
            b"mtime" => self.mtime = time(value),
            b"GNU.sparse.name" => self.sparse_path = Some(value.to_vec()),
            b"GNU.sparse.size" | b"GNU.sparse.realsize" => self.sparse_size = Some(number(value)?),
            b"GNU.sparse.offset" | b"GNU.sparse.numbytes" => self.sparse_map.push(number(value)?),
            b"GNU.sparse.map" => {
                self.sparse_map = value.split(|&byte| byte == b',').map(number).collect::<Option<_>>()?
            }
            b"GNU.sparse.major" => self.has_map_in_data = number(value)? > 0,
            _ => {}
        }
        (size_of_val(&self.sparse_map[..]) as u64 <= EXTENSION_BYTES_MAX).then_some(rest)
    }

    /// An empty value ends an earlier one, so that the header counts again.
    fn unset(&mut self, key: &[u8]) {
        match key {
            b"path" => self.path = None,
            b"linkpath" => self.link = None,
            b"size" => self.size = None,
            b"uid" => self.uid = None,
            b"gid" => self.gid = None,
            b"mtime" => self.mtime = None,
            b"GNU.sparse.name" => self.sparse_path = None,
            _ => {}
        }
    }

    /// Reads the map of GNU's own sparse format, which begins in the header and may continue behind it.
    /// Fails if the map is malformed.
    pub fn read_gnu_map(&mut self, header: &tar::Header, input: &mut dyn Read) -> io::Result<()> {
        let header = header.as_gnu().ok_or_else(invalid_map)?;
        self.sparse_size = Some(header.real_size()?);
        self.add_gnu_ranges(&header.sparse)?;
        let (mut block, mut has_more) = (tar::GnuExtSparseHeader::new(), header.is_extended());
        while has_more {
            input.read_exact(block.as_mut_bytes())?;
            self.add_gnu_ranges(block.sparse())?;
            has_more = block.is_extended();
        }
        Ok(())
    }

    fn add_gnu_ranges(&mut self, ranges: &[tar::GnuSparseHeader]) -> io::Result<()> {
        for range in ranges.iter().filter(|range| !range.is_empty()) {
            self.sparse_map.extend([range.offset()?, range.length()?]);
        }
        if size_of_val(&self.sparse_map[..]) as u64 <= EXTENSION_BYTES_MAX { Ok(()) } else { Err(invalid_map()) }
    }

    /// Reads a map from the beginning of a member's data: lines with the number of ranges, then their offsets and lengths.
    /// Returns its size, which is whole blocks.
    pub fn read_map_in_data(&mut self, input: &mut dyn Read) -> io::Result<u64> {
        let (mut numbers, mut line, mut block) = (Vec::new(), Vec::new(), [0; BLOCK_BYTES as usize]);
        for blocks in 1..=EXTENSION_BYTES_MAX / BLOCK_BYTES {
            input.read_exact(&mut block)?;
            for byte in block {
                if byte != b'\n' {
                    line.push(byte);
                    continue;
                }
                numbers.push(number(&std::mem::take(&mut line)).ok_or_else(invalid_map)?);
                if numbers.len() as u64 > numbers[0].saturating_mul(2) {
                    self.sparse_map = numbers.split_off(1);
                    return Ok(blocks * BLOCK_BYTES);
                }
            }
        }
        Err(invalid_map())
    }

    /// The size of a file with `data_bytes` in the archive, and the ranges that these bytes fill.
    /// Fails if the sparse map does not fit them.
    pub fn data_ranges(&self, data_bytes: u64) -> io::Result<(u64, Vec<Range<u64>>)> {
        let (size, map) = match self.sparse_size {
            Some(size) => (size, &self.sparse_map[..]),
            None if self.sparse_map.is_empty() => (data_bytes, &[0, data_bytes][..]),
            None => return Err(invalid_map()),
        };
        let (mut ranges, mut end, mut sum) = (Vec::new(), 0, 0);
        for pair in map.chunks(2) {
            let &[offset, len] = pair else { return Err(invalid_map()) };
            end = offset.checked_add(len).filter(|&next| offset >= end && next <= size).ok_or_else(invalid_map)?;
            sum += len;
            ranges.extend((len > 0).then_some(offset..end));
        }
        if sum == data_bytes { Ok((size, ranges)) } else { Err(invalid_map()) }
    }
}

fn invalid_map() -> io::Error {
    io::Error::other("the map of a sparse member is malformed or too large")
}

fn number(text: &[u8]) -> Option<u64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Parses seconds with a sign and a fraction.
fn time(text: &[u8]) -> Option<Timestamp> {
    let text = std::str::from_utf8(text).ok()?;
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    format!("{seconds}{fraction:0<9.9}").parse().ok().map(Timestamp::from_nanos)
}
