//! Leases with paused time, which advances only while all tasks wait.

use super::*;
use crate::ids::{InodeId, RequestId};
use crate::meta::{ChangedObject, RequestChanges};
use crate::security::TokenId;

const LENGTH: Duration = Duration::from_secs(1);
const NOW: Option<Duration> = Some(Duration::ZERO);
const HOLDER: ClientId = ClientId(1);
const OTHER: ClientId = ClientId(2);
const BY_OTHER: RequestId = RequestId { client: OTHER, sequence: 1 };

struct LeaseRig {
    feed: ChangeFeed,
    leases: Leases,
}

impl LeaseRig {
    fn new() -> Self {
        let rig = LeaseRig { feed: ChangeFeed::new(0), leases: Leases::new(LENGTH) };
        rig.change(1);
        rig
    }

    fn change(&self, number: u64) {
        self.feed.push(number, RequestChanges { by: BY_OTHER, what: vec![ChangedObject::Inode(InodeId(number))] });
    }

    async fn watch(&self, client: ClientId, seen: Option<u64>) -> WatchAnswer {
        self.leases.watch(&self.feed, Watch { client, seen, wish: LeaseRequest::Lease }, NOW).await
    }

    /// Gets the first lease of a client.
    async fn hold(&self, client: ClientId) {
        let seen = self.watch(client, None).await.upto;
        assert_eq!(self.watch(client, Some(seen)).await.lease, LENGTH);
    }

    /// Returns how long a change by `client` waits for others.
    async fn waits(&self, client: ClientId) -> Duration {
        let start = Instant::now();
        self.leases.seen_by_others(client, self.feed.last_change()).await;
        start.elapsed()
    }
}

#[tokio::test(start_paused = true)]
async fn a_change_waits_until_the_holder_asks_on() {
    let rig = LeaseRig::new();
    assert_eq!(rig.watch(HOLDER, None).await.lease, Duration::ZERO, "it may never ask again");
    assert_eq!(rig.watch(HOLDER, Some(1)).await.lease, LENGTH);
    assert_eq!(rig.waits(OTHER).await, Duration::ZERO, "it has seen everything");

    rig.change(2);
    let soon = Duration::from_millis(30);
    let asks_on = async {
        tokio::time::sleep(soon).await;
        rig.watch(HOLDER, Some(2)).await;
    };
    let (waited, ()) = tokio::join!(rig.waits(OTHER), asks_on);
    assert_eq!(waited, soon);
    rig.change(3);
    assert_eq!(rig.waits(HOLDER).await, Duration::ZERO, "nobody waits for itself");
}

