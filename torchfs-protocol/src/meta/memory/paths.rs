//! Resolving paths.

use super::{NamespaceModel, fail};
use crate::error::{ErrorKind, Result};
use crate::ids::{ClientId, InodeId};
use crate::meta::{Name, NewKind, Resolved};
use crate::settings::{LINKS_FOLLOWED_MAX, PATH_BYTES_MAX};

impl NamespaceModel {
    pub(super) fn resolve(
        &self,
        client: Option<ClientId>,
        from: InodeId,
        path: &[u8],
        follow: bool,
    ) -> Result<Resolved> {
        if path.len() > PATH_BYTES_MAX {
            return fail(ErrorKind::NameTooLong, format!("path of {} bytes", path.len()));
        }
        self.entries(from)?;
        self.walk(client, from, path.to_vec(), follow, 0)
    }

    /// Resolves one component, then the rest. The target of a link is put in front of the rest.
    fn walk(
        &self,
        client: Option<ClientId>,
        at: InodeId,
        path: Vec<u8>,
        follow: bool,
        links: usize,
    ) -> Result<Resolved> {
        let mut parts = path.splitn(2, |&byte| byte == b'/');
        let (first, rest) = (parts.next().unwrap_or_default().to_vec(), parts.next().map(<[u8]>::to_vec));
        if first.is_empty() || first == b"." {
            return match rest {
                Some(rest) => self.walk(client, at, rest, follow, links),
                None => self.arrive(at),
            };
        }
        if first == b".." {
            return self.walk(client, self.inode(at)?.parent, rest.unwrap_or_default(), follow, links);
        }
        let name = Name::new(first)?;
        self.check_free(client, at)?;
        // Only slashes and dots follow: this is the last component, and must be a directory.
        let is_last = rest
            .as_deref()
            .is_none_or(|rest| rest.split(|&byte| byte == b'/').all(|part| part.is_empty() || part == b"."));
        let Some(&ino) = self.entries(at)?.get(&name) else {
            if is_last {
                return Ok(Resolved { parent: at, name: Some(name), attr: None });
            }
            return fail(ErrorKind::NotFound, format!("no such directory: {name}"));
        };
        match (&self.inode(ino)?.kind, rest) {
            (NewKind::Directory, rest) => self.walk(client, ino, rest.unwrap_or_default(), follow, links),
            (NewKind::Symlink(target), rest) if rest.is_some() || follow => {
                if links == LINKS_FOLLOWED_MAX {
                    return fail(ErrorKind::SymlinkLoop, "too many levels of symbolic links");
                }
                let start = if target[0] == b'/' { InodeId::ROOT } else { at };
                let path = rest.map_or_else(|| target.clone(), |rest| [target, &b"/"[..], &rest].concat());
                self.walk(client, start, path, follow, links + 1)
            }
            (_, Some(_)) => fail(ErrorKind::NotDirectory, format!("'{name}' is not a directory")),
            (_, None) => Ok(Resolved { parent: at, name: Some(name), attr: Some(self.attr(ino)?) }),
        }
    }

    /// Returns the directory at the end of a path.
    fn arrive(&self, at: InodeId) -> Result<Resolved> {
        let parent = self.inode(at)?.parent;
        let name = self.entries(parent)?.iter().find(|(_, ino)| **ino == at).map(|(name, _)| name.clone());
        Ok(Resolved { parent, name, attr: Some(self.attr(at)?) })
    }
}
