//! Tests of the output formats: names, modes, sizes, times, and the structure of `--json`.

use super::json::{SpaceJson, StoredContent, entry, stat as stat_json, status as status_json};
use super::*;
use serde_json::{Value, json, to_value};
use std::time::Duration;
use torchfs_core::admin::{HealthFindings, HealthReport};
use torchfs_core::layout::{Extent, Profile, Stripe, StripeShape};
use torchfs_core::{ClusterId, InodeId, MapVersion, MetaId, NodeId, NodeUuid, StripeId, Version};
use torchfs_protocol::meta::{
    self, Attr, FsStat, Health, MachineHealth, MetaStatus, NodeLoad, NodeRecord, NodeState, RepairStatus,
    RetainedTotals, StorageHealth, StorageMachine, StoreStatus, Timestamp,
};

#[test]
fn short_sizes_are_those_of_coreutils() {
    let table = [
        (0, "0"),
        (1023, "1023"),
        (1024, "1.0K"),
        (1025, "1.1K"),
        (10_138, "10K"),
        (10 << 20, "10M"),
        ((1 << 30) - 1, "1.0G"),
        (u64::MAX, "16E"),
    ];
    for (bytes, text) in table {
        assert_eq!(short_size_text(bytes), text, "{bytes}");
    }
}

#[test]
fn plain_names_stay_and_odd_ones_can_be_pasted_into_a_shell() {
    let table: [(&[u8], &str); 8] = [
        (b"a-b_c.png", "a-b_c.png"),
        ("größe".as_bytes(), "größe"),
        (b"a b", "'a b'"),
        (b"a'b", "'a'\\''b'"),
        (b"a\nb", "'a'$'\\n''b'"),
        (b"\xff\xfe", "''$'\\377\\376'''"),
        (b"\x1b[31m", "''$'\\033''[31m'"),
        (b"", "''"),
    ];
    for (name, quoted) in table {
        assert_eq!(shell_quoted(name), quoted);
    }
    assert_eq!(NameStyle::Raw.bytes(b"a\nb\xff"), b"a\nb\xff");
}

#[test]
fn a_shell_reads_quoted_names_back() {
    for name in [&b"a b"[..], b"a'b", b"a\nb\tc", b"\xff\xfe x", b"'\n'\xff\n\n", b"$HOME `id` \"*\""] {
        let script = format!("printf %s {}", shell_quoted(name));
        let output = std::process::Command::new("bash").args(["-c", &script]).output().expect("bash runs");
        assert_eq!(output.stdout, name);
    }
}

#[test]
fn json_has_the_same_values_and_does_not_control_a_terminal() {
    let (value, mut out) = (json!({"näme": "a\u{9b}\u{202e}\u{7f}\nb"}), Vec::new());
    json::write_line(&mut out, &value).expect("writes to memory");
    assert_eq!(String::from_utf8_lossy(&out), "{\"näme\":\"a\\u009b\\u202e\\u007f\\nb\"}\n");
    assert_eq!(serde_json::from_slice::<Value>(&out).expect("parses"), value);
}

#[test]
fn messages_lose_the_secrets_of_tokens_and_keep_other_numbers() {
    let long = "9F86d081884c7d659a2feaa0c55ad015";
    assert_eq!(without_tokens(&format!("'1a2b3c4d-{long}-{long}@a:1' is")), "'1a2b3c4d-...-...@a:1' is");
    assert_eq!(without_tokens(&format!("1a2b3c4d-{long}-9F, 4d-{long}-{long}@")), "1a2b3c4d-...-9F, 4d-...-...@");
    let names = format!("/ß/1a2b3c4d-{long}.bin {long}-{long} 123e4567-e89b-12d3-a456-426614174000");
    assert_eq!(without_tokens(&names), names);
}

#[test]
fn modes_look_like_ls() {
    assert_eq!(mode_text(FileKind::Directory, 0o755), "drwxr-xr-x");
    assert_eq!(mode_text(FileKind::File, 0o640), "-rw-r-----");
    assert_eq!(mode_text(FileKind::Directory, 0o1777), "drwxrwxrwt");
    assert_eq!(mode_text(FileKind::File, 0o6711), "-rws--s--x");
    assert_eq!(mode_text(FileKind::File, 0o7000), "---S--S--T");
    assert_eq!(mode_text(FileKind::Symlink, 0o777), "lrwxrwxrwx");
}

#[test]
fn the_remaining_time_is_rounded() {
    let text = |seconds| duration_text(Duration::from_secs(seconds));
    assert_eq!(duration_text(Duration::from_millis(30)), "1 s");
    assert_eq!(text(42), "42 s");
    assert_eq!(text(90), "2 min");
    assert_eq!(text(3600), "60 min");
    assert_eq!(text(7265), "2 h 01 min");
}

