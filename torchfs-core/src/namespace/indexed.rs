//! Lookups and opens that the index of a snapshot answers, for the files of announced orders.

use super::Namespace;
use crate::error::Result;
use crate::ids::InodeId;
use parking_lot::RwLock;
use std::fmt::Debug;
use std::sync::Weak;
use torchfs_protocol::meta::{Attr, Content, MetaSession, Name};
use torchfs_protocol::security::TokenId;

/// Some files and directories of a snapshot. Metadata answers for all others.
pub(crate) trait IndexedNames: Debug + Send + Sync {
    /// The directory above them, and the token that has read them.
    fn root(&self) -> (InodeId, Option<TokenId>);

    fn lookup(&self, parent: InodeId, name: &Name) -> Option<Attr>;

    fn attr(&self, ino: InodeId) -> Option<Attr>;

    fn open(&self, ino: InodeId) -> Option<(Attr, Content)>;
}

pub(super) type IndexedTrees = RwLock<Vec<Weak<dyn IndexedNames>>>;

#[doc(hidden)]
impl Namespace {
    /// Uses these names while they exist.
    pub(crate) fn add_indexed(&self, names: Weak<dyn IndexedNames>) {
        let mut trees = self.indexed.write();
        trees.retain(|other| other.strong_count() > 0);
        trees.push(names);
    }

    /// An answer holds while the client may see its snapshot. Under a lease, that takes no request.
    async fn ask_indexes<T>(&self, ask: impl Fn(&dyn IndexedNames) -> Option<T>) -> Option<T> {
        let answer = |tree: &Weak<dyn IndexedNames>| {
            let tree = tree.upgrade().filter(|tree| tree.root().1 == self.token())?;
            Some((tree.root().0, ask(&*tree)?))
        };
        let (root, answer) = self.indexed.read().iter().rev().find_map(answer)?;
        Box::pin(self.session().attr(root)).await.is_ok().then_some(answer)
    }

    /// As [`MetaSession::lookup`].
    pub async fn lookup(&self, parent: InodeId, name: Name) -> Result<Attr> {
        self.lookup_in(self, parent, name).await
    }

    pub(super) async fn lookup_in(&self, session: &MetaSession, parent: InodeId, name: Name) -> Result<Attr> {
        if let Some(attr) = self.ask_indexes(|tree| tree.lookup(parent, &name)).await {
            return Ok(attr);
        }
        session.lookup(parent, name).await
    }

    /// As [`MetaSession::attr`].
    pub async fn attr(&self, ino: InodeId) -> Result<Attr> {
        if let Some(attr) = self.ask_indexes(|tree| tree.attr(ino)).await {
            return Ok(attr);
        }
        self.session().attr(ino).await
    }

    /// The content may have moved since its index was made.
    pub(crate) async fn open_indexed(&self, ino: InodeId) -> Option<(Attr, Content)> {
        self.ask_indexes(|tree| tree.open(ino)).await
    }
}
