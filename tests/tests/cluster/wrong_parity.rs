//! A file with wrong parity that its writer has missed: checks find it, reads of the whole file refuse to decode it, and
//! the scrub repairs it.

use std::sync::Arc;
use torchfs_core::Result;
use torchfs_core::erasure::{ErasureCode, code};
use torchfs_core::layout::Profile;
use torchfs_tests::{Cluster, Noise, exit};

/// Right for the short shards with which a client tries a code, and in most of the blocks that a writer samples.
#[derive(Debug)]
struct FlippingCode(Arc<dyn ErasureCode>);

impl ErasureCode for FlippingCode {
    fn profile(&self) -> Profile {
        self.0.profile()
    }

    fn encode(&self, data: &[&[u8]], parity: &mut [&mut [u8]]) -> Result<()> {
        self.0.encode(data, parity)?;
        if let Some(byte) = parity[0].get_mut(700_000) {
            *byte ^= 1;
        }
        Ok(())
    }

    fn reconstruct(&self, shards: &[Option<&[u8]>], len: usize, wanted: &[usize]) -> Result<Vec<Vec<u8>>> {
        self.0.reconstruct(shards, len, wanted)
    }
}

#[test]
#[ignore = "long tier"]
fn wrong_parity_is_found_never_decoded_and_repaired_by_the_scrub() {
    let mut cluster = Cluster::start_small();
    let content = Noise::new(1).bytes(2 << 20);
    let builder = cluster.client_builder().erasure(|profile| Ok(Arc::new(FlippingCode(code(profile)?))));
    let writer = builder.connect_sync().expect("connects");
    writer.write_file("/weights", content.clone()).expect("writes");
    writer.shutdown().expect("shuts down");
    let assert_found = |cluster: &Cluster, code| {
        let check = cluster.torchfs(["fsck", "--read-data", "/"]);
        let printed = String::from_utf8_lossy(&check.stdout);
        assert!(printed.contains("1 shard with wrong parity") && check.code == Some(code), "{printed}");
        assert!(cluster.torchfs(["repair", "/"]).stderr.contains("written with wrong parity"));
    };
    assert_found(&cluster, exit::AT_RISK);

    let mut refusals = 0;
    for store in 0..3 {
        cluster.kill_store(store);
        let read = cluster.torchfs(["cat", "/weights"]);
        if read.code == Some(0) {
            assert!(read.stdout == content);
        } else {
            assert!(read.failed_with(exit::DATA_LOST).contains("wrong parity"));
            assert_found(&cluster, exit::UNAVAILABLE);
            refusals += 1;
        }
        cluster.start_store(store);
        cluster.wait_until_up();
        torchfs_tests::wait_until("all nodes respond", || cluster.torchfs(["fsck", "/"]).code == Some(0));
    }
    assert_eq!(refusals, 2, "one for each data shard");

    cluster.torchfs(["scrub", "--now"]).ok();
    torchfs_tests::wait_until("the scrub has ended", || cluster.torchfs(["scrub"]).ok().matches(" done ").count() == 3);
    let table = cluster.torchfs(["scrub"]).ok();
    let bad = |row: &str| row.split_whitespace().nth(5)?.parse::<u64>().ok();
    assert_eq!(table.lines().filter_map(bad).sum::<u64>(), 1, "{table}");

    let is_intact = || {
        String::from_utf8_lossy(&cluster.torchfs(["fsck", "--read-data", "/"]).stdout).contains("all of them intact")
    };
    torchfs_tests::wait_until("the parity is right", is_intact);
    torchfs_tests::wait_until("the cluster is healthy", || cluster.torchfs(["status"]).code == Some(0));
    for store in 0..3 {
        cluster.kill_store(store);
        let read = cluster.torchfs(["cat", "/weights"]);
        assert!(read.stdout == content, "{}", read.stderr);
        cluster.start_store(store);
        cluster.wait_until_up();
    }
}