#[test]
fn sizes_have_three_digits() {
    let table = [
        (0, "0 B"),
        (1023, "1023 B"),
        (1024, "1.00 KiB"),
        (12_902, "12.6 KiB"),
        (600 << 20, "600 MiB"),
        (1023 << 20, "1.00 GiB"),
        (u64::MAX, "16.0 EiB"),
    ];
    for (bytes, text) in table {
        assert_eq!(size_text(bytes), text);
    }
    assert_eq!(count_text(0), "0");
    assert_eq!(count_text(999), "999");
    assert_eq!(count_text(1_234_567), "1,234,567");
    assert_eq!(counted(1, "miss", "misses"), "1 miss");
    assert_eq!(counted(3009, "hit", "hits"), "3,009 hits");
    assert_eq!(counted(0, "file", "files"), "0 files");
}

#[test]
fn times_are_utc_dates() {
    let at = |seconds, nanos| time_text(Timestamp { seconds, nanos });
    assert_eq!(at(0, 0), "1970-01-01T00:00:00Z");
    assert_eq!(at(951_782_400, 5), "2000-02-29T00:00:00.000000005Z");
    assert_eq!(at(1_795_309_323, 0), "2026-11-22T01:02:03Z");
    assert_eq!(at(-1, 0), "1969-12-31T23:59:59Z");
    assert_eq!(short_time_text(Timestamp { seconds: 1_795_309_323, nanos: 9 }), "2026-11-22 01:02");
}

#[test]
fn tables_are_aligned_and_end_without_blanks() {
    let mut table = table(&["name", "n"], "<>");
    table.add_row(["a", "1"]);
    table.add_row(["long", "100"]);
    let mut out = Vec::new();
    write_table(&mut out, &table).expect("writes");
    assert_eq!(String::from_utf8_lossy(&out), "name    n\na       1\nlong  100\n");
}

fn attr() -> Attr {
    let time = Timestamp { seconds: 0, nanos: 0 };
    Attr {
        ino: InodeId(7),
        kind: FileKind::File,
        mode: 0o644,
        nlink: 1,
        uid: 1000,
        gid: 100,
        size: 5,
        allocated: 5,
        atime: time,
        mtime: time,
        ctime: time,
        version: Version(2),
        rdev: 0,
        xattr_bytes: 0,
        profile: None,
    }
}

fn entry_json() -> Value {
    json!({
        "name": "b", "path": "/a/b", "type": "file", "mode": "0644", "nlink": 1, "uid": 1000, "gid": 100, "size": 5,
        "allocated": 5, "atime": "1970-01-01T00:00:00Z", "mtime": "1970-01-01T00:00:00Z",
        "ctime": "1970-01-01T00:00:00Z", "ino": 7, "version": 2
    })
}

#[test]
fn ls_json_has_its_shape() {
    assert_eq!(to_value(entry(b"/a/b", &attr(), None)).expect("json"), entry_json());
    let odd = to_value(entry(b"/a/\xff", &attr(), Some(b"x"))).expect("json");
    assert_eq!(odd["name"], "\u{fffd}");
    assert_eq!(odd["path_hex"], "2f612fff");
    assert_eq!(odd["target"], "x");
    assert_eq!(to_value(entry(b"/", &attr(), None)).expect("json")["name"], "/");
}

#[test]
fn stat_json_says_where_the_content_is() {
    let shape = StripeShape::for_content(Profile::DEFAULT, 5);
    let nodes = vec![Some(NodeId(1)), None, None, None, Some(NodeId(2)), Some(NodeId(3))];
    let content = StoredContent {
        origin_bytes: 0,
        origin_url: None,
        extents: vec![Extent { offset: 0, len: 5, stripe: StripeId(9), stripe_offset: 0 }],
        stripes: vec![Stripe { id: StripeId(9), shape, nodes, hashes: Vec::new() }],
    };
    let stat = stat_json(entry(b"/a/b", &attr(), None), None, Some(&content), None);
    let mut expected = entry_json();
    expected["extents"] = json!([{ "offset": 0, "len": 5, "stripe": "0000000000000009", "stripe_offset": 0 }]);
    (expected["origin_bytes"], expected["origin_url"]) = (json!(0), json!(null));
    expected["stripes"] = json!([{
        "id": "0000000000000009", "profile": "4+2", "data_bytes": 5, "shard_bytes": 5,
        "nodes": [1, null, null, null, 2, 3]
    }]);
    assert_eq!(to_value(stat).expect("json"), expected);
}

#[test]
fn df_json_has_its_shape() {
    let stat = FsStat { capacity_bytes: 700, used_bytes: 100, inodes: 3, profile: Some(Profile::DEFAULT) };
    let expected = json!({
        "capacity_bytes": 700, "used_bytes": 100, "free_bytes": 600, "content_bytes": 400, "inodes": 3, "profile": "4+2",
        "compactable_bytes": null
    });
    assert_eq!(to_value(SpaceJson::from(stat)).expect("json"), expected);
}

