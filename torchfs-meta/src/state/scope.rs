//! Which inodes the scope of a token has. Without a scope in the [`Tx`], everything is permitted.
//!
//! A directory inherits the right of the nearest scope directory above it. The root of a snapshot has that of its source,
//! if this is a scope directory. Other inodes have the best right of the directories that name them, or last did.

use super::record::{EntryRecord, InodeBody, InodeRecord};
use super::scope_cache::{Right, ScopeCache};
use super::tx::{Tx, TxResult, decode, fail, successor};
use super::{charges, frozen, inode, keys, version};
use std::collections::BTreeSet;
use torchfs_protocol::meta::{FeatureOp, FileKind, MetaOp, MetaRequest, Name};
use torchfs_protocol::security::{TokenDescription, TokenId, TokenRecord};
use torchfs_protocol::{ErrorKind, InodeId};

/// Maximum number of directories that one walk visits. Only trees of the first format level can be deeper.
const DEPTH_MAX: usize = 4096;

/// Number of directories of one inode that a scan reads.
const PAGE_DIRECTORIES: usize = 16;

/// Limits a transaction to the scope of a token. If a restore from a backup has lost the token, its scope is empty.
pub(super) fn enter(tx: &mut Tx<'_>, token: Option<TokenId>) -> TxResult<()> {
    if let Some(token) = token {
        tx.scope = Some(ScopeCache::new(token, tx.get(&keys::token_description(token))?.unwrap_or_default()));
    }
    Ok(())
}

/// See [`FeatureQuery::ScopeDirectories`](torchfs_protocol::meta::FeatureQuery::ScopeDirectories).
pub(super) fn readable_directories(tx: &Tx<'_>) -> TxResult<Vec<InodeId>> {
    let mut found = Vec::new();
    for directory in named_directories(tx)? {
        found.extend(permits(tx, directory, Right::Read)?.then_some(directory));
    }
    Ok(found)
}

/// The directories in the scopes of all tokens that are not revoked.
pub(super) fn named_directories(tx: &Tx<'_>) -> TxResult<BTreeSet<InodeId>> {
    Ok(all(tx)?.into_iter().flat_map(|scope| scope.roots.into_keys()).collect())
}

/// The scopes of all tokens that are not revoked.
pub(super) fn all(tx: &Tx<'_>) -> TxResult<Vec<ScopeCache>> {
    let (prefix, mut found) = (keys::token_descriptions(), Vec::new());
    for entry in tx.entries(&prefix, &keys::end_of(&prefix), 1024) {
        let (key, bytes) = entry?;
        let (token, description) = (keys::token_id(&key)?, decode::<TokenDescription>(&key, &bytes)?);
        if !description.scope.is_empty()
            && !tx.get::<TokenRecord>(&keys::token(token))?.is_some_and(|record| record.is_revoked())
        {
            found.push(ScopeCache::new(token, description));
        }
    }
    Ok(found)
}

/// Whether a request creates a token with a scope. Its answer waits until all clients with a lease have seen it.
pub(crate) fn creates_scope(request: &MetaRequest) -> bool {
    let mut ops = request.ops().iter().filter_map(MetaOp::feature);
    ops.any(|op| matches!(op, FeatureOp::CreateToken(_, description) if !description.scope.is_empty()))
}

/// Marks the directories of a scope that no longer exist.
pub(super) fn mark_removed(tx: &Tx<'_>, description: &mut TokenDescription) -> TxResult<()> {
    for directory in &mut description.scope {
        directory.is_removed = !inode::is_named_directory(tx, directory.ino)?;
    }
    Ok(())
}

