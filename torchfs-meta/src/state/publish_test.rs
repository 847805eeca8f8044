//! Publications at their limits, transactions, and the marks of failed saves. `model_test` has the usual publications.

use super::model_test::requests;
use super::name_search::SEARCHED_ENTRIES_MAX;
use super::state_test::{Machine, create, file, name, one_stripe, time};
use super::*;
use proptest::collection::vec;
use proptest::prelude::*;
use torchfs_protocol::meta::publish::{ExpectedEntry, FailedSave, FilePublication, PublishedContent};
use torchfs_protocol::meta::{ContentChange, FORMAT_LEVEL, IfExists, NewInode, NewKind, RenameMode};

const ROOT: InodeId = InodeId::ROOT;

fn counted() -> Machine {
    let mut machine = Machine::at_level(FORMAT_LEVEL);
    machine.run(FeatureOp::CountEntries(100).into()).expect("counts");
    machine
}

fn made(machine: &mut Machine, op: MetaOp) -> InodeId {
    machine.run(op).expect("succeeds").attr().expect("an inode").ino
}

fn mkdir(machine: &mut Machine, parent: InodeId, text: &str) -> InodeId {
    let inode = NewInode { kind: NewKind::Directory, ..file() };
    made(machine, MetaOp::Create { parent, name: name(text), inode, if_exists: IfExists::Fail, content: None })
}

fn rename(parent: InodeId, from: &str, to: &str) -> MetaOp {
    MetaOp::Rename { parent, name: name(from), new_parent: parent, new_name: name(to), mode: RenameMode::Replace }
}

fn mark(ino: InodeId, until: Option<Timestamp>) -> MetaOp {
    let save = FailedSave::new(&Error::new(ErrorKind::NoSpace, "full"), until);
    PublishOp::MarkFailedSave { ino, version: None, save }.into()
}

#[test]
fn a_failed_save_gets_no_other_name_until_it_is_written_again() {
    let mut machine = counted();
    let outer = mkdir(&mut machine, ROOT, "outer");
    let parent = mkdir(&mut machine, outer, "inner");
    let ino = made(&mut machine, create(parent, "part", Some(one_stripe(1, 0, 10))));
    machine.run(mark(ino, None)).expect("marks");
    machine.run(mark(ino, Some(time(0)))).expect("does not shorten the mark");
    let refusal = machine.run(rename(ROOT, "outer", "final")).expect_err("is refused").to_string();
    assert!(refusal.contains("'outer/inner/part'") && refusal.ends_with("full"), "{refusal}");
    for op in [rename(parent, "part", "final"), MetaOp::Link { ino, parent, name: name("final") }] {
        assert_eq!(machine.run(op).expect_err("is refused").kind(), ErrorKind::NoSpace);
    }

    machine.run(MetaOp::Unlink { parent, name: name("part") }).expect("unlinks");
    machine.run(rename(ROOT, "outer", "final")).expect("has no failed save");
    machine
        .run(MetaOp::RestoreVersion { version: ino, parent: outer, name: name("back"), may_replace: false })
        .expect("restores");
    machine.run(rename(ROOT, "final", "outer")).expect_err("has it again");
    machine.sound();

    machine.run(MetaOp::Commit { ino, change: one_stripe(2, 10, 10) }).expect("commits");
    machine.run(mark(ino, Some(time(machine.now + 60)))).expect("marks old content");
    machine.run(rename(ROOT, "final", "outer")).expect_err("is refused for a while");
    machine.now += 60;
    machine.run(rename(ROOT, "final", "outer")).expect("moves the old content");
    machine.sound();
}

#[test]
fn beyond_the_limit_of_the_search_a_linked_file_is_sent_alone_and_then_overwritten() {
    let mut machine = counted();
    let ino = made(&mut machine, create(ROOT, "a", None));
    machine.run(MetaOp::Link { ino, parent: ROOT, name: name("b") }).expect("links");
    let publication = FilePublication {
        parent: ROOT,
        name: name("a"),
        inode: file(),
        content: PublishedContent::Stored(ContentChange::nothing()),
        attributes: Vec::new(),
        expected: ExpectedEntry::Anything,
        breaks_links: false,
        receipt: None,
    };
    let is_kept = |searched_entries, nlink| {
        let mut tx = Tx::new(&machine.kv);
        let record = record::InodeRecord { nlink, ..inode::get(&tx, ino).expect("reads") };
        inode::put(&mut tx, ino, &record).expect("writes");
        tx.searched_entries = searched_entries;
        let reply = publish::file(&mut tx, time(100).into(), &publication).map_err(|error| Error::from(error).kind());
        reply.map(|reply| reply.attr().is_some_and(|attr| attr.ino == ino))
    };
    let found = [is_kept(0, 2), is_kept(SEARCHED_ENTRIES_MAX, 2), is_kept(0, 20_000)];
    assert_eq!(found, [Ok(false), Err(ErrorKind::TooLarge), Ok(true)]);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 16, ..ProptestConfig::default() })]

    #[test]
    fn the_index_of_marks_stays_right_amid_other_requests(requests in requests()) {
        let mut machine = counted();
        for (number, request) in requests.into_iter().enumerate() {
            let command = Command { op: request, ..machine.command(MetaOp::ReportShards(Vec::new())) };
            let Ok(response) = machine.send(&command) else { continue };
            for attr in response.outcomes().flatten().filter_map(OpReply::attr).filter(|_| number % 3 == 0) {
                drop(machine.run(mark(attr.ino, None)));
            }
            machine.sound();
        }
    }

    #[test]
    fn a_transaction_leaves_the_totals_of_its_single_operations(steps in vec((0..4, 0..5usize, 0..2usize, 0..5usize, 0..2usize), 60)) {
        let (mut single, directories) = nested();
        let op = |(kind, from, old, to, new): (i32, usize, usize, usize, usize)| {
            let [name, new_name] = [old, new].map(|at| name(["d", "f"][at]));
            let (parent, new_parent) = (directories[from], directories[to]);
            match kind {
                0 => MetaOp::Unlink { parent, name },
                1 => MetaOp::Rmdir { parent, name },
                2 => MetaOp::Rename { parent, name, new_parent, new_name, mode: RenameMode::Replace },
                _ => MetaOp::Rename { parent, name, new_parent, new_name, mode: RenameMode::Exchange },
            }
        };
        let mut ops = vec![PublishOp::Transaction { without_settings: None, expected: Vec::new() }.into()];
        ops.extend(steps.into_iter().map(op).filter(|op| single.run(op.clone()).is_ok()));
        let mut together = nested().0;
        together.batch(ops);
        together.sound();
        let totals = |machine: &Machine| quota::exact_totals(&Tx::new(&machine.kv), &directories, &[]).expect("reads");
        prop_assert_eq!(totals(&together), totals(&single));
    }
}

/// Five directories, each `d` in the one before, with a file `f` each. The root's is a further name.
fn nested() -> (Machine, Vec<InodeId>) {
    let (mut machine, mut directories, mut ino) = (counted(), vec![ROOT], ROOT);
    for level in 1..5 {
        directories.push(mkdir(&mut machine, directories[level - 1], "d"));
        ino = made(&mut machine, create(directories[level], "f", Some(one_stripe(level as u64, 0, 10))));
    }
    made(&mut machine, MetaOp::Link { ino, parent: ROOT, name: name("f") });
    (machine, directories)
}
