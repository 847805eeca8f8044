//! The directories on the way to keys. Their attributes say whether they are keys themselves:
//!
//! - A *marker* was put as a key that ends with `/`. It has digests, and is a key until that is deleted.
//! - An *implicit* one was made by a put on its way. It goes with its last key, as a prefix does in S3, unless it has got a
//!   setting, mode, owner or attribute since.
//! - All others stay, because a program may work in them. They are keys while they are empty, unless deletions of keys have
//!   *emptied* them.

use super::digests::{DIGESTS_ATTRIBUTE, ObjectAttribute, StoredDigests};
use super::headers::HEADERS_ATTRIBUTE;
use super::object::read_attribute;
use super::{ATTEMPTS_MAX, if_present, is_key_name, parents};
use crate::{Client, Error, ErrorKind, InodeId, RemotePath, Result};
use futures::future::BoxFuture;
use std::collections::HashSet;
use torchfs_protocol::meta::{Attr, FileKind, MetaOp, XattrMode, XattrName};

/// The extended attribute of a directory that an S3 put has made on its way.
const IMPLICIT_ATTRIBUTE: &str = "user.s3.implicit";

const EMPTIED_ATTRIBUTE: &str = "user.s3.emptied";

/// After a deletion, a directory with more entries counts as one that still has keys.
const PROBED_ENTRIES_MAX: u32 = 64;

type UnlistedEntry = (RemotePath, FileKind);

/// Makes the missing directories above a key. `NotFound` says that one was removed meanwhile, or the bucket.
pub async fn make_parents(client: &Client, path: &str) -> Result<()> {
    for directory in parents(path) {
        match client.mkdir(directory).await {
            Err(error) if error.kind() == ErrorKind::Exists => {}
            made => _ = client.namespace().apply(implicit_mark(&made?, XattrMode::Either)?).await?,
        }
    }
    Ok(())
}

/// Removes those at the end of nested directories that are implicit and empty. Returns the others.
pub async fn prune<'a>(client: &Client, mut paths: Vec<&'a str>) -> Result<Vec<&'a str>> {
    while let Some(path) = paths.last() {
        if let Some(attr) = if_present(client.lstat(path).await)? {
            if attr.kind != FileKind::Directory || attr.size > 0 || !is_implicit(client, &attr).await? {
                break;
            }
            // A put of its key removes the mark.
            let is_still_implicit = implicit_mark(&attr, XattrMode::Replace)?;
            match client.rmdir_if_unconfigured_after(path.as_bytes(), Some(is_still_implicit)).await {
                Err(error) if is_kept(&error) || error.kind() == ErrorKind::NoAttribute => break,
                removed => drop(if_present(removed)?),
            }
        }
        paths.pop();
    }
    Ok(paths)
}

/// Follows the deletion of a key in the last of nested directories. If that has no key left, listings no longer show it.
pub fn clear_prefix<'a>(client: &'a Client, paths: Vec<&'a str>) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        for (height, path) in prune(client, paths).await?.into_iter().rev().enumerate() {
            let Some(attr) = if_present(client.stat(path).await)? else { break };
            let has_keys = async || {
                Ok::<_, Error>(
                    attr.size > PROBED_ENTRIES_MAX.into() || keyless_tree(client, path, &attr).await?.is_none(),
                )
            };
            if attr.kind != FileKind::Directory
                || read_attribute(client, &attr, DIGESTS_ATTRIBUTE).await?.is_some()
                || (height == 0 && has_keys().await?)
            {
                break;
            }
            if read_attribute(client, &attr, EMPTIED_ATTRIBUTE).await?.is_none() {
                let name = XattrName::new(EMPTIED_ATTRIBUTE)?;
                match if_present(client.namespace().set_xattr(attr.ino, name, b"1".into(), XattrMode::Either).await) {
                    Err(error) if is_kept(&error) => break,
                    marked => drop(marked?),
                }
            }
        }
        Ok(())
    })
}

/// Those of the directories that may have lost all their keys.
pub async fn find_emptied(client: &Client, directories: Vec<&Attr>) -> Result<HashSet<InodeId>> {
    let marks = client.namespace().xattrs_of_all(directories, EMPTIED_ATTRIBUTE).await?;
    Ok(marks.into_iter().filter(|(_, (_, marks))| !marks.is_empty()).map(|(ino, _)| ino).collect())
}

/// Whether a directory that is no marker is only a prefix. One without marks may be a marker of release 0.4.
pub async fn is_only_prefix(client: &Client, attr: &Attr) -> Result<bool> {
    Ok(read_attribute(client, attr, EMPTIED_ATTRIBUTE).await?.is_some()
        || (attr.size > 0 && read_attribute(client, attr, IMPLICIT_ATTRIBUTE).await?.is_some()))
}

