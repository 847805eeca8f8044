//! The reader of content.

use super::{ClientRig, open_or_create, pattern, write_packed};
use crate::content::{FileContent, FileRange, ListedStripes};
use crate::{ErrorKind, InodeId};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

#[tokio::test]
async fn every_range_is_answered_with_its_bytes_and_no_piece_crosses_a_shard() {
    let client = ClientRig::new().await.client().await;
    let (file, mut expected) = (open_or_create(&client, "/f").await, vec![0; 1_500_000]);
    for (offset, len) in [(1000, 900_000), (400_000, 5000), (1_200_000, 70_000)] {
        expected[offset..offset + len].copy_from_slice(&pattern(len as u64, len));
        file.write_at(offset as u64, pattern(len as u64, len)).await.expect("writes");
        file.truncate(expected.len() as u64).await.expect("extends");
        file.commit().await.expect("commits");
    }
    let content = client.content().open(file.ino()).await.expect("opens");
    let stored = content.stored_ranges().expect("are located");
    let mut ranges: Vec<FileRange> = stored.into_iter().flat_map(FileRange::split).collect();
    assert_eq!(ranges.iter().map(FileRange::bytes).sum::<u64>(), 970_000);
    assert_eq!(ranges.len(), 8, "four shards, one of them in three pieces, and two shards");
    let mut random = StdRng::seed_from_u64(1);
    let starts: Vec<u64> = (0..60).map(|_| random.random_range(0..1_300_000)).collect();
    let others = starts.into_iter().map(|start| start..start + random.random_range(0..200_000)).chain([0..0, 0..1000]);
    ranges.extend(others.map(|range| content.range(range).expect("is located")));
    for (range, answer) in ranges.iter().zip(client.content().read_many(ranges.clone()).await) {
        let offsets = range.offsets();
        assert!(answer.expect("reads") == expected[offsets.start as usize..offsets.end as usize], "{offsets:?}");
    }
}

#[tokio::test]
async fn ranges_of_many_files_take_one_request_per_node() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    write_packed(&client, (0..200).map(|number| (format!("/{number:03}"), pattern(number, 1500)))).await;
    let page = client.namespace().list(InodeId::ROOT).with_extents().next_page().await.expect("lists").expect("a page");
    let stripes = ListedStripes::new(page.stripes);
    let range = |entry| FileContent::of_entry(entry, &stripes).range(100..1400).expect("is located");
    rig.requests();
    let answers = client.content().read_many(page.entries.iter().map(range).collect()).await;
    assert!(rig.requests() <= rig.nodes.len());
    for (number, answer) in (0..).zip(answers) {
        assert_eq!(answer.expect("reads"), pattern(number, 1500).slice(100..1400));
    }
}

#[tokio::test]
async fn bytes_without_a_valid_location_are_an_error_and_not_zeros() {
    let client = ClientRig::new().await.client().await;
    let ino = client.write_file("/f", pattern(1, 100)).await.expect("writes").ino;
    let (attr, content) = client.namespace().open(ino).await.expect("opens");
    let refusal = |damage: fn(&mut torchfs_protocol::meta::Content)| {
        let mut content = content.clone();
        damage(&mut content);
        let file = FileContent::new(attr.clone(), content);
        file.stored_ranges().expect_err("has no location");
        file.range(0..100).expect_err("has no location").kind()
    };
    assert_eq!(refusal(|content| content.extents.clear()), ErrorKind::Protocol);
    assert_eq!(refusal(|content| content.extents[0].len = 50), ErrorKind::Protocol);
    assert_eq!(refusal(|content| content.stripes.clear()), ErrorKind::Protocol);
    assert_eq!(refusal(|content| content.extents[0].stripe_offset = 95), ErrorKind::Corrupt);
    assert_eq!(refusal(|content| content.extents[0].stripe_offset = u32::MAX), ErrorKind::Corrupt);
    assert_eq!(FileContent::new(attr, content).range(0..101).expect_err("too long").kind(), ErrorKind::InvalidInput);
}

#[tokio::test]
async fn large_ranges_of_a_sparse_file_have_no_bytes_of_earlier_reads() {
    const LEN: usize = 3_000_000;
    let client = ClientRig::new().await.client().await;
    let mut random = StdRng::seed_from_u64(2);
    let file = open_or_create(&client, "/f").await;
    let mut expected = vec![0; LEN];
    for seed in 0..12 {
        let bytes = pattern(seed, random.random_range(1..300_000));
        let offset = random.random_range(0..LEN - bytes.len());
        expected[offset..offset + bytes.len()].copy_from_slice(&bytes);
        file.write_at(offset as u64, bytes).await.expect("writes");
        file.truncate(LEN as u64).await.expect("extends");
        file.commit().await.expect("commits");
    }
    let version = client.open_snapshot("/f").await.expect("opens");
    for _ in 0..20 {
        let ranges = [700_000, 0, 900, 600_000].map(|len| (random.random_range(0..2_300_000i64), len));
        let offsets = ranges.map(|(start, len)| start as u64..start as u64 + len);
        let joined = version.read_ranges(&offsets).await.expect("reads");
        let in_pieces = version.open_batch(&ranges).read_to_end().await;
        for ((range, joined), in_pieces) in offsets.iter().zip(joined).zip(in_pieces) {
            let expected = &expected[range.start as usize..range.end as usize];
            assert!(joined == expected && in_pieces.expect("reads") == expected, "{range:?}");
        }
    }
}
