//! Custom orders, windows, options of batches, and the identity of datasets in saved states.

use super::datasets::{SAMPLE_BYTES, indexed_snapshot, numbered, read, write_named};
use super::pattern;
use super::snapshots::start;
use crate::cache::Cache;
use crate::data::{Batch, BatchOptions, Remainder, Sample, SampleSet, Sampler, SamplerState, Source, TokenLayout};
use crate::{Client, ErrorKind, RecordRange};
use futures::{StreamExt, TryStreamExt};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};

fn indices(batch: &Batch) -> Vec<usize> {
    batch.iter().map(Sample::index).collect()
}

fn saved_and_loaded(state: &SamplerState) -> SamplerState {
    let state: SamplerState = serde_json::from_str(&serde_json::to_string(state).unwrap()).unwrap();
    postcard::from_bytes(&postcard::to_vec(&state).unwrap()).unwrap()
}

async fn first_state(data: &SampleSet, sampler: &Sampler, size: usize) -> SamplerState {
    saved_and_loaded(&data.batches(sampler, size).try_next().await.unwrap().unwrap().state())
}

/// Each sample has one byte.
async fn of_bytes(client: &Client, len: usize) -> SampleSet {
    let path = format!("/{len}.bin");
    client.write_file(&path, vec![1; len]).await.unwrap();
    client.dataset(Source::tokens(path, TokenLayout::new(1).dtype("uint8"))).await.unwrap()
}

fn random_batches(seed: u64, epoch: u64) -> Vec<Vec<usize>> {
    let mut random = StdRng::seed_from_u64(seed * 100 + epoch);
    (0..random.random_range(8..20))
        .map(|_| (0..random.random_range(1..=5)).map(|_| random.random_range(0..40)).collect())
        .collect()
}

#[tokio::test]
async fn custom_orders_have_epochs_and_resume_with_other_ranks() {
    let (_rig, client) = start().await;
    let data = of_bytes(&client, 40).await;
    for seed in 0..8 {
        let has_batches = seed % 2 == 0;
        let size = if has_batches { 5 } else { 1 };
        let sampler_of = |seed| match has_batches {
            true => Sampler::custom_batches(&data, seed, random_batches),
            false => Sampler::custom(&data, seed, |seed, epoch| random_batches(seed, epoch).concat()),
        };
        let expected_of = |epoch| match has_batches {
            true => random_batches(seed, epoch),
            false => random_batches(seed, epoch).concat().into_iter().map(|index| vec![index]).collect(),
        };
        let first = read(&data, &sampler_of(seed).rank(1, 3).unwrap().epochs(2), size).await;
        let state = saved_and_loaded(&first.iter().filter(|batch| batch.epoch() == 1).nth(1).unwrap().state());

        let ranks = seed as usize / 2 + 1;
        for rank in 0..ranks {
            let mut sampler = sampler_of(99).rank(rank, ranks).unwrap().remainder(Remainder::Uneven).epochs(3);
            sampler.resume(state.clone()).unwrap();
            let share = |epoch, consumed: usize| expected_of(epoch).into_iter().skip(consumed + rank).step_by(ranks);
            assert!(sampler.indices().eq(share(1, 6).flatten()));
            assert!(read(&data, &sampler, size).await.iter().map(indices).eq(share(1, 6).chain(share(2, 0))), "{seed}");
        }
        let error = Sampler::custom(&data, seed, |_, _| vec![0; 50]).resume(state).unwrap_err();
        assert!(error.to_string().contains("another order for epoch 1"), "{error}");
    }
    let error =
        data.batches(&Sampler::custom_batches(&data, 0, |_, _| vec![vec![0; 3]]), 2).try_next().await.unwrap_err();
    assert!(error.to_string().contains("has 3 samples"), "{error}");
}

#[tokio::test]
async fn batches_know_their_number_and_can_drop_a_short_one() {
    let (_rig, client) = start().await;
    let mut random = StdRng::seed_from_u64(1);
    for _ in 0..30 {
        let data = of_bytes(&client, random.random_range(1..70)).await;
        let size = random.random_range(1..12);
        let drops: bool = random.random();
        let sampler = Sampler::sequential(&data).rank(0, random.random_range(1..4)).unwrap().epochs(2);
        let own = Vec::from_iter(sampler.indices());
        let expected = Vec::from_iter(own.chunks(size).filter(|batch| !drops || batch.len() == size));

        let options = BatchOptions::new(size);
        let mut batches = data.batches_with(&sampler, if drops { options.drop_last() } else { options });
        for step in 0..2 * expected.len() {
            assert_eq!(batches.remaining(), Some(2 * expected.len() - step));
            let batch = batches.try_next().await.unwrap().unwrap();
            assert_eq!(indices(&batch), expected[step % expected.len()]);
            assert_eq!(batch.ends_epoch(), (step + 1) % expected.len() == 0);
        }
        assert_eq!(batches.remaining(), Some(0));
        assert!(batches.next().await.is_none());
        assert_eq!(data.batches(&sampler.endless(), size).remaining(), None);
    }
}

