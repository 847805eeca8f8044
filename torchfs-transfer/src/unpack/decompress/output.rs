//! Stores one decompressed file. An extended attribute names the version of its input, so that a later run can skip it.

use super::decoding;
use super::source::TreeInput;
use crate::stream::store;
use crate::tasks::joined;
use crate::unpack::options::UnpackOptions;
use futures::{StreamExt, stream};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use tokio_util::io::StreamReader;
use torchfs_core::client::bulk::StreamRoom;
use torchfs_core::meta::{Attr, FileKind, IfExists, MetaOp, Name, NewInode, NewKind, XattrMode, XattrName};
use torchfs_core::{Client, Error, ErrorKind, IfFound, RemotePath, Result};

const INPUT_XATTR: &str = "user.torchfs.unpacked";

pub enum OutputChange {
    Unchanged,
    /// A dry run reads no content, so it has 0 bytes.
    Written {
        bytes: u64,
        has_replaced: bool,
    },
}

/// Creates or replaces the output of `input`, unless it is up to date.
///
/// # Errors
/// If the input cannot be decoded to its end, or the cluster fails. No partial output is visible.
pub async fn write(
    client: &Client,
    input: &TreeInput,
    target: &RemotePath,
    options: &UnpackOptions,
) -> Result<OutputChange> {
    let relative = input.output_path();
    let path = target.join(relative.as_os_str().as_bytes());
    check_directories(client, target, &relative).await?;
    let existing = client.lstat(&path).await.if_found()?;
    if let Some(file) = &existing
        && is_up_to_date(client, input, file).await?
    {
        options.progress.bytes_total.fetch_sub(input.size, Relaxed);
        return Ok(OutputChange::Unchanged);
    }
    let has_replaced = existing.is_some();
    if options.is_dry_run {
        return Ok(OutputChange::Written { bytes: 0, has_replaced });
    }

    let name = Name::new(relative.file_name().unwrap_or_default().as_bytes())?;
    let parent = client.mkdir_all(path.parent()).await?.ino;
    let (profile, _) = client.namespace().profile(parent).await?;
    let room = StreamRoom::new(parent, profile, existing.as_ref());
    let (mut chunks, decoder) = decoding::start(client.clone(), input, options.progress.clone());
    let plain = stream::poll_fn(move |context| chunks.poll_recv(context)).map(io::Result::Ok).boxed();
    let content = Box::pin(store(client, profile, Some(room), StreamReader::new(plain))).await??;
    if let Err(error) = joined(decoder.await)? {
        client.stripes().discard(&content.stripes);
        return Err(error);
    }

    let (uid, gid) = client.owner();
    let mode = input.mode & if options.preserve_permissions { 0o7777 } else { 0o777 & !client.umask() };
    let inode = NewInode { kind: NewKind::File, mode, uid, gid, mtime: None };
    let bytes = content.data_bytes();
    let content = Some(content.into_file(bytes, None));
    let create = MetaOp::Create { parent, name, inode, if_exists: IfExists::Replace, content };
    let file = client.namespace().publish(create).await?;

    let name = XattrName::new(INPUT_XATTR)?;
    let mark = MetaOp::SetXattr { ino: file.ino, name, value: versions_of(input, &file), mode: XattrMode::Either };
    client.namespace().apply(mark).await?;
    Ok(OutputChange::Written { bytes, has_replaced })
}

/// A symbolic link below the target could lead out of it.
async fn check_directories(client: &Client, target: &RemotePath, relative: &Path) -> Result<()> {
    let mut path = target.clone();
    for name in relative.parent().unwrap_or(relative) {
        path = path.join(name.as_bytes());
        if client.lstat(&path).await.if_found()?.is_some_and(|attr| attr.kind != FileKind::Directory) {
            return Err(Error::new(ErrorKind::NotDirectory, format!("{path}: exists and is not a directory")));
        }
    }
    Ok(())
}

async fn is_up_to_date(client: &Client, input: &TreeInput, file: &Attr) -> Result<bool> {
    if file.xattr_bytes == 0 || input.version.is_empty() {
        return Ok(false);
    }
    match client.namespace().xattr(file.ino, XattrName::new(INPUT_XATTR)?).await {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NoAttribute) => Ok(false),
        value => Ok(value? == versions_of(input, file)),
    }
}

fn versions_of(input: &TreeInput, file: &Attr) -> Vec<u8> {
    format!("{} {} {} {}", file.version.0, file.mtime.as_nanos(), input.size, input.version).into_bytes()
}
