//! [`Leases`]: which clients may answer from memory, and until when. The node that applies changes keeps them.
//!
//! A change is acknowledged only after every other client with a lease has seen it, or its lease has ended. The cache
//! of such a client is therefore never older than an acknowledged change.

use super::{ChangeFeed, LeaseRequest, Watch, WatchAnswer};
use crate::ids::ClientId;
use crate::settings::{WATCH_GATHER, WATCH_WAIT};
use crate::share::{ShareOwner, fits_share};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// The limit of clients with a lease, of which tokens have shares. Each change is sent to all of them, and waits for all of them.
const HOLDERS_MAX: usize = 256;

/// A client delays others if it confirms a change later than this fraction of a lease. It then gets no further lease.
const PROMPT: u32 = 5;

/// Seconds without a delay that make up for one second of delay.
const REPAYMENT: u32 = 10;

/// After delays of this many leases, no client of the same token gets a first lease.
const UNPAID_FIRST_MAX: u32 = 2;

/// After delays of this many leases, no lease of the same token is renewed.
const UNPAID_NEXT_MAX: u32 = 5;

/// Watches without a lease gather changes for this long for each such watch of their token. Up to 200 of them together
/// then send 1,000 requests a second at most, and each further one five.
const GATHER_PER_WATCH: Duration = Duration::from_millis(1);

/// The leases that one metadata node has granted.
#[derive(Debug)]
pub struct Leases {
    length: Duration,
    state: Mutex<LeaseTable>,
    moved: watch::Sender<()>,
}

#[derive(Debug, Default)]
struct LeaseTable {
    term: u64,
    /// Leases of earlier leaders may last until then.
    others_until: Option<Instant>,
    holders: BTreeMap<ClientId, LeaseHolder>,
    delays: BTreeMap<ShareOwner, HolderDelays>,
    /// The number of watches without a lease that wait.
    paced: BTreeMap<ShareOwner, u32>,
}

/// Counts a watch without a lease until it is dropped.
struct PacedWatch<'a> {
    leases: &'a Leases,
    owner: ShareOwner,
    gather: Duration,
}

