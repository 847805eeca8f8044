//! Operations on files by path: open them, and read or replace their whole content.

use super::is_directory;
use crate::AsPath;
use crate::client::bulk::WrittenContent;
use crate::client::{BatchEntry, Client, File, OpenMode, OpenOptions};
use crate::error::{Context, Error, ErrorKind, Result};
use crate::namespace::{refuse_frozen, shown};
use crate::remote_path::without_scheme;
use bytes::Bytes;
use torchfs_protocol::meta::{Attr, FileKind, IfExists, MetaOp, NewInode, NewKind};

impl Client {
    /// Opens a file for reading. [`OpenOptions`] has other modes.
    ///
    /// # Errors
    /// `NotFound`, `IsDirectory`.
    pub async fn open<F>(&self, path: impl AsPath<F>) -> Result<File> {
        OpenOptions::new().read(true).open(self, path).await
    }

    /// Opens a file for writing. Creates it if it does not exist, and truncates it if it does. The old content is
    /// replaced when the new one is [committed](File::close), and not before.
    ///
    /// # Errors
    /// `NotFound` for the parent directory, `IsDirectory`, `ReadOnly` in a snapshot.
    pub async fn create<F>(&self, path: impl AsPath<F>) -> Result<File> {
        OpenOptions::new().write(true).create(true).truncate(true).open(self, path).await
    }

    /// Opens a file for writing, or creates it with this inode.
    pub(in crate::client) async fn open_or_create(&self, path: &[u8], inode: NewInode) -> Result<File> {
        let resolved = self.namespace().resolve(path).await?;
        match (resolved.attr, resolved.name) {
            (Some(attr), _) => self.open_as(attr.ino, OpenMode::ReadWrite).await,
            (None, Some(name)) => self.vfs().create_inode(resolved.parent, name, inode, IfExists::Keep).await,
            (None, None) => Err(Error::new(ErrorKind::IsDirectory, "this is the root directory")),
        }
    }

    /// Reads a whole file.
    ///
    /// # Errors
    /// See [`Client::open`] and [`File::read_at`].
    pub async fn read_file<F>(&self, path: impl AsPath<F>) -> Result<Bytes> {
        let path = without_scheme(path.path_bytes());
        if self.inner.orders.frozen.has_file(path) {
            return self.read_batch(&[BatchEntry::file(path)]).await.remove(0);
        }
        let file = self.open(path).await?;
        usize::try_from(file.attr().size)
            .map_err(|_| Error::new(ErrorKind::TooLarge, format!("{}: too large for memory", shown(path))))?;
        // The read may move to a newer version, which can be longer.
        file.read_at(0, usize::MAX).await.context(|| shown(path))
    }

    /// Creates a file or atomically replaces its whole content. Open handles keep the old content.
    ///
    /// # Errors
    /// `NotFound` for the parent directory, `IsDirectory`. `NoSpace` or `Unavailable` if the content cannot be stored;
    /// the file is then unchanged.
    pub async fn write_file<F>(&self, path: impl AsPath<F>, data: impl Into<Bytes>) -> Result<Attr> {
        let path = path.path_bytes();
        let written = self.home().run(self.replace_file(path, data.into())).await;
        written.inspect(|attr| self.note_replaced(path, attr.ino)).context(|| shown(path))
    }

    async fn replace_file(&self, path: &[u8], data: Bytes) -> Result<Attr> {
        let resolved = self.namespace().resolve(path).await?;
        let name = resolved.name.ok_or_else(is_directory)?;
        let mut inode = self.new_inode(NewKind::File);
        match &resolved.attr {
            Some(attr) if attr.kind == FileKind::Directory => return Err(is_directory()),
            Some(attr) => {
                refuse_frozen(attr)?;
                inode = inode.with_permissions_of(attr);
            }
            None => {}
        }
        if resolved.attr.is_none()
            && let Some(attr) =
                self.queue_file((resolved.parent, name.clone()), inode.clone(), std::slice::from_ref(&data)).await
        {
            return Ok(attr);
        }
        let (profile, _) = self.namespace().profile(resolved.parent).await?;
        let owner = self.stripes().with_new_owner();
        let stripes = if data.is_empty() { Vec::new() } else { owner.write_all(profile, data).await? };
        let content = WrittenContent::in_stripes(stripes, 0).into_change(0);
        let op = MetaOp::Create {
            parent: resolved.parent,
            name,
            inode,
            if_exists: IfExists::Replace,
            content: Some(content),
        };
        self.namespace().publish(op).await
    }
}
