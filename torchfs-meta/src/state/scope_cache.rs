//! [`ScopeCache`]: the scope of a token, with the rights on the directories that one request has visited.

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use torchfs_protocol::InodeId;
use torchfs_protocol::security::{TokenDescription, TokenId};

/// What a client may do with an inode. Each right includes the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Right {
    None,
    /// See the attributes of a directory above the scope, and those of its names that lead into the scope.
    Pass,
    Read,
    Write,
}

/// No operation of a client with a scope changes its right on a directory, so nothing here becomes outdated.
#[derive(Debug)]
pub(super) struct ScopeCache {
    pub token: TokenId,
    pub description: TokenDescription,
    /// The directories of the scope.
    pub roots: BTreeMap<InodeId, Right>,
    /// The rights that other directories inherit.
    pub inherited: RefCell<BTreeMap<InodeId, Right>>,
    /// The directories above the roots.
    pub scope_ancestors: OnceCell<BTreeSet<InodeId>>,
}

impl ScopeCache {
    pub(super) fn new(token: TokenId, description: TokenDescription) -> Self {
        let roots =
            description.scope.iter().map(|root| (root.ino, if root.is_writable { Right::Write } else { Right::Read }));
        ScopeCache {
            token,
            roots: roots.collect(),
            description,
            inherited: RefCell::default(),
            scope_ancestors: OnceCell::new(),
        }
    }
}
