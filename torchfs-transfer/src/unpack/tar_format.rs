//! Sends the members of a tar archive. They share its extents, or get their bytes from its stream.

use super::archive_file::ArchiveCursor;
use super::group::MemberSender;
use super::member::{Member, MemberContent};
use crate::sharing::shared_range;
use std::io::{self, Read};
use std::ops::Range;
pub use torchfs_core::archive::tar_members::read_block;
use torchfs_core::archive::tar_members::{TarStream, each_member};
use torchfs_core::client::bulk::WrittenContent;
use torchfs_core::content::FileContent;

/// The uncompressed bytes of an archive.
pub enum TarInput<'a> {
    /// The members share the extents of the archive, and only headers are read.
    Shared(ArchiveCursor, &'a FileContent),
    Streamed(&'a mut dyn Read),
}

/// Sends all members. A truncated archive fails with `UnexpectedEof`, and a damaged one with another kind.
pub fn read(mut input: TarInput<'_>, sender: &mut MemberSender) -> io::Result<()> {
    each_member(&mut input, &mut |input, member| match sender.admit(member.header)? {
        Some(admitted) if member.is_file => input.add_file(admitted, member.ranges, sender),
        other => {
            other.into_iter().for_each(|admitted| sender.add(admitted));
            input.skip(member.data_bytes)
        }
    })
}

impl TarInput<'_> {
    fn add_file(&mut self, member: Member, ranges: Vec<Range<u64>>, sender: &mut MemberSender) -> io::Result<()> {
        let data_bytes = ranges.iter().map(|range| range.end - range.start).sum();
        let (mut start, archive) = match self {
            TarInput::Shared(cursor, archive) => (ArchiveCursor::position(cursor), *archive),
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
        sender.add(Member { content: MemberContent::Stored(stored), shared_with: Some(archive.attr().ino), ..member });
        Ok(())
    }
}

impl TarStream for TarInput<'_> {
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

    fn skip(&mut self, bytes: u64) -> io::Result<()> {
        match self {
            TarInput::Shared(cursor, _) => cursor.skip(bytes),
            TarInput::Streamed(reader) => {
                let skipped = io::copy(&mut reader.take(bytes), &mut io::sink())?;
                if skipped == bytes { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
            }
        }
    }

    fn verify_rest(&mut self) -> io::Result<()> {
        if let TarInput::Streamed(reader) = self {
            io::copy(reader, &mut io::sink())?;
        }
        Ok(())
    }
}
