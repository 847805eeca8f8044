//! Neighbouring ranges of a lazy file share a GET.

use super::{LazyRig, MIB, contents};
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use std::ops::Range;

/// Reads ranges of the files by their index, all together. Returns the GETs and their bytes.
async fn read_together(rig: &LazyRig, files: &[Bytes], ranges: &[(usize, Range<usize>)]) -> (usize, usize) {
    let mut opened = Vec::new();
    for number in 0..files.len() {
        let ino = rig.client.stat(format!("/{number}")).await.expect("exists").ino;
        opened.push(rig.client.content().open(ino).await.expect("opens"));
    }
    let before = rig.client.origin_stats().fetched_bytes;
    let located = ranges.iter().map(|(file, range)| opened[*file].range(range.start as u64..range.end as u64));
    let answers = rig.client.content().read_many(located.collect::<Result<_, _>>().expect("are inside")).await;
    assert_eq!(answers.len(), ranges.len());
    for ((file, range), answer) in ranges.iter().zip(answers) {
        assert!(answer.expect("reads") == files[*file].slice(range.clone()), "bytes {range:?} of file {file}");
    }
    (rig.take_requests(), (rig.client.origin_stats().fetched_bytes - before) as usize)
}

#[tokio::test]
async fn a_get_is_bounded_in_its_gaps_its_waste_and_its_length() {
    let files = contents(1, 5 * MIB);
    let rig = LazyRig::new(&files).await;
    rig.client.content().origins().refuse_fills();
    // The number of ranges, their length, their distance, and the GETs.
    let cases =
        [(100, 4096, 4096, 1), (100, 4096, 16_384, 1), (10, 100, 4096, 10), (5, 50_000, 120_000, 5), (5, MIB, MIB, 2)];
    for (count, len, stride, requests) in cases {
        let mut ranges: Vec<_> = (0..count).map(|at| (0, at * stride..at * stride + len)).collect();
        ranges.shuffle(&mut StdRng::seed_from_u64(1));
        assert_eq!(read_together(&rig, &files, &ranges).await.0, requests, "{len} bytes of each {stride}");
    }
}

#[tokio::test]
async fn random_ranges_that_overlap_get_their_own_bytes() {
    let files = contents(3, 100_000);
    let rig = LazyRig::new(&files).await;
    rig.client.content().origins().refuse_fills();
    let mut random = StdRng::seed_from_u64(2);
    for len_max in [2, 300, 3000, 30_000] {
        let range = |_| {
            let start = random.random_range(0..100_000 - len_max);
            (random.random_range(0..3), start..start + random.random_range(0..len_max))
        };
        let ranges: Vec<(usize, Range<usize>)> = (0..60).map(range).collect();
        let needed_bytes: usize = ranges.iter().map(|(_, range)| range.len()).sum();
        assert!(read_together(&rig, &files, &ranges).await.1 <= 8 * needed_bytes);
    }
}

#[tokio::test]
async fn all_ranges_of_a_run_follow_a_fill_or_get_the_error() {
    let files = contents(2, 10_000);
    let rig = LazyRig::new(&files).await;
    let mut ranges = Vec::new();
    for path in ["/0", "/1"] {
        let file = rig.client.content().open(rig.client.stat(path).await.expect("exists").ino).await.expect("opens");
        ranges.extend([3000..4000, 500..2000].map(|range| file.range(range).expect("is inside")));
    }
    rig.client.read_file("/0").await.expect("reads");
    assert_eq!(rig.at_origin().await, (1, 10_000));
    rig.server.delete("0");
    rig.server.delete("1");
    let answers: Vec<_> = rig.client.content().read_many(ranges).await.into_iter().map(Result::ok).collect();
    assert!(answers == [Some(files[0].slice(3000..4000)), Some(files[0].slice(500..2000)), None, None]);
}
