"""What `PackedLoader` refuses, and what a model sees. test_composed_datasets.py compares its tokens across resumes."""

from itertools import islice

import pytest
import torch
from programs import run_ranks
from torch.utils.data import TensorDataset
from transformers import AutoConfig, AutoModelForCausalLM, LlamaConfig, LlamaForCausalLM, PreTrainedModel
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
        monkeypatch.setattr(flash, name, None, raising=False)
    # The oldest release has one kernel less, and a check for each generation of them.
    is_oldest = hasattr(PreTrainedModel, "_flash_attn_2_can_dispatch")
    kernels = (attend, attend_within_bounds, *[None] * (2 if is_oldest else 3))
    monkeypatch.setattr(flash, "_lazy_imports", lambda *_, **__: kernels)
    monkeypatch.setattr(PreTrainedModel, f"_flash_attn{'_2' * is_oldest}_can_dispatch", lambda *_, **__: True)
    monkeypatch.setattr("transformers.modeling_utils.is_kernels_available", lambda: False)
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=9, initializer_range=0.5, attn_implementation=attention, **sizes))

    documents = [[1 + (number + at) % 8 for at in range(1 + number % 5)] for number in range(20)]
    loader = torchfs.PackedLoader(torchfs.ResumableSampler(documents), length=11, **{"batch_size": 3, **options})
    batch = {name: tensor.to("cpu") for name, tensor in next(iter(loader)).items()}
    assert len(batch) == (7 if attention == "flash_attention_2" and len(batch["labels"]) > 1 else 3)
    packed = model(**batch).logits.flatten(0, 1)

    model.config._attn_implementation = "eager"
    starts = (batch["position_ids"].flatten() == 0).nonzero().flatten()[1:]
    alone = [model(each[None]).logits[0] for each in batch["input_ids"].flatten().tensor_split(starts)]
    torch.testing.assert_close(packed, torch.cat(alone))


@pytest.mark.parametrize("call", [{}, {"use_cache": False}], ids=str)
@pytest.mark.parametrize("attention", ["eager", "sdpa"])
@pytest.mark.parametrize("kind", ["gpt2", "mistral", "gemma3_text"])
@torch.no_grad()
def test_a_packed_row_has_the_logits_of_its_documents(kind, attention, call):
    """Mistral has a sliding window, and Gemma has one in some layers."""
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 2, "num_attention_heads": 1, "num_key_value_heads": 1}
    window = {} if kind == "gpt2" else {"sliding_window": 3}
    layers = {"layer_types": ["sliding_attention", "full_attention"]} if kind == "gemma3_text" else {}
    config = AutoConfig.for_model(kind, vocab_size=9, initializer_range=0.5, **sizes, **window, **layers)
    model = AutoModelForCausalLM.from_config(config, attn_implementation=attention).eval()
    documents = [torch.randint(1, 9, [length]) for length in (5, 1, 6, 8, 4)]
    (batch,) = torchfs.PackedLoader(torchfs.ResumableSampler(documents, shuffle=False), length=12, batch_size=2, steps=1)
    alone = torch.cat([model(each[None]).logits[0] for each in documents])
    torch.testing.assert_close(model(**batch, **call).logits.flatten(0, 1), alone, atol=1e-4, rtol=1e-4)

    # A call that continues a cache still attends to it.
    tokens = documents[3][None]
    cache = {name: value for name, value in model(tokens[:, :4]).items() if name in ("cache", "past_key_values")}
    rest = model(tokens[:, 4:], **cache, position_ids=torch.arange(4, 8)[None]).logits[0]
    torch.testing.assert_close(rest, alone[16:20], atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize("is_wanted", [False, True])
def test_a_program_can_choose_the_bounds_for_flash_attention(is_wanted):
    sampler = torchfs.ResumableSampler([[1, 2, 3]])
    (batch,) = torchfs.PackedLoader(sampler, length=4, batch_size=2, steps=1, flash_attention=is_wanted)
    assert batch["cu_seq_lens_q"].tolist() == [0, 3, 4, 6, 8] if is_wanted else len(batch) == 3


def numbers(loader, steps=None):
    return [batch["input_ids"].item() for batch in islice(loader, steps)]


def number_packer(sampler, **options):
    return torchfs.PackedLoader(sampler, lambda number: [number], length=1, batch_size=1, **options)


def test_a_loader_begins_at_the_position_of_its_sampler_and_then_keeps_its_own():
    plain = torchfs.ResumableSampler(range(9))
    state = {**plain.state_dict(), "epoch": 2, "consumed": 4}
    plain.load_state_dict(state)
    expected = list(plain)
    plain.set_epoch(3)
    expected += plain

    sampler = torchfs.ResumableSampler(range(9))
    loader = number_packer(sampler, steps=20)
    sampler.load_state_dict(state)
    seen = []
    for epoch in range(2, 9):
        sampler.set_epoch(epoch)
        seen += numbers(loader, 2)
    assert seen == expected

    with pytest.raises(RuntimeError, match="PackedLoader"):
        sampler.state_dict()
    sampler.load_state_dict(state)
    with pytest.raises(RuntimeError, match="load_state_dict of the loader"):
        numbers(loader)


def test_a_second_loop_over_all_steps_is_refused_but_a_finished_run_resumes():
    loader, resumed = packer(), packer()
    list(loader)
    with pytest.raises(RuntimeError, match="validation=True"):
        list(loader)
    resumed.load_state_dict(loader.state_dict())
    assert not list(resumed)


@pytest.mark.parametrize("weights", [None, [1, 1]], ids=str)
def test_a_loader_takes_the_ranks_of_a_later_process_group(weights):
    def loaders(*ranks):
        data = torchfs.concat_dataset([range(4), range(4, 8)])
        training = number_packer(torchfs.ResumableSampler(data, *ranks, weights=weights), steps=12, num_workers=1)
        return training, number_packer(torchfs.ResumableSampler(data, *ranks), validation=True)

    training, validation = loaders()
    begun, _ = loaders()
    assert len(validation) == 8 and training.state_dict()

    def program():
        torch.distributed.init_process_group("gloo")
        assert len(validation) == 4
        with pytest.raises(RuntimeError, match="before the process group"):
            numbers(begun)
        return numbers(training), numbers(validation), list(training.state_dict())

    begun.load_state_dict(begun.state_dict())
    assert run_ranks(program, 2) == [(*map(numbers, loaders(2, rank)), [f"rank {rank}"]) for rank in range(2)]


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
        len(validation(lambda _: []))
    for lengths in map(iter, ([2, 2, 1, 1], [1, 1, 2, 2])):
        with pytest.raises(ValueError, match="deterministic"):
            list(validation(lambda _, lengths=lengths: [1] * next(lengths)))


def test_bytes_without_tokenize_are_refused():
    def tokens(tokenize):
        (batch,) = torchfs.PackedLoader(torchfs.ResumableSampler([b"ab"]), tokenize, length=2, batch_size=1, steps=1)
        return batch["input_ids"].tolist()

    assert tokens(list) == [[97, 98]]
    with pytest.raises(TypeError, match="tokenize=list"):
        tokens(None)


@pytest.mark.parametrize("data", [["some text"], [{"text": "a"}], torch.ones(2, 2), TensorDataset(torch.ones(2))], ids=repr)
def test_data_in_memory_gets_no_warning(data):
    assert list(torchfs.PackedLoader(torchfs.ResumableSampler(data), lambda _: [1], length=2, batch_size=1, steps=1))
