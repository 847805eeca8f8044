use super::*;
use crate::error::ErrorKind;
use crate::ids::{StripeId, Version};
use crate::layout::{Extent, Profile, Stripe, StripeShape};
use crate::meta::{FROZEN_VERSION, IfExists, MetaOp, NewInode, NewKind, OpReply, Timestamp};

fn name(text: &str) -> Name {
    Name::new(text).expect("a name")
}

fn attr(ino: u64) -> Attr {
    let time = Timestamp::default();
    Attr {
        ino: InodeId(ino),
        kind: FileKind::File,
        mode: 0o644,
        nlink: 1,
        uid: 0,
        gid: 0,
        size: ino * 10,
        allocated: 0,
        atime: time,
        mtime: time,
        ctime: time,
        version: Version(1),
        rdev: 0,
        xattr_bytes: 0,
        profile: None,
    }
}

pub fn entry(text: &str) -> DirEntry {
    DirEntry { name: name(text), attr: attr(9), target: None, extents: Vec::new() }
}

fn remembering() -> AnswerCache {
    let mut answers = AnswerCache::default();
    answers.forget_all();
    answers
}

fn lookup(text: &str) -> MetaQuery {
    MetaQuery::Lookup { parent: InodeId(1), name: name(text) }
}

fn found(ino: u64) -> Result<QueryReply> {
    Ok(QueryReply::Attr(attr(ino)))
}

fn learn(answers: &mut AnswerCache, query: &MetaQuery, answer: Result<QueryReply>) {
    answers.learn(answers.now(), query.clone(), &answer);
    assert_eq!(answers.answer(query), Some(answer));
}

#[test]
fn nothing_is_cached_without_watching() {
    let mut answers = AnswerCache::default();
    answers.learn(answers.now(), lookup("a"), &found(7));
    assert_eq!(answers.answer(&lookup("a")), None);
}

#[test]
fn a_lookup_hangs_on_the_name_and_on_the_inode() {
    let mut answers = remembering();
    for change in [ChangedObject::Name(InodeId(1), name("a")), ChangedObject::Inode(InodeId(7))] {
        learn(&mut answers, &lookup("a"), found(7));
        learn(&mut answers, &lookup("b"), found(8));
        answers.forget([&change]);
        assert_eq!(answers.answer(&lookup("a")), None, "{change:?}");
        assert_eq!(answers.answer(&lookup("b")), Some(found(8)));
    }
    learn(&mut answers, &lookup("a"), found(7));
    assert_eq!(answers.answer(&MetaQuery::Attr(InodeId(7))), Some(found(7)), "its parts answer other questions");
}

#[test]
fn an_answer_that_was_under_way_when_its_subject_changed_does_not_count() {
    let mut answers = remembering();
    let asked = answers.now();
    answers.forget([&ChangedObject::Inode(InodeId(7))]);
    answers.learn(asked, lookup("a"), &found(7));
    assert_eq!(answers.answer(&lookup("a")), None);
    let asked = answers.now();
    answers.forget_all();
    answers.learn(asked, lookup("a"), &found(7));
    assert_eq!(answers.answer(&lookup("a")), None);
}

#[test]
fn that_something_is_not_there_is_remembered_and_a_failure_is_not() {
    let mut answers = remembering();
    learn(&mut answers, &lookup("a"), Err(Error::new(ErrorKind::NotFound, "none")));
    // The directory may not have existed, or may not have been a directory.
    answers.forget([&ChangedObject::Inode(InodeId(1))]);
    assert_eq!(answers.answer(&lookup("a")), None);
    answers.learn(answers.now(), lookup("a"), &Err(Error::new(ErrorKind::Timeout, "no answer")));
    assert_eq!(answers.answer(&lookup("a")), None);
    let xattr = MetaQuery::Xattr { ino: InodeId(7), name: XattrName::new("user.a").expect("a name") };
    learn(&mut answers, &xattr, Err(Error::new(ErrorKind::NoAttribute, "none")));
    learn(&mut answers, &MetaQuery::Xattrs(InodeId(7)), Ok(QueryReply::Names(vec![])));
    answers.forget([&ChangedObject::Inode(InodeId(7))]);
    assert_eq!(answers.answer(&xattr), None);
    assert_eq!(answers.answer(&MetaQuery::Xattrs(InodeId(7))), None);
}

