"""What `PackedLoader` refuses, and what a model sees. test_composed_datasets.py compares its tokens across resumes."""

import pytest
import torch
from transformers import LlamaConfig, LlamaForCausalLM

import torchfs

pytestmark = pytest.mark.filterwarnings("ignore:torchfs.*no order is announced")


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


def test_attention_stays_within_a_document():
    config = LlamaConfig(vocab_size=8, hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=1)
    model = LlamaForCausalLM(config)
    batch = next(iter(packer()))
    alone = model(batch["input_ids"][:, 3:]).logits
    torch.testing.assert_close(model(**batch, use_cache=False).logits[:, 3:], alone)
