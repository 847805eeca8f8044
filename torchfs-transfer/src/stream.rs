//! Copies one file from or to a stream of unknown length: `put -`, `get -`, and local files that do not report their
//! length.

use crate::content_reader::ContentReader;
use crate::tasks::stripes_in_flight;
use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use torchfs_core::client::bulk::{StreamRoom, StripeSender, WrittenContent};
use torchfs_core::layout::Profile;
use torchfs_core::stripe::content_bytes_per_stripe;
use torchfs_core::{Client, Context, Error, ErrorKind, IoContext, Result};
use torchfs_protocol::IfFound;
use torchfs_protocol::meta::{Attr, FileKind, IfExists, MetaOp, NewInode, NewKind};

/// Creates or replaces a file with the content of a stream of any length. The file becomes visible only when the stream
/// has ended and all data is stored. A new file gets the permissions in `mode` that the client's umask leaves.
///
/// # Errors
/// If the stream or the cluster fails. An existing file at `target` is then unchanged.
pub async fn put_stream(
    client: &Client,
    mut reader: impl AsyncRead + Unpin + Send,
    target: impl AsRef<[u8]>,
    mode: u32,
) -> Result<Attr> {
    let client = &client.for_upload();
    let target = target.as_ref();
    let shown = || String::from_utf8_lossy(target).into_owned();
    let resolved = client.namespace().resolve(target).await.context(shown)?;
    if resolved.attr.as_ref().is_some_and(|attr| attr.kind == FileKind::Directory) {
        return Err(Error::new(ErrorKind::IsDirectory, format!("{}: a directory with this name exists", shown())));
    }
    let name = resolved.name.ok_or_else(|| Error::new(ErrorKind::IsDirectory, "the root is a directory"))?;
    let (profile, _) = client.namespace().profile(resolved.parent).await?;
    let room = StreamRoom::new(resolved.parent, profile, resolved.attr.as_ref());
    let content = store(client, profile, Some(room), &mut reader).await.context(shown)?.context(shown)?;
    let (uid, gid) = client.owner();
    let inode = NewInode { kind: NewKind::File, mode: mode & !client.umask() & 0o7777, uid, gid, mtime: None };
    // A stream cannot be read again. So it goes to the directory of its start, also if that has been renamed.
    let (parent, size) = (resolved.parent, content.data_bytes());
    let inode = match client.namespace().lookup(parent, name.clone()).await.if_found().context(shown)? {
        Some(there) => inode.with_permissions_of(&there),
        None => inode,
    };
    let (if_exists, content) = (IfExists::Replace, Some(content.into_file(size, None)));
    client.namespace().publish(MetaOp::Create { parent, name, inode, if_exists, content }).await.context(shown)
}

/// Stores the content of a stream, several stripes at a time. It stops where the content passes its `room`.
/// Errors of the stream are inside the result.
pub async fn store(
    client: &Client,
    profile: Profile,
    mut room: Option<StreamRoom>,
    mut reader: impl AsyncRead + Unpin + Send,
) -> Result<Result<WrittenContent>> {
    let mut sender = StripeSender::new(client, profile);
    let ended = loop {
        match read_full(&mut reader, content_bytes_per_stripe(profile) as usize, sender.sent_bytes()).await {
            Ok(data) if !data.is_empty() => {
                if let Some(room) = &mut room {
                    room.admit(client, sender.sent_bytes() + data.len() as u64).await?;
                }
                sender.wait(stripes_in_flight(client, profile) - 1).await?;
                sender.send(vec![data], ());
            }
            ended => break ended,
        }
    };
    sender.wait(0).await?;
    if ended.is_err() {
        client.stripes().discard(&sender.written.stripes);
    }
    Ok(ended.map(|_| sender.written))
}

/// Reads until there are `bytes` bytes or the stream ends. It has had `earlier_bytes` so far.
async fn read_full(reader: &mut (impl AsyncRead + Unpin), bytes: usize, earlier_bytes: u64) -> Result<Bytes> {
    let mut data = BytesMut::with_capacity(earlier_bytes.min(bytes as u64) as usize);
    while data.len() < bytes {
        // The buffer grows as needed, so that a short stream does not allocate a whole stripe.
        data.reserve((bytes - data.len()).min(data.len().max(64 << 10)));
        let room = bytes - data.len();
        if (&mut *reader).take(room as u64).read_buf(&mut data).await.io(|| "read the stream")? == 0 {
            break;
        }
    }
    Ok(data.freeze())
}

/// Writes a file's content to a stream and returns its size. Data is fetched ahead of the write position.
///
/// # Errors
/// If the stream or the cluster fails. The bytes written before the failure are correct.
pub async fn get_stream(
    client: &Client,
    source: impl AsRef<[u8]>,
    mut writer: impl AsyncWrite + Unpin + Send,
) -> Result<u64> {
    let source = source.as_ref();
    let shown = || String::from_utf8_lossy(source).into_owned();
    let resolved = client.namespace().resolve(source).await.context(shown)?;
    let found = resolved.attr.ok_or_else(|| Error::new(ErrorKind::NotFound, format!("{}: no such file", shown())))?;
    match found.kind {
        FileKind::File => {}
        FileKind::Directory => return Err(Error::new(ErrorKind::IsDirectory, format!("{}: is a directory", shown()))),
        _ => return Err(Error::new(ErrorKind::InvalidInput, format!("{}: is not a regular file", shown()))),
    }
    let mut content = ContentReader::open(client, found.ino).await.context(shown)?;
    while let Some(data) = content.next_bytes().await.context(shown)? {
        writer.write_all(&data).await.io(|| "write the stream")?;
    }
    writer.flush().await.io(|| "write the stream")?;
    Ok(content.size())
}