#[tokio::test(start_paused = true)]
async fn a_holder_that_hangs_holds_others_up_once_and_as_long_as_its_lease_lasts() {
    let rig = LeaseRig::new();
    rig.hold(HOLDER).await;
    let asked = Instant::now();
    rig.change(2);
    rig.waits(OTHER).await;
    assert!(asked.elapsed() <= LENGTH + Duration::from_millis(1), "{:?}", asked.elapsed());
    rig.change(3);
    assert_eq!(rig.waits(OTHER).await, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_lease_that_is_not_wanted_runs_out_and_one_that_is_given_up_ends_at_once() {
    let rig = LeaseRig::new();
    let watch = |wish| rig.leases.watch(&rig.feed, Watch { client: HOLDER, seen: Some(1), wish }, NOW);
    assert_eq!(watch(LeaseRequest::Lease).await.lease, LENGTH);
    let start = Instant::now();
    while start.elapsed() <= LENGTH {
        assert_eq!(watch(LeaseRequest::Nothing).await.lease, Duration::ZERO);
    }
    rig.change(2);
    assert_eq!(rig.waits(OTHER).await, Duration::ZERO, "the lease ran out");

    rig.watch(HOLDER, Some(2)).await;
    rig.change(3);
    let start = Instant::now();
    assert_eq!(watch(LeaseRequest::Leave).await.lease, Duration::ZERO);
    assert_eq!(start.elapsed(), Duration::ZERO, "nobody waits for news at the end");
    assert_eq!(rig.waits(OTHER).await, Duration::ZERO);
}

/// A client that watches continually but never confirms a change.
#[tokio::test(start_paused = true)]
async fn a_client_that_confirms_no_changes_loses_its_lease() {
    let rig = LeaseRig::new();
    rig.watch(HOLDER, Some(1)).await;
    rig.change(2);
    let deaf = async {
        loop {
            rig.watch(HOLDER, Some(1)).await;
            tokio::time::sleep(LENGTH / 10).await;
        }
    };
    let waited = tokio::select! {
        waited = rig.waits(OTHER) => waited,
        () = deaf => unreachable!(),
    };
    assert!(waited <= 2 * LENGTH, "{waited:?}");
}

#[tokio::test(start_paused = true)]
async fn an_answer_that_leaves_out_something_gives_no_lease() {
    use crate::settings::WATCH_CHANGES_MAX;
    let rig = LeaseRig::new();
    let many = |from: u64| RequestChanges {
        by: BY_OTHER,
        what: (from..from + 3000).map(|ino| ChangedObject::Inode(InodeId(ino))).collect(),
    };
    rig.hold(HOLDER).await;
    rig.feed.push(2, many(0));
    rig.feed.push(3, many(3000));
    rig.feed.push(4, many(6000));
    let first = rig.watch(HOLDER, Some(1)).await;
    assert!(3000 + 3000 > WATCH_CHANGES_MAX && first.upto == 3, "{}", first.upto);
    assert_eq!(first.lease, Duration::ZERO);
    assert_eq!(rig.watch(ClientId(100), Some(1)).await.lease, Duration::ZERO);
    assert_eq!(rig.leases.count(), 1, "no change waits for a client that cannot know of its first lease");
    // It has not seen all changes that were due. The next lease begins when the recorded one has ended.
    assert_eq!(rig.watch(HOLDER, Some(3)).await.lease, Duration::ZERO);
    assert_eq!(rig.watch(HOLDER, Some(4)).await.lease, LENGTH);
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_waits_for_the_leases_of_the_one_before() {
    let rig = LeaseRig::new();
    rig.leases.leads(7);
    assert_eq!(rig.waits(OTHER).await, LENGTH);
    rig.leases.leads(7);
    rig.leases.leads(6);
    assert_eq!(rig.waits(OTHER).await, Duration::ZERO, "it has led for long");
    rig.leases.leads(8);
    rig.leases.leads_first(8);
    assert_eq!(rig.waits(OTHER).await, Duration::ZERO, "there was nobody to have one");
}

#[tokio::test(start_paused = true)]
async fn a_lease_counts_from_the_last_confirmation_of_leadership() {
    let rig = LeaseRig::new();
    let watch = Watch { client: HOLDER, seen: Some(1), wish: LeaseRequest::Lease };
    let ago = Duration::from_millis(300);
    assert_eq!(rig.leases.watch(&rig.feed, watch, Some(ago)).await.lease, LENGTH - ago);
    assert_eq!(rig.leases.watch(&rig.feed, watch, Some(2 * LENGTH)).await.lease, Duration::ZERO);
    assert_eq!(rig.leases.watch(&rig.feed, watch, None).await.lease, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn there_are_only_so_many() {
    let rig = LeaseRig::new();
    for client in 0..HOLDERS_MAX as u64 {
        assert_eq!(rig.watch(ClientId(client), Some(1)).await.lease, LENGTH);
    }
    let late = ClientId(u64::MAX);
    assert_eq!(rig.watch(late, Some(1)).await.lease, Duration::ZERO);
    tokio::time::sleep(LENGTH).await;
    assert_eq!(rig.watch(late, Some(1)).await.lease, LENGTH, "those of others have ended");
}

/// Regression: five such requests per second blocked all writes.
#[tokio::test(start_paused = true)]
async fn clients_that_ask_once_delay_no_change() {
    let rig = LeaseRig::new();
    for number in 2..100 {
        for client in 0..5 {
            rig.watch(ClientId(100 * number + client), None).await;
        }
        rig.change(number);
        assert_eq!(rig.waits(OTHER).await, Duration::ZERO);
    }
}

/// As when a job mounts on hundreds of machines at once.
#[tokio::test(start_paused = true)]
async fn a_change_does_not_wait_for_clients_that_come_after_it() {
    let rig = LeaseRig::new();
    rig.hold(HOLDER).await;
    rig.change(2);
    let start = Instant::now();
    let newcomers = async {
        for client in 100..u64::MAX {
            rig.watch(ClientId(client), Some(1)).await;
            tokio::time::sleep(LENGTH / 5).await;
        }
    };
    tokio::select! {
        waited = rig.waits(OTHER) => assert!(waited <= LENGTH, "{waited:?}"),
        () = newcomers => unreachable!(),
    }
    assert!(start.elapsed() <= LENGTH);
}

/// Clients that request every lease and delay changes as much as possible: they fall silent, or confirm each change at
/// the last moment.
#[tokio::test(start_paused = true)]
async fn all_clients_together_delay_changes_for_a_small_part_of_the_time() {
    for confirms in [false, true] {
        let rig = LeaseRig::new();
        let (start, mut waited) = (Instant::now(), Duration::ZERO);
        let hostile = async {
            for client in 100..u64::MAX {
                let mut seen = rig.feed.last_change();
                while !rig.watch(ClientId(client), Some(seen)).await.lease.is_zero() && confirms {
                    tokio::time::sleep(LENGTH * 3 / 5).await;
                    seen = rig.feed.last_change();
                }
                tokio::time::sleep(LENGTH / 50).await;
            }
        };
        let writer = async {
            for number in 2.. {
                rig.change(number);
                waited += rig.waits(OTHER).await;
                tokio::time::sleep(LENGTH / 100).await;
                if start.elapsed() > 600 * LENGTH {
                    return;
                }
            }
        };
        tokio::select! { () = writer => {}, () = hostile => {} }
        assert!(waited < 80 * LENGTH, "confirms: {confirms}, {waited:?} of {:?}", start.elapsed());
        println!("confirms: {confirms}, {waited:?} of {:?}", start.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_token_with_all_leases_or_with_late_holders_takes_none_from_another() {
    let rig = LeaseRig::new();
    let gets_lease = async |token, client| {
        let watch = Watch { client: ClientId(client), seen: Some(rig.feed.last_change()), wish: LeaseRequest::Lease };
        rig.leases.watch_as(Some(TokenId(token)), &rig.feed, watch, NOW).await.lease == LENGTH
    };
    for client in 0..HOLDERS_MAX as u64 {
        assert!(gets_lease(1, 100 + client).await);
    }
    assert!(gets_lease(2, 10).await && !gets_lease(1, 11).await);
    tokio::time::sleep(LENGTH).await;
    for number in 2..=4 {
        assert!(gets_lease(1, 10 + number).await);
        rig.change(number);
        assert_eq!(rig.waits(OTHER).await, LENGTH);
    }
    assert!(!gets_lease(1, 20).await && gets_lease(2, 21).await);
}

#[tokio::test(start_paused = true)]
async fn a_crowd_without_leases_is_paced_but_no_holder_and_no_other_token() {
    let rig = LeaseRig::new();
    rig.hold(HOLDER).await;
    rig.change(2);
    let answered_after = async |token: Option<TokenId>, client| {
        let (watch, start) = (Watch { client, seen: Some(1), wish: LeaseRequest::Nothing }, Instant::now());
        let answer = rig.leases.watch_as(token, &rig.feed, watch, NOW).await;
        assert_eq!(answer.upto, 2);
        start.elapsed()
    };
    let crowd =
        (0..300).map(|client| (None, ClientId(100 + client))).chain([(None, HOLDER), (Some(TokenId(1)), ClientId(99))]);
    let waits = futures::future::join_all(crowd.map(|(token, client)| answered_after(token, client))).await;
    assert_eq!(waits.iter().filter(|wait| **wait == WATCH_WAIT).count(), 101);
    assert_eq!(waits[300..], [WATCH_GATHER; 2]);
    assert_eq!(answered_after(None, ClientId(99)).await, WATCH_GATHER, "the crowd has gone");
}
