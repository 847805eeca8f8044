//! Copies one file from or to a stream of unknown length: `put -`, `get -`, and local files that do not report their
//! length.

use crate::content_reader::ContentReader;
use crate::tasks::{joined, stripes_in_flight};
use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::task::JoinSet;
use torchfs_core::layout::{Extent, Profile, Stripe, StripeShape};
use torchfs_core::meta::{Attr, ContentChange, FileKind, IfExists, MetaOp, NewInode, NewKind, SetTime};
use torchfs_core::stripe::content_bytes_per_stripe;
use torchfs_core::{Client, Context, Error, ErrorKind, IoContext, Result};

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
    let _retained = client.retain_uncommitted();
    let target = target.as_ref();
    let shown = || String::from_utf8_lossy(target).into_owned();
    let resolved = client.namespace().resolve(target).await.context(shown)?;
    if resolved.attr.as_ref().is_some_and(|attr| attr.kind == FileKind::Directory) {
        return Err(Error::new(ErrorKind::IsDirectory, format!("{}: a directory with this name exists", shown())));
    }
    let name = resolved.name.ok_or_else(|| Error::new(ErrorKind::IsDirectory, "the root is a directory"))?;
    let (profile, _) = client.namespace().profile(resolved.parent).await?;
    let content = store(client, profile, &mut reader).await.context(shown)?.content(SetTime::Now).context(shown)?;
    let (uid, gid) = client.owner();
    let inode = NewInode { kind: NewKind::File, mode: mode & !client.umask() & 0o7777, uid, gid, mtime: None };
    let inode = match &resolved.attr {
        Some(there) => inode.with_permissions_of(there),
        None => inode,
    };
    let if_exists = IfExists::Replace;
    let op = MetaOp::Create { parent: resolved.parent, name, inode, if_exists, content: Some(content) };
    client.namespace().apply_for_attr(op).await.context(shown)
}

/// The content of a stream on storage nodes. Metadata does not know it yet.
#[derive(Debug)]
pub struct StoredStream {
    size: u64,
    extents: Vec<Extent>,
    stripes: Vec<Stripe>,
    /// The result of reading the stream.
    ended: Result<()>,
}

impl StoredStream {
    /// The change that makes it the whole content of a file.
    ///
    /// # Errors
    /// The error of the stream, if reading it failed.
    pub fn content(self, mtime: SetTime) -> Result<ContentChange> {
        self.ended?;
        let (extents, stripes, size_min) = (self.extents, self.stripes, self.size);
        Ok(ContentChange { keep_bytes: Some(0), extents, holes: Vec::new(), stripes, size_min, mtime })
    }
}

/// Stores the content of a stream, one stripe at a time.
///
/// # Errors
/// Errors of the cluster. Errors of the stream are inside the result.
pub async fn store(
    client: &Client,
    profile: Profile,
    mut reader: impl AsyncRead + Unpin + Send,
) -> Result<StoredStream> {
    let mut writes = JoinSet::new();
    let mut stored = Vec::new();
    let mut size = 0;
    let ended = loop {
        let data = match read_full(&mut reader, content_bytes_per_stripe(profile) as usize, size).await {
            Ok(data) if data.is_empty() => break Ok(()),
            Ok(data) => data,
            Err(error) => break Err(error),
        };
        while writes.len() >= stripes_in_flight(client, profile) {
            stored.extend(next_stored(&mut writes).await?);
        }
        let (offset, len) = (size, data.len() as u64);
        let stripes = client.stripes().clone();
        writes.spawn(async move {
            let stripe = stripes.write(StripeShape::for_content(profile, len), data).await?;
            let extent = Extent { offset, len: len as u32, stripe: stripe.id, stripe_offset: 0 };
            Ok((extent, stripe))
        });
        size += len;
    };
    while let Some(one) = next_stored(&mut writes).await? {
        stored.push(one);
    }
    stored.sort_unstable_by_key(|(extent, _)| extent.offset);
    let (extents, stripes) = stored.into_iter().unzip();
    Ok(StoredStream { size, extents, stripes, ended })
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

type StoredExtent = (Extent, Stripe);

async fn next_stored(writes: &mut JoinSet<Result<StoredExtent>>) -> Result<Option<StoredExtent>> {
    writes.join_next().await.map(|done| joined(done)?).transpose()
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
