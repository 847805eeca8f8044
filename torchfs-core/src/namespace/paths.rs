//! Resolves paths: in one request, or name by name where the client can answer from memory.

use super::Namespace;
use crate::credentials::UserCredentials;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::InodeId;
use crate::remote_path::without_scheme;
use futures::future::BoxFuture;
use std::borrow::Cow;
use torchfs_protocol::meta::{Attr, FileKind, MetaSession, Name, Resolved};
use torchfs_protocol::settings::{LINKS_FOLLOWED_MAX, PATH_BYTES_MAX};

/// What happens to a symbolic link at the end of a path.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TrailingLink {
    Follow,
    Return,
}

impl Namespace {
    /// Resolves a path from the root, and follows a link at its end. Only the last name may be missing.
    pub async fn resolve(&self, path: &[u8]) -> Result<Resolved> {
        let path = without_scheme(path);
        match self.has_cached_names(path) {
            true => resolve_names((self, self), path, TrailingLink::Follow, &UserCredentials::ROOT).await,
            false => self.session().resolve(path).await,
        }
    }

    /// Like [`Namespace::resolve`], but returns a link at the end itself.
    pub async fn resolve_no_follow(&self, path: &[u8]) -> Result<Resolved> {
        let path = without_scheme(path);
        match self.has_cached_names(path) {
            true => resolve_names((self, self), path, TrailingLink::Return, &UserCredentials::ROOT).await,
            false => self.session().resolve_no_follow(path).await,
        }
    }

    /// Tells [observers](MetaSession::observe) all changes that were acknowledged before the call, and returns the inode
    /// at a path. That needs no request with a lease, and one without, which all waiting callers share.
    ///
    /// `None` if the path leads nowhere, or if observers may lack changes: the client caches no metadata, or has queued some.
    pub(crate) fn resolve_observed<'a>(&'a self, path: &'a [u8]) -> BoxFuture<'a, Result<Option<InodeId>>> {
        self.home().boxed(async move {
            let found = async {
                if !self.watcher.catch_up().await? {
                    return Ok(None);
                }
                let session = self.as_of_catch_up();
                Ok::<_, Error>(
                    resolve_names((self, &session), path, TrailingLink::Follow, &UserCredentials::ROOT).await?.attr,
                )
            };
            match found.await {
                Err(error) if error.kind().is_transient() => Err(error),
                found => Ok(found.ok().flatten().map(|attr| attr.ino).filter(|_| !self.has_queued_changes())),
            }
        })
    }

    /// The inode at a path, as `reader` finds it.
    /// Fails with `PermissionDenied` if a directory on the way may not be searched, whether or not the next name
    /// exists.
    pub(crate) fn find<'a>(&'a self, reader: &'a UserCredentials, path: &'a [u8]) -> BoxFuture<'a, Result<Attr>> {
        Box::pin(async move {
            let Resolved { name, attr, .. } =
                resolve_names((self, self), &plain(path), TrailingLink::Follow, reader).await?;
            let name = || name.as_ref().map(Name::to_string).unwrap_or_default();
            attr.ok_or_else(|| Error::new(ErrorKind::NotFound, format!("there is no '{}'", name())))
        })
    }

    /// A lease covers names, but no whole paths. Metadata refuses a path that is too long.
    pub(crate) fn has_cached_names(&self, path: &[u8]) -> bool {
        self.watcher.has_lease() && path.len() <= PATH_BYTES_MAX
    }
}

/// Gives the result of [`MetaQuery::Resolve`](torchfs_protocol::meta::MetaQuery::Resolve) with one lookup for each name.
fn resolve_names<'a>(
    (namespace, session): (&'a Namespace, &'a MetaSession),
    path: &'a [u8],
    last_link: TrailingLink,
    reader: &'a UserCredentials,
) -> BoxFuture<'a, Result<Resolved>> {
    Box::pin(async move {
        let (root, mut way) = (session.attr(InodeId::ROOT).await?, Vec::<(Name, Attr)>::new());
        let (mut rest, mut links) = (reversed_components(path), 0);
        while let Some(component) = rest.pop() {
            if is_idle(&component) {
                continue;
            }
            let directory = way.last().map_or(&root, |(_, attr)| attr);
            if !reader.may_search(directory) {
                return Err(Error::new(ErrorKind::PermissionDenied, "no permission to search a parent directory"));
            }
            if component == b".." {
                way.pop();
                continue;
            }
            let name = Name::new(component)?;
            let found = match namespace.lookup_in(session, directory.ino, name.clone()).await {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                Err(_) if rest.iter().all(|component| is_idle(component)) => {
                    return Ok(Resolved { parent: directory.ino, name: Some(name), attr: None });
                }
                Err(_) => {
                    let parent: String = way.iter().map(|(name, _)| format!("/{name}")).collect();
                    return Err(Error::new(ErrorKind::NotFound, format!("no such directory: {parent}/{name}")));
                }
                Ok(found) => found,
            };
            if found.kind == FileKind::Symlink && (last_link == TrailingLink::Follow || !rest.is_empty()) {
                links += 1;
                if links > LINKS_FOLLOWED_MAX {
                    let message = format!("more than {LINKS_FOLLOWED_MAX} levels of symbolic links");
                    return Err(Error::new(ErrorKind::SymlinkLoop, message));
                }
                let target = session.read_link(found.ino).await?;
                if target.starts_with(b"/") {
                    way.clear();
                }
                rest.extend(reversed_components(&target));
            } else if found.kind == FileKind::Directory || rest.is_empty() {
                way.push((name, found));
            } else {
                return Err(Error::new(ErrorKind::NotDirectory, format!("'{name}' is not a directory")));
            }
        }
        let (name, attr) = way.pop().map_or((None, root), |(name, attr)| (Some(name), attr));
        Ok(Resolved { parent: way.last().map_or(InodeId::ROOT, |(_, parent)| parent.ino), name, attr: Some(attr) })
    })
}

fn reversed_components(path: &[u8]) -> Vec<Vec<u8>> {
    path.rsplit(|&byte| byte == b'/').map(<[u8]>::to_vec).collect()
}

/// Whether a component of a path leads to the directory before it.
fn is_idle(component: &[u8]) -> bool {
    component.is_empty() || component == b"."
}

/// Normalises a path: removes leading, trailing and repeated `/`, and `.` components.
pub(crate) fn plain(path: &[u8]) -> Cow<'_, [u8]> {
    let path = without_scheme(path);
    let start = path.iter().position(|&byte| byte != b'/').unwrap_or(path.len());
    let end = path.iter().rposition(|&byte| byte != b'/').map_or(start, |last| last + 1);
    let inner = &path[start..end];
    if !inner.is_empty() && inner.split(|&byte| byte == b'/').any(is_idle) {
        let parts: Vec<&[u8]> = inner.split(|&byte| byte == b'/').filter(|part| !is_idle(part)).collect();
        return Cow::Owned(parts.join(&b'/'));
    }
    Cow::Borrowed(inner)
}

/// A path as text for messages. Paths longer than any valid one are truncated.
pub(crate) fn shown(path: &[u8]) -> String {
    const SHOWN_MAX: usize = 4096;
    let path = path.strip_prefix(b"./").unwrap_or(without_scheme(path));
    let text = String::from_utf8_lossy(&path[..path.len().min(SHOWN_MAX)]);
    let (begin, end) = (if text.starts_with('/') { "" } else { "/" }, if path.len() > SHOWN_MAX { "…" } else { "" });
    format!("{begin}{text}{end}")
}
