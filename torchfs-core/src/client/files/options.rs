//! [`OpenOptions`]: how a file is opened by path, as in `std::fs`.

use crate::AsPath;
use crate::client::writing::pending_saves::SaveTarget;
use crate::client::{Client, File, OpenMode};
use crate::error::{Context, Error, ErrorKind, Result};
use crate::namespace::{plain, shown};
use torchfs_protocol::meta::{IfExists, NewKind};

/// Options for opening a file, with the meaning of [`std::fs::OpenOptions`]. A file that is open for writing can also
/// be read.
///
/// ```
/// use torchfs_core::OpenOptions;
/// # async fn example(client: &torchfs_core::Client) -> torchfs_core::Result<()> {
/// let log = OpenOptions::new().append(true).create(true).open(client, "/log").await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpenOptions {
    read: bool,
    write: bool,
    append: bool,
    truncate: bool,
    create: bool,
    create_new: bool,
}

impl OpenOptions {
    /// All options are off. [`OpenOptions::open`] requires `read`, `write` or `append`.
    pub fn new() -> Self {
        OpenOptions::default()
    }

    /// Opens the file for reading.
    #[must_use]
    pub fn read(mut self, read: bool) -> Self {
        self.read = read;
        self
    }

    /// Opens the file for writing. An existing file keeps its content.
    #[must_use]
    pub fn write(mut self, write: bool) -> Self {
        self.write = write;
        self
    }

    /// Opens the file for writing. [`File::writer`] then begins at the end of the file.
    #[must_use]
    pub fn append(mut self, append: bool) -> Self {
        self.append = append;
        self
    }

    /// Truncates the file to 0 bytes. Like each change, this takes effect with the next commit. Until then, other
    /// clients see the old content.
    #[must_use]
    pub fn truncate(mut self, truncate: bool) -> Self {
        self.truncate = truncate;
        self
    }

    /// Creates the file if it does not exist.
    #[must_use]
    pub fn create(mut self, create: bool) -> Self {
        self.create = create;
        self
    }

    /// Creates the file, and fails if the name exists. `create` and `truncate` are then ignored.
    #[must_use]
    pub fn create_new(mut self, create_new: bool) -> Self {
        self.create_new = create_new;
        self
    }

    /// Opens a file.
    ///
    /// # Errors
    /// - `NotFound` if the file does not exist and is not created, or for the parent directory
    /// - `Exists` with `create_new`
    /// - `IsDirectory`
    /// - `InvalidInput` if the options contradict each other
    pub async fn open<F>(self, client: &Client, path: impl AsPath<F>) -> Result<File> {
        let path = path.path_bytes();
        let file = self.find_or_create(client, path).await.context(|| shown(path))?;
        if file.mode == OpenMode::Read {
            file.begin_reading_at(Some(path));
        } else {
            file.open.path.lock().get_or_insert_with(|| plain(path).into_owned());
            let version = file.open.state().latest.attr.version;
            let is_whole = self.truncate || self.create_new;
            client
                .note_next_write(&SaveTarget {
                    path: plain(path).into_owned(),
                    file: Some((file.open.ino, version)),
                    is_whole,
                })
                .await?;
        }
        if let Some(writer) = file.reader.writer.as_ref().filter(|_| self.truncate || self.create_new) {
            writer.begin_replacement();
            client.note_created(path);
        }
        Ok(file)
    }

    async fn find_or_create(self, client: &Client, path: &[u8]) -> Result<File> {
        let mode = self.mode()?;
        let mut file = if self.create_new {
            client.create_new(path).await?
        } else if self.create {
            client.open_or_create(path, client.new_inode(NewKind::File)).await?
        } else {
            client.open_as(client.existing(path).await?.ino, mode).await?
        };
        file.mode = mode;
        if self.truncate && file.attr().size > 0 {
            file.truncate(0).await?;
        }
        Ok(file)
    }

    fn mode(self) -> Result<OpenMode> {
        let (mode, is_valid) = match self {
            OpenOptions { append: true, .. } => (OpenMode::Append, !self.truncate || self.create_new),
            OpenOptions { write: true, .. } => (OpenMode::ReadWrite, true),
            _ => (OpenMode::Read, self.read && !(self.truncate || self.create || self.create_new)),
        };
        let invalid = || Error::new(ErrorKind::InvalidInput, format!("these options contradict each other: {self:?}"));
        is_valid.then_some(mode).ok_or_else(invalid)
    }
}

impl Client {
    /// Creates a file whose name must not exist.
    async fn create_new(&self, path: &[u8]) -> Result<File> {
        let resolved = self.namespace().resolve_no_follow(path).await?;
        match resolved.name {
            Some(name) if resolved.attr.is_none() => {
                self.vfs().create_inode(resolved.parent, name, self.new_inode(NewKind::File), IfExists::Fail).await
            }
            _ => Err(Error::new(ErrorKind::Exists, "the name is taken")),
        }
    }
}
