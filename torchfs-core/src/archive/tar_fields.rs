//! [`SampleFields`]: where the fields of one WebDataset sample are in its range of an archive.

use super::tar_members::{MemberKind, TarStream, scan};
use super::tar_records::BLOCK_BYTES;
use crate::snapshot_index::is_of_macos;
use std::io::{self, Chain, Read};
use std::ops::Range;

const END_MARKER: &[u8] = &[0; BLOCK_BYTES as usize];

#[derive(Debug, Default)]
pub struct SampleFields {
    pub key: Vec<u8>,
    /// At least one. A name has the case that it has in the archive.
    pub fields: Vec<(Vec<u8>, Range<usize>)>,
}

impl SampleFields {
    /// `range` has whole members with their headers.
    pub fn of(range: &[u8]) -> io::Result<SampleFields> {
        let mut found = SampleFields::default();
        scan(&mut MemberRun { rest: range.chain(END_MARKER), len: range.len() }, |member| {
            if let MemberKind::File { size } = member.kind
                && let Some((key, field)) = webdataset_field(&member.name)
            {
                if member.is_sparse {
                    return Err(io::Error::other("one is sparse"));
                }
                key.clone_into(&mut found.key);
                found
                    .fields
                    .push((field.to_vec(), member.offset as usize..member.offset.saturating_add(size) as usize));
            }
            Ok(())
        })?;
        if found.fields.is_empty() { Err(io::Error::other("it has none")) } else { Ok(found) }
    }
}

/// Some members, made into an archive by an end marker.
struct MemberRun<'a> {
    rest: Chain<&'a [u8], &'static [u8]>,
    len: usize,
}

impl TarStream for MemberRun<'_> {
    fn reader(&mut self) -> &mut dyn Read {
        &mut self.rest
    }

    fn position(&self) -> u64 {
        let (members, _) = self.rest.get_ref();
        (self.len - members.len()) as u64
    }

    fn skip(&mut self, bytes: u64) -> io::Result<()> {
        let (members, _) = self.rest.get_mut();
        members.split_off(..bytes as usize).map(drop).ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }
}

/// The name of a member before and after the first dot of its last part. `None` if webdataset skips the member.
pub(super) fn webdataset_field(name: &[u8]) -> Option<(&[u8], &[u8])> {
    let start = name.iter().rposition(|&byte| byte == b'/').map_or(0, |slash| slash + 1);
    let dot = start + name[start..].iter().position(|&byte| byte == b'.').filter(|&dot| dot > 0)?;
    let top = name.split(|&byte| byte == b'/').next()?;
    let is_metadata = (top.starts_with(b"__") && top.ends_with(b"__")) || is_of_macos(name);
    (!is_metadata).then(|| (&name[..dot], &name[dot + 1..]))
}
