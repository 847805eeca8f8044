//! The rows of a tar archive, for datasets and indexes. Python has the same rules for local files.
//!
//! Where a dataset would fail by default, an index has no rows. Its readers then scan the archive, and find the reason.

use super::archive_file::{ArchiveCursor, ArchiveFile, cause_of};
use super::tar_fields::webdataset_field;
use super::tar_members::{MemberKind, TarExtent, scan};
use super::tar_records::BLOCK_BYTES;
use crate::content::FileContent;
use crate::snapshot_index::{ArchiveMember, ArchiveRows};
use crate::{Client, Error, ErrorKind, Progress, Result};
use std::collections::{HashMap, HashSet};
use std::io;
use std::sync::Arc;
use torchfs_protocol::settings::PATH_BYTES_MAX;
use torchfs_protocol::text::printable;

/// The members of an archive are in memory together.
const MEMBERS_MAX: usize = 1 << 24;

/// The rows for an index. Also returns why the members are left out, if they are.
/// Fails if the cluster cannot deliver the archive.
pub fn archive_rows(
    client: Client,
    content: FileContent,
    progress: Arc<Progress>,
) -> Result<(ArchiveRows, Option<String>)> {
    let cursor = ArchiveCursor::new(Arc::new(ArchiveFile::Stored(client, Box::new(content))), progress);
    let all = match headers(cursor, &|| false) {
        Err(error) if error.kind() == ErrorKind::InvalidInput => {
            return Ok((ArchiveRows::default(), Some(error.to_string())));
        }
        all => all?,
    };
    let members = members(&all, &|_| true).and_then(|found| match found.replaced.first() {
        Some(name) => Err(bad_member(name, "replaces an earlier one")),
        None => Ok(found.rows),
    });
    let problem = members.as_ref().err().map(Error::to_string);
    Ok((ArchiveRows { members: members.ok(), samples: samples(&all).ok() }, problem))
}

/// Reads all headers. Fails with `InvalidInput` unless the file is an intact tar archive.
pub(crate) fn headers(mut cursor: ArchiveCursor, is_cancelled: &dyn Fn() -> bool) -> Result<Vec<TarExtent>> {
    let mut all = Vec::new();
    let scanned = scan(&mut cursor, |member| {
        if is_cancelled() {
            return Err(io::Error::other(Error::new(ErrorKind::Cancelled, "the scan was cancelled")));
        }
        if all.len() == MEMBERS_MAX {
            return Err(io::Error::other(format!("it has more than {MEMBERS_MAX} members")));
        }
        all.push(member);
        Ok(())
    });
    let Err(error) = scanned else { return Ok(all) };

    // These kinds say what the file is in place of a tar archive.
    let is_of_format = |kind| matches!(kind, ErrorKind::InvalidInput | ErrorKind::Unsupported | ErrorKind::Corrupt);
    Err(match cause_of(&error) {
        Some(cause) if !is_of_format(cause.kind()) => cause.clone(),
        _ if error.kind() == io::ErrorKind::UnexpectedEof => Error::new(ErrorKind::InvalidInput, "it is truncated"),
        _ => Error::new(ErrorKind::InvalidInput, error.to_string()),
    })
}

#[derive(Debug, Default)]
pub(crate) struct ChosenMembers {
    pub rows: Vec<ArchiveMember>,
    /// The names of those that later members have replaced.
    pub replaced: Vec<Vec<u8>>,
}

/// The files and hard links. The last of equal names counts, and a link has the content that its target had then.
pub(crate) fn members(all: &[TarExtent], is_wanted: &dyn Fn(&[u8]) -> bool) -> Result<ChosenMembers> {
    let mut chosen = ChosenMembers::default();
    let mut latest = HashMap::<Vec<u8>, usize>::new();
    // For each member, the one that has its content. `None` once it is replaced.
    let mut contents: Vec<Option<&TarExtent>> = Vec::with_capacity(all.len());
    for (number, member) in all.iter().enumerate() {
        let content = match &member.kind {
            MemberKind::HardLink(target) => latest.get(&plain(target)).and_then(|&at| contents[at]).unwrap_or(member),
            _ => member,
        };
        contents.push(Some(content));
        if let Some(earlier) = latest.insert(plain(&member.name), number)
            && let Some(TarExtent { kind: MemberKind::File { .. }, offset, .. }) = contents[earlier].take()
            && *offset != content.offset
            && is_wanted(&all[earlier].name)
        {
            chosen.replaced.push(all[earlier].name.clone());
        }
    }

    for (TarExtent { name, .. }, content) in all.iter().zip(contents) {
        let Some(content) = content.filter(|_| is_wanted(name)) else { continue };
        match content.kind {
            MemberKind::File { .. } if content.is_sparse => return Err(bad_member(name, "is sparse")),
            MemberKind::File { size } => chosen.rows.push(row(name, content.offset, size)?),
            MemberKind::HardLink(_) => return Err(bad_member(name, "links to no earlier one")),
            _ => {}
        }
    }
    Ok(chosen)
}

/// The runs of members that WebDataset makes samples of, with their headers.
pub(crate) fn samples(all: &[TarExtent]) -> Result<Vec<ArchiveMember>> {
    let mut rows: Vec<ArchiveMember> = Vec::new();
    let mut fields = HashSet::new();
    for member in all {
        let MemberKind::File { size } = member.kind else { continue };
        let Some((key, field)) = webdataset_field(&member.name) else { continue };
        let begun = rows.pop_if(|last| last.name == key);
        if begun.is_none() {
            fields.clear();
        }
        if member.is_sparse {
            return Err(bad_member(&member.name, "is sparse"));
        }
        if !fields.insert(String::from_utf8_lossy(field).to_lowercase()) {
            return Err(bad_member(&member.name, "repeats a field of its sample"));
        }
        let start = begun.map_or(member.start, |begun| begun.offset);
        rows.push(row(key, start, (member.offset + size).next_multiple_of(BLOCK_BYTES) - start)?);
    }
    Ok(rows)
}

fn row(name: &[u8], offset: u64, size: u64) -> Result<ArchiveMember> {
    if name.len() > PATH_BYTES_MAX || name.contains(&0) {
        return Err(Error::new(ErrorKind::InvalidInput, "a member has a name that no file can have"));
    }
    let size = u32::try_from(size).map_err(|_| bad_member(name, "has 4 GiB or more"))?;
    Ok(ArchiveMember { name: name.to_vec(), offset, size })
}

fn bad_member(name: &[u8], problem: &str) -> Error {
    Error::new(ErrorKind::InvalidInput, format!("its member '{}' {problem}", printable(name)))
}

/// Like tar(1), it ignores `.` and a leading `/`.
fn plain(name: &[u8]) -> Vec<u8> {
    name.split(|&byte| byte == b'/').filter(|part| !matches!(*part, b"" | b".")).collect::<Vec<_>>().join(&b'/')
}
