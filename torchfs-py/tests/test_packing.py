"""What `PackedLoader` refuses, and what a model sees. test_composed_datasets.py compares its tokens across resumes."""

import pytest
import torch
from torch.utils.data import TensorDataset
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedModel
from transformers import modeling_flash_attention_utils as flash

import torchfs


def packer(ranks=2, rank=0, tokenize=lambda number: [number] * 3, **options):
    sampler = torchfs.ResumableSampler(torchfs.concat_dataset([range(4), range(4, 7)]), ranks, rank, **options)
    return torchfs.PackedLoader(sampler, tokenize, length=4, batch_size=1, steps=6)


def test_no_document_pads_an_epoch():
    tokens = torch.cat([batch["input_ids"][0] for batch in packer(rank=1, shuffle=False)])
    assert tokens[::3].tolist() == [1, 3, 5, 1, 3, 5, 1, 3]


@pytest.mark.parametrize(("change", "reason"), [
    ({"ranks": 3}, "of 2 ranks"),
    ({"ranks": 3, "rank": 2}, "of 2 ranks"),
    ({"rank": 1}, "lacks rank 1"),
    ({"weights": [1, 2]}, "cannot change"),
    ({"epoch_samples": 50}, "cannot change"),
    ({"tokenize": lambda number: [number + 1] * 3}, "other tokens"),
])
def test_a_resume_that_would_lose_tokens_is_refused(change, reason):
    first = packer(weights=[1, 1])
    next(iter(first))
    second = packer(**{"weights": [1, 1], **change})
    with pytest.raises(ValueError, match=reason):
        second.load_state_dict(first.state_dict())
        next(iter(second))


def test_bad_documents_are_named():
    with pytest.raises(ValueError, match="no token"):
        list(packer(tokenize=lambda _: []))
    with pytest.raises(TypeError, match="flat sequence of token ids, not {'input_ids'"):
        list(packer(tokenize=lambda _: {"input_ids": [1]}))
    with pytest.raises(ValueError, match="too few for 8 ranks"):
        packer(8)


def attend(*tensors, **_):
    """Stands for the plain kernel of flash attention, which needs a GPU."""
    heads_first = (each.transpose(1, 2) for each in tensors)
    return torch.nn.functional.scaled_dot_product_attention(*heads_first, is_causal=True).transpose(1, 2)


def attend_within_bounds(*tensors, cu_seqlens_q, cu_seqlens_k, max_seqlen_q, max_seqlen_k, **_):
    lengths = cu_seqlens_q.diff().tolist()
    assert cu_seqlens_q.dtype == torch.int32 and cu_seqlens_q.equal(cu_seqlens_k) and max_seqlen_q == max_seqlen_k == max(lengths)
    return torch.cat([attend(*(each[None] for each in parts))[0] for parts in zip(*(each.split(lengths) for each in tensors))])


@pytest.mark.parametrize("options", [{"batch_size": 1, "steps": 1}, {"batch_size": 3, "steps": 1}, {"validation": True}], ids=str)
@pytest.mark.parametrize("attention", ["eager", "sdpa", "flash_attention_2"])
@torch.no_grad()
def test_attention_stays_within_a_document(attention, options, monkeypatch):
    for name in ("_loaded_implementation", "_flash_fn", "_flash_varlen_fn"):
        monkeypatch.setattr(flash, name, None)
    monkeypatch.setattr(flash, "_lazy_imports", lambda *_, **__: (attend, attend_within_bounds, None, None, None))
    monkeypatch.setattr(PreTrainedModel, "_flash_attn_can_dispatch", lambda *_, **__: True)
    monkeypatch.setattr("transformers.modeling_utils.is_kernels_available", lambda: False)
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=9, initializer_range=0.5, attn_implementation=attention, **sizes))

    documents = [[1 + (number + at) % 8 for at in range(1 + number % 5)] for number in range(20)]
    loader = torchfs.PackedLoader(torchfs.ResumableSampler(documents), length=11, **{"batch_size": 3, **options})
    batch = {name: tensor.to("cpu") for name, tensor in next(iter(loader)).items()}
    assert len(batch) == (7 if attention == "flash_attention_2" and len(batch["labels"]) > 1 else 3)
    packed = model(**batch, use_cache=False).logits.flatten(0, 1)

    model.config._attn_implementation = "eager"
    starts = (batch["position_ids"].flatten() == 0).nonzero().flatten()[1:]
    alone = [model(each[None]).logits[0] for each in batch["input_ids"].flatten().tensor_split(starts)]
    torch.testing.assert_close(packed, torch.cat(alone))


@pytest.mark.parametrize("is_wanted", [False, True])
def test_a_program_can_choose_the_bounds_for_flash_attention(is_wanted):
    sampler = torchfs.ResumableSampler([[1, 2, 3]])
    (batch,) = torchfs.PackedLoader(sampler, length=4, batch_size=2, steps=1, flash_attention=is_wanted)
    assert batch["cu_seq_lens_q"].tolist() == [0, 3, 4, 6, 8] if is_wanted else len(batch) == 3


def test_the_sampler_behind_a_loader_gets_a_warning():
    sampler = torchfs.ResumableSampler([[1], [2]])
    state = sampler.state_dict()
    for change in (lambda: sampler.set_epoch(1), lambda: sampler.load_state_dict(state)):
        loader = torchfs.PackedLoader(sampler, length=1, batch_size=1, steps=9)
        next(iter(loader))
        with pytest.warns(RuntimeWarning, match="restarts the data"):
            sampler.state_dict()
        change()
        with pytest.warns(RuntimeWarning, match="ignores a later set_epoch or load_state_dict"):
            next(iter(loader))


def test_a_validation_that_cannot_read_each_document_once_is_refused():
    def validation(tokenize=list, options=(), **others):
        sampler = torchfs.ResumableSampler(torchfs.concat_dataset([[[1]], [[2]]]), **dict(options))
        return torchfs.PackedLoader(sampler, tokenize, **{"length": 4, "batch_size": 1, "validation": True, **others})

    for others in {"steps": 1}, {"validation": False}:
        with pytest.raises(TypeError, match="either steps="):
            validation(**others)
    with pytest.raises(ValueError, match="neither weights"):
        validation(options={"weights": [1, 2]})
    with pytest.raises(ValueError, match="no token"):
        validation(lambda _: [])
    for lengths in map(iter, ([2, 2, 1, 1], [1, 1, 2, 2])):
        with pytest.raises(ValueError, match="deterministic"):
            list(validation(lambda _, lengths=lengths: [1] * next(lengths)))


def test_bytes_without_tokenize_get_a_warning():
    def tokens(tokenize):
        (batch,) = torchfs.PackedLoader(torchfs.ResumableSampler([b"ab"]), tokenize, length=2, batch_size=1, steps=1)
        return batch["input_ids"].tolist()

    with pytest.warns(RuntimeWarning, match="each byte"):
        assert tokens(None) == tokens(list) == [[97, 98]]


@pytest.mark.parametrize("data", [["some text"], [{"text": "a"}], torch.ones(2, 2), TensorDataset(torch.ones(2))], ids=repr)
def test_data_in_memory_gets_no_warning(data):
    assert list(torchfs.PackedLoader(torchfs.ResumableSampler(data), lambda _: [1], length=2, batch_size=1, steps=1))
