"""`announce` and the names of orders: what loaders tell a mount that follows many orders."""

import copy
import json
import pickle
import threading
from pathlib import Path

import lightning.pytorch as lightning
import pytest
import torch
from accelerate.data_loader import prepare_data_loader
from conftest import RecordedMount, make_files
from lightning import Fabric
from lightning.fabric.utilities.distributed import DistributedSamplerWrapper
from programs import run_ranks
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, RandomSampler
from torchdata.stateful_dataloader import StatefulDataLoader
from transformers import Trainer, TrainingArguments

import torchfs
import torchfs.lightning
import torchfs.transformers
from torchfs import Mount, ScheduledSampler, announce
from torchfs._orders import orders

pytestmark = pytest.mark.filterwarnings("ignore:.set_vital. is deprecated")


class Positions:
    def __init__(self, folder):
        self.paths = torchfs.file_dataset(folder).paths

    def __len__(self):
        return len(self.paths)

    def __getitem__(self, index):
        return index


@pytest.fixture
def data(train):
    return Positions(train)


@pytest.fixture
def told(mount, monkeypatch):
    """Returns a function for the texts of the mount: label, epoch, whether it begins, indices."""
    plain = Mount.announce
    # As in a new process, where no name is taken.
    monkeypatch.setattr(orders, "_claims", {})

    def record(self, header, lines):
        if "loop_time" in header:
            return
        plain(self, header, lines)
        if self.point == mount.point:
            mount.texts.append(Path(mount.point, ".torchfs/schedule").read_text())

    monkeypatch.setattr(Mount, "announce", record)
    monkeypatch.setattr(RecordedMount, "announce", record)
    monkeypatch.setattr(Mount, "announced", lambda _: {"names": 0, "epochs": []})
    return lambda: [
        (header["name"].split(" (")[0], header.get("epoch"), header.get("begins", False), files) for header, files in mount.orders
    ]


def read(loader):
    return [int(index) for batch in loader for index in batch]


@pytest.mark.parametrize("kind", [DataLoader, StatefulDataLoader])
@pytest.mark.parametrize("workers, persistent", [(0, False), (2, False), (2, True)])
def test_each_epoch_is_announced_once_and_ahead(kind, workers, persistent, data, told, mount):
    def new():
        generator = torch.Generator().manual_seed(1)
        return kind(data, 4, shuffle=True, generator=generator, num_workers=workers, persistent_workers=persistent)

    plain = new()
    expected = [read(plain) for _ in range(3)]
    loader = announce(new())
    assert [read(loader) for _ in range(2)] == expected[:2]
    assert told() == [
        ("train", 0, True, expected[0]),
        ("train", 1, False, expected[1]),
        ("train", 1, True, []),
        ("train", 2, False, expected[2]),
    ]
    header = json.loads(mount.texts[0].splitlines()[0])
    assert (header["workers"], header["batch_size"]) == (max(workers, 1), 4)


def test_loaders_have_their_own_names_and_numbers(data, told, mount):
    sampler = DistributedSampler(data, 2, 1)
    train, same = announce(DataLoader(data, 4, sampler=sampler)), announce(DataLoader(data, 4, shuffle=True))
    valid = announce(DataLoader(Positions(make_files(Path(mount.point, "valid"), 9)), 4), name="check", epoch=3)
    for epoch in (7, 8):
        sampler.set_epoch(epoch)
        for loader in (train, same, valid):
            read(loader)
    begun = [(name, epoch) for name, epoch, begins, _ in told() if begins]
    assert begun == [("train", 7), ("train #2", 0), ("check", 3), ("train", 8), ("train #2", 1), ("check", 4)]


def test_ranks_that_read_the_same_samples_announce_only_their_own(data, told, monkeypatch):
    """As with tensor parallelism: the processes of a machine are not consecutive ranks of the sampler."""
    for name, value in {"LOCAL_WORLD_SIZE": "4", "LOCAL_RANK": "3", "RANK": "3"}.items():
        monkeypatch.setenv(name, value)
    sampler = ScheduledSampler(DistributedSampler(data, 2, 1), data)
    own = list(sampler)
    assert told()[0] == ("train rank 3", 0, True, own)


def test_an_order_ends_with_its_loader_and_the_next_loader_continues(data, told):
    for _ in range(2):
        read(announce(DataLoader(data, 4, shuffle=True)))
    withdrawn = "train", None, False
    assert [text[:3] for text in told()] == [("train", 0, True), withdrawn, ("train", 1, True), withdrawn]


def test_gather_announces_for_all_ranks(data, told):
    sampler = ScheduledSampler([0, 1, 2, 3], data, batch_size=2, gather=lambda own: [own, own[::-1]])
    assert read(DataLoader(data, 2, sampler=sampler)) == [0, 1, 2, 3]
    assert told() == [("train", 0, True, [0, 1, 3, 2, 2, 3, 1, 0])]


def test_a_wrapper_in_an_announced_loader_announces_once(data, told):
    loader = announce(DataLoader(data, batch_sampler=BatchSampler(ScheduledSampler(RandomSampler(data), data), 7, True)))
    samples = read(loader)
    assert told() == [("train", 0, True, samples)]


def test_the_loader_stays_what_it_was_and_its_copies_announce(data, told):
    loader = DataLoader(data, 4, shuffle=True)
    before = dict(vars(loader))
    assert announce(loader) is loader and type(loader) is DataLoader and len(loader) == 15
    assert all(vars(loader)[name] is value for name, value in before.items())
    for other in (copy.deepcopy(loader), pickle.loads(pickle.dumps(loader))):
        assert read(other) == told()[-1][3]


