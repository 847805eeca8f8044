//! An index gives the rows that were written, for each directory and selection, and no bytes crash its decoders.

use super::*;
use crate::error::Result;
use crate::ids::{InodeId, NodeId, StripeId};
use crate::layout::{Profile, Stripe, StripeShape};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use torchfs_corpus::Corpus;
use torchfs_protocol::integrity::ShardHash;

const STRIPE_BYTES: u32 = 16 << 20;

fn stripe(id: u64) -> Arc<Stripe> {
    let shape = StripeShape::for_content(Profile::DEFAULT, STRIPE_BYTES.into());
    let hash = |shard: u64| Some(ShardHash::of(&(id * 6 + shard).to_le_bytes()));
    let nodes = (1..=6).map(|node| Some(NodeId(node))).collect();
    Arc::new(Stripe { id: StripeId((1 << 42) + id), shape, nodes, hashes: (0..6).map(hash).collect() })
}

/// An index of these paths, whose files are packed in their order. Also returns its rows, and the inode of each prefix.
fn write(
    paths: &BTreeSet<String>,
    size_of: impl Fn(usize) -> u32,
) -> (Vec<u8>, Vec<IndexRow>, BTreeMap<String, InodeId>) {
    let (mut writer, mut directories) = (IndexWriter::new(InodeId(1)), BTreeMap::from([(String::new(), InodeId(1))]));
    let (mut rows, mut bytes, mut place) = (Vec::new(), Vec::new(), (stripe(0), 0));
    for (number, path) in paths.iter().enumerate() {
        for (slash, _) in path.match_indices('/') {
            let ino = InodeId(directories.len() as u64 + 1);
            directories.entry(path[..=slash].to_owned()).or_insert_with(|| {
                writer.add_directory(path[..=slash].into(), ino);
                ino
            });
        }
        let size = size_of(number);
        if place.1 + size > STRIPE_BYTES {
            place = (stripe(number as u64), 0);
        }
        let (ino, stored) = (InodeId((1 << 42) + number as u64), RowPlace::Stripe(place.0.clone(), place.1));
        let row = IndexRow {
            path: path.clone().into(),
            ino,
            size: size.into(),
            place: if size == 0 { RowPlace::Nowhere } else { stored },
            hash: (size % 7 == 3).then(|| torchfs_protocol::integrity::FileHash::of(path.as_bytes())),
        };
        place.1 += size;
        writer.add_file(&row).unwrap();
        rows.push(row);
        bytes.extend(writer.take(1000).unwrap_or_default());
    }
    bytes.extend(writer.finish().unwrap());
    (bytes, rows, directories)
}

fn head_of(index: &[u8]) -> Result<Arc<IndexHead>> {
    let (range, checksum) =
        head_range(&index[index.len().saturating_sub(TRAILER_BYTES as usize)..], index.len() as u64)?;
    IndexHead::decode(&index[range.start as usize..range.end as usize], range.start, checksum).map(Arc::new)
}

fn row_at(index: &[u8], view: &IndexView, position: u32) -> Result<IndexRow> {
    let (block, offset) = view.locate(position)?;
    let range = view.block_range(block);
    Ok(view.decode(block, &index[range.start as usize..range.end as usize], &[offset])?.remove(0))
}

fn selection(of: SelectionKind, suffixes: Option<&[&str]>) -> Selection {
    Selection { of, suffixes: suffixes.map(|all| all.iter().map(ToString::to_string).collect()) }
}

fn random_paths(seed: u64, count: usize) -> BTreeSet<String> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut one_of = |choices: &[&'static str]| choices[random.random_range(0..choices.len())];
    let path = |number| {
        let directories = ["", "", "a/", "a-b/", "a.b/", "b/", "\u{e4}/", "__MACOSX/"];
        let (above, below) = (one_of(&directories), one_of(&directories));
        format!(
            "{above}{below}{}{number}{}",
            one_of(&["", "a", "._", "z"]),
            one_of(&[".jpg", ".JPG", ".json", "", ".tar.gz"])
        )
    };
    (0..count).map(path).collect()
}

#[test]
fn each_view_has_the_rows_that_a_walk_would_choose_in_its_order() {
    let (index, rows, directories) = write(&random_paths(1, 700), |number| number as u32 * 7919 % 200_000);
    let head = head_of(&index).unwrap();
    let all_suffixes: [Option<&[&str]>; 4] = [None, Some(&[""]), Some(&[".jpg", ".gz"]), Some(&[".png"])];
    for prefix in ["", "a/", "a-b/b/"] {
        for (of, suffixes) in
            all_suffixes.iter().flat_map(|&it| [(SelectionKind::Files, it), (SelectionKind::Classes, it)])
        {
            let below = |row: &IndexRow| {
                Some(IndexRow { path: row.path.strip_prefix(prefix.as_bytes())?.to_vec(), ..row.clone() })
            };
            let text = |row: &IndexRow| String::from_utf8(row.path.clone()).unwrap();
            let has_suffix =
                |row: &IndexRow, all: &[&str]| all.iter().any(|suffix| text(row).to_lowercase().ends_with(suffix));
            let is_chosen = |row: &IndexRow| suffixes.is_none_or(|all| has_suffix(row, all) && !is_of_macos(&row.path));
            let mut expected: Vec<IndexRow> = rows.iter().filter_map(below).filter(is_chosen).collect();
            if of == SelectionKind::Classes {
                expected.retain(|row| row.path.contains(&b'/'));
                expected.sort_by_key(|row| {
                    let path = text(row);
                    (path.split_once('/').unwrap().0.to_owned(), path.rsplit_once('/').unwrap().0.to_owned())
                });
            }
            let view = IndexView::new(head.clone(), directories[prefix], selection(of, suffixes)).unwrap();
            let found: Vec<IndexRow> = (0..view.count).map(|at| row_at(&index, &view, at).unwrap()).collect();
            assert!(found == expected, "{prefix} {of:?} {suffixes:?}");
            assert_eq!(view.bytes, expected.iter().map(|row| row.size).sum::<u64>());
            for group in &view.groups {
                let inside = expected.iter().filter(|row| row.path.starts_with(&[&group.name[..], b"/"].concat()));
                assert_eq!(group.rows, Some(inside.count() as u32));
            }
            assert!(view.locate(view.count).is_err());
        }
    }
}