#[test]
fn the_later_of_found_and_missing_counts() {
    let mut answers = remembering();
    let missing = || Err(Error::new(ErrorKind::NotFound, "none"));
    for answer in [missing(), found(7), missing(), found(8)] {
        answers.forget([&ChangedObject::Inode(InodeId(99))]);
        learn(&mut answers, &lookup("a"), answer);
    }
}

#[test]
fn a_page_depends_on_its_directory_and_entries() {
    let mut answers = remembering();
    let page = MetaQuery::List { ino: InodeId(1), after: None, limit: 100, extents: false };
    let entry = |text: &str, ino| DirEntry { name: name(text), attr: attr(ino), target: None, extents: vec![] };
    let listing = Listing { entries: vec![entry("a", 7), entry("b", 8)], stripes: vec![], more: true };
    for change in [ChangedObject::Inode(InodeId(1)), ChangedObject::Inode(InodeId(8))] {
        learn(&mut answers, &page, Ok(QueryReply::Listing(listing.clone())));
        assert_eq!(answers.answer(&lookup("b")), Some(found(8)), "a page answers lookups");
        answers.forget([&change]);
        assert_eq!(answers.answer(&page), None);
    }
    let with_extents = MetaQuery::List { ino: InodeId(1), after: None, limit: 100, extents: true };
    answers.learn(answers.now(), with_extents.clone(), &Ok(QueryReply::Listing(listing)));
    assert_eq!(answers.answer(&with_extents), None);
}

#[test]
fn content_and_attributes_of_an_open_are_of_one_moment() {
    let mut answers = remembering();
    let open = MetaQuery::Open(InodeId(7));
    learn(&mut answers, &open, Ok(QueryReply::Opened(attr(7), Content::default())));
    answers.forget([&ChangedObject::Inode(InodeId(7))]);
    learn(&mut answers, &MetaQuery::Attr(InodeId(7)), found(7));
    assert_eq!(answers.answer(&open), None, "the content is of an earlier moment");
    learn(&mut answers, &MetaQuery::Parent(InodeId(3)), found(1));
    learn(&mut answers, &MetaQuery::ReadLink(InodeId(9)), Ok(QueryReply::Bytes(b"to".to_vec())));
}

/// A commit is applied before any client is notified. Until then, lookups and listings may return the next version.
#[test]
fn a_file_that_was_just_changed_is_not_opened_with_its_old_content_under_the_new_version() {
    let open = MetaQuery::Open(InodeId(7));
    let changed = Attr { version: Version(2), ..attr(7) };
    let entry = DirEntry { name: name("a"), attr: changed.clone(), target: None, extents: vec![] };
    let listing = Listing { entries: vec![entry], stripes: vec![], more: false };
    let list = MetaQuery::List { ino: InodeId(1), after: None, limit: 100, extents: false };
    let answers_of_later = [
        (lookup("a"), QueryReply::Attr(changed.clone())),
        (MetaQuery::Attr(InodeId(7)), QueryReply::Attr(changed.clone())),
        (list, QueryReply::Listing(listing)),
    ];
    for (query, answer) in answers_of_later {
        let mut answers = remembering();
        learn(&mut answers, &open, Ok(QueryReply::Opened(attr(7), Content::default())));
        learn(&mut answers, &query, Ok(answer));
        assert_eq!(answers.answer(&open), None, "after {query:?}");
        let opened = Ok(QueryReply::Opened(changed.clone(), Content::default()));
        learn(&mut answers, &open, opened.clone());
        // An answer that was in flight for longer.
        answers.learn(answers.now(), lookup("a"), &found(7));
        assert_eq!(answers.answer(&open), Some(opened), "after {query:?}");
    }
}

