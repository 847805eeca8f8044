//! [`PageWithXattrs`]: a page of a directory in the cluster, with the extended attributes of its entries.

use crate::local_tree::FileId;
use crate::sync::plan::ListedEntry;
use crate::xattr::{self, Xattrs};
use std::collections::HashMap;
use torchfs_core::content::FileContent;
use torchfs_core::namespace::Namespace;
use torchfs_core::{Error, ErrorKind, InodeId, Result};
use torchfs_protocol::meta::{Attr, DirEntry, FileKind, Listing, Name, NewInode, NewKind};

/// A page of a directory listing with the extended attributes of its entries.
#[derive(Debug)]
pub struct PageWithXattrs {
    pub listing: Listing,
    pub xattrs: HashMap<InodeId, Xattrs>,
}

impl PageWithXattrs {
    /// Fetches the attributes of all entries that have any.
    pub async fn complete(namespace: &Namespace, listing: Listing) -> Result<Self> {
        let xattrs = xattr::fetch(namespace, listing.entries.iter().map(|entry| &entry.attr)).await?;
        Ok(PageWithXattrs { listing, xattrs })
    }
}

/// A page with a single inode. Its name is not used.
pub async fn list_one(namespace: &Namespace, attr: Attr) -> Result<PageWithXattrs> {
    let name = Name::new("file")?;
    let listing = if attr.kind == FileKind::File {
        let (attr, content) = namespace.open(attr.ino).await?;
        FileContent::new(attr, content).into_listing(name)
    } else {
        let target = if attr.kind == FileKind::Symlink { Some(namespace.read_link(attr.ino).await?) } else { None };
        Listing {
            entries: vec![DirEntry { name, attr, target, extents: Vec::new() }],
            stripes: Vec::new(),
            more: false,
        }
    };
    PageWithXattrs::complete(namespace, listing).await
}

/// An entry of the cluster, reduced to what a sync compares. Fails with `Protocol` for a link without a target.
pub fn listed(entry: &DirEntry, xattrs: Option<&Xattrs>) -> Result<ListedEntry> {
    let attr = &entry.attr;
    let mut xattrs = xattrs.cloned().unwrap_or_default();
    xattrs.sort_unstable();
    Ok(ListedEntry {
        name: entry.name.clone(),
        size: (attr.kind == FileKind::File).then_some(attr.size),
        linked: (attr.kind != FileKind::Directory && attr.nlink > 1).then(|| FileId::in_cluster(attr.ino)),
        inode: new_inode(attr, entry.target.as_deref())?,
        xattrs,
        has_source_content: None,
    })
}

/// The inode of an exact copy. `target` is that of a symbolic link.
pub fn new_inode(attr: &Attr, target: Option<&[u8]>) -> Result<NewInode> {
    let kind = match attr.kind {
        FileKind::File => NewKind::File,
        FileKind::Directory => NewKind::Directory,
        FileKind::Symlink => NewKind::Symlink(target.ok_or_else(no_target)?.to_vec()),
        FileKind::Fifo => NewKind::Fifo,
        FileKind::Socket => NewKind::Socket,
        FileKind::CharDevice => NewKind::CharDevice(attr.rdev),
        FileKind::BlockDevice => NewKind::BlockDevice(attr.rdev),
    };
    Ok(NewInode { kind, mode: attr.mode, uid: attr.uid, gid: attr.gid, mtime: Some(attr.mtime) })
}

/// The error for a symbolic link that metadata lists without its target.
pub fn no_target() -> Error {
    Error::new(ErrorKind::Protocol, "metadata lists a link without its target")
}
