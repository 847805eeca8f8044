"""`ResumableSampler` with weights: proportions, passes over each source, and resumes."""

import json
import math
import random
from itertools import accumulate, chain, islice
from pathlib import Path

import pytest
import torch.distributed.checkpoint as dcp
from torchdata.stateful_dataloader import StatefulDataLoader

from torchfs import ResumableSampler, concat_dataset

VECTORS = json.loads((Path(__file__).parents[2] / "torchfs-core/src/data/mix_vectors.json").read_text())
A, B, C = range(50), range(100, 107), range(200, 250)


def mix(sources, weights, *arguments, **options):
    return ResumableSampler(concat_dataset(sources), *arguments, weights=weights, **options)


def values(sampler, count=None):
    return sampler.dataset.__getitems__(list(islice(sampler, count)))


def test_it_gives_the_vectors_of_the_library():
    assert len(VECTORS) > 5
    for case in VECTORS:
        sampler = mix(map(range, case["lengths"]), case["weights"], seed=case["seed"], epoch_samples=2**48)
        sampler.load_state_dict({**sampler.state_dict(), "consumed": case["place"]})
        assert list(islice(sampler, len(case["indices"]))) == case["indices"]
        assert sampler._mix.counts(case["seed"], case["place"]) == case["counts"]


@pytest.mark.parametrize("count", [1, 2, 3, 8, 40])
def test_each_stretch_has_the_proportions_and_each_pass_all_samples(count):
    choose = random.Random(count)
    sources = [range(100 * number, 100 * number + choose.randint(1, 60)) for number in range(count)]
    weights = [choose.random() ** 3 * (number % 5 != 2) for number in range(count)]
    sampler, order = mix(sources, weights, epoch_samples=1001), []
    for epoch in range(3):
        sampler.set_epoch(epoch)
        order += values(sampler)
    for source, weight in zip(sources, weights):
        surplus = [0, *accumulate((each in source) - weight / sum(weights) for each in order)]
        assert max(surplus) - min(surplus) <= 2 * math.ceil(math.log2(count))
        own = [each for each in order if each in source]
        passes = [own[at : at + len(source)] for at in range(0, len(own), len(source))]
        assert all(len(set(each)) == len(each) for each in passes)
        assert len(passes) < 2 or len(source) < 10 or passes[0] != passes[1]
        assert weight or not own


def test_no_rank_keeps_meeting_one_source():
    assert 400 < sum(each in A for each in values(mix([A, C], [1, 1], 2, 0, epoch_samples=2000))) < 600


def test_other_ranks_go_on_with_the_same_order():
    whole, first = values(mix([A, B], [0.7, 0.3], epoch_samples=122)), mix([A, B], [0.7, 0.3], 2, 1, epoch_samples=122)
    assert (len(first), values(first, 10)) == (61, whole[1:20:2])
    ranks = [mix([A, B], [7, 3], 3, rank, seed=9, epoch_samples=122) for rank in range(3)]
    for rank in ranks:
        rank.load_state_dict(json.loads(json.dumps(first.state_dict())))
    assert list(chain(*zip(*map(values, ranks)))) == whole[20:]


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_each_source_goes_on_at_its_place_with_other_weights_and_sources(tmp_path):
    seen, stages = [], [([A, B], [3, 1]), ([A, B], [0, 1]), ([C, B, A], [1, 1, 2]), ([C, B, A], [1, 1, 2]), ([A, C], [1, 1])]
    # Sources that were left out return.
    stages += [([C], [1]), ([B, A], [1, 1])]
    for number, (sources, weights) in enumerate(stages):
        sampler = mix(sources, weights, epoch_samples=1000 + number // 2)
        if number:
            dcp.load({"sampler": sampler}, checkpoint_id=tmp_path / str(number - 1))
        seen += (some := values(sampler, 41))
        assert sum(each in sources[0] for each in some) == pytest.approx(41 * weights[0] / sum(weights), abs=2)
        dcp.save({"sampler": sampler}, checkpoint_id=tmp_path / str(number))
    whole = values(mix([A, B, C], [1, 1, 1], epoch_samples=600))
    for source in A, B, C:
        own = [each for each in seen if each in source]
        assert own == [each for each in whole if each in source][: len(own)]


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("workers", [0, 2])
def test_a_stateful_loader_resumes_with_other_weights(workers):
    samplers = mix([A, B], [1, 1]), mix([A, B], [1, 0])
    first, second = (StatefulDataLoader(it.dataset, 4, sampler=it, num_workers=workers, collate_fn=list) for it in samplers)
    seen = list(chain(*islice(first, 4)))
    second.load_state_dict(first.state_dict())
    rest = list(chain(*second))
    assert len(rest) == len(set(rest) & set(A) - set(seen)) == 57 - 16


def test_an_epoch_that_has_ended_stays_so_with_a_further_source():
    first, second = mix([A, B], [1, 1]), mix([A, B, C], [1, 0, 0])
    seen = [each for each in values(first) if each in A]
    second.load_state_dict(first.state_dict())
    second.set_epoch(1)
    assert sorted(seen + values(second, len(A) - len(seen))) == list(A)


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("workers", [None, 0, 1], ids=["no loader", "loader", "worker"])
@pytest.mark.parametrize("reads_extension", [True, False])
def test_a_finished_run_is_extended_without_a_gap(reads_extension, workers):
    def reader(sampler):
        return sampler if workers is None else StatefulDataLoader(sampler.dataset, None, sampler=sampler, num_workers=workers)

    first = reader(mix([A, B], [1, 0], shuffle=False, epoch_samples=10))
    seen = list(first)
    sampler = mix([A, B], [1, 0], shuffle=False, epoch_samples=15)
    second = reader(sampler)
    second.load_state_dict(first.state_dict())
    if reads_extension:
        seen += second
    sampler.set_epoch(1)
    assert [*seen, *second] == list(range(30 if reads_extension else 25))


@pytest.mark.parametrize("weights", [[1], [0, 0], [-1, 2], [math.nan, 1], [math.inf, 1], ["1", 1], [None, 1], {1: 1, 2: 1}, 3])
def test_bad_weights_are_refused(weights):
    with pytest.raises((TypeError, ValueError), match="weight"):
        mix([A, B], weights)


def test_a_state_of_other_data_or_of_another_order_is_refused():
    state, plain = mix([A, B], [1, 1]).state_dict(), ResumableSampler(concat_dataset([A, B]))
    for sampler, saved, text in [
        (mix([C, B], [1, 1]), state, "source 0 is new"),
        (mix([A, B], [1, 1], shuffle=False), state, "shuffle=True"),
        (mix([A, B], [1, 1]), {**state, "mix": "[]"}, "damaged"),
        (mix([A, B], [1, 1]), plain.state_dict(), "without weights"),
        (plain, state, "with weights"),
    ]:
        with pytest.raises(ValueError, match=text):
            sampler.load_state_dict(saved)
