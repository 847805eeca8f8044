"""Checkpoints by URL: `torch.save`, Lightning, and `torch.distributed.checkpoint`."""

import os
import threading
from contextlib import nullcontext
from datetime import timedelta
from functools import partial
from importlib import import_module

import fsspec
import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from agents import kill
from programs import page_code, run_code, run_ranks
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Replicate, Shard, distribute_tensor
from urls import counted, new_directory

from torchfs._url_files import pinned_memory
from torchfs.checkpoint import CheckpointReader, CheckpointWriter, FsspecReader, FsspecWriter

# PyTorch 2.9 warns about its own use of TypedStorage.
pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is|Detected an existing checkpoint|TypedStorage is deprecated")

ROWS = torch.arange(1201 * 512, dtype=torch.float32).reshape(1201, 512)
# The tensors of a checkpoint, and how ranks divide them.
TENSORS = {
    "rows": (ROWS, Shard(0)),
    "columns": (ROWS[:64].to(torch.bfloat16), Shard(1)),
    "cube": (ROWS[:96].reshape(2, 96, 256).to(torch.int64), Shard(1)),
    "replicated": (ROWS[0], Replicate()),
    **{f"small {number}": (ROWS[number], Shard(0)) for number in range(40)},
}


@pytest.fixture
def fs(agent):
    return fsspec.filesystem("torchfs")


@pytest.fixture
def url(fs):
    return f"torchfs://{new_directory(fs)}"


def test_torch_save_to_an_open_file(fs, url):
    with fsspec.open(f"{url}/model.pt", "wb") as file:
        torch.save({"rows": ROWS}, file)
    with pytest.raises(TypeError, match="pickle"), fsspec.open(f"{url}/model.pt", "wb") as file:
        torch.save({"rows": -ROWS, "lock": threading.Lock()}, file)
    with fsspec.open(f"{url}/model.pt") as file:
        assert torch.equal(torch.load(file)["rows"], ROWS)


@pytest.mark.parametrize("form", [str, lambda path: path, lambda path: f"file://{path}"], ids=["str", "Path", "URL"])
def test_the_reader_takes_a_local_path_like_the_writer(form, tmp_path):
    dcp.save({"rows": ROWS, "step": 7}, storage_writer=CheckpointWriter(form(tmp_path)))
    state = {"rows": torch.zeros_like(ROWS), "step": 0}
    dcp.load(state, storage_reader=CheckpointReader(form(tmp_path)))
    assert torch.equal(state["rows"], ROWS) and state["step"] == 7


def fit(lightning, url, epochs, ckpt_path):
    """Returns the epochs that it trained."""
    trained = []

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.linear = torch.nn.Linear(1, 1)

        def training_step(self, batch):
            trained.append(self.current_epoch)
            self.log("score", float(self.current_epoch))
            return self.linear(batch).sum()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters())

    saver = lightning.callbacks.ModelCheckpoint(url, "{epoch}", monitor="score", mode="max", save_top_k=2, save_last=True)
    logger = lightning.loggers.CSVLogger(f"{url}-logs", flush_logs_every_n_steps=1)
    trainer = lightning.Trainer(max_epochs=epochs, callbacks=[saver], logger=logger, log_every_n_steps=1, accelerator="cpu")
    trainer.fit(Model(), torch.utils.data.DataLoader(torch.ones(1, 1)), ckpt_path=ckpt_path)
    return trained


@pytest.mark.parametrize("package", ["lightning.pytorch", "pytorch_lightning"])
def test_lightning_saves_keeps_the_best_and_resumes(package, fs, url):
    train = partial(fit, import_module(package), url)
    assert run_ranks(partial(train, 3, "last")) == [[0, 1, 2]]
    assert run_ranks(partial(train, 4, f"{url}/last.ckpt")) == [[3]]
    assert run_ranks(partial(train, 6, "last")) == [[4, 5]]
    assert [os.path.basename(name) for name in fs.ls(url, detail=False)] == ["epoch=4.ckpt", "epoch=5.ckpt", "last.ckpt"]
    assert len(fs.read_text(f"{url}-logs/lightning_logs/version_0/metrics.csv").splitlines()) == 4