def test_a_thread_may_read(data, told):
    samples, loader = [], announce(DataLoader(data, 4, shuffle=True))
    thread = threading.Thread(target=lambda: samples.extend(read(loader)))
    thread.start()
    thread.join()
    assert told() == [("train", 0, True, samples)]


@pytest.mark.parametrize("wraps", [False, True])
def test_a_mount_before_0_7_gets_one_warning_and_no_order(wraps, data, told, mount):
    Path(mount.point, ".torchfs/version").write_text("0.6.0\n")
    with pytest.warns(RuntimeWarning, match="no order is announced: the mount of torchfs 0.6.0 .* is too old") as warned:
        loader = DataLoader(data, 4, sampler=ScheduledSampler(range(60), data)) if wraps else announce(DataLoader(data, 4))
        assert [read(loader) for _ in range(2)] == [list(range(60))] * 2
    assert len(warned) == 1 and not told()


def test_a_mount_of_0_7_gets_orders(data, told, mount):
    Path(mount.point, ".torchfs/version").write_text("0.7.0\n")
    epoch = read(announce(DataLoader(data, 4)))
    assert told()[0] == ("train", 0, True, epoch)


def test_what_cannot_be_announced_is_told(data, tmp_path):
    with pytest.raises(TypeError, match="takes a DataLoader or its dataset, not a list: see announce_order"):
        announce(data.paths)
    with pytest.raises(TypeError, match="record=PATH"):
        announce(DataLoader(range(3)), strict=True)
    with pytest.warns(RuntimeWarning, match="3 samples and 60 paths"):
        announce(DataLoader(range(3)), paths=data.paths)
    with pytest.warns(RuntimeWarning, match="not on a TorchFS mount") as warnings:
        loader = announce(DataLoader(Positions(make_files(tmp_path / "local", 3))))
        assert read(loader) == read(loader) == [0, 1, 2]
    assert [each.filename for each in warnings if each.category is RuntimeWarning] == [__file__]


def test_a_loader_of_fabric_is_announced(data, told):
    def program():
        loader = announce(Fabric(accelerator="cpu").setup_dataloaders(DataLoader(data, 4, shuffle=True)))
        return read(loader), told()

    ((samples, texts),) = run_ranks(program)
    assert texts == [("train", 0, True, samples)]


class Evaluated(lightning.LightningModule):
    def test_step(self, *_):
        pass

    def predict_step(self, batch):
        return batch


def test_lightning_announces_tests_and_predictions_and_withdraws_them(data, told):
    def program():
        callback = torchfs.lightning.AnnounceCallback()
        trainer = lightning.Trainer(accelerator="cpu", callbacks=[callback], logger=False, limit_test_batches=2)
        trainer.test(Evaluated(), [DataLoader(data, 4), DataLoader(data, 3)])
        assert torch.cat(trainer.predict(Evaluated(), DataLoader(data, 4))).tolist() == list(range(60))
        pickle.dumps(callback)
        return told()

    (texts,) = run_ranks(program)
    assert [(name, len(files)) for name, _, begins, files in texts if begins] == [("test 0", 8), ("test 1", 6), ("predict", 60)]
    assert sorted(name for name, epoch, _, _ in texts if epoch is None) == ["predict", "test 0", "test 1"]


def test_lightning_announces_only_the_batches_of_its_sanity_check(data, told):
    class Trained(lightning.LightningModule):
        def training_step(self, _):
            pass

        validation_step = training_step

        def configure_optimizers(self):
            pass

    def program():
        hook = torchfs.lightning.AnnounceCallback()
        trainer = lightning.Trainer(accelerator="cpu", callbacks=hook, logger=False, enable_checkpointing=False, max_epochs=1)
        trainer.fit(Trained(), DataLoader(data, 4), DataLoader(data, 4))
        return told()

    (texts,) = run_ranks(program)
    assert [len(files) for name, _, begins, files in texts if begins and name == "validation"] == [8, 60]


@pytest.mark.parametrize("kind", [DistributedSampler, torchfs.ResumableSampler])
@pytest.mark.parametrize("split_batches", [False, True])
def test_a_loader_that_is_divided_among_ranks_twice_is_refused(kind, split_batches, data, told):
    def loader(replicas):
        return DataLoader(data, 2, sampler=kind(data, num_replicas=replicas, rank=0))

    def prepared(loader):
        return prepare_data_loader(loader, num_processes=2, process_index=0, split_batches=split_batches)

    def program():
        with pytest.raises(ValueError, match="among 2 ranks twice"):
            announce(prepared(loader(2)))
        with pytest.raises(ValueError, match="among 2 ranks twice"):
            read(prepared(announce(loader(2))))
        return [len(read(announce(each))) for each in (loader(2), prepared(loader(1)))]

    assert list(run_ranks(program)) == [[30, 30]]


def test_a_share_that_lightning_divides_again_is_refused(data, told):
    twice = DistributedSamplerWrapper(DistributedSampler(data, 2, 0), num_replicas=2, rank=0)
    with pytest.raises(ValueError, match="among 2 ranks twice"):
        announce(DataLoader(data, 2, sampler=twice))


def test_trainer_announces_an_evaluation_without_training_and_withdraws_it(data, told, tmp_path):
    class Model(torch.nn.Linear):
        def forward(self, labels):
            return {"loss": self.weight.sum()}

    def program():
        arguments = TrainingArguments(tmp_path, use_cpu=True, report_to=[], remove_unused_columns=False)
        callbacks = [torchfs.transformers.AnnounceCallback]
        Trainer(Model(1, 1), arguments, lambda batch: {"labels": torch.tensor(batch)}, callbacks=callbacks).evaluate(data)
        return told()

    (texts,) = run_ranks(program)
    assert texts[0] == ("eval", 0, True, list(range(60))) and texts[-1] == ("eval", None, False, [])
