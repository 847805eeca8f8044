//! Operations on paths. Every error message begins with the path: `/a/b: no such file`.

mod line_scan;
mod quotas;
mod real_path;
mod record_hashes;
pub(super) mod removal;
mod settings;
pub(super) mod snapshot_digest;
pub(super) mod snapshot_indexing;
pub(super) mod snapshot_lineage;
pub(super) mod snapshots;
pub(super) mod sorted_walk;
pub(super) mod tree;
pub(super) mod undelete;
mod version_check;
pub(super) mod versions;
mod whole_files;

use super::Client;
use crate::AsPath;
use crate::error::{Context, Error, ErrorKind, Result};
use crate::ids::InodeId;
use crate::layout::Profile;
use crate::namespace::{TreePages, TreeRoot, shown};
use crate::remote_path::{RemotePath, without_scheme};
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryFutureExt, TryStreamExt};
use removal::{Disposal, TreeRemoval, check_removable};
use std::path::Path;
use torchfs_protocol::meta::{
    Attr, AttrChange, DirEntry, FileKind, IfExists, Listing, MetaOp, Name, NewInode, NewKind, RenameMode, Resolved,
};
use torchfs_protocol::settings::DIRECTORY_DEPTH_MAX;

/// Further passes over a tree before [`Client::remove_all`] fails. Other clients may change entries between listing and
/// removal.
const REPEATED_PASSES_MAX: u32 = 8;

impl Client {
    /// Attributes of the inode at a path. Symbolic links are followed.
    pub async fn stat<F>(&self, path: impl AsPath<F>) -> Result<Attr> {
        let path = path.path_bytes();
        self.existing(path).await.context(|| shown(path))
    }

    /// Attributes of the inode at a path. A symbolic link at the end is not followed.
    pub async fn lstat<F>(&self, path: impl AsPath<F>) -> Result<Attr> {
        let path = path.path_bytes();
        self.existing_no_follow(path).await.map(|(attr, _)| attr).context(|| shown(path))
    }

    /// Lists all entries of a directory, sorted by name.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`.
    pub async fn list<F>(&self, path: impl AsPath<F>) -> Result<Vec<DirEntry>> {
        self.read_dir(path).try_collect().await
    }

