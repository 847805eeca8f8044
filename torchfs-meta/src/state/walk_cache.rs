//! [`WalkCache`]: what the walks of one command towards the root have found, so that a batch walks each path once.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use torchfs_protocol::InodeId;
use torchfs_protocol::layout::Profile;

/// The results of walks, by the directories that they passed.
#[derive(Debug, Default)]
pub(super) struct WalkCache {
    /// Number of directories above each.
    pub depths: RefCell<BTreeMap<InodeId, usize>>,
    /// Number of directories that were read to find depths.
    pub steps: Cell<usize>,
    pub profiles: InheritedValues<Profile>,
    pub retentions: InheritedValues<u32>,
    pub write_backs: InheritedValues<bool>,
}

impl WalkCache {
    /// Forgets all results. An operation that moves a directory or changes its settings calls this as its last step.
    pub(super) fn forget(&mut self) {
        *self = WalkCache { steps: self.steps.clone(), ..WalkCache::default() };
    }
}

pub(super) type InheritedValues<T> = RefCell<BTreeMap<InodeId, Inherited<T>>>;

/// The value of a setting in a directory.
#[derive(Clone, Copy, Debug)]
pub(super) struct Inherited<T> {
    pub value: T,
    /// How many levels further up it is set: zero if the directory itself sets it.
    pub distance: usize,
}
