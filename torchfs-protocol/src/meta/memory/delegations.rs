//! Write-back: delegations, the requests that they block, and sequences. docs/internals/metadata-state.md has the
//! rules.

use super::content::check_time;
use super::names::check_mode;
use super::{NamespaceModel, fail};
use crate::error::{ErrorKind, Result};
use crate::holder_waits::{UNKNOWN_HOLDER, blocked_error};
use crate::ids::{ClientId, InodeId};
use crate::meta::{
    Attr, DELEGATED_DEPTH_MAX, DELEGATION_PARTS_MAX, DelegationHolder, DelegationId, IfExists, MetaOp, MetaResponse,
    OpReply, RESERVED_INODES, SequenceStep, SetTime, Timestamp,
};
use std::collections::BTreeSet;
use std::ops::Range;

const HOLDERS_MAX: usize = 128;

/// Maximum number of directories and reservations of all holders together.
const ALL_PARTS_MAX: usize = 2048;

/// What one client holds.
#[derive(Clone, Debug)]
pub(super) struct ModelDelegation {
    pub id: DelegationId,
    is_recalled: bool,
    directories: BTreeSet<InodeId>,
    reservations: Vec<Range<u64>>,
}

impl ModelDelegation {
    fn has_reserved(&self, ino: InodeId) -> bool {
        self.reservations.iter().any(|numbers| numbers.contains(&ino.0))
    }

    fn holds(&self, ino: InodeId) -> bool {
        self.directories.contains(&ino) || self.has_reserved(ino)
    }

    fn parts(&self) -> usize {
        self.directories.len() + self.reservations.len()
    }
}

impl NamespaceModel {
    fn delegations_of_others(&self, client: Option<ClientId>) -> impl Iterator<Item = &ModelDelegation> {
        self.delegations.iter().filter(move |(holder, _)| Some(**holder) != client).map(|(_, held)| held)
    }

    /// Fails if a client other than `client` holds the inode.
    pub(super) fn check_free(&self, client: Option<ClientId>, ino: InodeId) -> Result<()> {
        if self.delegations_of_others(client).any(|held| held.holds(ino)) {
            return Err(blocked_error(ino, UNKNOWN_HOLDER));
        }
        Ok(())
    }

    /// The delegation of the current request's client.
    fn own_delegation(&self, id: DelegationId) -> Result<ModelDelegation> {
        match self.delegations.get(&self.client) {
            Some(held) if held.id == id => Ok(held.clone()),
            _ => fail(ErrorKind::Stale, "the delegation has ended"),
        }
    }

    /// Checks that the current request's client may have this larger delegation in place of its present one.
    fn check_growth(&self, grown: &ModelDelegation) -> Result<()> {
        let others = || self.delegations_of_others(Some(self.client));
        let all_parts = grown.parts() + others().map(ModelDelegation::parts).sum::<usize>();
        if grown.is_recalled {
            return fail(ErrorKind::Conflict, "the delegation is recalled");
        }
        if grown.parts() > DELEGATION_PARTS_MAX || all_parts > ALL_PARTS_MAX || others().count() >= HOLDERS_MAX {
            return fail(ErrorKind::Conflict, "too much is delegated");
        }
        Ok(())
    }

    pub(super) fn delegate(
        &mut self,
        (id, is_new): (DelegationId, bool),
        directory: InodeId,
        time: Timestamp,
    ) -> Result<Attr> {
        let (setting, has_room) = (self.write_back(directory), self.quota_room(directory)?.permits_queues());
        if !setting.is_on || setting.depth as usize > DELEGATED_DEPTH_MAX || !time.is_near(self.now) || !has_room {
            return fail(ErrorKind::Conflict, format!("directory {directory} cannot be delegated now"));
        }
        let mut held = if is_new { self.new_delegation(id) } else { self.own_delegation(id) }?;
        held.directories.insert(directory);
        self.check_growth(&held)?;
        self.entries(directory)?;
        self.delegations.insert(self.client, held);
        self.attr(directory)
    }

    fn new_delegation(&self, id: DelegationId) -> Result<ModelDelegation> {
        let has_later = self.delegations.get(&self.client).is_some_and(|held| held.id.number > id.number);
        if has_later || self.delegations_of_others(Some(self.client)).any(|held| held.id.notice == id.notice) {
            return fail(ErrorKind::Stale, "the client has a later delegation, or another has this notice");
        }
        Ok(ModelDelegation { id, is_recalled: false, directories: BTreeSet::new(), reservations: Vec::new() })
    }

    /// Returns the first of the numbers.
    pub(super) fn reserve_inodes(&mut self, id: DelegationId) -> Result<u64> {
        let (mut held, first) = (self.own_delegation(id)?, self.next_inode);
        held.reservations.push(first..first + RESERVED_INODES);
        self.check_growth(&held)?;
        self.next_inode += RESERVED_INODES;
        self.delegations.insert(self.client, held);
        Ok(first)
    }

