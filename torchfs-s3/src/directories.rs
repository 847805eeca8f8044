//! The directories on the way to keys. One that a put has made is *implicit*, and goes with its last key, as a prefix does in
//! S3. All others stay, because a program may work in them. So does one that has got a setting, mode, owner or attribute since.

use crate::error::{S3Error, S3Result, if_present};
use crate::names::ObjectKey;
use torchfs_core::meta::{Attr, FileKind, XattrMode, XattrName};
use torchfs_core::{Client, Error, ErrorKind, Result};

const IMPLICIT_ATTRIBUTE: &str = "user.s3.implicit";

/// How often a write makes its directories while deletions remove them.
pub const ATTEMPTS_MAX: usize = 16;

/// Makes the missing directories above a key. `NotFound` says that one was removed meanwhile, or the bucket.
pub async fn make_parents(client: &Client, key: &ObjectKey) -> Result<()> {
    for path in key.parents() {
        match client.mkdir(path).await {
            Err(error) if error.kind() == ErrorKind::Exists => {}
            made => mark_implicit(client, &made?).await?,
        }
    }
    Ok(())
}

/// Removes the implicit directories above a key that are empty.
pub async fn prune_parents(client: &Client, key: &ObjectKey) -> Result<()> {
    for path in key.parents().into_iter().rev() {
        let Some(attr) = if_present(client.lstat(path).await)? else { continue };
        if attr.kind != FileKind::Directory || attr.size > 0 || !is_implicit(client, &attr).await? {
            break;
        }
        match if_present(client.rmdir_if_unconfigured(path).await) {
            // A token may have the right to write in a directory, and not above it.
            Err(error) if matches!(error.kind(), ErrorKind::NotEmpty | ErrorKind::PermissionDenied) => break,
            removed => drop(removed?),
        }
    }
    Ok(())
}

/// Puts a key that ends with `/`: its directory exists afterwards, and is not implicit.
pub async fn put_directory(client: &Client, key: &ObjectKey) -> S3Result<Attr> {
    let attempt = async || {
        make_parents(client, key).await?;
        match client.mkdir(key.path()).await {
            Err(error) if error.kind() == ErrorKind::Exists => {}
            made => return made,
        }
        let attr = client.stat(key.path()).await?;
        if attr.kind != FileKind::Directory {
            return Err(Error::new(ErrorKind::NotDirectory, format!("{} is not a directory", key.path())));
        }
        if attr.xattr_bytes > 0 {
            if_present(client.namespace().remove_xattr(attr.ino, XattrName::new(IMPLICIT_ATTRIBUTE)?).await)?;
        }
        Ok(attr)
    };
    for _ in 0..ATTEMPTS_MAX {
        match Box::pin(attempt()).await {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            made => return Ok(made?),
        }
    }
    Err(unreachable_key(key))
}

/// Deletes a key that ends with `/`. A directory with entries becomes implicit.
pub async fn delete_directory(client: &Client, key: &ObjectKey) -> Result<()> {
    let Some(attr) = if_present(client.lstat(key.path()).await)? else { return Ok(()) };
    if attr.kind != FileKind::Directory {
        return Ok(());
    }
    if attr.size > 0 {
        // First, because its last key may be deleted at the same time.
        if_present(mark_implicit(client, &attr).await)?;
    }
    match if_present(client.rmdir(key.path()).await) {
        Err(error) if error.kind() == ErrorKind::NotEmpty => Ok(()),
        removed => removed.map(drop),
    }
}

/// The error after [`ATTEMPTS_MAX`].
pub fn unreachable_key(key: &ObjectKey) -> S3Error {
    let message =
        format!("{}: a link on the way leads nowhere, or other clients keep removing a directory", key.path());
    Error::new(ErrorKind::NotDirectory, message).into()
}

/// The value of the mark.
fn permissions(attr: &Attr) -> Vec<u8> {
    format!("1 {:o} {} {}", attr.mode, attr.uid, attr.gid).into()
}

async fn mark_implicit(client: &Client, attr: &Attr) -> Result<()> {
    let name = XattrName::new(IMPLICIT_ATTRIBUTE)?;
    client.namespace().set_xattr(attr.ino, name, permissions(attr), XattrMode::Either).await
}

async fn is_implicit(client: &Client, attr: &Attr) -> Result<bool> {
    if attr.xattr_bytes as usize != IMPLICIT_ATTRIBUTE.len() + 1 {
        return Ok(false);
    }
    let mark = if_present(client.namespace().xattr(attr.ino, XattrName::new(IMPLICIT_ATTRIBUTE)?).await)?;
    Ok(mark.is_some_and(|mark| mark == permissions(attr)))
}
