//! Which files have the same readers, and may therefore share a stripe.

use super::record::InodeBody;
use super::scope_cache::{Right, ScopeCache};
use super::tx::{Tx, TxResult};
use super::{charges, frozen, health, inode, scope};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use torchfs_protocol::InodeId;

/// See [`MaintenanceQuery::ScopeBorders`](torchfs_protocol::meta::maintenance::MaintenanceQuery::ScopeBorders).
pub(super) fn of(tx: &Tx<'_>, inodes: &[InodeId]) -> TxResult<Vec<InodeId>> {
    health::check_count(inodes.len())?;
    let scopes = scope::named_directories(tx)?;
    if scopes.is_empty() {
        return Ok(vec![InodeId::ROOT; inodes.len()]);
    }

    let mut known = BTreeMap::new();
    let border = |&ino: &InodeId| match only_directory(tx, ino)? {
        Some(directory) => border_of(tx, &scopes, &mut known, directory),
        None => Ok(ino),
    };
    inodes.iter().map(border).collect()
}

/// See [`MaintenanceQuery::WidensAccess`](torchfs_protocol::meta::maintenance::MaintenanceQuery::WidensAccess).
pub(super) fn widens_access(tx: &Tx<'_>, moves: &[(InodeId, InodeId)]) -> TxResult<Vec<bool>> {
    let borders = of(tx, &moves.iter().flat_map(|&(source, target)| [source, target]).collect::<Vec<_>>())?;
    let (borders, _) = borders.as_chunks::<2>();
    if borders.iter().all(|[source, target]| source == target) {
        return Ok(vec![false; moves.len()]);
    }

    let scopes = scope::all(tx)?;
    let mut readers = BTreeMap::new();
    let mut are_wider = Vec::with_capacity(moves.len());
    for &[source, target] in borders {
        let readers = match readers.entry(target) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => unknown.insert(readers_of(tx, &scopes, target)?),
        };
        let mut is_wider = false;
        for scope in readers.iter() {
            is_wider = is_wider || !scope::permits_in(tx, scope, source, Right::Read)?;
        }
        are_wider.push(is_wider);
    }
    Ok(are_wider)
}

/// None if the sender may not read the inode itself.
fn readers_of<'a>(tx: &Tx<'_>, scopes: &'a [ScopeCache], ino: InodeId) -> TxResult<Vec<&'a ScopeCache>> {
    let mut readers = Vec::new();
    if scope::permits(tx, ino, Right::Read)? {
        for scope in scopes {
            readers.extend(scope::permits_in(tx, scope, ino, Right::Read)?.then_some(scope));
        }
    }
    Ok(readers)
}

/// The inode if it is a directory, or else the directory of its only name.
fn only_directory(tx: &Tx<'_>, ino: InodeId) -> TxResult<Option<InodeId>> {
    match inode::find(tx, ino)? {
        Some(_) if !scope::permits(tx, ino, Right::Read)? => Ok(None),
        Some(found) if found.is_directory() => Ok(Some(ino)),
        Some(found) => Ok(charges::names(tx, ino, &found)?.filter(|names| names.count == 1).map(|names| names.charged)),
        None => Ok(None),
    }
}

/// `known` has the borders of the directories that earlier walks have passed.
fn border_of(
    tx: &Tx<'_>,
    scopes: &BTreeSet<InodeId>,
    known: &mut BTreeMap<InodeId, InodeId>,
    mut at: InodeId,
) -> TxResult<InodeId> {
    let mut below = BTreeSet::new();
    let border = loop {
        if let Some(border) = known.get(&at) {
            break *border;
        }
        let Some(found) = inode::find(tx, at)? else { break at };
        // A snapshot of a scope directory is in the scope, and has its name outside.
        if scopes.contains(&at) || frozen::source_of_root(tx, at, &found)?.is_some() {
            break at;
        }
        match found.body {
            InodeBody::Directory { parent, .. } if parent != at && below.insert(at) => at = parent,
            _ => break at,
        }
    };
    known.extend(below.into_iter().map(|directory| (directory, border)));
    Ok(border)
}
