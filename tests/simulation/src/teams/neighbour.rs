//! Team A. Besides the work of any team, it does at once everything that could harm the others.

use super::work::{DIRECTORIES, TeamWork};
use super::{MIB, NeighbourEvent, POLL_INTERVAL, Phase, ScenarioState, TIGHT_QUOTA_BYTES, WIDE_QUOTA_BYTES};
use bytes::Bytes;
use futures::future::{join_all, join5};
use std::time::Duration;
use tokio::time::sleep;
use torchfs_core::layout::StripeShape;
use torchfs_core::{Client, Result};

/// Number of snapshots that are requested at once.
const FLOOD: usize = 24;

/// The pause after a refusal.
const REFUSAL_PAUSE: Duration = Duration::from_millis(500);

/// One life of A's machine.
pub async fn run(state: &ScenarioState) {
    state.reach(Phase::Working).await;
    let Ok((client, wide)) = tokio::try_join!(state.connect("a"), state.connect("a-wide")) else { return };
    let tight_work = work(state, TeamWork::new(client.clone(), "a", TIGHT_QUOTA_BYTES, rand::random()));
    let wide_work = work(state, TeamWork::new(wide, "a-wide", WIDE_QUOTA_BYTES, rand::random()));
    let parts = join5(tight_work, wide_work, overfill(state, &client), hoard(state, &client), flood(state, &client));
    tokio::select! {
        biased;
        () = state.reach(Phase::Done) => {}
        (never, ..) = parts => match never {},
    }
}

/// Counts a refusal by a limit, and pauses after any failure.
async fn note<T>(state: &ScenarioState, event: NeighbourEvent, outcome: Result<T>) {
    let Err(error) = outcome else { return };
    state.log(&format!("A: {event:?}? {error}"));
    if error.is_over_quota() {
        state.count(event);
    }
    sleep(REFUSAL_PAUSE).await;
}

async fn work(state: &ScenarioState, mut work: TeamWork) -> ! {
    loop {
        // Its machine should have a queue whenever it fails.
        if work.fill_queue().await.is_ok() {
            state.count(NeighbourEvent::QueuedChanges);
        }
        let (call, outcome) = Box::pin(work.next_call()).await;
        state.log(&format!("A: {call}: {outcome:?}"));
        sleep(POLL_INTERVAL).await;
    }
}

/// Replaces a file, for ever, with one that is a quarter of the quota, or more than that has left.
async fn overfill(state: &ScenarioState, client: &Client) -> ! {
    loop {
        for bytes in [TIGHT_QUOTA_BYTES / 4, TIGHT_QUOTA_BYTES] {
            let path = format!("/teams/a/{}/large", DIRECTORIES[2]);
            let written = client.write_file(path, vec![1; bytes as usize]).await;
            note(state, NeighbourEvent::QuotaRefusal, written).await;
        }
    }
}

/// Sends stripes and never commits them, as a client does that does not check its room.
async fn hoard(state: &ScenarioState, client: &Client) -> ! {
    let (data, _retention) = (Bytes::from(vec![2; 4 * MIB as usize]), client.retain_uncommitted());
    loop {
        let send = async {
            let shape = StripeShape::for_content(client.profile("/teams/a").await?, data.len() as u64);
            client.stripes().write(shape, data.clone()).await
        };
        note(state, NeighbourEvent::UncommittedRefusal, send.await).await;
    }
}

async fn flood(state: &ScenarioState, client: &Client) -> ! {
    let source = format!("/teams/a/{}", DIRECTORIES[1]);
    let snapshot = async |_| {
        let made = client.create_snapshot(&source, &format!("{:x}", rand::random::<u64>())).await;
        note(state, NeighbourEvent::SnapshotRefusal, made).await;
    };
    loop {
        join_all((0..FLOOD).map(snapshot)).await;
    }
}
