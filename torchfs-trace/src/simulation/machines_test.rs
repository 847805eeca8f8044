//! What simulated cache groups take from storage.

use super::*;
use crate::simulation::simulate;
use torchfs_core::policy::prefetch::Prefetch;

const MIB: u64 = 1 << 20;

/// Three epochs over a thousand packed shards.
fn images() -> Workload {
    Workload::shuffled(&[500_000; 8000], 3, 1).expect("a workload")
}

/// Eight ranks, each of which gives half of its cache to the group.
fn train(workload: &Workload, group_bytes: u64) -> Vec<MachinesEpochReport> {
    let settings = SimulationSettings { cache_bytes: 2 * group_bytes, ..SimulationSettings::default() };
    let machines = MachineSettings { machines: 8, reads_same_data: false, group_bytes };
    simulate_machines(workload, &settings, &machines, |_| {}).expect("simulates")
}

#[test]
fn a_dataset_that_fits_into_the_group_is_fetched_once() {
    let workload = images();
    let bytes = workload.dataset().bytes();
    let epochs = train(&workload, bytes / 5);
    assert!((bytes..=bytes * 12 / 10).contains(&epochs[0].with_group.storage_bytes), "{epochs:?}");
    for epoch in &epochs[1..] {
        assert_eq!(epoch.read_bytes, bytes);
        assert!(epoch.with_group.storage_bytes < bytes / 20, "{epoch:?}");
        assert!(epoch.with_group.local_bytes + epoch.with_group.group_bytes > bytes * 19 / 20, "{epoch:?}");
        assert!(epoch.without_group.storage_bytes > bytes * 7 / 10, "{epoch:?}");
    }
}

#[test]
fn a_group_with_room_for_half_leaves_the_other_half_to_storage() {
    let workload = images();
    let bytes = workload.dataset().bytes();
    let epochs = train(&workload, bytes / 16);
    assert!((bytes..=bytes * 12 / 10).contains(&epochs[0].with_group.storage_bytes), "{epochs:?}");
    for epoch in &epochs[1..] {
        assert!((bytes * 4 / 10..=bytes * 6 / 10).contains(&epoch.with_group.storage_bytes), "{epoch:?}");
    }
}

#[test]
fn without_a_group_each_machine_is_a_rank_with_its_own_cache() {
    let workload = Workload::shuffled(&[65_536; 400], 3, 1).expect("a workload");
    // The caches hold less than the share of an epoch, more than that, and everything.
    for group_bytes in [MIB, 3 * MIB, 1024 * MIB] {
        let settings = SimulationSettings { cache_bytes: 2 * group_bytes, ..SimulationSettings::default() };
        let of_rank = |rank| simulate(&workload.of_rank(rank, 8).expect("has files"), &settings).expect("simulates");
        let ranks: Vec<_> = (0..8).map(of_rank).collect();
        for (number, epoch) in train(&workload, group_bytes).iter().enumerate() {
            let fetched_bytes: u64 = ranks.iter().map(|rank| rank.epochs[number].storage_bytes).sum();
            let sent_bytes = epoch.without_group.storage_bytes;
            assert!(sent_bytes.abs_diff(fetched_bytes) <= fetched_bytes / 50, "{fetched_bytes} bytes, but {epoch:?}");
        }
    }
}

#[test]
fn weights_are_fetched_once_for_a_thousand_machines_even_if_they_do_not_fit() {
    let workload = Workload::sequential(&[1000 * MIB + 1; 2], 1).expect("a workload");
    let bytes = workload.dataset().bytes();
    let (prefetch, announce) = (Prefetch::Auto, AnnouncementPolicy::Never);
    let settings = SimulationSettings { cache_bytes: 32 * MIB, prefetch, announce, ..SimulationSettings::default() };
    for count in [2, 1000] {
        let machines = MachineSettings { machines: count, reads_same_data: true, group_bytes: 16 * MIB };
        let epoch = simulate_machines(&workload, &settings, &machines, |_| {}).expect("simulates")[0];
        let read_bytes = count as u64 * bytes;
        assert_eq!((epoch.read_bytes, epoch.without_group.storage_bytes), (read_bytes, read_bytes));
        assert_eq!(epoch.with_group, BytesBySource { local_bytes: 0, group_bytes: read_bytes, storage_bytes: bytes });
    }
}

#[test]
fn small_files_share_shards_and_are_sent_as_whole_chunks() {
    let workload = Workload::sequential(&[100, 0, 17 * MIB, 5000], 1).expect("a workload");
    let layout = ShardLayout::of(workload.dataset()).expect("a layout");
    assert_eq!(layout.shard_bytes(), [vec![4u32 << 20; 4], vec![256 << 10; 4], vec![5100]].concat());
    let sent = |file| layout.pieces(file).iter().map(|piece| (piece.shard, piece.sent_bytes)).collect::<Vec<_>>();
    assert_eq!((sent(0), sent(1), sent(3)), (vec![(8, 1024 + 2 * 32)], vec![], vec![(8, 5100)]));
    assert_eq!(sent(2).iter().map(|&(_, bytes)| u64::from(bytes)).sum::<u64>(), 17 * MIB);
}
