//! The statistics of a mount in `.torchfs`.

use serde_json::Value;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use torchfs_core::messages::size_text;
use torchfs_tests::{Cluster, Mount, Noise, exit, fuse_or_skip, mounted_or_skip, small_mounted_or_skip, wait_until};

fn number(stats: &Value, pointer: &str) -> u64 {
    stats.pointer(pointer).and_then(Value::as_u64).unwrap_or_else(|| panic!("no {pointer} in {stats}"))
}

/// Returns the increase of a counter.
fn grown(before: &Value, after: &Value, pointer: &str) -> u64 {
    number(after, pointer) - number(before, pointer)
}

#[test]
fn reading_again_is_a_hit_and_asks_no_storage_node() {
    let Some((cluster, mount)) = small_mounted_or_skip() else { return };
    let content = Noise::new(7).bytes(300_000);
    let source = cluster.dir().join("source");
    fs::write(&source, &content).expect("writes");
    cluster.torchfs(["put", source.to_str().expect("UTF-8"), "/file"]).ok();
    let begin = mount.stats();
    assert!(fs::read(mount.join("file")).expect("reads") == content);
    let first = mount.stats();
    assert_eq!(grown(&begin, &first, "/opens"), 1, "reading the stats is not counted");
    assert!(grown(&begin, &first, "/cache/misses") >= 1, "{first}");
    assert_eq!(grown(&begin, &first, "/cache/storage_bytes"), 300_000);
    assert!(
        grown(&begin, &first, "/requests/storage_reads/requests") >= 1
            && number(&first, "/requests/storage_reads/p99_us") > 0
    );

    // A reader gets its bytes before they are written to the disk.
    let is_cached =
        || cluster.torchfs(["warm", "--check", mount.join("file").to_str().expect("UTF-8")]).code == Some(0);
    wait_until("it is in the cache", || is_cached() && mount.stats()["requests"]["in_flight"] == 0);
    let first = mount.stats();

    // Drop the kernel's pages, so that the read reaches the mount.
    let file = fs::File::open(mount.join("file")).expect("opens");
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).expect("advises");
    assert!(fs::read(mount.join("file")).expect("reads") == content);
    let second = mount.stats();
    assert!(grown(&first, &second, "/cache/hits") >= 1, "{second}");
    for nothing in ["/cache/misses", "/cache/storage_bytes", "/requests/storage_reads/requests"] {
        assert_eq!(grown(&first, &second, nothing), 0, "{nothing}");
    }

    let point = mount.path().to_str().expect("UTF-8").to_owned();
    let shown: Value = serde_json::from_str(&cluster.torchfs(["stats", &point, "--json"]).ok()).expect("JSON");
    assert_eq!(shown.pointer("/cache"), second.pointer("/cache"));
    let text = cluster.torchfs(["stats", &point]).ok();
    assert!(text.contains("storage reads") && text.contains("hits"), "{text}");
    // Any path inside the mount selects it.
    let inside = cluster.torchfs(["stats", mount.join("file").to_str().expect("UTF-8")]).ok();
    assert!(inside.contains("storage reads"), "{inside}");
    let nowhere = cluster.torchfs(["stats", cluster.dir().to_str().expect("UTF-8")]).failed_with(exit::NOT_FOUND);
    assert!(nowhere.contains("in no mounted TorchFS"), "{nowhere}");
}

#[test]
#[ignore = "long tier"]
fn small_files_cost_little_on_the_network_and_the_stats_show_it() {
    if !fuse_or_skip() {
        return;
    }
    let mut cluster = Cluster::start();
    // Every fourth file is read, so that no two share a proof.
    for (size, factor_max) in [(1000, 3.0), (12_000, 1.25)] {
        let (source, content) = (cluster.dir().join(format!("source-{size}")), Noise::new(9).bytes(400 * size));
        fs::create_dir(&source).expect("mkdir");
        for (number, file) in content.chunks(size).enumerate() {
            fs::write(source.join(format!("{number:03}")), file).expect("writes");
        }
        cluster.torchfs(["put", "-r", source.to_str().expect("UTF-8"), &format!("/{size}")]).ok();
        let mount = Mount::start_with(&cluster, &format!("mount-{size}"), &["-o", "prefetch=none"]);
        let read = |first: usize| {
            for number in (0..100).map(|step| step * 37 % 100 * 4 + first) {
                let file = fs::read(mount.join(format!("{size}/{number:03}"))).expect("reads");
                assert!(file == content[number * size..][..size]);
            }
            mount.stats()
        };
        let stats = read(0);
        let [received, used, spares] =
            ["received_bytes", "used_bytes", "spare_requests"].map(|name| number(&stats, &format!("/traffic/{name}")));
        // The kernel reads a file again if it has dropped its pages meanwhile. That is a hit.
        let (content_bytes, repeated_bytes) = (100 * size as u64, number(&stats, "/cache/hits") * size as u64);
        assert!((content_bytes..=content_bytes + repeated_bytes).contains(&used), "{stats}");
        assert_eq!(number(&stats, "/epochs/0/traffic/used_bytes"), used, "{stats}");
        // On a busy machine, some requests are late. A hedged read costs as much as they do.
        let received_max = factor_max * ((100 + spares) * size as u64) as f64;
        assert!(received > content_bytes + 100 * 64 && received as f64 <= received_max, "{stats}");
        assert!(number(&stats, "/epochs/0/traffic/received_bytes") > content_bytes, "{stats}");

        let point = mount.path().to_str().expect("UTF-8");
        let (text, epochs) =
            (cluster.torchfs(["stats", point]).ok(), cluster.torchfs(["stats", point, "--epochs"]).ok());
        assert!(text.contains(" used by readers (") && text.contains(" of them won"), "{text}");
        assert!(epochs.contains("received") && epochs.contains(&size_text(content_bytes)), "{epochs}");
        assert!(text.contains(&size_text(used)), "{text}");
        if size == 12_000 {
            // Each of the two stripes loses its first shard.
            let holds_data = |store: &usize| {
                let is_first = |file: &PathBuf| file.to_str().is_some_and(|name| name.ends_with("-00"));
                cluster.shard_files(*store).iter().any(is_first)
            };
            let stopped: Vec<usize> = (0..6).filter(holds_data).collect();
            stopped.into_iter().for_each(|store| cluster.kill_store(store));
            let later = read(2);
            let [spares, won] =
                ["/traffic/spare_requests", "/traffic/spares_won"].map(|name| grown(&stats, &later, name));
            assert!(won > 0 && spares >= won, "{later}");
        }
        mount.unmount();
    }
}

