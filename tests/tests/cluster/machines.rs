//! Which storage nodes are one machine, and that files survive the failure of one.

use serde_json::{Value, json};
use std::process::{Child, Stdio};
use torchfs_tests::{Cluster, ClusterOptions, Noise, exit, random_loopback_address, wait_until, write_file};

/// A storage node at an address of its own. It is killed when it is dropped.
struct FurtherStore(Child);

impl FurtherStore {
    fn start(cluster: &Cluster, domain: &str) -> Self {
        let listen = format!("{}:7200", random_loopback_address());
        let mut command = cluster.command(["store", "--listen", &listen, "--domain", domain, "--data"]);
        let child = command.arg(cluster.dir().join(&listen)).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        FurtherStore(child.expect("starts"))
    }
}

impl Drop for FurtherStore {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).ok();
    }
}

fn machine_count(status: &Value) -> usize {
    status["machines"].as_array().map_or(0, Vec::len)
}

#[test]
#[ignore = "long tier"]
fn files_survive_a_machine_after_the_commands_that_status_and_errors_name() {
    let store_args = vec!["--domain=host=a".to_owned()];
    let mut cluster = Cluster::start_with(ClusterOptions { ec: "4+2", store_args, ..ClusterOptions::small() });
    // It needs four data shards with 4+2, and two stripes with 2+1.
    let (content, source) = (Noise::new(1).bytes(15 << 20), cluster.dir().join("source"));
    write_file(&source, &content);
    let put = |path: &str| cluster.torchfs(["put", source.to_str().expect("UTF-8"), path]);

    let refusal = put("/old").failed_with(exit::UNAVAILABLE);
    assert!(refusal.contains("`torchfs policy set / --ec 2+1`") && !refusal.contains("try again"), "{refusal}");
    cluster.torchfs(["policy", "set", "/", "--ec", "2+1"]).ok();
    put("/old").ok();
    let text = cluster.torchfs(["status"]).ok();
    assert!(text.contains(", but no machine failure: all storage nodes are on one machine\n"), "{text}");

    let _others = ["host=b", "host=c"].map(|domain| FurtherStore::start(&cluster, domain));
    cluster.wait_for_stores("up", 5);
    let status = cluster.status();
    assert_eq!(machine_count(&status), 3, "{status}");
    // The two small machines would limit the space, so the tolerance does not rise by itself.
    let warnings = || cluster.status()["warnings"].to_string();
    assert!(warnings().contains("`torchfs rebalance --tolerate-machines 1`"), "{}", warnings());
    cluster.torchfs(["rebalance", "--tolerate-machines", "2"]).failed_with(exit::USAGE);
    cluster.torchfs(["rebalance", "--tolerate-machines", "1", "--wait"]).ok();
    put("/new").ok();
    assert_eq!(cluster.status()["tolerance"], json!({"machines": 1, "racks": 0, "awaiting_stripes": 0}));
    assert!(warnings().contains("torchfs meta add"), "{}", warnings());

    cluster.torchfs(["node", "check", "b"]).ok();
    let refused = cluster.torchfs(["node", "check", "a", "--json"]);
    assert!(String::from_utf8_lossy(&refused.stdout).contains("no quorum"), "{}", refused.messages());
    cluster.torchfs(["node", "hold", "b", "2h"]).ok();
    cluster.torchfs(["repair", "--rate", "7 MiB/s"]).ok();
    let status = cluster.status();
    assert!(status["repair_rate"] == 7 << 20 && status["holds"][0]["seconds_left"].as_u64() > Some(7000), "{status}");
    cluster.torchfs(["node", "hold", "b", "--cancel"]).ok();
    assert_eq!(cluster.status()["holds"], json!([]));

    (0..3).for_each(|number| cluster.kill_store(number));
    for path in ["/old", "/new"] {
        assert!(cluster.torchfs(["cat", path]).stdout == content, "{path}");
    }

    // All nodes have the host name of this machine, and no label tells this one apart.
    let _unlabelled = FurtherStore::start(&cluster, "");
    wait_until("the host name joins all nodes", || machine_count(&cluster.status()) == 1);
}