#[tokio::test]
async fn windows_give_each_sample_once_however_the_ranks_change() {
    let (_rig, client) = start().await;
    let mut random = StdRng::seed_from_u64(2);
    for seed in 0..20 {
        let parts = [
            of_bytes(&client, random.random_range(300..900)).await,
            of_bytes(&client, random.random_range(900..2000)).await,
        ];
        let data = SampleSet::concat(&parts).unwrap();
        let is_mix = seed % 2 == 0;
        let mut base =
            Sampler::shuffled(&data, seed).window(random.random_range(64..600)).unwrap().remainder(Remainder::Uneven);
        if is_mix {
            base = base.weights([1, 2]).unwrap().epoch_samples(6000).unwrap();
        }

        let mut state = None;
        let mut order = Vec::new();
        for steps in [random.random_range(1..50), random.random_range(1..50), 6000] {
            let ranks = random.random_range(1..6);
            let mut samplers = Vec::from_iter((0..ranks).map(|rank| base.clone().rank(rank, ranks).unwrap()));
            if let Some(state) = &state {
                samplers.iter_mut().for_each(|sampler| sampler.resume(SamplerState::clone(state)).unwrap());
            }
            let mut shares = Vec::from_iter(samplers.iter().map(Sampler::indices));
            order.extend((0..steps * ranks).filter_map(|place| shares[place % ranks].next()));
            state = Some(first_state(&data, &samplers[0], steps.min(50)).await);
        }

        assert_eq!(order.len(), if is_mix { 6000 } else { data.len() });
        for source in [0..parts[0].len(), parts[0].len()..data.len()] {
            let own = Vec::from_iter(order.iter().filter(|index| source.contains(index)));
            assert!(own.chunks(source.len()).all(|pass| BTreeSet::from_iter(pass).len() == pass.len()), "{seed}");
        }
    }
}

#[tokio::test]
async fn a_rank_reads_whole_runs_within_a_window() {
    let (_rig, client) = start().await;
    let data = of_bytes(&client, 12_800).await;
    let sampler = Sampler::shuffled(&data, 1).window(640).unwrap().rank(3, 4).unwrap();
    for window in Vec::from_iter(sampler.indices()).chunks(640) {
        assert_eq!(BTreeSet::from_iter(window.iter().map(|index| index / 10)).len(), 64);
        assert!(window.windows(2).filter(|pair| pair[0] / 10 == pair[1] / 10).count() < 40);
    }
    Sampler::shuffled(&data, 1).window(63).unwrap_err();
    Sampler::sequential(&data).window(640).unwrap_err();
    Sampler::shuffled(&data.subset([1, 0]).unwrap(), 1).window(640).unwrap_err();
    Sampler::shuffled(&data, 1).window(641).unwrap().resume(first_state(&data, &sampler, 1).await).unwrap_err();
}

#[tokio::test]
async fn samples_are_described_without_their_content() {
    let (_rig, client) = start().await;
    let names = numbered(120);
    write_named(&client, &names).await;
    indexed_snapshot(&client, "v1").await;
    for root in ["/d", "/d@v1"] {
        let classes = client.dataset(Source::classes(root)).await.unwrap();
        let data = SampleSet::concat([&classes.subset([7]).unwrap(), &classes]).unwrap();
        let before = client.traffic().used_bytes;
        let described = data.describe((1..121).rev()).await.unwrap();
        assert!(client.traffic().used_bytes - before < 10 * SAMPLE_BYTES as u64);
        assert_eq!(described.len(), 120);
        data.get_many(&Vec::from_iter(1..21)).await.unwrap();
        assert!(client.traffic().used_bytes - before >= 20 * SAMPLE_BYTES as u64);
        for (number, info) in described.iter().rev().enumerate() {
            assert_eq!((info.index(), info.source(), info.size()), (number + 1, 1, SAMPLE_BYTES as u64));
            assert_eq!((info.name().to_str(), info.class()), (Some(&*names[number]), Some(number / 50)));
            assert_eq!(data.class_of(number + 1).unwrap(), info.class());
        }
    }
}

