//! What a name costs when it is created, listed and copied into a snapshot, as counts.

use super::*;
use crate::state::snapshot::reader::SourceReader;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

const FILES: u64 = 1000;

/// A view that counts its lookups and scans. The counter has one reference more while the view is open.
#[derive(Debug)]
struct CountedView(Box<dyn KvRead>, Arc<AtomicU64>);

impl CountedView {
    fn of(machine: &Machine, reads: &Arc<AtomicU64>) -> Box<dyn KvRead> {
        Box::new(CountedView(machine.kv.view().expect("view"), reads.clone()))
    }
}

impl KvRead for CountedView {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.1.fetch_add(1, Ordering::Relaxed);
        self.0.get(key)
    }

    fn visit(&self, from: &[u8], to: &[u8], limit: usize, visit: &mut dyn FnMut(&[u8], &[u8])) -> Result<()> {
        self.1.fetch_add(1, Ordering::Relaxed);
        self.0.visit(from, to, limit, visit)
    }
}

/// A leader that counts the reads of all its work.
struct CountingLeader(Mutex<Machine>, Arc<AtomicU64>);

#[async_trait]
impl SnapshotHost for CountingLeader {
    fn present_view(&self) -> Result<Box<dyn KvRead>> {
        Ok(CountedView::of(&self.0.lock(), &self.1))
    }

    async fn propose(&self, op: MetaOp) -> Result<()> {
        let command = self.0.lock().command(op);
        let (batch, answer) = apply_from(&*self.present_view()?, time(100).into(), (None, None), &command)?;
        self.0.lock().kv.write(batch, Durability::Process).and(answer.map(drop))
    }

    async fn ask_to_return(&self, _blocking: BlockingDelegation) -> Result<()> {
        Ok(())
    }
}

/// A batch of small files that share a stripe.
fn small_files(machine: &mut Machine) -> (InodeId, Command) {
    let data = machine.directory(ROOT, "data");
    let file = |number: u32| {
        let extents = vec![Extent { offset: 0, len: 10, stripe: StripeId(1), stripe_offset: 10 * number }];
        let content =
            ContentChange { extents, stripes: vec![stripe(1, 10 * FILES as u32)], ..ContentChange::nothing() };
        create(data, &format!("n01440764_{number:05}.JPEG"), Some(content))
    };
    let op = MetaRequest::Batch((0..FILES as u32).map(file).collect());
    (data, Command { op, ..machine.command(MetaOp::ReportShards(Vec::new())) })
}

#[test]
fn a_created_and_a_listed_name_take_few_allocations() {
    let mut leader = Leader::new();
    let machine = leader.machine();
    let (ino, command) = small_files(machine);
    let per_name = |work: &dyn Fn()| allocation_counter::measure(work).count_total as f64 / FILES as f64;
    let created = per_name(&|| drop(machine.send(&command).expect("creates")));
    let listed = [false, true].map(|extents| {
        per_name(&|| {
            let answer = query(&machine.kv, &MetaQuery::List { ino, after: None, limit: 4096, extents });
            assert!(matches!(&answer, Ok(QueryReply::Listing(page)) if page.entries.len() as u64 == FILES));
            postcard::to_vec(&answer.expect("lists")).expect("encodes");
        })
    });
    assert!(created < 26.0, "{created} allocations for a created name");
    // The name, and the extents.
    assert!(listed[0] < 1.2 && listed[1] < 2.2, "{listed:?} allocations for a listed name");
}

#[tokio::test]
async fn a_build_reads_the_records_of_neighbouring_files_together() {
    let mut machine = Leader::new().0.into_inner().machine;
    let (_, command) = small_files(&mut machine);
    machine.send(&command).expect("creates");
    let leader = CountingLeader(Mutex::new(machine), Arc::default());
    for label in ["first", "unchanged"] {
        let (source, parent_path) = (Some(name("data")), "/".to_owned());
        let begin = SnapshotOp::Begin { parent: ROOT, source, label: label.to_owned(), parent_path };
        leader.propose(FeatureOp::Snapshot(begin).into()).await.expect("begins");
        run_snapshot_work(&leader).await.expect("builds");
        assert_eq!(leader.0.lock().find(&format!("/data@{label}")).size, FILES);
        let reads = leader.1.swap(0, Ordering::Relaxed);
        assert!(reads < FILES / 4, "{reads} lookups and scans for the {label} snapshot");
    }
    leader.0.lock().sound();
}

#[test]
fn a_build_closes_its_view_long_before_its_last_step() {
    let mut leader = Leader::new();
    let machine = leader.machine();
    let data = machine.directory(ROOT, "data");
    // Each file is the work of one step.
    for id in 1..=40 {
        let extents = (0..2045).map(|at| Extent { offset: at * 2, len: 1, stripe: StripeId(id), stripe_offset: 0 });
        let content =
            ContentChange { extents: extents.collect(), stripes: vec![stripe(id, 1)], ..ContentChange::nothing() };
        machine.made(create(data, &id.to_string(), Some(content)));
    }
    let (directory, reads) = (tempfile::tempdir().expect("directory"), Arc::default());
    let mut reader = SourceReader::new(CountedView::of(machine, &reads), 1, data, directory.path()).expect("opens");
    let (mut was_open, mut parts) = (Vec::new(), 0);
    while let count @ 1.. = reader.next_step(&machine.kv).expect("reads").len() {
        was_open.push(Arc::strong_count(&reads) > 1);
        parts += count;
    }
    assert_eq!(parts, 1 + 2 * 40);
    assert!(was_open.len() >= 30 && was_open[0] && !was_open[1], "{was_open:?}");
}