/// Fails because the scope does not permit an action.
pub(super) fn refuse<T>(tx: &Tx<'_>, action: &str) -> TxResult<T> {
    let Some(scope) = &tx.scope else { return fail(ErrorKind::PermissionDenied, action) };
    let mut description = scope.description.clone();
    mark_removed(tx, &mut description)?;
    let token = description.name.map_or_else(|| scope.token.to_string(), |name| format!("'{name}'"));
    let rights: Vec<String> = description.scope.iter().map(ToString::to_string).collect();
    let rights = if rights.is_empty() {
        "the cluster does not know it".to_owned()
    } else {
        format!("it may {}", rights.join(", "))
    };
    fail(ErrorKind::PermissionDenied, format!("token {token} does not permit to {action}: {rights}"))
}

/// Checks a right on an inode. One that does not exist passes, so that the request fails as usual.
pub(super) fn require(tx: &Tx<'_>, ino: InodeId, needed: Right) -> TxResult<()> {
    if permits(tx, ino, needed)? {
        return Ok(());
    }
    match inode::find(tx, ino)? {
        None => Ok(()),
        Some(inode) if is_of_removed_snapshot(tx, ino, &inode)? => {
            fail(ErrorKind::NotFound, "the snapshot was removed")
        }
        Some(_) => refuse(tx, if needed == Right::Write { "change this" } else { "read this" }),
    }
}

/// Whether an inode was in a snapshot. Nothing tells in which scopes that was.
pub(super) fn is_of_removed_snapshot(tx: &Tx<'_>, ino: InodeId, inode: &InodeRecord) -> TxResult<bool> {
    Ok(inode.is_frozen() && inode.orphan_since.is_some()
        || inode.is_directory() && frozen::is_incomplete(tx, ino, inode)?)
}

/// The entry of a name as queries show it. In an ancestor directory, a name that does not lead into the scope is missing.
pub(super) fn visible_entry(tx: &Tx<'_>, location: (InodeId, &Name)) -> TxResult<Option<EntryRecord>> {
    if permits(tx, location.0, Right::Read)? || is_passed_name(tx, location)? {
        return inode::entry(tx, location);
    }
    require(tx, location.0, Right::Pass).map(|()| None)
}

/// Checks that an operation may tell the sender whether a name exists.
pub(super) fn require_name(tx: &Tx<'_>, location: (InodeId, &Name)) -> TxResult<()> {
    if permits(tx, location.0, Right::Read)? || is_passed_name(tx, location)? || is_free_label(tx, location)? {
        return Ok(());
    }
    require(tx, location.0, Right::Read)
}

/// Whether a name does not exist, and a snapshot of a scope directory could have it.
fn is_free_label(tx: &Tx<'_>, (directory, name): (InodeId, &Name)) -> TxResult<bool> {
    let label_at = name.as_bytes().iter().rposition(|&byte| byte == b'@');
    let Some(source) = label_at.and_then(|at| Name::new(&name.as_bytes()[..at]).ok()) else { return Ok(false) };
    let is_root = |entry: EntryRecord| tx.scope.as_ref().is_some_and(|scope| scope.roots.contains_key(&entry.ino));
    Ok(inode::entry(tx, (directory, &source))?.is_some_and(is_root) && inode::entry(tx, (directory, name))?.is_none())
}

/// Whether a name in a directory above the scope exists, and leads into the scope.
pub(super) fn is_passed_name(tx: &Tx<'_>, location: (InodeId, &Name)) -> TxResult<bool> {
    Ok(permits(tx, location.0, Right::Pass)?
        && inode::entry(tx, location)?.map_or(Ok(false), |it| leads_inside(tx, it))?)
}

pub(super) fn leads_inside(tx: &Tx<'_>, entry: EntryRecord) -> TxResult<bool> {
    Ok(entry.kind == FileKind::Directory && permits(tx, entry.ino, Right::Pass)?)
}

/// Whether the sender may see a snapshot of `source` whose name is in `parent`.
pub(super) fn shows_snapshot(tx: &Tx<'_>, source: InodeId, parent: InodeId) -> TxResult<bool> {
    Ok(tx.scope.as_ref().is_some_and(|scope| scope.roots.contains_key(&source)) || permits(tx, parent, Right::Read)?)
}