#[tokio::test]
async fn an_unreadable_part_costs_only_its_sample() {
    let (_rig, client) = start().await;
    let names = numbered(60);
    write_named(&client, &names).await;
    let paths = Vec::from_iter(names.iter().map(|name| format!("/d/{name}")));
    let data = SampleSet::concat([&client.dataset(Source::path_groups(paths.chunks(2))).await.unwrap()]).unwrap();
    for path in paths.iter().step_by(7) {
        client.unlink(path).await.unwrap();
    }

    let batches = data.batches_with(&Sampler::sequential(&data), BatchOptions::new(4).keep_failures());
    let batches: Vec<Batch> = batches.try_collect().await.unwrap();
    let failures = batches.iter().flat_map(Batch::failures).map(|failure| (failure.index, failure.error.kind()));
    assert!(failures.eq((0..60).step_by(7).map(|file| (file / 2, ErrorKind::NotFound))));
    assert_eq!((batches.iter().flatten().count(), batches[7].state().consumed()), (21, 30));
    for sample in batches.iter().flatten() {
        assert!(
            sample
                .parts()
                .iter()
                .map(|part| part.trim_ascii_end())
                .eq(names[2 * sample.index()..][..2].iter().map(String::as_bytes))
        );
    }
}

#[tokio::test]
async fn no_option_lets_a_job_run_through_its_epochs_without_data() {
    let (_rig, client) = start().await;
    let data = of_bytes(&client, 9).await;
    let sampler = Sampler::sequential(&data).endless();
    data.batches_with(&sampler, BatchOptions::new(10).drop_last()).try_next().await.unwrap_err();
    client.write_file("/9.bin", "replaced").await.unwrap();
    let error = data.batches_with(&sampler, BatchOptions::new(2).keep_failures()).try_next().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Stale);
}

/// Each with whether it has ranges.
fn sources_below(root: &str) -> [(Source, bool); 5] {
    let paths = ["a.jsonl", "b.jsonl"].map(|name| format!("{root}/{name}"));
    [
        (Source::files(root), false),
        (Source::paths(&paths), false),
        (Source::lines(root), true),
        (Source::ranges(&paths, [RecordRange::new(0, 0, 2), RecordRange::new(1, 2, 2)]), true),
        (Source::tokens(&paths[0], TokenLayout::new(2).dtype("uint8")), true),
    ]
}

#[tokio::test]
async fn a_state_fits_a_copy_but_no_other_content_or_snapshot() {
    let (_rig, client) = start().await;
    for (root, text) in [("/d", "1\n2\n"), ("/a/copy", "1\n2\n"), ("/a/other", "3\n4\n")] {
        client.mkdir_all(root).await.unwrap();
        for name in ["a", "b"] {
            client.write_file(format!("{root}/{name}.jsonl"), text).await.unwrap();
        }
    }
    client.create_snapshot("/d", "v1").await.unwrap();
    client.create_snapshot("/d", "v2").await.unwrap();
    client.create_snapshot("/a", "v1").await.unwrap();
    let samplers: [fn(&SampleSet) -> Sampler; 2] =
        [|data| Sampler::shuffled(data, 1), |data| Sampler::shuffled(data, 1).weights([1]).unwrap()];
    for (from, to) in
        [("/d", "/a/copy"), ("/d", "/a/other"), ("/a@v1/copy", "/a@v1/other"), ("/d@v1", "/d@v1"), ("/d@v1", "/d@v2")]
    {
        for ((saved, has_ranges), (present, _)) in sources_below(from).into_iter().zip(sources_below(to)) {
            let case = format!("{present:?}");
            let saved = client.dataset(saved).await.unwrap();
            let present = client.dataset(present).await.unwrap();
            for sampler_of in samplers {
                let resumed = sampler_of(&present).resume(first_state(&saved, &sampler_of(&saved), 1).await);
                // Whole files count only by their names.
                if has_ranges || !to.ends_with("other") {
                    assert_eq!(resumed.is_err(), to == "/d@v2" || to.ends_with("other"), "{case}");
                }
            }
        }
    }
}

