//! [`BatchResolver`]: resolves the paths of a batch, and each directory that several of them share only once.

use crate::content::{FileContent, ListedStripes};
use crate::error::{ErrorKind, Result};
use crate::namespace::Namespace;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::OnceCell;
use torchfs_protocol::meta::{Attr, FileKind, Name};
use torchfs_protocol::settings::PATH_BYTES_MAX;

/// A directory is listed if a batch has so many whole files of it, and one of so many of its entries. Each file would
/// otherwise cost two requests.
const LISTED_PART: usize = 16;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::client) enum BatchContent {
    WholeFiles,
    /// Their files are large, so a listing would have many extents.
    Ranges,
}

pub(super) struct BatchResolver<'a> {
    content: BatchContent,
    namespace: &'a Namespace,
    directories: HashMap<&'a [u8], BatchDirectory>,
}

/// The regular files of a directory by their names.
type ListedContents = HashMap<Vec<u8>, Arc<FileContent>>;

#[derive(Default)]
struct BatchDirectory {
    /// How many paths of the batch are in it.
    paths: usize,
    /// `None` if its path is no directory.
    inode: OnceCell<Result<Option<Attr>>>,
    files: OnceCell<Result<ListedContents>>,
}

/// The directory of a path, and its last name.
fn split(path: &[u8]) -> Option<(&[u8], &[u8])> {
    let slash = path.iter().rposition(|&byte| byte == b'/').filter(|_| path.len() <= PATH_BYTES_MAX)?;
    Some(path.split_at(slash + 1))
}

impl<'a> BatchResolver<'a> {
    pub fn new(namespace: &'a Namespace, paths: &[&'a [u8]], content: BatchContent) -> Self {
        let mut directories: HashMap<_, BatchDirectory> = HashMap::new();
        for (directory, _) in paths.iter().filter_map(|path| split(path)) {
            directories.entry(directory).or_default().paths += 1;
        }
        BatchResolver { content, namespace, directories }
    }

    /// The file at a path, if its directory is worth a listing. A client with a lease remembers single answers instead.
    pub async fn listed(&self, path: &[u8]) -> Result<Option<Arc<FileContent>>> {
        if self.content == BatchContent::WholeFiles
            && !self.namespace.has_cached_names(path)
            && let Some((directory, name)) = split(path)
            && let Some(BatchDirectory { paths: paths @ LISTED_PART.., inode, files }) = self.directories.get(directory)
            && let Ok(Some(attr)) = inode.get_or_init(|| self.directory(directory)).await
            && attr.size <= (paths * LISTED_PART) as u64
        {
            match files.get_or_init(|| Box::pin(self.list(attr))).await {
                Ok(files) => return Ok(files.get(name).cloned()),
                Err(error) if error.kind().is_transient() => return Err(error.clone()),
                // Each path gets its own answer.
                Err(_) => {}
            }
        }
        Ok(None)
    }

    async fn list(&self, directory: &Attr) -> Result<ListedContents> {
        let (mut pages, mut files) = (self.namespace.list(directory.ino).with_extents(), HashMap::new());
        while let Some(page) = pages.next_page().await? {
            let stripes = ListedStripes::new(page.stripes);
            for entry in page.entries.iter().filter(|entry| entry.attr.kind == FileKind::File) {
                files.insert(entry.name.as_bytes().to_vec(), Arc::new(FileContent::of_entry(entry, &stripes)));
            }
        }
        Ok(files)
    }

    /// The attributes that [`Namespace::resolve`] finds.
    pub async fn resolve(&self, path: &[u8]) -> Result<Option<Attr>> {
        if let Some((directory, name)) = split(path)
            && let Some(BatchDirectory { paths: 2.., inode, .. }) = self.directories.get(directory)
            && let Ok(name) = Name::new(name.to_vec())
            && let Some(parent) = inode.get_or_init(|| self.directory(directory)).await.clone()?
        {
            match self.namespace.lookup(parent.ino, name).await {
                Ok(attr) if attr.kind != FileKind::Symlink => return Ok(Some(attr)),
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                // A link is followed below. A directory may have been replaced since it was resolved.
                _ => {}
            }
        }
        Ok(Box::pin(self.namespace.resolve(path)).await?.attr)
    }

    async fn directory(&self, path: &[u8]) -> Result<Option<Attr>> {
        let attr = Box::pin(self.namespace.resolve(path)).await?.attr;
        Ok(attr.filter(|attr| attr.kind == FileKind::Directory))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Client;

    #[tokio::test]
    async fn each_path_resolves_as_it_does_alone() {
        let client = Client::in_memory().await.unwrap();
        client.mkdir_all("/d/sub").await.unwrap();
        client.write_file("/d/file", "bytes").await.unwrap();
        client.symlink("file", "/d/link").await.unwrap();
        client.symlink("d", "/alias").await.unwrap();
        let directories = ["", "/", "/d/", "d//", "/alias/", "/d/sub/../", "/none/", "/none/x/", "/d/file/"];
        let names = ["file", "link", "sub", "none", ".", "..", "", &"n".repeat(256)];
        let paths: Vec<String> = directories.iter().flat_map(|at| names.map(|name| format!("{at}{name}"))).collect();
        let paths: Vec<&[u8]> = paths.iter().map(String::as_bytes).collect();
        let resolver = BatchResolver::new(client.namespace(), &paths, BatchContent::Ranges);
        for path in paths {
            let alone = client.namespace().resolve(path).await.map(|resolved| resolved.attr);
            let kind = |error: crate::Error| error.kind();
            assert_eq!(resolver.resolve(path).await.map_err(kind), alone.map_err(kind), "{}", path.escape_ascii());
        }
    }
}
