//! Jobs of a client that reaches no metadata node: those on a snapshot continue, and those on live files wait.

use crate::cluster::TestCluster;
use crate::network::cut_off;
use crate::seeded::scenario;
use futures::FutureExt;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use torchfs_core::data::{SampleSet, Sampler, Source};
use torchfs_core::layout::Profile;
use torchfs_meta::MetaSettings;
use torchfs_protocol::settings::{LEASE, META_DEADLINE};

const PROFILE: Profile = Profile { data: 1, parity: 1, ..Profile::DEFAULT };

const FILES: usize = 8;

/// Longer than a single request waits, and shorter than the retry timeout of a job.
const OUTAGE: Duration = META_DEADLINE.saturating_mul(2);

async fn read_epoch(data: &SampleSet) {
    let mut batches = data.batches(&Sampler::shuffled(data, 1), 2);
    let mut samples = 0;
    while let Some(batch) = batches.try_next().await.expect("reads") {
        samples += batch.len();
    }
    assert_eq!(samples, FILES);
}

#[test]
fn a_job_on_live_files_waits_through_an_outage_and_one_on_a_snapshot_continues() {
    scenario(async {
        let cluster = TestCluster::with_storage(1, PROFILE, MetaSettings::default()).await;
        let client = cluster.file_client().await;
        client.mkdir("/sets").await.expect("creates");
        client.mkdir("/sets/data").await.expect("creates");
        for number in 0..FILES {
            client.write_file(format!("/sets/data/{number}"), "sample").await.expect("writes");
        }
        client.create_snapshot("/sets/data", "v1").await.expect("snapshots");

        let live = client.dataset(Source::files("/sets/data")).await.expect("lists");
        let frozen = client.dataset(Source::files("/sets/data@v1")).await.expect("lists");
        let read_file = async |path: &str| assert_eq!(client.read_file(path).await.expect("reads"), "sample");
        read_epoch(&live).await;
        read_epoch(&frozen).await;
        read_file("/sets/data/0").await;
        read_file("/sets/data@v1/0").await;

        let end = Instant::now() + OUTAGE;
        cluster.peers.values().for_each(|addr| cut_off(addr.parse().expect("an address"), OUTAGE));
        sleep(LEASE).await;
        let has_waited = || Instant::now() >= end;
        let waits = tokio::join!(
            read_epoch(&live).map(|()| has_waited()),
            live.get_many(&[0, 1]).map(|read| read.is_ok() && has_waited()),
            read_file("/sets/data/0").map(|()| has_waited()),
            frozen.get_many(&[0, 1]).map(|read| read.is_err() || has_waited()),
            read_epoch(&frozen).map(|()| has_waited()),
            read_file("/sets/data@v1/0").map(|()| has_waited()),
        );
        assert_eq!(waits, (true, true, true, false, false, false));
    });
}
