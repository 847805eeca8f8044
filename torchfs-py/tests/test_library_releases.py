"""The declared releases of other libraries agree, each adapter fits, and a release that it does not fit is refused."""

import sys
import tomllib
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import lightning.pytorch as lightning
import pytest
import torch
import torch.distributed.checkpoint as dcp
import transformers
from lightning.pytorch.loops import fit_loop
from programs import run_ranks
from torch.utils.data import DataLoader
from transformers import masking_utils, modeling_utils

import torchfs
from torchfs._client.libraries import OLDEST_RELEASES, SAMPLER_POSITIONS, URL_CHECKPOINTS
from torchfs._frameworks.adapters import _ADAPTERS

PACKAGE = Path(__file__).parents[1]
STATE = {"weight": torch.ones(2)}


def adapt_again(module, *, without=None, release=None):
    """Pretends that another release was imported. Only for forked processes."""
    if without:
        delattr(*without)
    if release:
        sys.modules[module.__name__.partition(".")[0]].__version__ = release
    _ADAPTERS[module.__name__](module)


def test_the_package_declares_the_releases_that_are_tested():
    project = tomllib.loads((PACKAGE / "pyproject.toml").read_text())["project"]
    required = {requirement for extra in project["optional-dependencies"].values() for requirement in extra}
    tested = (PACKAGE / "oldest.txt").read_text()
    overview = (PACKAGE / "README.md").read_text()
    for name in "lightning", "torch", "transformers":
        oldest = OLDEST_RELEASES[name]
        assert f"{name}>={oldest}" in required and f"\n{name}=={oldest}" in tested and f"| {oldest} |" in overview


def test_each_adapter_finds_its_target():
    for name in _ADAPTERS:
        # Each release of PyTorch needs only one of its two modules for fsspec. Transformers 4 has no save at SIGTERM.
        is_optional = name.endswith((".fsspec_filesystem", ".trainer_jit_checkpoint"))
        if find_spec(name.partition(".")[0]) and (find_spec(name) or not is_optional):
            import_module(name)
    assert not URL_CHECKPOINTS.refusals and not SAMPLER_POSITIONS.refusals


@pytest.mark.parametrize(("change", "reason"), [
    ({"release": "2.8.0+cu128"}, "needs torch 2.9 or newer, not 2.8.0"),
    ({"without": (dcp.state_dict_saver, "_storage_setup")}, "does not work with torch .*_storage_setup"),
], ids=["old", "changed"])
def test_another_pytorch_saves_locally_but_not_by_url(change, reason, agent, tmp_path):
    def program():
        adapt_again(dcp.state_dict_saver, **change)
        vars(dcp.state_dict_saver).setdefault("_storage_setup", dcp._storage_utils._storage_setup)
        dcp.save(STATE, checkpoint_id=tmp_path)
        with pytest.raises((RuntimeError, dcp.CheckpointException), match=reason):
            dcp.save(STATE, checkpoint_id=f"torchfs://{tmp_path}")

    run_ranks(program)


@pytest.mark.parametrize(("change", "reason"), [
    ({"release": "2.4.0"}, "needs lightning 2.5.5 or newer, not 2.4.0"),
    ({"without": (fit_loop._FitLoop, "_load_combined_loader_states")}, "does not work with lightning"),
], ids=["old", "changed"])
def test_another_lightning_trains_but_not_with_a_resumable_sampler(change, reason):
    class Model(lightning.LightningModule):
        def training_step(self, batch):
            pass

        def configure_optimizers(self):
            pass

    def fit(sampler):
        trainer = lightning.Trainer(accelerator="cpu", max_epochs=1, barebones=True)
        trainer.fit(Model(), DataLoader(range(4), sampler=sampler))

    def program():
        load = fit_loop._FitLoop._load_combined_loader_states
        adapt_again(fit_loop, **change)
        fit_loop._FitLoop._load_combined_loader_states = load
        fit(None)
        assert len(list(torchfs.ResumableSampler(range(4)))) == 4
        with pytest.raises(RuntimeError, match=reason):
            fit(torchfs.ResumableSampler(range(4)))

    run_ranks(program)


def packed_batch():
    sampler = torchfs.ResumableSampler([[1, 2, 3], [4, 5, 6]], shuffle=False)
    return next(iter(torchfs.PackedLoader(sampler, length=6, batch_size=1, steps=1)))


def tiny_model(kind):
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1, "num_key_value_heads": 1}
    config = transformers.AutoConfig.for_model(kind, vocab_size=9, initializer_range=0.5, **sizes)
    return transformers.AutoModelForCausalLM.from_config(config).eval()


@pytest.mark.parametrize("kind", ["llama", "stablelm"])
def test_a_model_keeps_documents_apart_or_refuses_them(kind):
    """In the oldest release, StableLM makes a mask of its own."""
    model, batch = tiny_model(kind), packed_batch()
    alone = model(batch["input_ids"].view(2, 3)).logits.flatten(0, 1)
    if hasattr(model.model, "_update_causal_mask"):
        with pytest.raises(RuntimeError, match="needs transformers 5.5 or newer"):
            model(**batch)
    else:
        torch.testing.assert_close(model(**batch).logits[0], alone)


def test_an_old_transformers_refuses_only_packed_documents():
    def program():
        model, batch = tiny_model("llama"), packed_batch()
        adapt_again(modeling_utils, release="4.52.4")
        model(batch["input_ids"], position_ids=torch.arange(6)[None])
        with pytest.raises(RuntimeError, match="needs transformers 4.57 or newer, not 4.52.4"):
            model(**batch)

    run_ranks(program)


def test_a_changed_transformers_refuses_packed_documents():
    def program():
        adapt_again(masking_utils, without=(masking_utils, "_preprocess_mask_arguments"))
        with pytest.raises(RuntimeError, match="does not work with transformers"):
            masking_utils.create_causal_mask(position_ids=packed_batch()["position_ids"])

    run_ranks(program)
