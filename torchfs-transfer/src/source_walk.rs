//! The start of an upload: [`Destination`] is where it goes, and [`SourceWalk`] finds what there is to copy.

use crate::exclusions::Exclusions;
use crate::links::SourceLinks;
use crate::tasks::blocking;
use crate::walk::{OwnerPolicy, SourceTree, TargetDirectory, WalkEvent, Walker};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use torchfs_core::namespace::Namespace;
use torchfs_core::{Client, Context, Error, ErrorKind, InodeId, Result};
use torchfs_protocol::meta::{FileKind, Name, Resolved};

/// Entries that the walker may find ahead of the driver.
pub const FOUND_MAX: usize = 1024;

/// The target of the copy.
#[derive(Debug)]
pub struct Destination {
    pub parent: InodeId,
    pub name: Name,
    /// The existing directory, if the target is one.
    pub existing_target: Option<InodeId>,
}

impl Destination {
    /// Finds the target of a copy. `directory` says whether the source is one.
    /// Fails with `IsDirectory` or `NotDirectory` if something of another kind has the name.
    pub async fn find(namespace: &Namespace, target: &[u8], directory: bool) -> Result<Self> {
        let resolved = namespace.resolve(target).await.context(|| String::from_utf8_lossy(target).into_owned())?;
        Destination::of(resolved, target, directory)
    }

    /// As [`Destination::find`], for a target that is resolved already.
    /// Fails with `IsDirectory` or `NotDirectory` if something of another kind has the name.
    pub fn of(resolved: Resolved, target: &[u8], directory: bool) -> Result<Self> {
        let shown = || String::from_utf8_lossy(target).into_owned();
        let existing_target = match &resolved.attr {
            Some(attr) if attr.kind == FileKind::Directory && directory => Some(attr.ino),
            Some(attr) if attr.kind == FileKind::Directory => {
                return Err(Error::new(
                    ErrorKind::IsDirectory,
                    format!("{}: a directory with this name exists", shown()),
                ));
            }
            Some(_) if directory => {
                return Err(Error::new(ErrorKind::NotDirectory, format!("{}: exists and is not a directory", shown())));
            }
            _ => None,
        };
        // The root has no name. Since it exists already, this name is never used.
        let name = resolved.name.map_or_else(|| Name::new("root"), Ok)?;
        Ok(Destination { parent: resolved.parent, name, existing_target })
    }
}

/// A walk through a local tree on another thread.
#[derive(Debug)]
pub struct SourceWalk {
    pub source: Arc<SourceTree>,
    /// What it finds.
    pub found: mpsc::Receiver<WalkEvent>,
    /// It ends when the receiver is dropped.
    pub task: JoinHandle<()>,
}

impl SourceWalk {
    /// Starts a walk. With `exclusions`, it is one for a sync. If links are followed, `path` has none.
    pub async fn start(
        client: &Client,
        path: PathBuf,
        destination: &Destination,
        exclusions: Option<Exclusions>,
        links: SourceLinks,
    ) -> Result<SourceWalk> {
        let owner = OwnerPolicy::of(client);
        // A link may lead anywhere on this machine.
        let root = if links.is_followed() { Path::new("/") } else { &path }.to_owned();
        let source = Arc::new(blocking(move || SourceTree::new(&root, owner)).await??);
        let (sender, found) = mpsc::channel(FOUND_MAX);
        let name = destination.name.clone();
        let cluster = client.namespace().cluster_id().await?;
        let (parent, ino) = (destination.parent, destination.existing_target);
        let target = TargetDirectory { cluster, parent, name: name.clone(), ino };
        let walker = Walker::new(Arc::clone(&source), sender).without(target).with_links(links);
        let walker = match exclusions {
            Some(exclusions) => walker.for_sync(exclusions),
            None => walker,
        };
        let task = tokio::task::spawn_blocking(move || walker.walk(&path, name));
        Ok(SourceWalk { source, found, task })
    }
}