    /// The entries of a directory, sorted by name. They are fetched in pages of 4,096, so a directory of any size needs
    /// little memory. Entries that are created or removed meanwhile may be missing or included.
    ///
    /// ```
    /// use futures::TryStreamExt;
    /// # async fn example(client: &torchfs_core::Client) -> torchfs_core::Result<()> {
    /// let mut entries = client.read_dir("/data");
    /// while let Some(entry) = entries.try_next().await? {
    ///     println!("{} has {} bytes", entry.name, entry.attr.size);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The stream ends after an error: `NotFound`, `NotDirectory`, or another error of metadata.
    pub fn read_dir<F>(&self, path: impl AsPath<F>) -> BoxStream<'static, Result<DirEntry>> {
        let (client, path) = (self.clone(), path.path_bytes().to_vec());
        let name = shown(&path);
        let entries = async move {
            let ino = client.existing(&path).await?.ino;
            let (pages, mut listed) = (client.namespace().list(ino).pages(), 0);
            let entries = move |page: Listing| {
                client.vfs().listed(listed, &page.entries);
                listed += page.entries.len() as u64;
                stream::iter(page.entries).map(Ok)
            };
            Ok(pages.map_ok(entries).try_flatten())
        };
        entries.try_flatten_stream().map_err(move |error: Error| error.context(&name)).boxed()
    }

    /// Creates a directory with mode 0777, reduced by the umask.
    ///
    /// # Errors
    /// `Exists`, or `NotFound` for the parent directory.
    pub async fn mkdir<F>(&self, path: impl AsPath<F>) -> Result<Attr> {
        let path = path.path_bytes();
        self.make(path, NewKind::Directory, IfExists::Fail).await.context(|| shown(path))
    }

    /// Creates a directory and its missing parents. Existing directories are accepted.
    ///
    /// # Errors
    /// `NotDirectory` if a parent is not a directory, `Exists` if the path itself is something else. `NameTooLong`,
    /// before anything is created, if a name is too long or the path too deep.
    pub async fn mkdir_all<F>(&self, path: impl AsPath<F>) -> Result<Attr> {
        let path = without_scheme(path.path_bytes());
        match self.existing(path).await {
            Ok(attr) if attr.kind == FileKind::Directory => return Ok(attr),
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.context(shown(path))),
            _ => {}
        }
        check_limits(path).context(|| shown(path))?;
        let mut attr = self.stat("/").await?;
        let mut above = Vec::new();
        for component in path.split(|&byte| byte == b'/').filter(|component| !component.is_empty()) {
            above.push(b'/');
            above.extend_from_slice(component);
            attr = self.make(&above, NewKind::Directory, IfExists::Keep).await.context(|| shown(&above))?;
        }
        Ok(attr)
    }

    /// Renames an entry and replaces an existing target, like rename(2).
    ///
    /// It first commits this client's flushed writers at or below the source. They stay open.
    ///
    /// # Errors
    /// The errors of rename(2) and of those commits. `Io` if writes to the source were discarded, or if it would
    /// replace a file before its own content is flushed.
    pub async fn rename<F, G>(&self, from: impl AsPath<F>, to: impl AsPath<G>) -> Result<()> {
        self.rename_as(from.path_bytes(), to.path_bytes(), RenameMode::Replace).await
    }

    pub(crate) async fn rename_as(&self, from: &[u8], to: &[u8], mode: RenameMode) -> Result<()> {
        let source = self.entry(from).await.context(|| shown(from))?;
        let target = self.entry(to).await.context(|| shown(to))?;
        let rename = async {
            let writers = self.complete_renamed(from, to).await?;
            self.vfs().rename(source, target, mode).await?;
            writers.into_iter().for_each(|writer| writer.note_moved(to));
            self.note_created(to);
            Ok::<_, Error>(())
        };
        rename.await.context(|| format!("rename {} to {}", shown(from), shown(to)))
    }

    /// Removes a file, link or other entry that is not a directory.
    ///
    /// # Errors
    /// `NotFound`, `IsDirectory`.
    pub async fn unlink<F>(&self, path: impl AsPath<F>) -> Result<()> {
        let path = path.path_bytes();
        let unlink = async {
            let resolved = self.namespace().resolve_no_follow(path).await?;
            let Some(name) = resolved.name else {
                return Err(Error::new(ErrorKind::IsDirectory, "this is the root directory"));
            };
            self.vfs().unlink(resolved.parent, name).await.map(drop)
        };
        let removed = unlink.await;
        // A discarded upload has left no file.
        if removed.as_ref().err().is_none_or(|error| error.kind() == ErrorKind::NotFound) {
            self.forget_discarded(path);
        }
        removed.context(|| shown(path))
    }

    /// Removes an empty directory.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, `NotEmpty`.
    pub async fn rmdir<F>(&self, path: impl AsPath<F>) -> Result<()> {
        let path = path.path_bytes();
        let rmdir = async {
            let (parent, name) = self.entry(path).await?;
            self.namespace().rmdir(parent, name).await
        };
        rmdir.await.context(|| shown(path))
    }

    /// Removes a path and everything below it, in batches. Returns the number of removed names.
    ///
    /// # Errors
    /// `NotFound`, or the first error that persists after retries. `ReadOnly` for a path in a snapshot, and for one with a
    /// snapshot below it. Then only snapshots and the directories that lead to them are left.
    pub async fn remove_all<F>(&self, path: impl AsPath<F>) -> Result<u64> {
        let path = path.path_bytes();
        self.remove_tree(path, Disposal::Keep).await.inspect(|_| self.forget_discarded(path)).context(|| shown(path))
    }

    /// [`Client::remove_all`], but the removed files cannot be restored. Their space is free within seconds, unless a
    /// client reports them as open. [`Client::drop_versions`] deletes the directories, and what was removed before.
    ///
    /// # Errors
    /// As [`Client::remove_all`].
    pub async fn purge<F>(&self, path: impl AsPath<F>) -> Result<u64> {
        let path = path.path_bytes();
        self.remove_tree(path, Disposal::Drop).await.inspect(|_| self.forget_discarded(path)).context(|| shown(path))
    }

    async fn dispose(&self, files: Vec<InodeId>, disposal: Disposal) -> Result<()> {
        if disposal != Disposal::Drop || files.is_empty() {
            return Ok(());
        }
        self.namespace().apply_for_done(MetaOp::DropVersions(files)).await
    }

    async fn remove_tree(&self, path: &[u8], disposal: Disposal) -> Result<u64> {
        let (attr, resolved) = self.existing_no_follow(path).await?;
        let (parent, name) = parent_and_name(resolved)?;
        check_removable(&attr)?;
        if attr.kind != FileKind::Directory {
            let removed = self.vfs().unlink(parent, name).await?;
            return self.dispose(vec![removed.ino], disposal).await.map(|()| 1);
        }
        let (mut removed, mut passes) = (0, 0);
        loop {
            let mut failure: Option<Error> = None;
            let on_failure = &mut |path: &Path, error: Error| {
                if error.kind() != ErrorKind::NotEmpty {
                    failure.get_or_insert_with(|| error.context(shown(path.as_os_str().as_encoded_bytes())));
                }
                Ok(())
            };
            let tree = TreePages::new(self.namespace(), TreeRoot::whole(attr.ino), RemotePath::new(b"/"), usize::MAX);
            let mut removal = TreeRemoval { client: self, disposal, is_kept: &|_, _| false, on_failure };
            removed += removal.remove_pages(tree).await?;
            passes += 1;
            // No further pass would remove a snapshot.
            if let Some(error) = failure.take_if(|error| error.kind() == ErrorKind::ReadOnly) {
                return Err(error);
            }
            match self.namespace().rmdir(parent, name.clone()).await {
                Ok(()) => return Ok(removed + 1),
                // The client may write the directory, and not the one above it.
                Err(error) if error.kind() == ErrorKind::PermissionDenied && removed > 0 => {
                    return Err(error.context(format!("{removed} entries are removed, and the directory itself stays")));
                }
                Err(error) if error.kind() != ErrorKind::NotEmpty => return Err(error),
                Err(error) if passes > REPEATED_PASSES_MAX => return Err(failure.unwrap_or(error)),
                Err(_) => {}
            }
        }
    }

    /// Creates a symbolic link.
    ///
    /// # Errors
    /// `Exists`, or `NotFound` for the directory.
    pub async fn symlink<F, G>(&self, target: impl AsPath<F>, path: impl AsPath<G>) -> Result<Attr> {
        let path = path.path_bytes();
        let kind = NewKind::Symlink(target.path_bytes().to_vec());
        let link = async {
            let (parent, name) = self.entry(path).await?;
            self.namespace().create(parent, name, self.new_inode(kind), IfExists::Fail).await
        };
        link.await.context(|| shown(path))
    }

    /// Adds a name to a file.
    ///
    /// # Errors
    /// `NotFound`, `Exists`, or `NotPermitted` for a directory.
    pub async fn link<F, G>(&self, existing: impl AsPath<F>, path: impl AsPath<G>) -> Result<Attr> {
        let path = path.path_bytes();
        let ino = self.lstat(existing).await?.ino;
        let link = async {
            let (parent, name) = self.entry(path).await?;
            self.vfs().link(ino, parent, name).await
        };
        link.await.context(|| shown(path))
    }

    /// Returns the target of a symbolic link.
    ///
    /// # Errors
    /// `InvalidInput` if the path is not a link.
    pub async fn read_link<F>(&self, path: impl AsPath<F>) -> Result<Vec<u8>> {
        let path = path.path_bytes();
        let read = async {
            let (attr, _) = self.existing_no_follow(path).await?;
            if attr.kind != FileKind::Symlink {
                return Err(Error::new(ErrorKind::InvalidInput, "not a symbolic link"));
            }
            self.namespace().read_link(attr.ino).await
        };
        read.await.context(|| shown(path))
    }

    /// Changes attributes.
    pub async fn set_attr<F>(&self, path: impl AsPath<F>, change: AttrChange) -> Result<Attr> {
        let path = path.path_bytes();
        let set = async { self.vfs().set_attr_inode(self.existing(path).await?.ino, change).await };
        set.await.context(|| shown(path))
    }

    /// The erasure code of a file, or of new files in a directory.
    pub async fn profile<F>(&self, path: impl AsPath<F>) -> Result<Profile> {
        let path = path.path_bytes();
        let profile = async { self.namespace().profile(self.existing(path).await?.ino).await };
        profile.await.map(|(profile, _)| profile).context(|| shown(path))
    }

    /// Sets the erasure code of a directory.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`.
    pub async fn set_profile<F>(&self, path: impl AsPath<F>, profile: Profile) -> Result<()> {
        let path = path.path_bytes();
        let op = MetaOp::SetProfile { ino: self.stat(path).await?.ino, profile: Some(profile) };
        self.namespace().apply_for_done(op).await.context(|| shown(path))
    }

    pub(super) async fn existing(&self, path: &[u8]) -> Result<Attr> {
        self.namespace().resolve(path).await?.attr.ok_or_else(no_such_file)
    }

    /// The directory and the last name of a path, which need not exist.
    pub(in crate::client) async fn entry(&self, path: &[u8]) -> Result<(InodeId, Name)> {
        parent_and_name(self.namespace().resolve_no_follow(path).await?)
    }

    async fn existing_no_follow(&self, path: &[u8]) -> Result<(Attr, Resolved)> {
        let mut resolved = self.namespace().resolve_no_follow(path).await?;
        let attr = resolved.attr.take().ok_or_else(no_such_file)?;
        Ok((attr, resolved))
    }

    fn make<'a>(&'a self, path: &'a [u8], kind: NewKind, if_exists: IfExists) -> BoxFuture<'a, Result<Attr>> {
        Box::pin(async move {
            // mkdir(2) does not create a directory at the target of a link. An existing directory may be behind a link.
            let resolved = self.namespace().resolve_no_follow(path).await?;
            let Some(found) = resolved.attr else {
                let taken = || Error::new(ErrorKind::Exists, "this is the root directory");
                let name = resolved.name.ok_or_else(taken)?;
                return self.namespace().create(resolved.parent, name, self.new_inode(kind), if_exists).await;
            };
            if if_exists == IfExists::Keep {
                let found = if found.kind == FileKind::Symlink { self.existing(path).await? } else { found };
                if found.kind == kind.kind() {
                    return Ok(found);
                }
            }
            Err(Error::new(ErrorKind::Exists, "the name is taken"))
        })
    }

    /// A new inode with this client's owner and the permissions that its umask leaves.
    pub(super) fn new_inode(&self, kind: NewKind) -> NewInode {
        let (uid, gid) = self.owner();
        let mode = match kind {
            NewKind::Symlink(_) => 0o777,
            NewKind::Directory => 0o777 & !self.umask(),
            _ => 0o666 & !self.umask(),
        };
        NewInode { kind, mode, uid, gid, mtime: None }
    }
}