#[test]
fn status_json_has_its_shape() {
    let record = |id, state| NodeRecord {
        id: NodeId(id),
        uuid: NodeUuid(1),
        addr: format!("s{id}:1"),
        domain: "host=h1,rack=r1".parse().expect("parses"),
        capacity_bytes: 1000,
        state,
    };
    let load = NodeLoad { capacity_bytes: 1000, used_bytes: 10, shards: 4, requests: 0, write_us: 0 };
    let status = meta::Status {
        cluster: ClusterId(0xab),
        leader: MetaId(2),
        metas: vec![MetaStatus { id: MetaId(2), addr: "m2:1".into(), state: "leader".into() }],
        stores: vec![
            StoreStatus { record: record(1, NodeState::Up), load: Some(load) },
            StoreStatus { record: record(2, NodeState::Down), load: None },
        ],
        files: 3,
        bytes: 100,
        stored_bytes: 150,
        stripes: 1,
        degraded_stripes: 1,
        bad_shards: 0,
        map: MapVersion(5),
        deleted_bytes: 70,
    };
    let health = Health { status, profile: Profile::DEFAULT, storage: StorageHealth::whole(2), metas: Vec::new() };
    let machines = MachineHealth {
        machines: vec![StorageMachine { name: "h1".into(), nodes: vec![NodeId(1), NodeId(2)] }],
        metadata_failures_tolerated: 0,
        new_file_failures_tolerated: 0,
        safer_profile: None,
        stripes: None,
    };
    let mut findings = HealthFindings::new(health, machines);
    findings.retained = RetainedTotals { versions: 2, bytes: 30 };
    let assessment = HealthReport::from(findings.clone());
    let upkeep = json!({
        "backup": null, "busy_clients": [], "certificates_valid_until": null, "crowded_stripes": null, "holds": [],
        "rack_failures_tolerated": null, "repair_rate": null, "tolerance": null,
        "machines": [{ "name": "h1", "ids": [1, 2] }],
        "repair": {
            "waiting_shards": 0, "waiting_bytes": 0, "homeless_shards": 0, "unreadable_stripes": 0,
            "bytes_per_second": 0, "seconds_left": null
        }
    });
    let mut expected = json!({
        "verdict": "at_risk", "reasons": assessment.reasons, "warnings": [], "storage_failures_tolerated": 2,
        "metadata_failures_tolerated": 0, "unavailable_stripes": 0, "lost_stripes": 0,
        "unhashed_stripes": null,
        "damaged_stripes": 0, "machine_failures_tolerated": 0,
        "leader": { "id": 2, "addr": "m2:1" },
        "metas": [{
            "id": 2, "addr": "m2:1", "state": "leader", "version": null, "disk_capacity_bytes": null, "disk_available_bytes": null,
            "clock_ahead_ms": null, "damage": null
        }],
        "stores": [
            { "id": 1, "addr": "s1:1", "state": "up", "version": null, "domain": "rack=r1,host=h1", "capacity_bytes": 1000,
              "used_bytes": 10, "shards": 4, "shards_left": null, "seconds_until_repair": null },
            { "id": 2, "addr": "s2:1", "state": "down", "version": null, "domain": "rack=r1,host=h1", "capacity_bytes": 1000,
              "used_bytes": null, "shards": null, "shards_left": null, "seconds_until_repair": null }
        ],
        "files": 3, "bytes": 100, "stored_bytes": 150, "stripes": 1, "degraded_stripes": 1, "bad_shards": 0,
          "map_version": 5, "deleted_bytes": 70, "retained_versions": 2, "retained_bytes": 30,
          "clients": null, "client_count": null, "unfinished_writes": null, "origin_files": null, "origin_bytes": null,
          "holders": null, "cache_groups": []
    });
    expected.as_object_mut().expect("an object").extend(upkeep.as_object().expect("an object").clone());
    assert_eq!(to_value(status_json(&assessment, None)).expect("json"), expected);

    let repair = RepairStatus {
        waiting_shards: 4,
        waiting_bytes: 900,
        bytes_per_second: 100,
        silent_nodes: vec![(NodeId(2), 30)],
        leaving_nodes: vec![(NodeId(1), 4)],
        ..RepairStatus::default()
    };
    findings.repair = repair;
    let found = to_value(status_json(&findings.into(), None)).expect("json");
    let expected = json!({
        "waiting_shards": 4, "waiting_bytes": 900, "homeless_shards": 0, "unreadable_stripes": 0,
        "bytes_per_second": 100, "seconds_left": 9
    });
    assert_eq!(found["repair"], expected);
    assert_eq!((&found["stores"][0]["shards_left"], &found["stores"][1]["shards_left"]), (&json!(4), &json!(null)));
    assert_eq!(found["stores"][1]["seconds_until_repair"], 30);
}