    pub(super) fn return_delegation(&mut self, id: DelegationId) {
        self.delegations.retain(|holder, held| *holder != self.client || held.id.number > id.number);
    }

    /// Recalls the delegations for which `is_chosen` is true.
    pub(super) fn recall(&mut self, is_chosen: impl Fn(ClientId, DelegationId) -> bool) {
        self.delegations.iter_mut().for_each(|(holder, held)| held.is_recalled |= is_chosen(*holder, held.id));
    }

    /// Recalls the delegations that inherit the settings of a directory.
    pub(super) fn recall_in_tree(&mut self, tree: InodeId) {
        let is_in_tree = |ino: &InodeId| self.entries(*ino).is_ok() && self.upwards(*ino).any(|above| above == tree);
        let inherits = |held: &&ModelDelegation| held.has_reserved(tree) || held.directories.iter().any(is_in_tree);
        let recalled: Vec<DelegationId> = self.delegations.values().filter(inherits).map(|held| held.id).collect();
        self.recall(|_, id| recalled.contains(&id));
    }

    /// The notice and number of each delegation, and whether it is recalled. Watching clients see when one changes.
    pub(super) fn notices(&self) -> BTreeSet<(InodeId, u64, bool)> {
        self.delegations.values().map(|held| (held.id.notice, held.id.number, held.is_recalled)).collect()
    }

    pub(super) fn holders(&self) -> Vec<DelegationHolder> {
        let holder =
            |held: &ModelDelegation| DelegationHolder { identity: None, recalled_ms: held.is_recalled.then_some(0) };
        self.delegations.values().map(holder).collect()
    }

    /// Applies the operations to a copy of everything, and keeps the copy if all succeed.
    pub(super) fn run_sequence(
        &mut self,
        (id, is_last): (DelegationId, bool),
        ops: &[MetaOp],
        steps: &[SequenceStep],
    ) -> Result<MetaResponse> {
        let held = self.own_delegation(id)?;
        if ops.len() != steps.len() {
            return fail(ErrorKind::InvalidInput, format!("{} operations and {} steps", ops.len(), steps.len()));
        }
        let (mut copy, mut replies) = (self.clone(), vec![Ok(OpReply::Done)]);
        for (op, step) in ops.iter().zip(steps) {
            replies.push(Ok(copy.run_step(&held, op, step)?));
        }
        if is_last {
            copy.return_delegation(id);
        }
        *self = copy;
        Ok(MetaResponse::Batch(replies))
    }

    fn run_step(&mut self, held: &ModelDelegation, op: &MetaOp, step: &SequenceStep) -> Result<OpReply> {
        let shown = step.shown.as_ref().map(|shown| shown.ino);
        let is_delegated = match op {
            MetaOp::Create { parent, if_exists, .. } => {
                let is_unused = shown.is_some_and(|ino| !self.inodes.contains_key(&ino));
                held.holds(*parent) && *if_exists == IfExists::Fail && is_unused
            }
            MetaOp::Commit { ino, .. } => shown == Some(*ino),
            MetaOp::SetAttr { ino, .. } => held.holds(*ino) && shown.is_none_or(|shown| shown == *ino),
            MetaOp::Unlink { parent, .. } | MetaOp::Rmdir { parent, .. } => held.holds(*parent) && shown.is_none(),
            MetaOp::Rename { parent, new_parent, .. } => {
                held.holds(*parent) && held.holds(*new_parent) && shown.is_none()
            }
            _ => false,
        };
        if !is_delegated || shown.is_some_and(|ino| !held.has_reserved(ino)) {
            return fail(ErrorKind::InvalidInput, "a sequence can change only what is delegated");
        }
        check_time(SetTime::At(step.time))?;
        self.step = Some(step.clone());
        let reply = self.run_queued(op);
        self.step = None;
        match (reply?, &step.shown) {
            (OpReply::Named { folder, .. }, Some(shown)) => Ok(OpReply::Named { attr: self.show(shown)?, folder }),
            (_, Some(shown)) => self.show(shown).map(OpReply::Attr),
            (reply, None) => Ok(reply),
        }
    }

    /// Gives an inode the mode, owner, times and version that its holder has shown.
    fn show(&mut self, shown: &Attr) -> Result<Attr> {
        check_mode(shown.mode)?;
        [shown.atime, shown.mtime, shown.ctime].into_iter().map(SetTime::At).try_for_each(check_time)?;
        let inode = self.inode_mut(shown.ino)?;
        if shown.version > inode.version {
            return fail(ErrorKind::InvalidInput, format!("inode {} never had version {}", shown.ino, shown.version));
        }
        (inode.mode, inode.uid, inode.gid, inode.version) = (shown.mode, shown.uid, shown.gid, shown.version);
        (inode.atime, inode.mtime, inode.ctime) = (shown.atime, shown.mtime, shown.ctime);
        self.attr(shown.ino)
    }
}