pub(super) fn is_directory() -> Error {
    Error::new(ErrorKind::IsDirectory, "this is a directory")
}

pub(super) fn no_such_file() -> Error {
    Error::new(ErrorKind::NotFound, "no such file")
}

/// The parent directory and name of a path. The root has none.
pub(super) fn parent_and_name(resolved: Resolved) -> Result<(InodeId, Name)> {
    let root = || Error::new(ErrorKind::InvalidInput, "this is the root directory");
    Ok((resolved.parent, resolved.name.ok_or_else(root)?))
}

/// Checks the names and the depth of a new directory's path. Metadata checks the depth again, with links resolved.
fn check_limits(path: &[u8]) -> Result<()> {
    let (mut depth, mut deepest) = (0usize, 0);
    for component in path.split(|&byte| byte == b'/') {
        match component {
            b"" | b"." => {}
            b".." => depth = depth.saturating_sub(1),
            name => {
                Name::new(name)?;
                depth += 1;
            }
        }
        deepest = deepest.max(depth);
    }
    if deepest <= DIRECTORY_DEPTH_MAX {
        return Ok(());
    }
    let message =
        format!("a directory cannot be {deepest} levels below the root; at most {DIRECTORY_DEPTH_MAX} are possible");
    Err(Error::new(ErrorKind::NameTooLong, message))
}
