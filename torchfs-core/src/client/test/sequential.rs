//! Tests of sequential writes, which go from memory to the storage nodes.

use super::{ClientRig, pattern};
use crate::cache::Cache;
use crate::client::writing::overlay::PieceSource;
use crate::client::{Client, File, unsaved_writes};
use crate::error::ErrorKind;
use crate::memory::MemoryBudget;
use bytes::Bytes;
use std::ops::Range;
use std::time::Duration;
use torchfs_protocol::shard::fault::Fault;

const MIB: usize = 1024 * 1024;

/// Shorter than the time after which a node counts as slow.
const DELAY: Duration = Duration::from_millis(100);

/// Content that is quick to make. Its period divides no block.
fn content(len: usize) -> Bytes {
    let period = pattern(1, 100_003);
    Bytes::from(period.repeat(len.div_ceil(period.len()))).slice(..len)
}

async fn write(file: &File, data: &Bytes, range: Range<usize>, step: usize) {
    for start in range.clone().step_by(step) {
        file.write_at(start as u64, data.slice(start..range.end.min(start + step))).await.expect("written");
    }
}

fn puts(rig: &ClientRig) -> usize {
    rig.nodes.iter().map(|node| node.take_requests().put).sum()
}

#[tokio::test(start_paused = true)]
async fn a_writer_that_is_faster_than_the_cluster_needs_no_staging_file() {
    let rig = ClientRig::new().await;
    let (client, data) = (rig.client().await, content(100 * MIB));
    rig.set_faults(0, Some(Fault::Delay(DELAY)));
    let file = client.create("/a").await.expect("created");
    write(&file, &data, 0..data.len(), 700_001).await;
    assert!(file.read_at(0, data.len()).await.expect("read") == data);
    file.commit().await.expect("committed");
    assert!(!client.inner.writing.staging.has_file());
    assert!(!file.open.state().sequential.has_block(), "an idle file holds no memory");
    assert_eq!(client.meta().open(file.ino()).await.expect("opened").1.extents.len(), 7);
    assert!(rig.client().await.read_file("/a").await.expect("read") == data);
}

#[tokio::test(start_paused = true)]
async fn blocks_are_whole_shards_whatever_the_size_of_the_writes() {
    let rig = ClientRig::new().await;
    let (client, data) = (rig.client().await, content(13 * MIB));
    for step in [5000, 700_001, MIB, 13 * MIB] {
        let file = client.create(format!("/{step}")).await.expect("created");
        write(&file, &data, 0..data.len(), step).await;
        let pieces = file.open.state().overlay.within(4 * MIB as u64..12 * MIB as u64);
        assert_eq!(pieces.len(), 2, "writes of {step} bytes");
        for piece in pieces {
            let PieceSource::Staged { block, at: 0 } = piece.source else { panic!("writes of {step} bytes") };
            let (shard, again) = (block.share().expect("full"), block.share().expect("full"));
            assert!(shard == data[piece.range.start as usize..piece.range.end as usize]);
            assert_eq!(shard.as_ptr(), again.as_ptr(), "no copy");
        }
        assert!(file.read_at(0, data.len()).await.expect("read") == data);
    }
}

#[tokio::test(start_paused = true)]
async fn headers_are_overwritten_in_stripes_that_are_being_sent_or_filled() {
    let rig = ClientRig::new().await;
    let (client, data) = (rig.client().await, content(34 * MIB));
    rig.set_faults(0, Some(Fault::Delay(DELAY)));
    let (file, mut expected) = (client.create("/a").await.expect("created"), data.to_vec());
    write(&file, &data, 0..26 * MIB, MIB).await;
    for at in [0, 5 * MIB, 21 * MIB, 25 * MIB] {
        file.write_at(at as u64, Bytes::from_static(b"header")).await.expect("written");
        expected[at..at + 6].copy_from_slice(b"header");
    }
    write(&file, &data, 26 * MIB..data.len(), MIB).await;
    assert!(file.read_at(0, data.len()).await.expect("read") == expected);
    file.commit().await.expect("committed");
    assert!(rig.client().await.read_file("/a").await.expect("read") == expected);
}

#[tokio::test(start_paused = true)]
async fn files_that_are_written_at_once_spill_when_memory_is_short() {
    for (budget, spills) in [(8 << 30, false), (MemoryBudget::BYTES_MIN, true)] {
        let rig = ClientRig::new().await;
        let client = rig.client_with(Client::builder().memory(MemoryBudget::new(budget).expect("enough"))).await;
        let (data, mut files) = (content(17 * MIB), Vec::new());
        for number in 0..5 {
            files.push(client.create(format!("/{number}")).await.expect("created"));
            write(&files[number], &data, 0..15 * MIB, MIB).await;
        }
        assert_eq!(client.inner.writing.staging.has_file(), spills, "budget of {budget}");
        for (number, file) in files.iter().enumerate() {
            write(file, &data, 15 * MIB..data.len(), MIB).await;
            file.commit().await.expect("committed");
            assert!(client.read_file(format!("/{number}")).await.expect("read") == data, "file {number}");
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "long tier"]
async fn bytes_in_memory_and_spilled_ones_are_recovered_after_failed_uploads() {
    let rig = ClientRig::new().await;
    let dir = tempfile::tempdir().expect("directory");
    let client = rig.client_with(Client::builder().cache(Cache::builder(dir.path()))).await;
    let (file, data) = (client.create("/a").await.expect("created"), content(70 * MIB));
    rig.set_faults(0, Some(Fault::Fail(ErrorKind::NoSpace)));
    write(&file, &data, 0..data.len(), MIB).await;
    assert_eq!(file.close().await.expect_err("nodes are full").kind(), ErrorKind::NoSpace);
    rig.set_faults(0, None);
    let unsaved = unsaved_writes(dir.path()).expect("lists");
    client.recover(&unsaved[0], None).await.expect("stored");
    assert!(rig.client().await.read_file("/a").await.expect("read") == data);
}

#[tokio::test(start_paused = true)]
async fn periodic_commits_neither_wait_for_uploads_nor_repeat_them() {
    let rig = ClientRig::new().await;
    let (client, data) = (rig.client().await, content(33 * MIB));
    let file = client.create("/a").await.expect("created");
    write(&file, &data, 0..17 * MIB, MIB).await;
    while file.open.state().overlay.oldest_stripe().is_none() {
        tokio::time::sleep(DELAY).await;
    }
    rig.set_faults(0, Some(Fault::Delay(DELAY)));
    write(&file, &data, 17 * MIB..data.len(), MIB).await;
    rig.meta.commit_faults.lock().push(ErrorKind::NoSpace);
    file.commit_appended(|_| ()).await.expect_err("fault");
    file.commit_appended(|attr| assert_eq!(attr.size, 16 * MIB as u64)).await.expect("committed");
    file.commit().await.expect("committed");
    assert_eq!(puts(&rig), 6 + 6 + stored_shards(MIB), "each stripe is sent once");
    assert!(rig.client().await.read_file("/a").await.expect("read") == data);
}

fn stored_shards(bytes: usize) -> usize {
    crate::layout::StripeShape::for_content(crate::layout::Profile::DEFAULT, bytes as u64).stored_shards().count()
}
