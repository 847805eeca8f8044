//! Compares the erasure codes at 4+2 with memcpy of the same content. Throughput is content bytes per second.
//!
//! `content` has 1 MiB of content in total, `shard` has 1 MiB per shard. Decoding restores two lost data shards.

use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use std::hint::black_box;
use torchfs_core::erasure::conformance::{bytes, encoded};
use torchfs_core::erasure::{ErasureCode, code};
use torchfs_core::layout::{Codec, Profile};
use torchfs_protocol::integrity::ShardHash;

const DATA: u8 = 4;
const PARITY: u8 = 2;

struct ShardSize {
    name: &'static str,
    shard_bytes: usize,
}

const SHARD_SIZES: [ShardSize; 2] = [
    ShardSize { name: "content", shard_bytes: (1 << 20) / DATA as usize },
    ShardSize { name: "shard", shard_bytes: 1 << 20 },
];

fn codes() -> [(&'static str, std::sync::Arc<dyn ErasureCode>); 2] {
    let code_of = |codec| code(Profile { codec, data: DATA, parity: PARITY }).expect("4+2 is possible");
    [("gf8", code_of(Codec::Gf8)), ("novelpoly", code_of(Codec::Novelpoly))]
}

fn content(case: &ShardSize) -> Vec<Vec<u8>> {
    (0..u64::from(DATA)).map(|shard| bytes(case.shard_bytes, shard)).collect()
}

fn memcpy(group: &mut criterion::BenchmarkGroup<'_, criterion::measurement::WallTime>, case: &ShardSize) {
    let content = content(case).concat();
    let mut copy = vec![1; content.len()];
    group.bench_function(BenchmarkId::new("memcpy", case.name), |bencher| {
        bencher.iter(|| black_box(&mut copy).copy_from_slice(black_box(&content)));
    });
}

fn encode(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("encode 4+2");
    group.sample_size(20);
    for case in &SHARD_SIZES {
        group.throughput(Throughput::Bytes((case.shard_bytes * DATA as usize) as u64));
        memcpy(&mut group, case);
        let content = content(case);
        let data: Vec<&[u8]> = content.iter().map(Vec::as_slice).collect();
        for (name, code) in codes() {
            let mut parity = vec![vec![1; case.shard_bytes]; PARITY as usize];
            group.bench_function(BenchmarkId::new(name, case.name), |bencher| {
                bencher.iter(|| {
                    let mut outputs: Vec<&mut [u8]> = parity.iter_mut().map(Vec::as_mut_slice).collect();
                    code.encode(black_box(&data), black_box(&mut outputs)).expect("encode");
                });
            });
        }
    }
    group.finish();
}

fn decode(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("decode of 2 lost, 4+2");
    group.sample_size(20);
    for case in &SHARD_SIZES {
        group.throughput(Throughput::Bytes((case.shard_bytes * DATA as usize) as u64));
        memcpy(&mut group, case);
        let content = content(case);
        let data: Vec<&[u8]> = content.iter().map(Vec::as_slice).collect();
        for (name, code) in codes() {
            let parity = encoded(code.as_ref(), &data, case.shard_bytes);
            let mut left: Vec<Option<&[u8]>> = data.iter().map(|shard| Some(*shard)).collect();
            left.extend(parity.iter().map(|shard| Some(shard.as_slice())));
            left[..2].fill(None);
            group.bench_function(BenchmarkId::new(name, case.name), |bencher| {
                bencher.iter(|| code.reconstruct(black_box(&left), case.shard_bytes, &[0, 1]).expect("decode"));
            });
        }
    }
    group.finish();
}

/// What a reader computes for a stripe with one lost shard. Each case also hashes the shards that it receives.
fn verify(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("degraded read, 4+2");
    group.sample_size(20);
    let case = &SHARD_SIZES[1];
    group.throughput(Throughput::Bytes((case.shard_bytes * DATA as usize) as u64));
    let [(_, code), _] = codes();
    let content = content(case);
    let data: Vec<&[u8]> = content.iter().map(Vec::as_slice).collect();
    let parity = encoded(code.as_ref(), &data, case.shard_bytes);
    let left = [None, Some(data[1]), Some(data[2]), Some(data[3]), Some(parity[0].as_slice()), None];
    let read = |wanted: &[usize]| {
        for shard in left.iter().flatten() {
            black_box(ShardHash::of(shard));
        }
        code.reconstruct(black_box(&left), case.shard_bytes, wanted).expect("decode")
    };
    group.bench_function("unverified", |bencher| bencher.iter(|| read(&[0])));
    group.bench_function("by its hash", |bencher| bencher.iter(|| ShardHash::of(&read(&[0])[0])));
    group.bench_function("by an extra shard", |bencher| {
        bencher.iter(|| (ShardHash::of(&parity[1]), read(&[0, 5])[1] == parity[1]));
    });
    group.finish();
}

criterion_group!(benches, encode, decode, verify);
criterion_main!(benches);