#[test]
#[ignore = "long tier"]
fn mounts_that_share_a_cache_folder_fetch_a_file_once_between_them() {
    let Some((cluster, one)) = small_mounted_or_skip() else { return };
    let shared = format!("cache_dir={}", cluster.dir().join("mnt-cache").display());
    let two = Mount::start_with(&cluster, "two", &["-o", &shared]);
    let content = Noise::new(8).bytes(9_000_000);
    let source = cluster.dir().join("source");
    fs::write(&source, &content).expect("writes");
    cluster.torchfs(["put", source.to_str().expect("UTF-8"), "/file"]).ok();
    // `used_bytes` already counts room that is reserved. Other mounts see a file when the index has its record.
    let index_bytes = || fs::metadata(cluster.dir().join("mnt-cache/index")).expect("an index").len();
    let empty_index_bytes = index_bytes();
    assert!(fs::read(one.join("file")).expect("reads") == content);
    wait_until("it is whole in the cache", || index_bytes() > empty_index_bytes);
    assert_eq!(number(&one.stats(), "/cache/used_bytes"), 9_000_000);
    assert!(fs::read(two.join("file")).expect("reads") == content);
    let of_two = two.stats();
    assert_eq!(number(&of_two, "/cache/storage_bytes"), 0, "{of_two}");
    assert_eq!(number(&of_two, "/cache/sibling_bytes"), 9_000_000);
    let said = cluster.torchfs(["stats", two.path().to_str().expect("UTF-8")]).ok();
    assert!(said.contains("other mounts"), "{said}");
    // The mounts end independently. A later mount finds the cache of the ended one.
    two.unmount();
    let again = Mount::start_with(&cluster, "two", &["-o", &shared]);
    assert!(fs::read(again.join("file")).expect("reads") == content);
    assert_eq!(number(&again.stats(), "/cache/sibling_bytes"), 0, "its own");
    again.unmount();
    one.unmount();
}

#[test]
#[ignore = "long tier"]
fn the_folder_is_in_no_listing_and_cannot_be_changed() {
    let Some((_cluster, mount)) = small_mounted_or_skip() else { return };
    let names = |path: &str| {
        let entries = fs::read_dir(mount.join(path)).expect("lists");
        entries.map(|entry| entry.expect("an entry").file_name().into_string().expect("UTF-8")).collect::<Vec<_>>()
    };
    fs::write(mount.join("file"), "x").expect("writes");
    assert_eq!(names(""), ["file"]);
    assert_eq!(names(".torchfs"), ["control", "schedule", "stats", "trace", "version"]);
    let version = fs::read_to_string(mount.join(".torchfs/version")).expect("reads");
    assert_eq!(version.trim(), env!("CARGO_PKG_VERSION"));

    let refused =
        |result: std::io::Result<()>| assert_eq!(result.expect_err("refused").kind(), ErrorKind::PermissionDenied);
    let (dir, file) = (mount.join(".torchfs"), mount.join("file"));
    refused(fs::write(dir.join("stats"), "x"));
    refused(fs::write(dir.join("new"), "x"));
    refused(fs::remove_file(dir.join("stats")));
    refused(fs::rename(&file, dir.join("stats")));
    refused(fs::rename(dir.join("stats"), &file));
    refused(fs::hard_link(dir.join("version"), mount.join("link")));
    refused(fs::set_permissions(&dir, fs::Permissions::from_mode(0o777)));
    assert_eq!(fs::create_dir(&dir).expect_err("is there").kind(), ErrorKind::AlreadyExists);
    assert_eq!(fs::read_to_string(&file).expect("reads"), "x");
}

#[test]
#[ignore = "long tier"]
fn a_mount_whose_cluster_is_gone_says_so_of_itself() {
    let Some((mut cluster, mount)) = mounted_or_skip() else { return };
    let point = mount.path().to_str().expect("UTF-8").to_owned();
    fs::write(mount.join("file"), "x").expect("writes");
    let opens = number(&mount.stats(), "/opens");
    cluster.kill_all();
    let gone = Instant::now();
    // By then neither the kernel nor the mount answers from memory.
    wait_until("they forget", || gone.elapsed() > Duration::from_secs(3));
    let stats: Value = serde_json::from_str(&cluster.torchfs(["stats", &point, "--json"]).ok()).expect("JSON");
    assert!(opens > 0 && number(&stats, "/opens") == opens, "{stats}");
    assert!(cluster.torchfs(["pin", &point, "--list"]).ok().starts_with("pinned "));
}
