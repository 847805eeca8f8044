//! The shares of tokens in a limit of the cluster or of a node.
//!
//! The rule: a table has twice as many places as its limit, and no owner takes more of them than stay free. An owner that
//! is alone so gets the whole limit, a second one half of it, and a third one a quarter.

use crate::security::TokenId;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

/// A token with a scope, or `None` for all other peers together.
pub type ShareOwner = Option<TokenId>;

/// Whether an owner may grow to `own` places, when all owners together then have `all`.
pub fn fits_share(limit: usize, own: usize, all: usize) -> bool {
    own + all <= 2 * limit
}

/// Counts places that are taken for a while. Clones share them.
#[derive(Clone, Debug)]
pub struct SharedLimit {
    limit: usize,
    taken: Arc<Mutex<TakenPlaces>>,
}

#[derive(Debug, Default)]
struct TakenPlaces {
    all: usize,
    by_owner: BTreeMap<ShareOwner, usize>,
}

/// One place of a [`SharedLimit`]. Dropping it frees the place.
#[derive(Debug)]
pub struct SharePermit {
    owner: ShareOwner,
    taken: Arc<Mutex<TakenPlaces>>,
}

impl SharedLimit {
    /// A limit of `limit` permits for all owners together.
    pub fn new(limit: usize) -> Self {
        SharedLimit { limit, taken: Arc::default() }
    }

    /// Takes a place, unless the owner has its share.
    #[must_use]
    pub fn try_acquire(&self, owner: ShareOwner) -> Option<SharePermit> {
        let mut taken = self.taken.lock();
        let own = taken.by_owner.get(&owner).map_or(1, |own| own + 1);
        if !fits_share(self.limit, own, taken.all + 1) {
            return None;
        }
        taken.all += 1;
        taken.by_owner.insert(owner, own);
        Some(SharePermit { owner, taken: self.taken.clone() })
    }
}

impl Drop for SharePermit {
    fn drop(&mut self) {
        let mut taken = self.taken.lock();
        taken.all -= 1;
        if let Some(own @ 2..) = taken.by_owner.remove(&self.owner) {
            taken.by_owner.insert(self.owner, own - 1);
        }
    }
}

/// Lets owners take turns in a queue for memory, which cannot be doubled: one request of each is in it at a time.
#[derive(Clone, Debug, Default)]
pub(crate) struct OwnerTurns(Arc<Mutex<BTreeMap<ShareOwner, Weak<tokio::sync::Mutex<()>>>>>);

impl OwnerTurns {
    /// Runs `wait` after the earlier ones of the same owner have ended.
    pub(crate) async fn in_turn<T>(&self, owner: ShareOwner, wait: impl Future<Output = T>) -> T {
        let line = self.line(owner);
        let _turn = line.lock().await;
        wait.await
    }

    fn line(&self, owner: ShareOwner) -> Arc<tokio::sync::Mutex<()>> {
        let mut lines = self.0.lock();
        lines.get(&owner).and_then(Weak::upgrade).unwrap_or_else(|| {
            let line = Arc::default();
            lines.retain(|_, other| other.strong_count() > 0);
            lines.insert(owner, Arc::downgrade(&line));
            line
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_owner_gets_the_whole_limit_alone_and_leaves_places_to_others() {
        let limit = SharedLimit::new(8);
        let take_all = |owner| std::iter::from_fn(|| limit.try_acquire(owner)).collect::<Vec<_>>();
        let [first, second, third] = [Some(TokenId(1)), None, Some(TokenId(2))].map(take_all);
        assert_eq!([first.len(), second.len(), third.len()], [8, 4, 2]);
        drop((first, second, third));
        assert_eq!(take_all(None).len(), 8);
        assert!(limit.taken.lock().by_owner.is_empty());
    }
}
