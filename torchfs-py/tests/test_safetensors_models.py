"""Whole models load by URL as with the real libraries: random modules with ties and hooks, and models in several files."""

import json
import os
import random

import fsspec
import pytest
import safetensors.torch as library
import torch
from torch import nn
from urls import new_directory

import torchfs
from torchfs import safetensors as ours

SEEDS = int(os.environ.get("TORCHFS_SAFETENSORS_SEEDS", "120"))
INDEX = "model.safetensors.index.json"


@pytest.fixture
def fs(agent):
    return fsspec.filesystem("torchfs")


@pytest.fixture
def url(fs):
    return f"torchfs://{new_directory(fs)}"


def dequantize(_, state, prefix, *rest):
    for name, tensor in state.items():
        if name.startswith(prefix) and tensor.dtype == torch.int8:
            state[name] = tensor / 64


def average(module, state, prefix, *rest):
    for name, own in module.named_parameters():
        if prefix + name in state and state[prefix + name].shape == own.shape:
            state[prefix + name] = (state[prefix + name] + own.detach()) / 2


def keep_biases(_, state, *rest):
    for name in [name for name in state if name.endswith("bias")]:
        del state[name]


def rename(_, state, *rest):
    for name in [name for name in state if name.endswith("_old")]:
        state[name.removesuffix("_old")] = state.pop(name)


def halve(module, _):
    for parameter in module.parameters():
        parameter.data /= 2


def hide_missing(_, keys):
    keys.missing_keys.clear()


class Transposing(nn.Linear):
    def _load_from_state_dict(self, state, prefix, *rest):
        if f"{prefix}weight" in state:
            state[f"{prefix}weight"] = state[f"{prefix}weight"].t()
        super()._load_from_state_dict(state, prefix, *rest)


def random_model(seed, values):
    draw = random.Random(seed)
    torch.manual_seed(values)
    kinds = draw.choices([nn.Linear, nn.Embedding, Transposing], [8, 8, 1], k=draw.randint(2, 5))
    layers = [kind(4, 4, dtype=draw.choice([torch.float32, torch.bfloat16])) for kind in kinds]
    for _ in range(draw.randrange(3)):
        first, second = draw.sample(layers, 2)
        second.weight = first.weight
    if draw.random() < 0.3:
        draw.choice(layers).register_buffer("row", draw.choice(layers).weight.detach()[1])

    model = nn.ModuleDict()
    for name, layer in zip(draw.sample("abcdefg", len(layers)), layers):
        model[name] = draw.choice([layer, nn.Sequential(layer, nn.BatchNorm1d(4))])
    for hook in draw.sample([dequantize, average, keep_biases, rename, halve, hide_missing], draw.choice([0, 0, 1, 3])):
        module = draw.choice([model, *model.modules()])
        is_late = hook in (halve, hide_missing)
        (module.register_load_state_dict_post_hook if is_late else module.register_load_state_dict_pre_hook)(hook)
    return model


def changed(tensors, state, draw):
    for name, tensor in draw.sample(list(state.items()), draw.randrange(3)):
        tensors.pop(name, None)
        other = torch.randn(tensor.shape)
        choices = [{name: other}, {name: (other * 30).to(torch.int8)}, {f"{name}_old": other}, {}, {name: torch.ones(3)}]
        tensors |= draw.choices(choices, [4, 4, 2, 2, 1])[0]
    return tensors


def outcome(module, model, path, strict):
    try:
        missing, unexpected = module.load_model(model, path, strict)
    except RuntimeError:
        return "refused"
    return missing, sorted(unexpected), {name: tensor.tolist() for name, tensor in model.state_dict().items()}


def as_shards(tensors, draw):
    files = {name: f"model-{draw.randint(1, 3)}-of-3.safetensors" for name in sorted(tensors)}
    shards = {file: library.save({name: tensors[name] for name in files if files[name] == file}) for file in files.values()}
    return {**shards, INDEX: json.dumps({"weight_map": files}).encode()}


