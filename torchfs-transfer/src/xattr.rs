//! Copies extended attributes `user.*` of files and directories. Attributes of other namespaces are specific to one
//! machine and are not copied.

use rustix::io::Errno;
use std::collections::HashMap;
use std::os::fd::AsFd;
use std::path::Path;
use torchfs_core::namespace::Namespace;
use torchfs_core::{Error, ErrorKind, InodeId, IoContext, Result};
use torchfs_protocol::meta::publish::is_digest_attribute;
use torchfs_protocol::meta::{Attr, FileKind, XattrName};

const USER_PREFIX: &str = "user.";

/// Names and values of extended attributes.
pub type Xattrs = Vec<(XattrName, Vec<u8>)>;

fn is_users(name: &[u8]) -> bool {
    name.starts_with(USER_PREFIX.as_bytes())
}

/// Whether copies of a file in the cluster get this attribute.
pub fn is_copied(name: &XattrName) -> bool {
    is_users(name.as_bytes()) && !is_digest_attribute(name)
}

/// Fetches the attributes of all inodes that have any. Attributes that are removed in the meantime are skipped.
pub async fn fetch(namespace: &Namespace, inodes: impl Iterator<Item = &Attr>) -> Result<HashMap<InodeId, Xattrs>> {
    // The operating system allows `user.*` attributes only on files and directories.
    let can_have = |attr: &&Attr| matches!(attr.kind, FileKind::File | FileKind::Directory);
    let reading = namespace.xattrs_of_all(inodes.filter(can_have), USER_PREFIX);
    let listed = |all: Xattrs| all.into_iter().filter(|(name, _)| is_copied(name)).collect();
    Ok(reading.await?.into_iter().map(|(ino, (_, all))| (ino, listed(all))).collect())
}

/// Sets attributes of an open local file or directory.
pub fn set(file: impl AsFd, path: &Path, xattrs: &Xattrs) -> Result<()> {
    for (name, value) in xattrs {
        let what = || format!("set attribute '{name}' of {}", path.display());
        match rustix::fs::fsetxattr(&file, name.as_bytes(), value, rustix::fs::XattrFlags::empty()) {
            Ok(()) => {}
            // Like cp -a: on a file system without attributes the file is copied without them.
            Err(Errno::NOTSUP | Errno::NOSYS) => return Ok(()),
            // A full disk would already fail for the content. Here the error means ext4's limit for all attributes of a
            // file.
            Err(error @ (Errno::NOSPC | Errno::TOOBIG | Errno::RANGE)) => {
                return Err(Error::caused(ErrorKind::TooLarge, what(), std::io::Error::from(error)));
            }
            Err(error) => return Err(error).io(what),
        }
    }
    Ok(())
}

/// Removes attributes of an open local file or directory that its source does not have.
pub fn remove_others(file: impl AsFd, path: &Path, xattrs: &Xattrs) -> Result<()> {
    let mut list = vec![0; torchfs_protocol::settings::XATTR_BYTES_MAX];
    let size = match rustix::fs::flistxattr(&file, &mut list[..]) {
        Err(Errno::NOTSUP | Errno::NOSYS) => return Ok(()),
        size => size.io(|| format!("list extended attributes of {}", path.display()))?,
    };
    let names = list[..size].split(|&byte| byte == 0).filter(|name| is_users(name));
    for name in names.filter(|name| xattrs.iter().all(|(kept, _)| kept.as_bytes() != *name)) {
        rustix::fs::fremovexattr(&file, name).io(|| format!("remove an extended attribute of {}", path.display()))?;
    }
    Ok(())
}

/// Reads the attributes of a local file or directory. Returns none if the file system does not support them. `shown` is
/// used for error messages.
pub fn read(path: &Path, shown: &Path) -> Result<Xattrs> {
    let what = || format!("read extended attributes of {}", shown.display());
    let size = match rustix::fs::llistxattr_query(path) {
        Ok(0) | Err(Errno::NOTSUP | Errno::NOSYS) => return Ok(Vec::new()),
        Ok(size) => size,
        Err(error) => return Err(error).io(what),
    };
    let mut list = vec![0; size];
    let size = rustix::fs::llistxattr(path, &mut list[..]).io(what)?;
    let names = list[..size].split(|&byte| byte == 0).filter(|name| is_users(name));
    let mut xattrs = Vec::new();
    for name in names {
        let mut value = vec![0; torchfs_protocol::settings::XATTR_BYTES_MAX];
        let size = match rustix::fs::lgetxattr(path, name, &mut value[..]) {
            Ok(size) => size,
            Err(Errno::NODATA) => continue,
            // An unreadable file has unreadable attributes. The file itself is reported.
            Err(Errno::ACCESS) => continue,
            Err(error) => return Err(error).io(what),
        };
        value.truncate(size);
        value.shrink_to_fit();
        xattrs.push((XattrName::new(name)?, value));
    }
    Ok(xattrs)
}