#[test]
fn what_changes_with_more_than_inodes_and_names_is_not_kept() {
    let mut answers = remembering();
    let profile = MetaQuery::Profile(InodeId(1));
    let answer = Ok(QueryReply::Profile(Profile::DEFAULT, true));
    answers.learn(answers.now(), profile.clone(), &answer);
    assert_eq!(answers.answer(&profile), None);
    assert_eq!(answers.answer(&MetaQuery::FsStat), None);
}

#[test]
fn it_is_bounded_and_keeps_what_is_used() {
    let mut answers = remembering();
    let target = |ino| MetaQuery::ReadLink(InodeId(ino));
    let large = || Ok(QueryReply::Bytes(vec![0; 1 << 20]));
    learn(&mut answers, &target(0), large());
    let bytes_max = answers.limit.bytes;
    for ino in 1..3 * (bytes_max >> 20) as u64 {
        learn(&mut answers, &target(ino), large());
        assert!(answers.answer(&target(0)).is_some(), "it is asked for all the time, at {ino}");
        let kept = answers.young.len() + answers.old.len();
        assert!(kept << 20 <= bytes_max, "{kept} MiB");
    }
    assert_eq!(answers.answer(&target(1)), None);
    let too_large = Ok(QueryReply::Bytes(vec![0; bytes_max]));
    answers.learn(answers.now(), target(1), &too_large);
    assert_eq!(answers.answer(&target(1)), None);
}

fn create(parent: u64, text: &str) -> MetaOp {
    let inode = NewInode { kind: NewKind::File, mode: 0o644, uid: 0, gid: 0, mtime: None };
    MetaOp::Create { parent: InodeId(parent), name: name(text), inode, if_exists: IfExists::Fail, content: None }
}

fn unlink(parent: u64, text: &str) -> MetaOp {
    MetaOp::Unlink { parent: InodeId(parent), name: name(text) }
}

fn named(ino: u64, directory: u64) -> OpReply {
    OpReply::Named { attr: attr(ino), folder: Attr { kind: FileKind::Directory, ..attr(directory) } }
}

fn lookup_in(parent: u64, text: &str) -> MetaQuery {
    MetaQuery::Lookup { parent: InodeId(parent), name: name(text) }
}

/// Returns whether a lookup is answered from the cache, and with which inode if the name exists.
fn leads_to(answers: &mut AnswerCache, parent: u64, text: &str) -> Option<Option<u64>> {
    match answers.answer(&lookup_in(parent, text))? {
        Ok(QueryReply::Attr(attr)) => Some(Some(attr.ino.0)),
        Err(error) if error.kind() == ErrorKind::NotFound => Some(None),
        other => panic!("{other:?}"),
    }
}

/// A directory 5 that this client created.
fn with_directory() -> AnswerCache {
    let mut answers = remembering();
    let directory = Attr { kind: FileKind::Directory, size: 0, ..attr(5) };
    let made = OpReply::Named { attr: directory, folder: attr(1) };
    answers.done(answers.now(), &create(1, "folder").into(), &made.into());
    answers
}

#[test]
fn the_answer_to_an_operation_is_as_good_as_one_to_a_question() {
    let mut answers = with_directory();
    assert_eq!(leads_to(&mut answers, 1, "folder"), Some(Some(5)));
    assert_eq!(leads_to(&mut answers, 5, "a"), Some(None));
    assert_eq!(leads_to(&mut answers, 1, "a"), None, "that folder is not new");
    answers.done(answers.now(), &create(5, "a").into(), &named(7, 5).into());
    assert_eq!(leads_to(&mut answers, 5, "a"), Some(Some(7)));
    assert_eq!(leads_to(&mut answers, 5, "b"), Some(None));
    let directory = answers.answer(&MetaQuery::Attr(InodeId(5))).expect("is known");
    assert_eq!(directory, Ok(QueryReply::Attr(Attr { kind: FileKind::Directory, ..attr(5) })));
    answers.done(answers.now(), &unlink(5, "a").into(), &named(7, 5).into());
    assert_eq!(leads_to(&mut answers, 5, "a"), None);
    assert_eq!(leads_to(&mut answers, 5, "b"), Some(None));
}