/// The entries below a directory, each after its parent. `None` if a listing would show one of them.
pub fn keyless_tree<'a>(
    client: &'a Client,
    path: &'a str,
    top: &'a Attr,
) -> BoxFuture<'a, Result<Option<Vec<UnlistedEntry>>>> {
    Box::pin(async move {
        let mut found = Vec::new();
        let mut unread = Vec::from_iter((top.size > 0).then(|| (RemotePath::new(path.as_bytes()), top.ino)));
        while let Some((above, ino)) = unread.pop() {
            let mut pages = client.namespace().list(ino).with_page_entries(PROBED_ENTRIES_MAX);
            while let Some(page) = if_present(pages.next_page().await)?.flatten() {
                let mut directories = Vec::new();
                for entry in &page.entries {
                    let (path, attr) = (above.join(entry.name.as_bytes()), &entry.attr);
                    found.push((path.clone(), attr.kind));
                    match attr.kind {
                        _ if !std::str::from_utf8(entry.name.as_bytes()).is_ok_and(is_key_name) => {}
                        FileKind::File => return Ok(None),
                        FileKind::Symlink if linked_file(client, path.bytes()).await?.is_some() => return Ok(None),
                        FileKind::Directory if attr.is_frozen() && !top.is_frozen() => return Ok(None),
                        FileKind::Directory => {
                            directories.push(attr);
                            unread.extend((attr.size > 0).then_some((path, attr.ino)));
                        }
                        _ => {}
                    }
                }
                if find_emptied(client, directories.clone()).await?.len() < directories.len()
                    || !StoredDigests::read_all(client, directories).await?.is_empty()
                {
                    return Ok(None);
                }
            }
        }
        Ok(Some(found))
    })
}

/// The file that a link leads to, if the gateway may read it.
pub async fn linked_file(client: &Client, path: &[u8]) -> Result<Option<Attr>> {
    match if_present(client.stat(path).await) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(None),
        target => Ok(target?.filter(|target| target.kind == FileKind::File)),
    }
}

/// Puts a key that ends with `/`: its directory exists afterwards, and is a marker with these attributes.
pub async fn put_directory(client: &Client, path: &str, attributes: &[ObjectAttribute]) -> Result<Attr> {
    let attempt = async || {
        make_parents(client, path).await?;
        let Attr { ino, kind, .. } = match client.mkdir(path).await {
            Err(error) if error.kind() == ErrorKind::Exists => client.stat(path).await?,
            made => made?,
        };
        if kind != FileKind::Directory {
            return Err(Error::new(ErrorKind::NotDirectory, format!("{path} is not a directory")));
        }
        let set = |(name, value)| MetaOp::SetXattr { ino, name, value, mode: XattrMode::Either };
        let marks = attributes.iter().cloned().map(set).collect();
        replace_marks(client, ino, marks).await?;
        // A deletion may have removed it before it got the marks.
        Ok(Some(client.stat(path).await?).filter(|now| now.ino == ino))
    };
    for _ in 0..ATTEMPTS_MAX {
        match Box::pin(attempt()).await {
            Ok(Some(attr)) => return Ok(attr),
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Err(unreachable_key(path))
}

/// Deletes a key that ends with `/`, and returns whether it had a directory. One with entries becomes implicit.
pub async fn delete_directory(client: &Client, path: &str) -> Result<bool> {
    let Some(attr) = if_present(client.stat(path).await)?.filter(|attr| attr.kind == FileKind::Directory) else {
        return Ok(false);
    };
    // First, because its last key may be deleted at the same time.
    replace_marks(client, attr.ino, vec![implicit_mark(&attr, XattrMode::Either)?]).await?;
    match if_present(client.rmdir_if_unconfigured(path).await) {
        Err(error) if !is_kept(&error) => Err(error),
        _ => Ok(true),
    }
}

/// The error after [`ATTEMPTS_MAX`].
pub(super) fn unreachable_key(path: &str) -> Error {
    let message = format!("{path}: a link on the way leads nowhere, or other clients keep removing a directory");
    Error::new(ErrorKind::NotDirectory, message)
}

/// A token may have the right to write in a directory, and not above it.
fn is_kept(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::NotEmpty | ErrorKind::PermissionDenied)
}

/// One change. The mark of an emptied directory stays, because listings check that one.
async fn replace_marks(client: &Client, ino: InodeId, marks: Vec<MetaOp>) -> Result<()> {
    let mut ops = Vec::new();
    for name in [IMPLICIT_ATTRIBUTE, DIGESTS_ATTRIBUTE, HEADERS_ATTRIBUTE] {
        ops.push(MetaOp::RemoveXattr { ino, name: XattrName::new(name)? });
    }
    ops.extend(marks);
    client.namespace().batch(ops).await?.into_iter().try_for_each(|reply| if_present(reply).map(drop))
}

/// The value of the implicit mark.
fn permissions(attr: &Attr) -> Vec<u8> {
    format!("1 {:o} {} {}", attr.mode, attr.uid, attr.gid).into()
}

fn implicit_mark(attr: &Attr, mode: XattrMode) -> Result<MetaOp> {
    Ok(MetaOp::SetXattr { ino: attr.ino, name: XattrName::new(IMPLICIT_ATTRIBUTE)?, value: permissions(attr), mode })
}

async fn is_implicit(client: &Client, attr: &Attr) -> Result<bool> {
    let has_only_marks = match (attr.xattr_bytes as usize).checked_sub(IMPLICIT_ATTRIBUTE.len() + 1) {
        Some(rest) if rest == EMPTIED_ATTRIBUTE.len() + 1 => {
            read_attribute(client, attr, EMPTIED_ATTRIBUTE).await?.is_some()
        }
        rest => rest == Some(0),
    };
    Ok(has_only_marks && read_attribute(client, attr, IMPLICIT_ATTRIBUTE).await? == Some(permissions(attr)))
}