@pytest.mark.parametrize("seed", range(SEEDS))
def test_a_random_model_is_saved_and_loaded_as_by_the_library(fs, url, tmp_path, seed):
    draw = random.Random(f"files {seed}")
    source = random_model(seed, 1)
    local = tmp_path / "one.safetensors"
    library.save_model(source, local)
    ours.save_model(source, f"{url}/one.safetensors")
    tensors = library.load(fs.cat(f"{url}/one.safetensors"))
    assert library.save(tensors) == library.save(library.load_file(local))
    assert ours.load_metadata(f"{url}/one.safetensors") == ours.load_metadata(local)

    tensors = changed(tensors, source.state_dict(), draw)
    library.save_file(tensors, local)
    files = as_shards(tensors, draw) if tensors and seed % 2 else {"one.safetensors": local.read_bytes()}
    fs.pipe({f"{url}/{name}": content for name, content in files.items()})
    for strict in False, True:
        expected = outcome(library, random_model(seed, 2), local, strict)
        assert outcome(ours, random_model(seed, 2), url if INDEX in files else f"{url}/one.safetensors", strict) == expected


def test_equal_copies_of_tied_weights_load_although_the_library_refuses_them(url):
    source, target = (nn.Sequential(*2 * [nn.Linear(2, 2), nn.BatchNorm1d(2)]) for _ in range(2))
    for save, saved in (ours.save_file, source.state_dict()), (ours.save_model, source):
        save(saved, f"{url}/model.safetensors")
        assert ours.load_model(target, url) == (set(), [])
        assert torch.equal(target[2].weight, source[0].weight)


def test_a_model_of_transformers_is_received_in_place(url, tmp_path, monkeypatch):
    from transformers import LlamaConfig, LlamaForCausalLM

    sizes = {"vocab_size": 64, "hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
    source = LlamaForCausalLM(LlamaConfig(**sizes, tie_word_embeddings=True))
    source.save_pretrained(tmp_path, max_shard_size="8KB")
    torchfs.upload(tmp_path, url)
    for path in url, f"{url}/{INDEX}", tmp_path, tmp_path / INDEX:
        target = LlamaForCausalLM(source.config)
        assert ours.load_model(target, path, backend="pread") == (set(), [])
        torch.testing.assert_close(target.state_dict(), source.state_dict(), rtol=0, atol=0)

    target = LlamaForCausalLM(source.config)
    monkeypatch.setattr(ours, "apply_tensors", lambda *_: (set(), []))
    ours.load_model(target, url)
    torch.testing.assert_close(target.state_dict(), source.state_dict(), rtol=0, atol=0)


WEIGHT, BIAS = {"weight": torch.ones(2, 2)}, {"bias": torch.ones(2)}
FIRST, SECOND = "m-1-of-2.safetensors", "m-2-of-2.safetensors"
SHARDS = {
    FIRST: library.save(WEIGHT),
    SECOND: library.save(BIAS),
    INDEX: json.dumps({"weight_map": {"weight": FIRST, "bias": SECOND}}).encode(),
}


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({SECOND: None}, SECOND),
        ({SECOND: library.save({})}, "lacks 'bias'"),
        ({SECOND: library.save(WEIGHT | BIAS)}, "'weight' is in both"),
        ({SECOND: SHARDS[SECOND][:-1]}, "header describes"),
        ({INDEX: None}, "has neither"),
        ({INDEX: None, "a.safetensors": b"", "b.safetensors": b""}, "several models"),
        ({INDEX: b"{"}, "no JSON"),
        ({INDEX: b"[]"}, "weight_map"),
        ({INDEX: b'{"weight_map": {"bias": "../b"}}'}, "no file below"),
    ],
)
def test_a_broken_set_of_shards_changes_no_weight(fs, url, changes, reason):
    fs.pipe({f"{url}/{name}": content for name, content in (SHARDS | changes).items() if content is not None})
    model = nn.Linear(2, 2)
    with pytest.raises((FileNotFoundError, ValueError), match=reason):
        ours.load_model(model, url, strict=False)
    assert model.weight.max() < 1


def test_the_shards_of_two_uploads_are_not_mixed(url, tmp_path, monkeypatch):
    for name, content in SHARDS.items():
        (tmp_path / name).write_bytes(content)
    torchfs.upload(tmp_path, url)
    open_file = ours.OpenFile

    def replace_and_open(agent, path):
        if path.endswith(SECOND):
            torchfs.upload(tmp_path, url)
        return open_file(agent, path)

    monkeypatch.setattr(ours, "OpenFile", replace_and_open)
    with pytest.raises(OSError, match="replaced during the load"):
        ours.load_file(url)


def test_bytes_are_saved_and_loaded():
    assert ours.save(BIAS) == SHARDS[SECOND]
    torch.testing.assert_close(ours.load(SHARDS[FIRST]), WEIGHT)