#[test]
fn what_came_between_an_operation_and_its_answer_makes_it_worthless() {
    for change in
        [ChangedObject::Inode(InodeId(5)), ChangedObject::Inode(InodeId(7)), ChangedObject::Name(InodeId(5), name("a"))]
    {
        let mut answers = with_directory();
        let sent = answers.now();
        answers.forget([&change]);
        answers.done(sent, &create(5, "a").into(), &named(7, 5).into());
        let of_directory = change == ChangedObject::Inode(InodeId(5));
        assert_eq!(leads_to(&mut answers, 5, "a").is_some(), of_directory, "{change:?}: the name and the file only");
        assert_eq!(answers.answer(&MetaQuery::Attr(InodeId(5))).is_none(), of_directory, "{change:?}");
        assert_eq!(leads_to(&mut answers, 5, "b").is_none(), of_directory, "{change:?}");
    }
}

#[test]
fn a_batch_tells_what_is_so_at_its_end() {
    let mut answers = with_directory();
    let ops = vec![create(5, "a"), create(5, "b"), unlink(5, "a"), create(5, "c")];
    let failed = Err(Error::new(ErrorKind::Exists, "'c' exists"));
    let replies = vec![Ok(named(7, 5)), Ok(named(8, 5)), Ok(named(7, 5)), failed];
    answers.done(answers.now(), &MetaRequest::Batch(ops), &MetaResponse::Batch(replies));
    assert_eq!(leads_to(&mut answers, 5, "a"), None);
    assert_eq!(leads_to(&mut answers, 5, "b"), Some(Some(8)));
    assert_eq!(leads_to(&mut answers, 5, "d"), Some(None));
}

#[test]
fn a_completely_listed_directory_lacks_all_other_names() {
    let mut answers = remembering();
    let page = |after: Option<&str>, names: &[&str], more| {
        let query = MetaQuery::List { ino: InodeId(1), after: after.map(name), limit: 2, extents: false };
        let entries = names.iter().map(|text| entry(text)).collect();
        (query, Ok(QueryReply::Listing(Listing { entries, stripes: Vec::new(), more })))
    };
    let (first, second) = (page(None, &["b", "d"], true), page(Some("d"), &["f"], false));
    answers.learn(answers.now(), first.0.clone(), &first.1);
    assert_eq!(["a", "c", "e"].map(|text| leads_to(&mut answers, 1, text)), [Some(None), Some(None), None]);
    // Another client created a name while the second page was requested.
    let asked = answers.now();
    answers.forget([&ChangedObject::Inode(InodeId(1)), &ChangedObject::Name(InodeId(1), name("a"))]);
    answers.learn(asked, second.0.clone(), &second.1);
    assert_eq!(["a", "c", "e", "g"].map(|text| leads_to(&mut answers, 1, text)), [None; 4]);
    // A second page contains nothing about the names before it.
    answers.learn(answers.now(), second.0.clone(), &second.1);
    assert_eq!(["a", "c", "e", "g"].map(|text| leads_to(&mut answers, 1, text)), [None; 4]);
    answers.learn(answers.now(), first.0, &first.1);
    answers.learn(answers.now(), second.0, &second.1);
    assert_eq!(["a", "c", "e", "g"].map(|text| leads_to(&mut answers, 1, text)), [Some(None); 4]);
}