impl Drop for PacedWatch<'_> {
    fn drop(&mut self) {
        let paced = &mut self.leases.state.lock().paced;
        if let Some(count @ 2..) = paced.remove(&self.owner) {
            paced.insert(self.owner, count - 1);
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct LeaseHolder {
    owner: ShareOwner,
    /// Changes up to this number do not wait for the client. It has seen them, or will see them before it trusts its
    /// cache.
    seen: u64,
    until: Instant,
    /// The lease is renewed once the client has seen all changes up to this number. [`u64::MAX`] means never.
    due: u64,
    /// When a change began to wait for the client.
    awaited: Option<Instant>,
}

/// A lease that was granted.
#[derive(Clone, Copy, Debug)]
struct GrantedLease {
    /// The number of the last change when it was granted.
    due: u64,
    is_first: bool,
}

/// How long the clients of one owner have delayed changes of others. This limits the harm of all of them together.
#[derive(Debug, Default)]
struct HolderDelays {
    /// Delays up to this time are counted. Simultaneous delays by several clients count once.
    counted_until: Option<Instant>,
    repaid_at: Option<Instant>,
}

impl HolderDelays {
    fn add(&mut self, from: Instant, until: Instant) {
        let from = self.counted_until.map_or(from, |counted| counted.max(from));
        let delay = until.saturating_duration_since(from);
        self.counted_until = Some(from.max(until));
        self.repaid_at = Some(self.repaid_at.map_or(until, |at| at.max(until)) + REPAYMENT * delay);
    }

    fn unpaid(&self, now: Instant) -> Duration {
        self.repaid_at.map_or(Duration::ZERO, |at| at.saturating_duration_since(now)) / REPAYMENT
    }
}

impl LeaseTable {
    /// Ends the wait of changes for this client. Returns whether it delayed them.
    fn release(&mut self, holder: LeaseHolder, now: Instant, length: Duration) -> bool {
        let Some(awaited) = holder.awaited.filter(|at| now.saturating_duration_since(*at) > length / PROMPT) else {
            return false;
        };
        self.delays.retain(|_, delays| !delays.unpaid(now).is_zero());
        self.delays.entry(holder.owner).or_default().add(awaited, now);
        true
    }

    fn end_expired(&mut self, now: Instant, length: Duration) {
        let expired: Vec<LeaseHolder> = self.holders.values().filter(|holder| holder.until <= now).copied().collect();
        self.holders.retain(|_, holder| holder.until > now);
        for holder in expired {
            self.release(holder, holder.until, length);
        }
    }
}

impl Leases {
    /// Creates an empty table for leases of this length.
    pub fn new(length: Duration) -> Self {
        Leases { length, state: Mutex::default(), moved: watch::channel(()).0 }
    }

    /// This node leads in `term`, possibly only since now.
    pub fn leads(&self, term: u64) {
        let mut state = self.state.lock();
        if term > state.term {
            (state.term, state.others_until) = (term, Some(Instant::now() + self.length));
        }
    }

    /// This node leads in `term`, and no earlier leader has granted leases.
    pub fn leads_first(&self, term: u64) {
        let mut state = self.state.lock();
        (state.term, state.others_until) = (term, None);
        drop(state);
        self.moved.send_replace(());
    }

    /// Answers [`MetaStore::watch`](super::MetaStore::watch) from `feed`, and grants or renews a lease. `confirmed` is
    /// how long ago this node was certainly the only leader; `None` if unknown.
    pub async fn watch(&self, feed: &ChangeFeed, watch: Watch, confirmed: Option<Duration>) -> WatchAnswer {
        self.watch_as(None, feed, watch, confirmed).await
    }

    /// [`Leases::watch`] for a client of this owner.
    pub async fn watch_as(
        &self,
        owner: ShareOwner,
        feed: &ChangeFeed,
        watch: Watch,
        confirmed: Option<Duration>,
    ) -> WatchAnswer {
        if watch.wish == LeaseRequest::Leave {
            self.end(watch.client);
            return feed.since(watch.seen);
        }
        // The lease comes first. Later changes wait for this client, and earlier ones are in `due`.
        let left = confirmed.map_or(Duration::ZERO, |ago| self.length.saturating_sub(ago));
        let given = if left.is_zero() { None } else { self.renew(owner, watch, feed) };
        let changes = match given {
            // The answer grants the first lease, so it is sent at once.
            Some(GrantedLease { is_first: true, .. }) => feed.since(watch.seen),
            Some(_) => feed.changes(watch, Duration::ZERO).await,
            None => {
                let paced = self.pace(owner, watch.client);
                feed.changes(watch, paced.gather).await
            }
        };
        let lease = if given.is_some_and(|given| changes.upto >= given.due) { left } else { Duration::ZERO };
        WatchAnswer { lease, ..changes }
    }

    /// The number of clients with a lease.
    pub fn count(&self) -> usize {
        let now = Instant::now();
        self.state.lock().holders.values().filter(|holder| holder.until > now).count()
    }

    fn pace(&self, owner: ShareOwner, client: ClientId) -> PacedWatch<'_> {
        let mut state = self.state.lock();
        // Changes wait for the client until its last lease has ended.
        let gather_max = if state.holders.contains_key(&client) { WATCH_GATHER } else { WATCH_WAIT };
        let count = state.paced.entry(owner).or_default();
        *count += 1;
        PacedWatch { leases: self, owner, gather: (GATHER_PER_WATCH * *count).clamp(WATCH_GATHER, gather_max) }
    }

    /// Ends the lease of a client.
    fn end(&self, client: ClientId) {
        let mut state = self.state.lock();
        if let Some(holder) = state.holders.remove(&client) {
            state.release(holder, Instant::now(), self.length);
        }
        drop(state);
        self.moved.send_replace(());
    }

    /// Records what the client has seen, and grants a lease if it wants one and [may have it](Leases::may_hold).
    fn renew(&self, owner: ShareOwner, watch: Watch, feed: &ChangeFeed) -> Option<GrantedLease> {
        let mut state = self.state.lock();
        let now = Instant::now();
        state.end_expired(now, self.length);
        let (seen, due) = (watch.seen.unwrap_or(0), feed.last_change());
        let held = state.holders.remove(&watch.client).map(|mut holder| {
            if seen > holder.seen {
                // The client keeps its current lease until that ends.
                let is_late = state.release(holder, now, self.length);
                holder =
                    LeaseHolder { seen, awaited: None, due: if is_late { u64::MAX } else { holder.due }, ..holder };
            }
            holder
        });
        let is_given = watch.wish == LeaseRequest::Lease && self.may_hold(&state, owner, held, watch, feed);
        let fresh = LeaseHolder {
            owner,
            seen: held.map_or(due, |held| held.seen),
            until: now + self.length,
            due,
            awaited: None,
        };
        if let Some(holder) = if is_given { Some(fresh) } else { held } {
            state.holders.insert(watch.client, holder);
        }
        drop(state);
        if held.is_some() {
            self.moved.send_replace(());
        }
        is_given.then_some(GrantedLease { due, is_first: held.is_none() })
    }

    /// A lease is renewed if its holder was prompt and has seen all changes up to the last renewal. A first lease is
    /// granted if there is room and the client has seen an earlier answer, which shows that it continues to ask. An
    /// answer that is cut short could not tell the client of it.
    fn may_hold(
        &self,
        state: &LeaseTable,
        owner: ShareOwner,
        held: Option<LeaseHolder>,
        watch: Watch,
        feed: &ChangeFeed,
    ) -> bool {
        let unpaid = state.delays.get(&owner).map_or(Duration::ZERO, |delays| delays.unpaid(Instant::now()));
        match held {
            Some(holder) => watch.seen >= Some(holder.due) && unpaid < UNPAID_NEXT_MAX * self.length,
            None => {
                let own = state.holders.values().filter(|holder| holder.owner == owner).count();
                let has_room = fits_share(HOLDERS_MAX, own + 1, state.holders.len() + 1);
                has_room
                    && unpaid < UNPAID_FIRST_MAX * self.length
                    && feed.remembers(watch.seen)
                    && !feed.fills_answer(watch.seen)
            }
        }
    }

    /// Waits until all other clients with a lease have seen change `number` by `client`, or their leases have ended.
    /// Takes at most one lease if clients follow the rules, and at most two in any case.
    pub async fn seen_by_others(&self, client: ClientId, number: u64) {
        self.seen_except_by(Some(client), number).await;
    }

    /// As [`Leases::seen_by_others`], for all clients.
    pub async fn seen_by_all(&self, number: u64) {
        self.seen_except_by(None, number).await;
    }

    async fn seen_except_by(&self, client: Option<ClientId>, number: u64) {
        let mut moved = self.moved.subscribe();
        while let Some(end) = self.waits_for(client, number) {
            // After a change or a timeout, the loop checks again.
            let _ = timeout_at(end, moved.changed()).await;
        }
    }

    /// Returns when the last lease ends that change `number` has to wait for.
    fn waits_for(&self, client: Option<ClientId>, number: u64) -> Option<Instant> {
        let now = Instant::now();
        let mut state = self.state.lock();
        let others_until = state.others_until;
        let behind = state.holders.iter_mut().filter(|(other, holder)| Some(**other) != client && holder.seen < number);
        let ends = behind.map(|(_, holder)| {
            holder.awaited.get_or_insert(now);
            holder.until
        });
        ends.chain(others_until).filter(|until| *until > now).max()
    }
}

#[cfg(test)]
#[path = "leases_test.rs"]
mod leases_test;
