//! The rows that an index has for a tar archive, by the rules of `tar_records` and `webdataset_records` in Python.
//!
//! Where those would warn or fail, the index has no rows. Its readers then scan the archive, and so they do.

use super::archive_file::{ArchiveCursor, ArchiveFile, cause_of};
use super::member::MemberKind;
use super::tar_format::{self, TarExtent};
use super::tar_records::BLOCK_BYTES;
use std::collections::{HashMap, HashSet};
use std::io;
use std::sync::Arc;
use torchfs_core::content::FileContent;
use torchfs_core::data::webdataset_field;
use torchfs_core::snapshot_index::{ArchiveMember, ArchiveRows};
use torchfs_core::text::printable;
use torchfs_core::{Client, ErrorKind, Progress, Result};

/// The members of an archive are in memory together.
const MEMBERS_MAX: usize = 1 << 24;

/// The name of a member before and after the first dot of its last part.
type KeyAndField<'a> = (&'a [u8], &'a [u8]);

/// Reads all headers. Also returns why the members are left out, if they are.
///
/// # Errors
/// If the cluster cannot deliver the archive.
pub fn archive_rows(
    client: Client,
    content: FileContent,
    progress: Arc<Progress>,
) -> Result<(ArchiveRows, Option<String>)> {
    let cursor = ArchiveCursor::new(Arc::new(ArchiveFile::Stored(client, Box::new(content.clone()))), progress);
    let mut all = Vec::new();
    let scanned = tar_format::scan(cursor, &content, |member| {
        all.push(member);
        if all.len() > MEMBERS_MAX {
            Err(io::Error::other(format!("it has more than {MEMBERS_MAX} members")))
        } else {
            Ok(())
        }
    });
    if let Err(error) = scanned {
        // These kinds say what the file is in place of a tar archive.
        let is_of_format = |kind| matches!(kind, ErrorKind::InvalidInput | ErrorKind::Unsupported | ErrorKind::Corrupt);
        return match cause_of(&error) {
            Some(cause) if !is_of_format(cause.kind()) => Err(cause.clone()),
            _ if error.kind() == io::ErrorKind::UnexpectedEof => {
                Ok((ArchiveRows::default(), Some("it is truncated".into())))
            }
            _ => Ok((ArchiveRows::default(), Some(error.to_string()))),
        };
    }
    let (samples, members) = (samples(&all), members(all));
    let problem = members.as_ref().err().cloned();
    Ok((ArchiveRows { members: members.ok(), samples }, problem))
}

/// Like tar(1), it ignores `.` and a leading `/`.
fn plain(name: &[u8]) -> Vec<u8> {
    name.split(|&byte| byte == b'/').filter(|part| !matches!(*part, b"" | b".")).collect::<Vec<_>>().join(&b'/')
}

fn members(all: Vec<TarExtent>) -> Result<Vec<ArchiveMember>, String> {
    let (mut rows, mut known) = (Vec::with_capacity(all.len()), HashMap::<Vec<u8>, Option<(u64, u32)>>::new());
    for TarExtent { name, kind, offset, is_sparse, .. } in all {
        let problem = |what: &str| format!("its member '{}' {what}", printable(&name));
        let content = match kind {
            MemberKind::File { .. } if is_sparse => return Err(problem("is sparse")),
            MemberKind::File { size } => Some((offset, u32::try_from(size).map_err(|_| problem("has 4 GiB or more"))?)),
            MemberKind::HardLink(target) => {
                *known.get(&plain(&target)).ok_or_else(|| problem("links to no earlier one"))?
            }
            _ => None,
        };
        if known.insert(plain(&name), content).is_some_and(|earlier| earlier.or(content).is_some()) {
            return Err(problem("replaces an earlier one"));
        }
        if name.len() > 4096 || name.contains(&0) {
            return Err("a member has a name that no file can have".to_owned());
        }
        rows.extend(content.map(|(offset, size)| ArchiveMember { name, offset, size }));
    }
    Ok(rows)
}

/// `None` if webdataset skips the member.
fn key_and_field(member: &TarExtent) -> Option<KeyAndField<'_>> {
    webdataset_field(&member.name).filter(|_| matches!(member.kind, MemberKind::File { .. }))
}

fn samples(all: &[TarExtent]) -> Option<Vec<ArchiveMember>> {
    let fields: Vec<_> = all.iter().filter_map(|member| Some((key_and_field(member)?, member))).collect();
    let sample = |run: &[(KeyAndField<'_>, &TarExtent)]| {
        let (((key, _), first), (_, last), mut seen) = (run[0], run[run.len() - 1], HashSet::new());
        let is_plain = run.iter().all(|((_, field), member)| {
            !member.is_sparse && seen.insert(String::from_utf8_lossy(field).to_lowercase())
        });
        let MemberKind::File { size } = last.kind else { return None };
        let size = u32::try_from((last.offset + size).next_multiple_of(BLOCK_BYTES) - first.start).ok()?;
        (is_plain && key.len() <= 4096 && !key.contains(&0)).then(|| ArchiveMember {
            name: key.to_vec(),
            offset: first.start,
            size,
        })
    };
    fields.chunk_by(|one, next| one.0.0 == next.0.0).map(sample).collect()
}