/// Regression: of a million listed files, only the last 400,000 could be opened without a request.
#[test]
#[ignore = "long tier"]
fn the_files_of_a_large_data_set_are_opened_from_memory_after_they_were_listed() {
    const FILES: u64 = 1000;
    const DIRECTORIES: u64 = 700;
    let mut answers = remembering();
    let stripe = Stripe {
        id: StripeId(1),
        shape: StripeShape::for_content(Profile::DEFAULT, 1 << 20),
        nodes: Vec::new(),
        hashes: Vec::new(),
    };
    let extent = Extent { offset: 0, len: 10, stripe: stripe.id, stripe_offset: 0 };
    let ino = |directory: u64, file: u64| directory * FILES + file;
    for directory in 0..DIRECTORIES {
        let entry = |file| DirEntry {
            name: name(&format!("{file:04}")),
            attr: Attr { ino: InodeId(ino(directory, file)), size: 10, ..attr(0) },
            target: None,
            extents: vec![extent],
        };
        let listing = Listing { entries: (0..FILES).map(entry).collect(), stripes: vec![stripe.clone()], more: false };
        let query = MetaQuery::List { ino: InodeId(directory), after: None, limit: 4096, extents: true };
        answers.learn(answers.now(), query, &Ok(QueryReply::Listing(listing)));
    }
    for (directory, file) in [(0, 0), (0, 999), (350, 500), (699, 999)] {
        let number = ino(directory, file);
        assert_eq!(leads_to(&mut answers, directory, &format!("{file:04}")), Some(Some(number)));
        let opened = answers.answer(&MetaQuery::Open(InodeId(number)));
        let Some(Ok(QueryReply::Opened(attr, content))) = opened else { panic!("{opened:?}") };
        assert_eq!(
            (attr.ino, &content.extents[..], &content.stripes[..]),
            (InodeId(number), &[extent][..], &[stripe.clone()][..])
        );
        answers.forget([&ChangedObject::Inode(InodeId(number))]);
        assert_eq!(answers.answer(&MetaQuery::Open(InodeId(number))), None, "it may have changed");
    }
}

#[test]
fn in_an_outage_only_snapshots_and_the_paths_to_them_are_answered() {
    use FileKind::{Directory, File, Symlink};
    // The parent, the name, the kind, whether it is frozen, and whether it is answered. Inodes count from 2.
    let tree = [
        (1, "datasets", Directory, false, true),
        (2, "images", Directory, false, true),
        (3, "photos@v1", Directory, true, true),
        (4, "cat", File, true, true),
        (3, "photos", Directory, false, false),
        (6, "cat", File, false, false),
        (3, "current", Symlink, false, false),
        (1, "latest", File, false, false),
    ];
    let lookup = |parent, text| MetaQuery::Lookup { parent: InodeId(parent), name: name(text) };
    let list = |ino| MetaQuery::List { ino: InodeId(ino), after: None, limit: 1, extents: false };
    let mut answers = remembering();
    for (ino, (parent, text, kind, is_frozen, _)) in (2..).zip(tree) {
        let version = if is_frozen { FROZEN_VERSION } else { Version(1) };
        learn(&mut answers, &lookup(parent, text), Ok(QueryReply::Attr(Attr { kind, version, ..attr(ino) })));
        learn(&mut answers, &lookup(parent, "missing"), Err(Error::new(ErrorKind::NotFound, "none")));
        let listing = Listing { entries: vec![], stripes: vec![], more: true };
        learn(&mut answers, &list(ino), Ok(QueryReply::Listing(listing)));
    }
    // A neighbour of the snapshot is created, and changes elsewhere share the slots of its files.
    answers.forget(&[3, 4, 5].map(|ino| ChangedObject::Inode(InodeId(ino))));
    answers.find_snapshot_ancestors();

    for (ino, (parent, text, _, is_frozen, is_answered)) in (2..).zip(tree) {
        assert_eq!(answers.frozen_answer(&lookup(parent, text)).is_some(), is_answered, "{text}");
        assert_eq!(answers.frozen_answer(&MetaQuery::Attr(InodeId(ino))).is_some(), is_answered, "{text}");
        assert_eq!(answers.frozen_answer(&list(ino)).is_some(), is_frozen, "{text}");
        assert_eq!(answers.frozen_answer(&lookup(parent, "missing")).is_some(), parent == 4, "{text}");
    }
    answers.forget([&ChangedObject::Name(InodeId(3), name("photos@v1"))]);
    assert_eq!(answers.frozen_answer(&lookup(3, "photos@v1")), None, "it is known to be removed");
}
