//! Orders of ranges on a mount, whose reads are the pages that the kernel's page cache lacks.

use super::*;
use crate::cache::{EpochRow, PAGE_BYTES, called_by};
use crate::client::records::lookups_of_thread;
use crate::policy::OrderName;
use crate::{RecordOrder, RecordRange};
use rand::seq::SliceRandom;
use std::collections::BTreeSet;
use std::ops::Range;
use tempfile::TempDir;

/// A tar member of 12 KB with its header.
const RECORD_BYTES: u64 = 12_800;

struct MountRig {
    client: Client,
    file: File,
    content: Bytes,
    cached_pages: BTreeSet<u64>,
    _cluster: ClientRig,
    _dir: TempDir,
}

fn pages_of(record: u64) -> Range<u64> {
    record * RECORD_BYTES / PAGE_BYTES..((record + 1) * RECORD_BYTES).div_ceil(PAGE_BYTES)
}

fn shuffled(records: u64) -> Vec<u64> {
    let mut order: Vec<u64> = (0..records).collect();
    order.shuffle(&mut StdRng::seed_from_u64(1));
    order
}

impl MountRig {
    async fn new(records: u64, read_buffer_bytes: u64) -> MountRig {
        let cluster = ClientRig::new().await;
        let content = pattern(1, (pages_of(records - 1).end * PAGE_BYTES) as usize);
        cluster.client().await.write_file("/tar", content.clone()).await.unwrap();
        let dir = tempfile::tempdir().unwrap();
        let builder = Client::builder().cache(Cache::builder(dir.path()).max_bytes(0));
        let client = cluster.client_with(builder.read_buffer_bytes(read_buffer_bytes)).await;
        let file = client.open("/tar").await.unwrap();
        MountRig { client, file, content, cached_pages: BTreeSet::new(), _cluster: cluster, _dir: dir }
    }

    async fn announce(&self, reader: u32, records: impl Iterator<Item = u64>) {
        let range = |pages: Range<u64>| {
            RecordRange::new(0, pages.start * PAGE_BYTES, ((pages.end - pages.start) * PAGE_BYTES) as u32)
        };
        let name = OrderName::new(&format!("reader-{reader}")).unwrap();
        let order =
            RecordOrder::new(name.clone(), 0, vec!["/tar".to_owned()], records.map(pages_of).map(range).collect());
        self.client.announce_records(order).await.unwrap();
        self.client.begin_epoch(&name, 0);
    }

    fn announced_epochs(&self) -> Vec<EpochRow> {
        self.client.epoch_rows().unwrap().into_iter().filter(|row| row.name.is_some()).collect()
    }

    async fn read(&mut self, reader: u32, record: u64) {
        let missing: Vec<u64> = pages_of(record).filter(|&page| self.cached_pages.insert(page)).collect();
        let Some(first) = missing.first() else { return };
        let offset = first * PAGE_BYTES;
        let len = missing.len() * PAGE_BYTES as usize;
        let read = called_by(1 + reader, self.file.read_at(offset, len)).await.unwrap();
        assert!(read == self.content[offset as usize..][..len], "record {record}");
    }
}

/// The searches in orders for each sample of an epoch.
async fn lookups_per_sample(ranks: u32) -> f64 {
    const RECORDS: u64 = 800;
    let mut rig = MountRig::new(RECORDS, u64::from(ranks) << 21).await;
    let order = shuffled(RECORDS);
    for rank in 0..ranks {
        rig.announce(rank, order.iter().copied().skip(rank as usize).step_by(ranks as usize)).await;
    }

    let before = lookups_of_thread();
    for (rank, &record) in (0..ranks).cycle().zip(&order) {
        rig.read(rank, record).await;
    }
    (lookups_of_thread() - before) as f64 / RECORDS as f64
}

#[tokio::test(start_paused = true)]
async fn a_range_costs_eight_ranks_the_lookups_of_one() {
    let one = lookups_per_sample(1).await;
    let eight = lookups_per_sample(8).await;
    assert!(eight <= 1.2 * one, "{eight} against {one}");
}

#[tokio::test(start_paused = true)]
async fn the_order_of_a_job_that_reads_from_the_page_cache_follows_the_other_job() {
    let mut rig = MountRig::new(300, 4 << 20).await;
    let order = shuffled(300);
    rig.announce(0, order.iter().copied()).await;
    for (place, &record) in order.iter().enumerate() {
        if place == 2 {
            rig.announce(1, order.iter().copied()).await;
        }
        rig.read(0, record).await;
    }
    let opens: Vec<u64> = rig.announced_epochs().iter().map(|row| row.stats.opens).collect();
    assert!(opens.len() == 2 && opens.iter().all(|&count| count >= 250), "{opens:?}");
}

#[tokio::test(start_paused = true)]
#[ignore = "long tier"]
async fn pages_that_ranges_share_with_their_neighbours_pause_no_order() {
    const RECORDS: u64 = 3000;
    let mut rig = MountRig::new(RECORDS, 4 << 20).await;
    let order = shuffled(RECORDS);
    rig.announce(0, order.iter().copied()).await;
    // As at the end of an epoch, the neighbours of each record were read before it.
    let edges = |record| [pages_of(record).start, pages_of(record).end - 1];
    rig.cached_pages.extend((0..RECORDS).flat_map(edges));
    for &record in &order {
        rig.read(0, record).await;
    }
    let rows = rig.announced_epochs();
    assert_eq!((rows[0].backed_off, rows[0].stats.misses), (false, 0), "{rows:?}");
}
