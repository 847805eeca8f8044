//! Answers how many machines may fail.
//!
//! Where machines have several storage nodes, that takes a count over all stripes. No query waits for long: the count
//! goes on without it, and the next one gets the result. Long counts take at most a twentieth of the time.

use super::MetadataServer;
use crate::machines::MachineMap;
use crate::state;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use torchfs_protocol::Result;
use torchfs_protocol::blocking::spawn_blocking;
use torchfs_protocol::meta::{MachineHealth, NodeRecord, StripeSpread};

/// A count that takes at least this time is long.
const LONG_COUNT: Duration = Duration::from_millis(100);

/// A long count is reused for this many times its duration.
const REUSE_FACTOR: u32 = 20;

/// How long a query waits for a count. Clients wait three seconds for the answer.
const COUNT_PATIENCE: Duration = Duration::from_secs(2);

/// The last count of the stripes.
#[derive(Debug, Default)]
pub(super) struct SpreadCache {
    last: Arc<Mutex<Option<SpreadCount>>>,
    /// The running count holds this lock.
    counting: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Debug)]
struct SpreadCount {
    machines: MachineMap,
    began: Instant,
    took: Duration,
    spread: Result<StripeSpread>,
}

impl SpreadCache {
    /// The result of `count` or of an earlier one for the same machines. `None` if there is none yet.
    async fn get(
        &self,
        machines: &MachineMap,
        count: impl FnOnce(&MachineMap) -> Result<StripeSpread> + Send + 'static,
    ) -> Result<Option<StripeSpread>> {
        let asked = Instant::now();
        let is_fresh = |last: &SpreadCount| {
            let is_reused = last.took >= LONG_COUNT && last.began.elapsed() < last.took * REUSE_FACTOR;
            last.machines == *machines && (last.began > asked || is_reused)
        };
        let refresh = async {
            let counting = self.counting.clone().lock_owned().await;
            if self.last.lock().as_ref().is_some_and(is_fresh) {
                return;
            }
            let (last, machines, began) = (self.last.clone(), machines.clone(), Instant::now());
            let counted = spawn_blocking(move || {
                let spread = count(&machines);
                *last.lock() = Some(SpreadCount { machines, began, took: began.elapsed(), spread });
                drop(counting);
            });
            // It fails only when the node ends.
            counted.await.ok();
        };
        timeout(COUNT_PATIENCE, refresh).await.ok();
        let last = self.last.lock();
        last.as_ref().filter(|last| last.machines == *machines).map(|last| last.spread.clone()).transpose()
    }

    /// Drops the last count, because shards have moved.
    pub(super) fn forget(&self) {
        *self.last.lock() = None;
    }
}

impl MetadataServer {
    /// The storage nodes with the failure domains that placement uses, and their machines.
    pub(crate) fn located_nodes(&self, term: u64) -> Result<(Vec<NodeRecord>, MachineMap)> {
        let mut nodes = state::nodes(&*self.state.view()?)?;
        let machines = MachineMap::new(&nodes, self.node_tracker.lock().for_term(term).host_names());
        machines.locate(&mut nodes);
        Ok((nodes, machines))
    }

    /// Makes the next query count again.
    pub(crate) fn forget_stripe_spread(&self) {
        self.spread.forget();
    }

    /// The answer to [`ExtendedQuery::Machines`](torchfs_protocol::meta::ExtendedQuery::Machines).
    pub(super) async fn machine_health(&self, term: u64) -> Result<MachineHealth> {
        let ((_, machines), view) = (self.located_nodes(term)?, self.state.view()?);
        let profile = state::root_profile(&*view)?;
        let stripes = match machines.does_placement_matter() {
            true => self.spread.get(&machines, move |machines| state::stripe_spread(&*view, machines)).await?,
            // With one machine, the number for new files is 0.
            false => Some(StripeSpread { failures_tolerated: None, crowded_stripes: 0 }),
        };
        let metas: Vec<_> = self.consensus.member_list().into_iter().map(|member| member.status).collect();
        let new_file_failures_tolerated = machines.failures_tolerated_by_new(profile.shards(), profile.parity);
        Ok(MachineHealth {
            machines: machines.machines(),
            metadata_failures_tolerated: machines.metadata_failures_tolerated(&metas),
            new_file_failures_tolerated,
            safer_profile: if new_file_failures_tolerated == 0 { machines.safe_profile() } else { None },
            stripes,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machines::tests::at_addresses;

    fn spread(crowded_stripes: u64) -> StripeSpread {
        StripeSpread { failures_tolerated: Some(0), crowded_stripes }
    }

    #[tokio::test]
    async fn a_long_count_delays_no_query_and_serves_later_ones_for_the_same_machines() {
        let (cache, machines) = (SpreadCache::default(), at_addresses("aab"));
        let (finish, finished) = std::sync::mpsc::channel::<()>();
        let long = move |_: &MachineMap| Ok(spread(finished.recv().map_or(0, |()| 1)));
        assert_eq!(cache.get(&machines, long).await.expect("answers"), None);
        finish.send(()).expect("still counts");
        assert_eq!(cache.get(&machines, |_| Ok(spread(2))).await.expect("answers"), Some(spread(1)));
        assert_eq!(cache.get(&at_addresses("abb"), |_| Ok(spread(3))).await.expect("answers"), Some(spread(3)));
    }
}
