//! [`HolderTracker`]: what the leader knows about the holders of delegations, and when each loses its delegation.
//!
//! All times are on the clock of [`ClientActivity`](crate::client_activity::ClientActivity), which stands still while
//! no holder could reach the leader.

use std::collections::BTreeMap;
use std::time::Duration;
use torchfs_protocol::ClientId;
use torchfs_protocol::layout::Profile;
use torchfs_protocol::meta::{DelegationHolder, DelegationId, HolderIdentity};
use torchfs_protocol::rpc::{ConnectedClient, PeerKind};

/// A recalled delegation is revoked when its holder has been silent for this long: less than the deadline of a request.
const RECALL_EXPIRY: Duration = Duration::from_secs(10);
/// It is also revoked when its holder has sent no sequence for this long. During a slow upload, a holder sends empty
/// ones.
const STALL_EXPIRY: Duration = Duration::from_secs(40);
/// No delegation lasts longer after its recall, or after the last request of its holder.
const DELEGATION_EXPIRY: Duration = Duration::from_secs(600);

/// The holders of this term.
#[derive(Debug, Default)]
pub(super) struct HolderTracker {
    holders: BTreeMap<ClientId, HolderRecord>,
    /// The time of the latest check.
    now: Duration,
}

#[derive(Debug, Default)]
struct HolderRecord {
    identity: Option<HolderIdentity>,
    heard: Option<Duration>,
    /// The recalled delegation, and when the leader first saw the recall.
    recall: Option<(DelegationId, Duration)>,
    /// How long it has committed nothing since the recall, while the cluster could have stored it.
    stalled: Duration,
}

/// A delegation at one check.
#[derive(Clone, Copy, Debug)]
pub(super) struct DelegationStatus {
    pub client: ClientId,
    pub id: DelegationId,
    pub is_recalled: bool,
    /// The last request of the holder, unless it is forgotten.
    pub heard: Option<Duration>,
    /// Whether too few storage nodes are up for its changes, which is not the holder's fault.
    pub lacks_storage: bool,
}

/// Whether stripes of an erasure code can be written while so many storage nodes are up.
pub(super) fn is_writable(profile: Profile, nodes_up: usize) -> bool {
    nodes_up >= usize::from(profile.data) + usize::from(profile.parity == 1)
}

impl HolderTracker {
    /// Records a client that has asked for a directory, so that it is identified before the next check.
    pub fn add(&mut self, client: ClientId) {
        self.holders.entry(client).or_default();
    }

    /// Records that a client has committed a part of its queue.
    pub fn note_progress(&mut self, client: ClientId) {
        self.holders.entry(client).or_default().stalled = Duration::ZERO;
    }

    /// Records which peer a client is, if it is a holder without a name.
    pub fn identify(&mut self, client: ClientId, peer: &dyn Fn() -> Option<ConnectedClient>) {
        let Some(record) = self.holders.get_mut(&client).filter(|record| record.identity.is_none()) else { return };
        record.identity = peer().map(|ConnectedClient { addr, info }| {
            let mut identity = HolderIdentity::on_machine(info.host, addr);
            match info.kind {
                PeerKind::Mount(mountpoint) => identity.mountpoint = Some(mountpoint),
                PeerKind::Program(program) => identity.program = Some(program),
                PeerKind::Store(_) => {}
            }
            identity
        });
    }

    pub fn describe(&self, client: ClientId) -> DelegationHolder {
        let mut holder = DelegationHolder::default();
        if let Some(record) = self.holders.get(&client) {
            holder.identity.clone_from(&record.identity);
            holder.recalled_ms = record.recall.map(|(_, at)| self.now.saturating_sub(at).as_millis() as u64);
        }
        holder
    }

    /// Takes all delegations at the time `now`. Returns those to revoke, each with the fault of its holder.
    pub fn check(&mut self, now: Duration, all: &[DelegationStatus]) -> Vec<(DelegationStatus, &'static str)> {
        let step = now.saturating_sub(std::mem::replace(&mut self.now, now));
        let (mut before, mut expired) = (std::mem::take(&mut self.holders), Vec::new());
        for delegation in all {
            let mut record = before.remove(&delegation.client).unwrap_or_default();
            // The activity forgets clients sooner than a delegation expires.
            let heard = *record.heard.insert(delegation.heard.or(record.heard).unwrap_or(now));
            match record.recall.filter(|(id, _)| *id == delegation.id) {
                Some(_) if delegation.lacks_storage => record.stalled = Duration::ZERO,
                Some(_) => record.stalled += step,
                None => {
                    record.recall = delegation.is_recalled.then_some((delegation.id, now));
                    record.stalled = Duration::ZERO;
                }
            }
            if now.saturating_sub(heard) > if delegation.is_recalled { RECALL_EXPIRY } else { DELEGATION_EXPIRY } {
                expired.push((*delegation, "is silent"));
            } else if record.stalled > STALL_EXPIRY {
                expired.push((*delegation, "responds but stores nothing"));
            } else if record.recall.is_some_and(|(_, at)| now.saturating_sub(at) > DELEGATION_EXPIRY) {
                expired.push((*delegation, "has kept others waiting for too long"));
            }
            self.holders.insert(delegation.client, record);
        }
        expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use torchfs_protocol::InodeId;

    const CLIENT: ClientId = ClientId(1);

    /// The second at which a recalled holder that always answers is revoked, unless `each_second` changes that.
    fn revoked_at(each_second: impl Fn(u64, &mut HolderTracker, &mut DelegationStatus)) -> Option<u64> {
        let (mut tracker, id) = (HolderTracker::default(), DelegationId { notice: InodeId(9), number: 1 });
        (0..2000).find(|&second| {
            let now = Duration::from_secs(second);
            let mut status =
                DelegationStatus { client: CLIENT, id, is_recalled: true, heard: Some(now), lacks_storage: false };
            each_second(second, &mut tracker, &mut status);
            !tracker.check(now, &[status]).is_empty()
        })
    }

    #[test]
    fn a_holder_that_commits_nothing_is_revoked_only_after_a_recall() {
        assert_eq!(revoked_at(|_, _, _| {}), Some(41));
        assert_eq!(revoked_at(|second, _, status| status.is_recalled = second >= 100), Some(141));
        assert_eq!(revoked_at(|_, _, status| status.is_recalled = false), None);
        assert_eq!(revoked_at(|second, _, status| status.id.number = second / 30), None, "each is returned in time");
    }

    #[test]
    fn progress_and_outages_of_storage_delay_the_revocation_up_to_a_limit() {
        let commits_until = |end| {
            revoked_at(move |second, tracker, _| {
                if second % 35 == 0 && second <= end {
                    tracker.note_progress(CLIENT);
                }
            })
        };
        assert_eq!((commits_until(350), commits_until(2000)), (Some(390), Some(601)));
        assert_eq!(revoked_at(|second, _, status| status.lacks_storage = (30..=200).contains(&second)), Some(241));
        assert_eq!(revoked_at(|_, _, status| status.lacks_storage = true), Some(601));
    }

    #[test]
    fn a_silent_holder_is_revoked_sooner() {
        assert_eq!(revoked_at(|_, _, status| status.heard = None), Some(11));
        assert_eq!(revoked_at(|_, _, status| (status.heard, status.is_recalled) = (None, false)), Some(601));
    }
}
