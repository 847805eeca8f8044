//! Stores one decompressed file. An extended attribute names the version of its input, so that a later run can skip it.

use super::decoding;
use super::source::{InputLocation, TreeInput};
use crate::content_reader::ContentReader;
use crate::stream::store;
use crate::tasks::joined;
use crate::unpack::options::UnpackOptions;
use crate::unpack::windows::WindowBudget;
use bytes::Bytes;
use futures::{StreamExt, stream};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio_util::io::StreamReader;
use torchfs_core::client::bulk::StreamRoom;
use torchfs_core::{Client, Error, ErrorKind, RemotePath, Result};
use torchfs_protocol::IfFound;
use torchfs_protocol::meta::{Attr, FileKind, IfExists, MetaOp, Name, NewInode, NewKind, XattrMode, XattrName};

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
/// Fails if the input cannot be decoded to its end, or the cluster fails. No partial output is visible.
pub async fn write(
    client: &Client,
    input: &TreeInput,
    target: &RemotePath,
    options: &UnpackOptions,
    windows: &Arc<WindowBudget>,
) -> Result<OutputChange> {
    let relative = input.output_path();
    let path = target.join(relative.as_os_str().as_bytes());
    check_directories(client, target, &relative).await?;
    let existing = client.lstat(&path).await.if_found()?;
    if let Some(file) = &existing {
        let mark = mark_of(client, file).await?;
        if !input.version.is_empty() && mark == versions_of(input, file) {
            options.progress.bytes_total.fetch_sub(input.size, Relaxed);
            return Ok(OutputChange::Unchanged);
        }
        let is_foreign = !mark.starts_with(output_version(file).as_bytes());
        if is_foreign && !options.is_dry_run && is_in_place(client, input, target).await? {
            // A kill can leave a complete output without its mark.
            if file.kind != FileKind::File || !Box::pin(has_same_bytes(client, input, file, options, windows)).await? {
                let message = format!("{path} exists with other content; remove it, or exclude this file");
                return Err(Error::new(ErrorKind::Exists, message));
            }
            set_mark(client, input, file).await?;
            return Ok(OutputChange::Unchanged);
        }
    }
    let has_replaced = existing.is_some();
    if options.is_dry_run {
        return Ok(OutputChange::Written { bytes: 0, has_replaced });
    }

    let name = Name::new(relative.file_name().unwrap_or_default().as_bytes())?;
    let parent = client.mkdir_all(path.parent()).await?.ino;
    let (profile, _) = client.namespace().profile(parent).await?;
    let room = StreamRoom::new(parent, profile, existing.as_ref());
    let (mut chunks, decoder) = decoding::start(client.clone(), input, options.progress.clone(), windows.turn());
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
    set_mark(client, input, &file).await?;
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

/// Whether the output is beside its input.
async fn is_in_place(client: &Client, input: &TreeInput, target: &RemotePath) -> Result<bool> {
    let InputLocation::Stored(ino) = input.location else { return Ok(false) };
    let path = target.join(input.path.as_os_str().as_bytes());
    Ok(client.lstat(&path).await.if_found()?.is_some_and(|attr| attr.ino == ino))
}

async fn has_same_bytes(
    client: &Client,
    input: &TreeInput,
    file: &Attr,
    options: &UnpackOptions,
    windows: &Arc<WindowBudget>,
) -> Result<bool> {
    let mut content = ContentReader::open(client, file.ino).await?;
    let mut stored = Bytes::new();
    let (mut chunks, decoder) = decoding::start(client.clone(), input, options.progress.clone(), windows.turn());
    let mut plain_bytes = 0;
    while let Some(mut plain) = chunks.recv().await {
        plain_bytes += plain.len() as u64;
        while !plain.is_empty() {
            if stored.is_empty() {
                let Some(next) = content.next_bytes().await? else { return Ok(false) };
                stored = next;
            }
            let length = plain.len().min(stored.len());
            if plain.split_to(length) != stored.split_to(length) {
                return Ok(false);
            }
        }
    }
    joined(decoder.await)??;
    Ok(plain_bytes == content.size())
}

/// Empty if the file has none.
async fn mark_of(client: &Client, file: &Attr) -> Result<Vec<u8>> {
    if file.xattr_bytes == 0 {
        return Ok(Vec::new());
    }
    match client.namespace().xattr(file.ino, XattrName::new(INPUT_XATTR)?).await {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NoAttribute) => Ok(Vec::new()),
        value => value,
    }
}

async fn set_mark(client: &Client, input: &TreeInput, file: &Attr) -> Result<()> {
    let name = XattrName::new(INPUT_XATTR)?;
    let mark = MetaOp::SetXattr { ino: file.ino, name, value: versions_of(input, file), mode: XattrMode::Either };
    client.namespace().apply(mark).await?;
    Ok(())
}

fn versions_of(input: &TreeInput, file: &Attr) -> Vec<u8> {
    format!("{}{} {}", output_version(file), input.size, input.version).into_bytes()
}

fn output_version(file: &Attr) -> String {
    format!("{} {} ", file.version.0, file.mtime.as_nanos())
}