def distributed(change=torch.clone):
    if not dist.is_initialized():
        dist.init_process_group("gloo")
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    return {name: distribute_tensor(change(full), mesh, [place], src_data_rank=None) for name, (full, place) in TENSORS.items()}


def save(url):
    state = {**distributed(), "step": 7}
    dcp.save(state, storage_writer=CheckpointWriter(f"{url}/ours"))
    # It would sync all disks of this machine.
    os.sync = lambda: None
    dcp.save(state, storage_writer=FsspecWriter(f"{url}/plain"))


def load(url, agent):
    """Returns what the three ranks together read with the reader of TorchFS."""
    expected = distributed()
    for name in ("plain", "ours"):
        for options in ({"storage_reader": FsspecReader(f"{url}/{name}")}, {"checkpoint_id": f"{url}/{name}"}):
            state = {**distributed(torch.zeros_like), "step": 0}
            dist.barrier()
            with counted(agent) as counts:
                dist.barrier()
                dcp.load(state, **options)
                dist.barrier()
            assert state["step"] == 7 and all(torch.equal(state[key].to_local(), expected[key].to_local()) for key in TENSORS)
    return counts


def test_a_checkpoint_of_two_ranks_loads_in_three(agent, fs, url):
    run_ranks(partial(save, url), 2)
    counts = run_ranks(partial(load, url, agent), 3)[0]
    stored = fs.du(f"{url}/ours")
    # Whole stored tensors would be twice the checkpoint, and one request for each more than 170.
    assert 0.9 * stored < counts["bytes_read"] < 1.35 * stored and counts["requests"] < 80


def test_a_partial_load_reads_only_its_tensors_in_bounded_batches(agent, url, no_collection):
    dcp.save({str(number): ROWS[number * 100 :][:100] for number in range(12)}, storage_writer=CheckpointWriter(url))
    requests = []
    for batch_bytes in (1 << 20, 1):
        state = {str(number): torch.zeros(100, 512) for number in (1, 5, 9)}
        with counted(agent) as counts:
            dcp.load(state, storage_reader=CheckpointReader(url, batch_bytes=batch_bytes))
        assert torch.equal(state["5"], ROWS[500:600]) and counts["bytes_read"] < 1.05 * 3 * ROWS[:100].nbytes
        requests.append(counts["requests"])
    assert requests[0] < requests[1]


def test_tensors_of_any_layout_pass_one_reused_buffer_of_a_planner(url, monkeypatch):
    class Staging(dcp.DefaultLoadPlanner):
        buffer = torch.empty(ROWS.numel())

        def resolve_tensor(self, item):
            return self.buffer.view(item.lengths)

        def commit_tensor(self, item, tensor):
            super().resolve_tensor(item).copy_(tensor)

    monkeypatch.setattr(pinned_memory, "BUFFER_BYTES", 100_000)
    saved = {"rows": ROWS, "negated": -ROWS, "transposed": ROWS.T, "half": ROWS.bfloat16()}
    dcp.save(saved, storage_writer=CheckpointWriter(url))
    for planner in (None, Staging()):
        state = {name: torch.zeros(tensor.size()) for name, tensor in saved.items()} | {"negated": torch.zeros(512, 1201).T}
        dcp.load(state, storage_reader=CheckpointReader(url), planner=planner)
        assert all(torch.equal(state[name], tensor.float()) for name, tensor in saved.items())


def test_a_load_outlasts_its_agent(agent, url):
    class Killing(dcp.DefaultLoadPlanner):
        commits = 0

        def commit_tensor(self, item, tensor):
            self.commits += 1
            if self.commits == 1:
                kill(agent)

    dcp.save({str(number): ROWS + number for number in range(6)}, storage_writer=CheckpointWriter(url))
    state, planner = {str(number): torch.zeros_like(ROWS) for number in range(6)}, Killing()
    dcp.load(state, storage_reader=CheckpointReader(url), planner=planner)
    assert planner.commits > 6 and all(torch.equal(tensor, ROWS + int(name)) for name, tensor in state.items())


def loaded(url):
    state = {"a": torch.zeros(3), "b": torch.zeros(3)}
    dcp.load(state, storage_reader=CheckpointReader(url))
    return {value.item() for tensor in state.values() for value in tensor}