pub(super) fn permits(tx: &Tx<'_>, ino: InodeId, needed: Right) -> TxResult<bool> {
    tx.scope.as_ref().map_or(Ok(true), |scope| permits_in(tx, scope, ino, needed))
}

/// [`permits`] for any scope.
pub(super) fn permits_in(tx: &Tx<'_>, scope: &ScopeCache, ino: InodeId, needed: Right) -> TxResult<bool> {
    match inode::find(tx, ino)? {
        Some(inode) if inode.is_directory() => {
            Ok(inherited(tx, scope, ino)? >= needed
                || needed == Right::Pass && scope_ancestors(tx, scope)?.contains(&ino))
        }
        Some(inode) => permits_file(tx, scope, (ino, &inode), needed),
        None => Ok(false),
    }
}

/// [`permits`] for an inode that is no directory.
fn permits_file(
    tx: &Tx<'_>,
    scope: &ScopeCache,
    (ino, inode): (InodeId, &InodeRecord),
    needed: Right,
) -> TxResult<bool> {
    let is_permitted = |directory| Ok(inherited(tx, scope, directory)? >= needed);
    if let Some(until) = inode.orphan_since {
        return match (version::owner(tx, ino, until)?, &inode.body) {
            (Some(owner), _) if owner.name.is_some() => is_permitted(owner.ino),
            // The earlier content of a file, which has a lower number.
            (Some(owner), _) => permits_in(tx, scope, owner.ino, needed),
            (None, InodeBody::File { directory: Some(directory), .. }) => is_permitted(*directory),
            (None, _) => Ok(false),
        };
    }
    let prefix = match charges::names(tx, ino, inode)? {
        _ if inode.is_frozen() => keys::frozen(ino),
        Some(names) if names.count == 1 => return is_permitted(names.charged),
        _ => keys::names(ino),
    };
    for entry in tx.entries(&successor(&prefix), &keys::end_of(&prefix), PAGE_DIRECTORIES) {
        if is_permitted(InodeId(keys::last_number(&entry?.0).unwrap_or_default()))? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The right on a directory, without regard to its being an ancestor of the scope. A deleted directory keeps its parent.
fn inherited(tx: &Tx<'_>, scope: &ScopeCache, directory: InodeId) -> TxResult<Right> {
    let (mut known, mut below, mut at) = (scope.inherited.borrow_mut(), Vec::new(), directory);
    let right = loop {
        if let Some(right) = scope.roots.get(&at).or_else(|| known.get(&at)) {
            break *right;
        }
        let Some(inode) = inode::find(tx, at)? else { break Right::None };
        below.push(at);
        if let Some(right) = frozen::source_of_root(tx, at, &inode)?.and_then(|source| scope.roots.get(&source)) {
            break *right;
        }
        match inode.body {
            InodeBody::Directory { parent, .. } if parent != at && below.len() < DEPTH_MAX => at = parent,
            _ => break Right::None,
        }
    };
    known.extend(below.into_iter().map(|ino| (ino, right)));
    Ok(right)
}

fn scope_ancestors<'a>(tx: &Tx<'_>, scope: &'a ScopeCache) -> TxResult<&'a BTreeSet<InodeId>> {
    if let Some(known) = scope.scope_ancestors.get() {
        return Ok(known);
    }
    // Clients need the root to start, and to learn why they can do nothing.
    let mut found = BTreeSet::from([InodeId::ROOT]);
    for &root in scope.roots.keys() {
        let (mut at, mut has_next) = (root, inode::is_named_directory(tx, root)?);
        while has_next {
            at = inode::parent_of(at, &inode::get_named(tx, at)?)?;
            has_next = found.insert(at);
        }
    }
    Ok(scope.scope_ancestors.get_or_init(|| found))
}
