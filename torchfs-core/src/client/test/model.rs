//! Compares random writes, truncations, copies, reads, commits and failures with a vector.

use super::{ClientRig, open_or_create, pattern};
use crate::cache::Cache;
use crate::client::{Client, File, unsaved_writes};
use crate::error::ErrorKind;
use proptest::prelude::*;
use torchfs_protocol::shard::fault::Fault;

const MIB: u64 = 1024 * 1024;

#[derive(Clone, Debug)]
enum FileOperation {
    Write(u64, usize),
    Truncate(u64),
    Punch(u64, usize),
    /// Source offset, target offset and length.
    Copy(u64, u64, usize),
    Read(u64, usize),
    Commit,
    FailedCommit,
    /// A periodic commit. It stores appended data only if there are no other changes.
    PeriodicCommit,
    Reopen,
    CheckFromOutside,
}

/// Offsets near boundaries of blocks, shards and stripes, and near the start.
fn offset() -> impl Strategy<Value = u64> {
    let near = prop_oneof![Just(0), Just(64 * 1024), Just(MIB), Just(4 * MIB), Just(16 * MIB)];
    prop_oneof![3 => 0u64..20_000, 2 => (near, 0u64..200).prop_map(|(near, by)| (near + by).saturating_sub(100))]
}

fn step() -> impl Strategy<Value = FileOperation> {
    let len = prop_oneof![4 => 1usize..30_000, 2 => 60_000usize..140_000, 1 => (MIB as usize)..(5 * MIB as usize)];
    prop_oneof![
        6 => (offset(), len.clone()).prop_map(|(at, len)| FileOperation::Write(at, len)),
        2 => offset().prop_map(FileOperation::Truncate),
        2 => (offset(), len.clone()).prop_map(|(at, len)| FileOperation::Punch(at, len)),
        2 => (offset(), offset(), len.clone()).prop_map(|(from, to, len)| FileOperation::Copy(from, to, len)),
        3 => (offset(), len).prop_map(|(at, len)| FileOperation::Read(at, len)),
        2 => Just(FileOperation::Commit),
        1 => Just(FileOperation::FailedCommit),
        3 => Just(FileOperation::PeriodicCommit),
        2 => Just(FileOperation::Reopen),
        2 => Just(FileOperation::CheckFromOutside),
    ]
}

async fn check(file: &File, model: &[u8], at: u64, len: usize) {
    let start = (at as usize).min(model.len());
    let end = (start + len).min(model.len());
    let bytes = file.read_at(at, len).await.expect("read");
    assert!(bytes == model[start..end], "bytes {start}..{end} of {}, got {}", model.len(), bytes.len());
}

async fn run(steps: Vec<FileOperation>, cache_bytes: Option<u64>) {
    let rig = ClientRig::new().await;
    let outside = rig.client().await;
    let dir = tempfile::tempdir().expect("directory");
    let client = match cache_bytes {
        Some(bytes) => rig.client_with(Client::builder().cache(Cache::builder(dir.path()).max_bytes(bytes))).await,
        None => rig.client().await,
    };
    let mut file = client.create("/f").await.expect("created");
    let (mut model, mut committed): (Vec<u8>, Vec<u8>) = Default::default();
    for (number, step) in steps.into_iter().enumerate() {
        match step {
            FileOperation::Write(at, len) => {
                let data = pattern(number as u64 + 1, len);
                file.write_at(at, data.clone()).await.expect("written");
                let end = at as usize + len;
                model.resize(model.len().max(end), 0);
                model[at as usize..end].copy_from_slice(&data);
            }
            FileOperation::Truncate(size) => {
                file.truncate(size).await.expect("cut");
                model.resize(size as usize, 0);
            }
            FileOperation::Punch(at, len) => {
                file.punch(at..at + len as u64).expect("punched");
                let end = model.len().min(at as usize + len);
                model[end.min(at as usize)..end].fill(0);
                let data = file.next_data(at).unwrap_or(model.len() as u64);
                assert!(data >= end as u64, "data at {data} in a hole that ends at {end}");
                assert!((at as usize..end).is_empty() || file.next_hole(at) == Some(at));
            }
            FileOperation::Copy(from, to, len) => {
                let start = (from as usize).min(model.len());
                let part = model[start..(start + len).min(model.len())].to_vec();
                let copied = file.copy_range(from, &file, to, len as u64);
                if from.abs_diff(to) < part.len() as u64 {
                    assert_eq!(copied.expect_err("overlaps").kind(), ErrorKind::InvalidInput);
                } else {
                    assert_eq!(copied.expect("copied"), part.len() as u64);
                    let end = if part.is_empty() { 0 } else { to as usize + part.len() };
                    model.resize(model.len().max(end), 0);
                    model[end - part.len()..end].copy_from_slice(&part);
                }
            }
            FileOperation::Read(at, len) => check(&file, &model, at, len).await,
            FileOperation::Commit => {
                file.commit().await.expect("committed");
                committed.clone_from(&model);
            }
            FileOperation::FailedCommit => {
                rig.meta.commit_faults.lock().push(ErrorKind::Unavailable);
                rig.set_faults(2, Some(Fault::Fail(ErrorKind::NoSpace)));
                let was_dirty = file.is_dirty();
                assert_eq!(file.commit().await.is_err(), was_dirty);
                rig.set_faults(0, None);
                rig.meta.commit_faults.lock().clear();
                if was_dirty && cache_bytes == Some(64 * MIB) {
                    let unsaved = unsaved_writes(dir.path()).expect("lists").pop().expect("a saved write");
                    outside.recover(&unsaved, Some(b"/recovered")).await.expect("stored");
                    assert!(outside.read_file("/recovered").await.expect("read") == model, "the recovered file");
                }
            }
            FileOperation::PeriodicCommit => {
                let mut size = 0;
                if file.commit_appended(|attr| size = attr.size as usize).await.is_ok() {
                    assert!(model.starts_with(&committed), "more than an append is committed");
                    assert!(size > committed.len());
                    committed = model[..size].to_vec();
                }
            }
            FileOperation::Reopen => {
                drop(file);
                file = open_or_create(&client, "/f").await;
                model.clone_from(&committed);
            }
            FileOperation::CheckFromOutside => {
                assert!(outside.read_file("/f").await.expect("read") == committed, "the version that others see");
            }
        }
        assert_eq!(file.attr().size, model.len() as u64);
    }
    check(&file, &model, 0, model.len() + 1).await;
    file.commit().await.expect("committed");
    assert!(outside.read_file("/f").await.expect("read") == model);
    check(&file, &model, 0, model.len() + 1).await;
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]
    #[test]
    #[ignore = "long tier"]
    fn a_file_matches_the_model(
        steps in prop::collection::vec(step(), 1..24),
        cache_bytes in prop_oneof![Just(None), Just(Some(2 * MIB)), Just(Some(64 * MIB))],
    ) {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
        runtime.expect("runtime").block_on(run(steps, cache_bytes));
    }
}