#[tokio::test]
async fn states_of_release_0_5_resume() {
    let (_rig, client) = start().await;
    write_named(&client, ["a"]).await;
    client.create_snapshot("/d", "v1").await.unwrap();
    let data = client.dataset(Source::ranges(["/d@v1/a"], [0, 1].map(|at| RecordRange::new(0, at, 1)))).await.unwrap();
    let fingerprint = blake3::hash(b"/d@v1/a\0\0\0\0\0\0\0\0\0/d@v1/a\0\x01\0\0\0\0\0\0\0");
    let id = blake3::keyed_hash(fingerprint.as_bytes(), b"2 ").to_hex();
    let source = serde_json::json!({"id": id[..16], "samples": 2, "key": 0, "share": 1 << 30, "taken": 0});
    for mix in [None, Some(serde_json::json!({"since": [0, 0], "sources": [source]}))] {
        let state = serde_json::json!({
            "order": "sequential", "seed": 0, "epoch": 0, "consumed": 1, "samples": 2,
            "fingerprint": fingerprint.to_hex()[..16], "snapshot": null, "mix": mix,
        });
        let sampler = Sampler::sequential(&data);
        let mut sampler = if mix.is_some() { sampler.weights([1]).unwrap() } else { sampler };
        sampler.resume(serde_json::from_value(state).unwrap()).unwrap();
        assert!(sampler.indices().eq([1]));
    }
}

/// Repeated files wait in the cache, and the others pass it.
#[tokio::test]
async fn a_validation_leaves_the_files_of_the_training_in_the_cache_until_their_dataset_is_dropped() {
    let (rig, writer) = start().await;
    for name in (0..14).flat_map(|number| [format!("/d/train/{number}"), format!("/d/val/{number}")]) {
        writer.mkdir_all(name.rsplit_once('/').unwrap().0).await.unwrap();
        writer.write_file(name, pattern(1, SAMPLE_BYTES)).await.unwrap();
    }
    for repeats in [0, 2] {
        let dir = tempfile::tempdir().unwrap();
        let client = rig.client(Client::builder().cache(Cache::builder(dir.path()).max_bytes(14 * 4096))).await;
        let train = client.dataset(Source::files("/d/train")).await.unwrap();
        let val = client.dataset(Source::files("/d/val")).await.unwrap();
        let fetched_by = async |data: &SampleSet| {
            let before = client.cache_stats().unwrap().storage_bytes;
            let mut batches = data.batches((0..repeats).chain(0..14), 1);
            while batches.try_next().await.unwrap().is_some() {
                client.inner.cache.as_ref().unwrap().settle().await;
            }
            (client.cache_stats().unwrap().storage_bytes - before) / SAMPLE_BYTES as u64
        };
        assert!(fetched_by(&train).await >= 14);
        fetched_by(&val).await;
        let fetched = fetched_by(&train).await;
        assert!(fetched <= 10, "{fetched} files with {repeats} repeats");

        drop(train);
        fetched_by(&val).await;
        assert!(fetched_by(&val).await <= 1, "{repeats} repeats");
    }
}

#[tokio::test]
async fn a_loop_from_epoch_0_cannot_discard_a_resumed_position() {
    let (_rig, client) = start().await;
    let data = of_bytes(&client, 40).await;
    for mut sampler in [Sampler::shuffled(&data, 1), Sampler::shuffled(&data, 1).weights([1]).unwrap()] {
        sampler.set_epoch(2);
        let state = first_state(&data, &sampler, 8).await;
        sampler.set_epoch(0);
        sampler.resume(state).unwrap();

        let mut rewound = sampler.clone();
        let refusal = catch_unwind(AssertUnwindSafe(|| rewound.set_epoch(0))).unwrap_err();
        assert!(refusal.downcast_ref::<String>().unwrap().contains("sampler.epoch()"));

        sampler.set_epoch(2);
        assert_eq!(read(&data, &sampler, 8).await.len(), 4);
        sampler.set_epoch(0);
        assert_eq!(sampler.indices().len(), 40, "a position that was read may be left");
    }
}

#[tokio::test]
async fn a_loop_without_set_epoch_cannot_repeat_a_part_of_the_samples() {
    let (_rig, client) = start().await;
    let data = of_bytes(&client, 40).await;
    let part_of = |sampler: Sampler| sampler.weights([1]).unwrap().epoch_samples(8).unwrap();
    let mut resumed = Sampler::shuffled(&data, 1);
    resumed.resume(first_state(&data, &resumed, 8).await).unwrap();

    for mut sampler in [part_of(Sampler::shuffled(&data, 1)), resumed] {
        // A look at one batch is no pass.
        first_state(&data, &sampler, 4).await;
        let batches = read(&data, &sampler, 4).await.len();
        let refusal = data.batches(&sampler, 4).try_next().await.unwrap_err();
        assert!(refusal.to_string().contains("set_epoch"), "{refusal}");
        sampler.set_epoch(0);
        assert_eq!(read(&data, &sampler, 4).await.len(), batches);
    }
    for sampler in [Sampler::shuffled(&data, 1), part_of(Sampler::sequential(&data))] {
        assert_eq!(read(&data, &sampler, 4).await.len(), read(&data, &sampler, 4).await.len());
    }
}
