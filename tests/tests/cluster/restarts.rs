//! Programs whose mount's server is killed or upgraded, whose local disk fails, or that start at a bad moment. Each test
//! runs the function of its name in a file of `restarts/`: Python has the system calls, and the programs that use mounts.

use std::path::Path;
use std::process::Command;
use torchfs_tests::{Cluster, fuse_or_skip};

fn run_scenario(file: &str, name: &str) {
    let Some(cluster) = fuse_or_skip().then(Cluster::start_small) else { return };
    if !rustix::process::geteuid().is_root() {
        return torchfs_skip::skip("the scenarios need root");
    }
    let torchfs = cluster.command(["status"]);
    let mut python = Command::new("unshare");
    python
        .args(["--mount", "python3", "-B"])
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster/restarts").join(file))
        .arg(name);
    python.envs(torchfs.get_envs().filter_map(|(variable, value)| Some((variable, value?))));
    python.env("TORCHFS", torchfs.get_program()).env("TORCHFS_META", cluster.meta_addrs());
    assert!(python.current_dir(cluster.dir()).status().expect("python3 runs").success());
}

macro_rules! scenarios {
    ($file:literal: $($(#[$tier:meta])? $name:ident,)*) => {
        $(#[test] $(#[$tier])? fn $name() {
            run_scenario($file, stringify!($name));
        })*
    };
}

scenarios! {
    "scenarios.py":
    programs_keep_their_files_mappings_and_directories,
    #[ignore = "long tier"]
    calls_take_effect_once_wherever_the_server_dies,
    #[ignore = "long tier"]
    a_call_that_the_kernel_is_copying_outlasts_a_kill,
    #[ignore = "long tier"]
    one_of_two_dying_mounts_wins_each_name,
    #[ignore = "long tier"]
    changes_that_wait_for_metadata_take_effect_once,
    #[ignore = "long tier"]
    a_read_only_mount_shows_changes_and_takes_orders,
    #[ignore = "long tier"]
    a_lock_stays_exclusive_and_is_lost_after_a_long_pause,
    #[ignore = "long tier"]
    a_large_unfinished_file_fails_loudly,
    #[ignore = "long tier"]
    an_uncommitted_copy_survives_unless_its_source_was_large_and_unfinished,
    #[ignore = "long tier"]
    a_lost_file_keeps_its_name_until_it_is_written_again,
    #[ignore = "long tier"]
    recover_shows_the_present_paths_of_lost_files,
    #[ignore = "long tier"]
    a_soft_mount_outlasts_a_crash_during_an_outage,
    #[ignore = "long tier"]
    warming_continues_and_a_recording_says_why_it_ends,
    #[ignore = "long tier"]
    an_unmount_before_the_takeover_reports_what_it_loses,
    #[ignore = "long tier"]
    a_lost_queue_is_reported_and_its_delegation_ends,
    #[ignore = "long tier"]
    an_upgrade_loses_no_write,
    #[ignore = "long tier"]
    an_upgrade_waits_for_the_cluster_and_says_so,
    #[ignore = "long tier"]
    a_broken_upgrade_leaves_the_old_program,
    #[ignore = "long tier"]
    a_server_takes_over_between_two_tokens,
    #[ignore = "long tier"]
    writes_outside_a_new_scope_stop_an_upgrade_and_are_reported_after_a_crash,
    #[ignore = "long tier"]
    a_listing_continues_after_a_removed_entry,
    #[ignore = "long tier"]
    an_old_kernel_that_offers_to_resend_can_upgrade,
    #[ignore = "long tier"]
    a_service_is_ready_when_it_is_mounted,
    #[ignore = "long tier"]
    readers_continue_without_resending,
    #[ignore = "long tier"]
    a_server_that_waits_in_the_kernel_is_replaced,
    #[ignore = "long tier"]
    a_crash_loop_ends_the_mount,
    #[ignore = "long tier"]
    signals_and_unmounts_end_both_processes,
    #[ignore = "long tier"]
    a_mount_outlives_the_container_of_its_keeper,
    #[ignore = "long tier"]
    a_mount_of_an_ordinary_user_survives,
}

scenarios! {
    "bad_disks.py":
    #[ignore = "long tier"]
    damaged_cached_files_and_shards_are_fetched_again,
    #[ignore = "long tier"]
    damaged_staged_bytes_fail_the_save_and_damaged_orders_are_refused,
    #[ignore = "long tier"]
    damaged_saved_writes_and_queues_are_not_stored,
    #[ignore = "long tier"]
    a_lost_queue_is_reported_without_its_dirty_marker,
    a_server_takes_over_on_a_full_disk_and_keeps_its_cache,
    #[ignore = "long tier"]
    jobs_continue_and_start_with_a_dead_disk,
    #[ignore = "long tier"]
    an_upgrade_moves_the_cache_and_the_log_to_a_replaced_disk,
}

scenarios! {
    "job_starts.py":
    #[ignore = "long tier"]
    a_job_that_starts_in_a_pause_waits,
    #[ignore = "long tier"]
    a_crowd_of_commands_and_ranks_starts_at_once,
}