def filled(value):
    return {"a": torch.full((3,), value), "b": torch.full((3,), value)}


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_a_failed_save_leaves_the_old_checkpoint_and_a_good_one_replaces_it(fs, url, monkeypatch):
    thread_failed = threading.Event()

    class FailsForOneFile(dcp.DefaultSavePlanner):
        def resolve_data(self, item):
            if item.index.fqn == "b":
                raise KeyError
            return super().resolve_data(item)

    class FailsInThread(dcp.DefaultSavePlanner):
        def resolve_data(self, item):
            if threading.current_thread() is not threading.main_thread():
                thread_failed.set()
                raise KeyError
            assert thread_failed.wait(600)
            return super().resolve_data(item)

    dcp.save(filled(1.0), storage_writer=CheckpointWriter(url, single_file_per_rank=False))
    for planner, options in ((FailsForOneFile(), {"single_file_per_rank": False}), (FailsInThread(), {"thread_count": 2})):
        with pytest.raises(dcp.CheckpointException):
            dcp.save(filled(2.0), storage_writer=CheckpointWriter(url, **options), planner=planner)
        assert loaded(url) == {1.0}
    dcp.async_save(filled(3.0), storage_writer=CheckpointWriter(url)).result(600)
    assert loaded(url) == {3.0}
    monkeypatch.setattr("torchfs.checkpoint._EXPIRY", timedelta(0))
    dcp.save(filled(4.0), storage_writer=CheckpointWriter(url))
    assert loaded(url) == {4.0} and len(fs.ls(url)) == 2


@pytest.mark.parametrize("moment", ["before its finish", "before its rename", "after its rename", "after it has expired"])
def test_a_save_during_another_leaves_one_whole_checkpoint(moment, fs, url, monkeypatch):
    def save_at(*moments):
        if moment in moments:
            dcp.save(filled(3.0), storage_writer=CheckpointWriter(url))

    def finish(**arguments):
        save_at("before its finish", "after it has expired")
        CheckpointWriter.finish(writer, **arguments)

    def rename(*paths):
        save_at("before its rename")
        fs.rename(*paths)
        save_at("after its rename")

    dcp.save(filled(1.0), storage_writer=CheckpointWriter(url))
    first = set(fs.glob(f"{url}/*.distcp"))
    writer = CheckpointWriter(url)
    writer.finish, writer.fs.rename = finish, rename
    if has_expired := moment == "after it has expired":
        monkeypatch.setattr("torchfs.checkpoint._EXPIRY", timedelta(0))
    with pytest.raises(dcp.CheckpointException, match="removed during this save") if has_expired else nullcontext():
        dcp.save(filled(2.0), storage_writer=writer)
    assert loaded(url) == {2.0 if moment.startswith("before") else 3.0}
    assert first.isdisjoint(fs.glob(f"{url}/*.distcp"))


def test_saves_with_and_without_collectives_replace_each_other(fs, url):
    for value, use_collectives in enumerate([True, False, False, True, False]):
        dcp.save(filled(float(value)), storage_writer=CheckpointWriter(url), use_collectives=use_collectives)
        assert loaded(url) == {value}
    assert len(fs.ls(url)) == 2


def test_a_truncated_checkpoint_is_an_error(fs, url):
    dcp.save(filled(1.0), storage_writer=CheckpointWriter(url))
    (data,) = fs.glob(f"{url}/*.distcp")
    fs.pipe(data, fs.cat(data)[:-1])
    with pytest.raises(dcp.CheckpointException, match="expects at least"):
        loaded(url)


def test_the_quick_start_runs(fs, url, tmp_path):
    introduction, _, quick_start = page_code("../README.md", "")
    code = (quick_start + introduction).replace("torchfs://", url)
    assert run_ranks(lambda: run_code(code, tmp_path)["batch"]) == [[b"content"] * 4] and fs.isfile(f"{url}/run/model.pt")


def test_the_programs_of_the_page_run(url, tmp_path):
    code = "\n".join(page_code("python/fsspec.md", "")).replace("torchfs://", url)
    assert run_ranks(lambda: run_code(code, tmp_path)["state"]["step"]) == [100]