#[test]
fn there_is_no_view_where_only_the_names_can_tell() {
    let mut paths = random_paths(2, 100);
    let view = |paths: &BTreeSet<String>, prefix: &str, suffix| {
        let (index, _, directories) = write(paths, |_| 1);
        IndexView::new(head_of(&index).unwrap(), directories[prefix], selection(SelectionKind::Files, Some(&[suffix])))
    };
    for suffix in ["g", "1.jpg", ".tar.gz", "/x"] {
        assert!(view(&paths, "", suffix).is_none(), "{suffix}");
    }
    assert!(view(&paths, "__MACOSX/", ".jpg").is_none());
    paths.extend((0..300).map(|number| format!("~/file.{number:03}")));
    assert_eq!(view(&paths, "", ".000").unwrap().count, 1);
    assert!(view(&paths, "", ".299").is_none());
    assert_eq!(view(&paths, "~/", "").unwrap().count, 300);
}

#[test]
fn hashed_lines_only_extend_the_head_of_release_0_5() {
    use head::{IndexedArchive, IndexedDirectory, IndexedText};
    let file = IndexedArchive { path: b"a.jsonl".to_vec(), ino: 2, size: 9, extents: 48..50, is_in: (false, false) };
    let texts = vec![IndexedText { file: file.clone(), rows: 0..48, hashed_rows: 50..114 }];
    let head = IndexHead { directories: vec![IndexedDirectory::default()], texts, ..IndexHead::default() };
    let mut old = Vec::new();
    block::append(&(&head, &head.attributes, false, vec![(file, 0..48u64)]), &mut old).unwrap();
    let mut new = Vec::new();
    head.encode(114, &mut new).unwrap();
    new.truncate(new.len() - TRAILER_BYTES as usize);
    assert!(new.starts_with(&old));

    for (bytes, rows) in [(old, [0..16, 16..32, 32..48]), (new, [50..82, 82..114, 32..48])] {
        let head = IndexHead::decode(&bytes, 114, crc32c::crc32c(&bytes)).unwrap();
        let view = IndexView::new(head.into(), InodeId(0), selection(SelectionKind::Lines, None)).unwrap();
        assert_eq!([0, 1, 2].map(|line| view.locate_line(line).unwrap()), rows.map(|row| (2, row)));
    }
}

#[test]
fn a_numbered_file_takes_at_most_16_bytes_and_its_hash() {
    let paths =
        (0..20_000).map(|number| format!("train/n{0:08}/n{0:08}_{1}.JPEG", number / 1300, number * 37)).collect();
    // `write` gives a hash to the files whose size leaves the remainder 3.
    for (mean, remainder, bytes_max) in [(12_000, 0, 16), (110_000, 0, 16), (12_000, 3, 32)] {
        let (index, ..) = write(&paths, |number| (mean / 2 + number as u32 * 7919 % mean) / 7 * 7 + remainder);
        assert!(index.len() <= bytes_max * paths.len(), "{} bytes for files of {mean}", index.len());
    }
}

#[test]
fn no_bytes_of_an_index_crash_its_reader() {
    let (index, ..) = write(&random_paths(3, 300), |number| number as u32 * 999);
    Corpus::of("snapshot_index", [index]).fuzz(|bytes| {
        let mut index = bytes.to_vec();
        // Its writer can compute the checksum.
        if let Some(start) = index.len().checked_sub(TRAILER_BYTES as usize)
            && let Ok((head, _)) = head_range(&index[start..], index.len() as u64)
        {
            let checksum = crc32c::crc32c(&index[head.start as usize..start]);
            index[start + 8..start + 12].copy_from_slice(&checksum.to_le_bytes());
        }
        let Ok(head) = head_of(&index) else { return };
        for of in [SelectionKind::Files, SelectionKind::Classes, SelectionKind::Members] {
            let Some(view) = IndexView::new(head.clone(), InodeId(1), selection(of, Some(&[".jpg"]))) else { continue };
            for position in [0, view.count / 2, view.count.wrapping_sub(1)] {
                drop((row_at(&index, &view, position), view.inodes(), view.archive(b"a.tar")));
            }
        }
    });
}
