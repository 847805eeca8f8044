//! The metrics that `--metrics` serves to Prometheus.

use std::fs;
use std::net::TcpStream;
use torchfs_tests::{Cluster, MetricsPage, Mount, Noise, fuse_or_skip, random_loopback_address, wait_until};

const FILE_BYTES: usize = 1_000_000;

fn cluster_with_metrics(meta: &str, store: &str) -> Cluster {
    let mut cluster = Cluster::start_small();
    let with_metrics = |mut args: Vec<String>, addr: &str| {
        args.extend(["--metrics".to_owned(), addr.to_owned()]);
        args
    };
    cluster.kill_meta(0);
    cluster.start_meta_with(0, &with_metrics(cluster.meta_args(0), meta));
    cluster.kill_store(0);
    cluster.start_store_with(0, &with_metrics(cluster.store_args(0), store));
    cluster.wait_until_up();
    // The cluster may not have noticed that the storage node was gone.
    wait_until("both serve metrics", || TcpStream::connect(meta).is_ok() && TcpStream::connect(store).is_ok());
    cluster
}

#[test]
fn nodes_and_mounts_count_what_they_do() {
    let host = random_loopback_address();
    let [meta, store, mount] = [1, 2, 3].map(|number| format!("{host}:{}", 9100 + number));
    let cluster = cluster_with_metrics(&meta, &store);
    let (source, target) = (cluster.dir().join("source"), cluster.dir().join("target"));
    fs::write(&source, Noise::new(1).bytes(FILE_BYTES)).expect("writes");
    // One shard of three has half of the file, or parity of the same size. Writers may avoid the node for some seconds
    // after its restart.
    wait_until("the node stores a shard", || {
        cluster.torchfs(["put", source.to_str().expect("UTF-8"), "/file"]).ok();
        MetricsPage::fetch(&store).value("torchfs_server_written_bytes_total") >= FILE_BYTES as f64 / 2.0
    });
    cluster.torchfs(["get", "/file", target.to_str().expect("UTF-8")]).ok();

    let page = MetricsPage::fetch(&store);
    assert!(page.value("torchfs_server_request_seconds_count{request=\"storage_write\"}") >= 1.0);
    assert_eq!(page.value("torchfs_server_request_failures_total{request=\"storage_write\"}"), 0.0);
    let status = cluster.status();
    let mut nodes = status["stores"].as_array().expect("an array").iter();
    let node = &nodes.find(|node| node["addr"] == cluster.store_addr(0).as_str()).expect("is listed")["id"];
    wait_until("the next heartbeat reports the shard", || {
        MetricsPage::fetch(&store).value(&format!("torchfs_store_shards{{node=\"{node}\"}}")) >= 1.0
    });

    let page = MetricsPage::fetch(&meta);
    assert_eq!(page.value("torchfs_meta_is_leader{node=\"1\"}"), 1.0);
    assert!(page.value("torchfs_meta_proposal_seconds_count") >= 1.0);
    assert!(page.value("torchfs_server_request_seconds_bucket{request=\"metadata_read\",le=\"+Inf\"}") >= 1.0);
    wait_until("the storage nodes are connected", || {
        MetricsPage::fetch(&meta).value("torchfs_server_connections") >= 3.0
    });

    if fuse_or_skip() {
        let option = format!("metrics={mount}");
        let mounted = Mount::start_with(&cluster, "mnt", &["-o", &option]);
        assert_eq!(fs::read(mounted.join("file")).expect("reads").len(), FILE_BYTES);
        wait_until("hedged reads are answered", || mounted.stats()["requests"]["in_flight"] == 0);
        let (page, stats) = (MetricsPage::fetch(&mount), mounted.stats());
        for (series, field) in [
            ("torchfs_mount_opens_total", "/opens"),
            ("torchfs_cache_misses_total", "/cache/misses"),
            ("torchfs_cache_fetched_bytes_total", "/cache/storage_bytes"),
            ("torchfs_client_request_seconds_count{request=\"storage_read\"}", "/requests/storage_reads/requests"),
        ] {
            let shown = stats.pointer(field).and_then(serde_json::Value::as_f64).expect("a number");
            assert!(shown > 0.0 && page.value(series) == shown, "{series} and {field} differ: {stats}");
        }
        assert!(page.value("torchfs_mount_operation_seconds_count{operation=\"read\"}") >= 1.0);
        mounted.unmount();
    }
}
