//! Path resolution according to path_resolution(7): component by component, including links and `..`.

use super::record::{InodeBody, InodeRecord};
use super::scope_cache::Right;
use super::tx::{Tx, TxResult, broken, decode, fail};
use super::xattr::name_in;
use super::{delegation, inode, keys, scope};
use torchfs_protocol::meta::{Name, Resolved};
use torchfs_protocol::settings::{LINKS_FOLLOWED_MAX, PATH_BYTES_MAX};
use torchfs_protocol::{ErrorKind, InodeId};

/// What to do if the last component is a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LastLink {
    Follow,
    Keep,
}

/// The state of a path resolution.
struct PathWalk {
    /// The current directory.
    at: InodeId,
    /// The entries that lead to the current directory, from the start of the walk or from the root.
    trail: Vec<(InodeId, Name)>,
    /// The remaining components, the next one last.
    todo: Vec<Vec<u8>>,
    /// Whether the result must be a directory, because the path or its final link ends in `/` or `.`.
    wants_directory: bool,
    links: usize,
}

pub(super) fn resolve(tx: &Tx<'_>, from: InodeId, path: &[u8], last: LastLink) -> TxResult<Resolved> {
    if path.len() > PATH_BYTES_MAX {
        let message = format!("path of {} bytes; at most {PATH_BYTES_MAX} are possible", path.len());
        return fail(ErrorKind::NameTooLong, message);
    }
    inode::directory(tx, from)?;
    let mut walk = PathWalk { at: from, trail: Vec::new(), todo: Vec::new(), wants_directory: false, links: 0 };
    walk.push(path);
    while let Some(component) = walk.todo.pop() {
        if component == b".." {
            walk.up(tx)?;
        } else if let Some(resolved) = walk.step(tx, Name::new(component)?, last)? {
            return Ok(resolved);
        }
    }
    walk.arrive(tx)
}

impl PathWalk {
    /// Adds the components of `path` before the remaining ones.
    fn push(&mut self, path: &[u8]) {
        let parts = || path.split(|&byte| byte == b'/');
        if self.todo.is_empty() && parts().next_back().is_some_and(|last| last.is_empty() || last == b".") {
            self.wants_directory |= !path.is_empty();
        }
        let real = parts().filter(|part| !part.is_empty() && *part != b".");
        self.todo.extend(real.rev().map(<[u8]>::to_vec));
    }

    fn up(&mut self, tx: &Tx<'_>) -> TxResult<()> {
        self.at = match self.trail.pop() {
            Some((parent, _)) => parent,
            None => inode::parent_of(self.at, &inode::get_named(tx, self.at)?)?,
        };
        Ok(())
    }

    /// Resolves one component. Returns the result if it was the last one and is not a directory.
    fn step(&mut self, tx: &Tx<'_>, name: Name, last: LastLink) -> TxResult<Option<Resolved>> {
        let entry = scope::visible_entry(tx, (self.at, &name))?;
        delegation::check_names(tx, self.at)?;
        let is_last = self.todo.is_empty();
        let Some(entry) = entry else {
            if is_last {
                return Ok(Some(Resolved { parent: self.at, name: Some(name), attr: None }));
            }
            return fail(ErrorKind::NotFound, format!("no such directory: {}", self.path_of(&name)));
        };
        let inode = inode::get_named(tx, entry.ino)?;
        match &inode.body {
            InodeBody::Directory { .. } => {
                self.trail.push((self.at, name));
                self.at = entry.ino;
                Ok(None)
            }
            InodeBody::Symlink(target) if !is_last || self.wants_directory || last == LastLink::Follow => {
                self.follow(target)?;
                Ok(None)
            }
            _ if !is_last || self.wants_directory => {
                fail(ErrorKind::NotDirectory, format!("'{name}' is not a directory"))
            }
            _ => Ok(Some(Resolved { parent: self.at, name: Some(name), attr: Some(inode.attr(entry.ino)) })),
        }
    }

    /// The path of a name in the current directory. It is absolute if the trail begins at the root.
    fn path_of(&self, name: &Name) -> String {
        let start = self.trail.first().map_or(self.at, |(parent, _)| *parent);
        let root = if start == InodeId::ROOT { "/" } else { "" };
        let parents: String = self.trail.iter().map(|(_, name)| format!("{name}/")).collect();
        format!("{root}{parents}{name}")
    }

    fn follow(&mut self, target: &[u8]) -> TxResult<()> {
        self.links += 1;
        if self.links > LINKS_FOLLOWED_MAX {
            return fail(ErrorKind::SymlinkLoop, format!("more than {LINKS_FOLLOWED_MAX} levels of symbolic links"));
        }
        if target.first() == Some(&b'/') {
            self.at = InodeId::ROOT;
            self.trail.clear();
        }
        self.push(target);
        Ok(())
    }

    /// Returns the result for a path that ends in a directory.
    fn arrive(mut self, tx: &Tx<'_>) -> TxResult<Resolved> {
        scope::require(tx, self.at, Right::Pass)?;
        let directory = inode::get_named(tx, self.at)?;
        let attr = Some(directory.attr(self.at));
        if self.at == InodeId::ROOT {
            return Ok(Resolved { parent: InodeId::ROOT, name: None, attr });
        }
        let (parent, name) = match self.trail.pop() {
            Some(named) => named,
            None => name_of(tx, self.at, &directory)?,
        };
        Ok(Resolved { parent, name: Some(name), attr })
    }
}

/// Finds the name of a directory by searching its parent.
fn name_of(tx: &Tx<'_>, ino: InodeId, directory: &InodeRecord) -> TxResult<(InodeId, Name)> {
    let parent = inode::parent_of(ino, directory)?;
    let prefix = keys::entries(parent);
    for entry in tx.entries(&prefix, &keys::end_of(&prefix), 1024) {
        let (key, bytes) = entry?;
        if decode::<super::record::EntryRecord>(&key, &bytes)?.ino == ino {
            return Ok((parent, name_in(&key, &prefix)?));
        }
    }
    broken(format!("directory {ino} has no name in its parent {parent}"))
}
