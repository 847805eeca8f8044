//! An operator stops a machine on purpose, and repair follows the orders.

use crate::cluster::{content, until};
use crate::fleet::{Fleet, REPAIR_AFTER};
use crate::seeded::scenario;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use torchfs_core::admin::{check_stop, hold_repair, set_repair_rate};
use torchfs_core::{ErrorKind, UploadOptions};

#[test]
#[ignore = "long tier"]
fn repair_waits_for_a_hold_under_any_leader_and_follows_a_new_rate_at_once() {
    scenario(async {
        let mut fleet = Fleet::start(1 << 30).await;
        let client = fleet.client.clone();
        for number in 0..24 {
            client.write_file(format!("/{number}"), content(number, 3 << 20)).await.expect("writes");
        }
        let obstacles =
            async |name| check_stop(&client, name).await.map(|check| check.obstacles).map_err(|it| it.kind());
        assert_eq!((obstacles("m1").await, obstacles("m9").await), (Ok(Vec::new()), Err(ErrorKind::NotFound)));
        let (began, hold) = (Instant::now(), 2 * REPAIR_AFTER);
        assert_eq!(hold_repair(&client, "m1", hold).await.expect("holds").len(), 2);
        set_repair_rate(&client, Some(1 << 20)).await.expect("sets");
        fleet.switch(|disk| disk.machine == 1).await;
        for name in ["m2", "rack=r3", "4"] {
            assert_eq!(obstacles(name).await, Ok(vec!["24 stripes would be unreadable".to_owned()]), "{name}");
        }
        for _ in 0..2 {
            fleet.add_disk(4, 1 << 30).await;
        }
        let leader = fleet.cluster.leader().await;
        fleet.cluster.kill(leader);

        let restored = async || {
            let bytes = client.meta().overview().await.expect("answers").node_bytes;
            bytes.iter().filter(|(node, _)| node.0 > 6).map(|(_, bytes)| bytes).sum::<u64>() >> 20
        };
        until("repair begins", async || restored().await > 0).await;
        assert!(began.elapsed() > hold, "{:?}", began.elapsed());
        sleep(Duration::from_secs(3)).await;
        assert!((3..=12).contains(&restored().await), "{} MiB", restored().await);
        set_repair_rate(&client, None).await.expect("sets");
        sleep(Duration::from_secs(10)).await;
        assert_eq!(restored().await, 36);
    });
}

#[test]
#[ignore = "long tier"]
fn a_save_across_a_reboot_delays_the_next_one_and_replaces_no_file_while_it_is_unreadable() {
    scenario(async {
        let mut fleet = Fleet::start(1 << 30).await;
        let (client, saved) = (fleet.client.clone(), content(1, 17 << 20));
        client.write_file("/saved", content(0, 100)).await.expect("writes");
        let begin = async || {
            let mut upload = client.upload("/saved", UploadOptions::default()).await.expect("begins");
            upload.write(saved.clone()).await.expect("writes");
            sleep(Duration::from_secs(20)).await;
            upload
        };
        let obstacles = async || check_stop(&client, "m2").await.expect("answers").obstacles.concat();
        // After three stripes each node has held parity once, so the next ones are split evenly between m2 and m3. After one,
        // m3 may get four shards, and then m2 may stop.
        let _spread = [begin().await, begin().await, begin().await];
        assert_eq!(obstacles().await, "");

        fleet.switch(|disk| disk.machine == 1).await;
        let (impatient, patient) = (begin().await, begin().await);
        fleet.switch(|_| false).await;
        fleet.heal().await;
        sleep(Duration::from_secs(20)).await;
        let found = obstacles().await;
        assert!(found.contains("still being written"), "obstacles: {found:?}");

        fleet.switch(|disk| disk.machine == 2).await;
        let error = impatient.commit().await.expect_err("cannot be read");
        assert!(error.to_string().contains("on storage nodes that are down (3, 4)"), "{error}");
        let (committed, ()) = tokio::join!(patient.commit(), async {
            sleep(Duration::from_secs(8)).await;
            timeout(Duration::from_secs(2), client.mkdir("/other")).await.expect("does not wait").expect("is made");
            assert!(client.read_file("/saved").await.expect("reads") == content(0, 100));
            fleet.switch(|_| false).await;
        });
        committed.expect("has waited");
        until("the machine may stop", async || obstacles().await.is_empty()).await;
        fleet.switch(|disk| disk.machine == 2).await;
        assert!(client.read_file("/saved").await.expect("reads") == saved);
    });
}
