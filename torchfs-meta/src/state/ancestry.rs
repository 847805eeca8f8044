//! Walks from a directory up to the root. They determine its depth, its inherited erasure code, and whether it is below
//! another directory.
//!
//! An entry that takes long to apply blocks the whole cluster. Therefore the walks of one command may visit only a
//! limited number of directories.

use super::directory_setting::PROFILE;
use super::inode::{get_named, parent_of};
use super::record::{EntryRecord, InodeBody, InodeRecord};
use super::tx::{Tx, TxResult, broken, fail};
use torchfs_protocol::layout::Profile;
use torchfs_protocol::meta::FileKind;
use torchfs_protocol::settings::DIRECTORY_DEPTH_MAX;
use torchfs_protocol::{ErrorKind, InodeId};

/// The format level that limits the depth of directories and the length of walks.
const BOUNDED_FROM: u32 = 2;

/// Maximum number of directories that the walks of one command visit.
const STEPS_MAX: usize = 32 * 1024;

/// The position of a directory in the tree.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ancestry {
    /// Number of directories above it.
    pub depth: usize,
    /// The erasure code of new files in it: its own, or that of the nearest directory above that has one.
    pub profile: Profile,
}

/// The ancestry of a directory that has a name.
pub(super) fn ancestry(tx: &Tx<'_>, ino: InodeId, directory: &InodeRecord) -> TxResult<Ancestry> {
    let mut below = Vec::new();
    let mut at = (ino, directory.clone());
    let mut depth = loop {
        if let Some(known) = tx.walks.depths.borrow().get(&at.0) {
            break *known;
        }
        match at.1.body {
            InodeBody::Directory { profile: Some(_), .. } if at.0 == InodeId::ROOT => break 0,
            InodeBody::Directory { parent, .. } if at.0 != InodeId::ROOT => {
                below.push(at.0);
                at = (parent, step(tx, parent)?);
            }
            _ => return broken(format!("inode {} is above a directory and is none, or has no erasure code", at.0)),
        }
    };
    for ino in below.into_iter().rev() {
        depth += 1;
        tx.walks.depths.borrow_mut().insert(ino, depth);
    }
    Ok(Ancestry { depth, profile: PROFILE.effective(tx, ino)?.value })
}

/// Whether `above` is `ino` or a directory above it.
pub(super) fn is_at_or_above(tx: &Tx<'_>, above: InodeId, mut ino: InodeId) -> TxResult<bool> {
    while ino != above {
        if ino == InodeId::ROOT {
            return Ok(false);
        }
        ino = parent_of(ino, &step(tx, ino)?)?;
    }
    Ok(true)
}

/// Refuses to add a directory below the maximum depth. Trees from format level 1 may be deeper.
pub(super) fn check_depth(tx: &Tx<'_>, parent: Ancestry, kind: FileKind) -> TxResult<()> {
    if kind != FileKind::Directory || parent.depth < DIRECTORY_DEPTH_MAX || tx.format_level()? < BOUNDED_FROM {
        return Ok(());
    }
    let message = format!(
        "a directory cannot be {} levels below the root; at most {DIRECTORY_DEPTH_MAX} are possible",
        parent.depth + 1
    );
    fail(ErrorKind::NameTooLong, message)
}

/// Checks the depth of an entry that is moved into directory `to`.
pub(super) fn check_move(tx: &Tx<'_>, moved: EntryRecord, to: InodeId) -> TxResult<()> {
    if moved.kind != FileKind::Directory {
        return Ok(());
    }
    check_depth(tx, ancestry(tx, to, &get_named(tx, to)?)?, moved.kind)
}

/// Reads one more directory of a walk.
fn step(tx: &Tx<'_>, ino: InodeId) -> TxResult<InodeRecord> {
    tx.walks.steps.set(tx.walks.steps.get() + 1);
    if tx.walks.steps.get() > STEPS_MAX && tx.format_level()? >= BOUNDED_FROM {
        let message = format!(
            "the directories of this request have more than {STEPS_MAX} others above them; send fewer operations at a \
             time, or move the directories closer to the root"
        );
        return fail(ErrorKind::TooLarge, message);
    }
    get_named(tx, ino)
}
