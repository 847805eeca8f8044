"""Each way to save, under each refusal: there is an error and the old file is whole, or the new file is whole.

The callbacks of trainers find a refusal at the start.
"""

import copy
import errno
import json
import multiprocessing
import os
import random
import shutil
import signal
import subprocess
import time
import warnings
from collections.abc import Callable
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import fsspec
import lightning
import numpy
import pytest
import pytorch_lightning
import safetensors.torch
import torch
import torch.distributed.checkpoint as dcp
from agents import private_agent
from cluster import BINARY, MOUNTS
from full_disks import FillableCluster, filled
from programs import run_jobs, run_ranks
from transformers import PretrainedConfig, PreTrainedModel, Trainer, TrainingArguments

import torchfs
import torchfs.lightning
import torchfs.pytorch_lightning
from torchfs.checkpoint import CheckpointWriter
from torchfs.transformers import AnnounceCallback, CheckpointCallback

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is")

OLD, NEW = 1, 2
# The new weights are larger, so they do not fit in place of the old ones either.
WEIGHTS = {OLD: torch.arange(1.0 * (32 << 10)), NEW: -torch.arange(1.0 * (256 << 10))}
TEXTS = {OLD: "old\n" * (32 << 10), NEW: "new\n" * (256 << 10)}
QUOTA_ROOM_BYTES = 256 << 10


class Model(PreTrainedModel):
    config_class = PretrainedConfig

    def __init__(self, version):
        super().__init__(PretrainedConfig())
        self.weight = torch.nn.Parameter(WEIGHTS[version].clone())
        self.steps = 0
        self.post_init()

    def forward(self, x):
        self.steps += 1
        return {"loss": self.weight.sum() * 0}


def lightning_module(package, version):
    class Module(package.LightningModule):
        def __init__(self):
            super().__init__()
            self.weight = torch.nn.Parameter(WEIGHTS[version].clone())
            self.steps = 0

        def training_step(self, batch):
            self.steps += 1
            return self.weight.sum() * 0

        def validation_step(self, batch):
            pass

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    return Module()


def lightning_trainer(package, **options):
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    return package.Trainer(accelerator="cpu", max_steps=1, **{**quiet, **options})


def trainer_for(model, output_dir, callbacks, **options):
    options = {"max_steps": 1, "save_only_model": True, "save_total_limit": 1, **options}
    arguments = TrainingArguments(str(output_dir), use_cpu=True, disable_tqdm=True, **options)
    return Trainer(model, arguments, train_dataset=[{"x": torch.ones(1)}] * 2, callbacks=callbacks)


# The ways to save. Each gets a path or URL, and OLD or NEW. It may use the current directory.


def save_with_torch(target, version):
    torch.save(WEIGHTS[version], target)


def save_with_safetensors(path, version):
    safetensors.torch.save_file({"weight": WEIGHTS[version]}, path)


def write_safetensors(file, version):
    file.write(safetensors.torch.save({"weight": WEIGHTS[version]}))


def save_with_numpy(target, version):
    numpy.save(target, WEIGHTS[version].numpy())


def through_open_file(save):
    def save_by_url(url, version):
        with fsspec.open(url, "wb") as file:
            save(file, version)

    return save_by_url


def save_pretrained(path, version):
    Model(version).save_pretrained(path)


def upload_pretrained(url, version):
    save_pretrained("pretrained", version)
    torchfs.upload("pretrained", url)


def shell(script, target, version):
    Path("text").write_text(TEXTS[version])
    done = subprocess.run(["bash", "-c", script, BINARY, target], capture_output=True, text=True, check=False)
    if done.returncode:
        raise OSError(done.stderr)


def save_with_dcp(target, version):
    dcp.save({"weight": WEIGHTS[version]}, checkpoint_id=target)


def save_with_writer(target, version):
    dcp.save({"weight": WEIGHTS[version]}, storage_writer=CheckpointWriter(target))


def save_with_lightning(package, target, version):
    """Without a callback, as if the refusal had begun after the start."""
    trainer = lightning_trainer(package, enable_checkpointing=False)
    trainer.fit(lightning_module(package, version), [0])
    trainer.save_checkpoint(target)


def save_with_trainer(path, version):
    """The new checkpoint has a higher step, and the trainer removes the old one."""
    trainer_for(Model(version), path, [], max_steps=version).train()


def save_with_trainer_by_url(url, version):
    trainer_for(Model(version), "trainer", [CheckpointCallback(url)], max_steps=version).train()


def renaming(save):
    def save_and_rename(path, version):
        directory, name = os.path.split(path)
        save(f"{directory}/partial-{name}", version)
        if os.path.isfile(path):
            os.replace(f"{directory}/partial-{name}", path)
        else:
            os.rename(f"{directory}/partial-{name}", f"{directory}/complete")
            shutil.rmtree(path)
            os.rename(f"{directory}/complete", path)

    return save_and_rename


# Each of these returns the version that a local path has whole, or None.


def version_of(weight):
    return next((version for version, each in WEIGHTS.items() if torch.equal(torch.as_tensor(weight), each)), None)


def load_safetensors(path):
    return version_of(safetensors.torch.load_file(path)["weight"])


def load_text(path):
    return {text: version for version, text in TEXTS.items()}.get(path.read_text())


def load_dcp(path):
    state = {"weight": torch.empty(dcp.FileSystemReader(path).read_metadata().state_dict_metadata["weight"].size)}
    dcp.load(state, checkpoint_id=path)
    return version_of(state["weight"])


def load_lightning(path):
    return version_of(torch.load(path, weights_only=False)["state_dict"]["weight"])


def load_oldest_checkpoint(path):
    return load_safetensors(min(path.glob("checkpoint-*")) / "model.safetensors")


class Way(NamedTuple):
    name: str
    load: Callable
    in_place: Callable
    by_url: Callable
    # By default, `renaming(in_place)`.
    by_rename: Callable = None

    def saves(self):
        return {"in-place": self.in_place, "by-rename": self.by_rename or renaming(self.in_place), "by-url": self.by_url}


WAYS = [
    Way("torch.pt", lambda path: version_of(torch.load(path)), save_with_torch, through_open_file(save_with_torch)),
    Way("model.safetensors", load_safetensors, save_with_safetensors, through_open_file(write_safetensors)),
    Way("pretrained", lambda path: load_safetensors(path / "model.safetensors"), save_pretrained, upload_pretrained),
    Way("numpy.npy", lambda path: version_of(numpy.load(path)), save_with_numpy, through_open_file(save_with_numpy)),
    # The shell ignores close(2), and this script also the failure of `echo`.
    Way(
        "shell.txt",
        load_text,
        partial(shell, 'echo "$(<text)" >"$1"'),
        partial(shell, '"$0" put text "${1#torchfs://}"'),
        partial(shell, 'echo "$(<text)" >"$1.partial"; mv "$1.partial" "$1"'),
    ),
    Way("dcp", load_dcp, save_with_dcp, save_with_dcp),
    Way("dcp-writer", load_dcp, save_with_writer, save_with_writer),
    Way("lightning.ckpt", load_lightning, *[partial(save_with_lightning, lightning)] * 2),
    Way("pytorch_lightning.ckpt", load_lightning, *[partial(save_with_lightning, pytorch_lightning)] * 2),
    Way("trainer", load_oldest_checkpoint, save_with_trainer, save_with_trainer_by_url),
]
ROUTES = list(WAYS[0].saves())


@pytest.fixture(scope="module")
def admin(tmp_path_factory):
    if not BINARY or not MOUNTS:
        pytest.skip("no real mount: TORCHFS names no binary, or there is no /dev/fuse")
    with ExitStack() as stack:
        cluster = FillableCluster(tmp_path_factory.mktemp("saves"), stack)
        cluster.run("put", __file__, "/ready", tries=100)
        cluster.run("mkdir", "/elsewhere")
        yield cluster


@pytest.fixture(scope="module")
def old_saves(admin):
    """A local tree with the old version of each cell, as ROUTE/WAY/WAY."""
    top = admin.folder / "old"

    def program():
        os.chdir(admin.folder)
        for way in WAYS:
            (top / ROUTES[0] / way.name).mkdir(parents=True)
            way.in_place(str(top / ROUTES[0] / way.name / way.name), OLD)

    run_ranks(program)
    for route in ROUTES[1:]:
        shutil.copytree(top / ROUTES[0], top / route)
    return top


@contextmanager
def client(admin, name, *token_options):
    """A machine with a new token of this name. URLs use its agent. Yields its mount."""
    token = admin.run("token", "create", "client", "--name", name, *token_options).strip()
    machine = copy.copy(admin)
    machine.environment = {**admin.environment, "TORCHFS_CREDENTIALS": str(admin.folder / f"credentials-{name}")}
    machine.run("connect", token)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TORCHFS_CREDENTIALS", machine.environment["TORCHFS_CREDENTIALS"])
        with private_agent(machine), machine.mount(tolerated="could not be stored") as point:
            yield point


# The refusals. Each gets the name of a directory below the root, which is also that of the token.


@contextmanager
def no_refusal(admin, name):
    yield


@contextmanager
def quota(admin, name):
    used = sum(path.stat().st_size for path in (admin.folder / "old").rglob("*") if path.is_file())
    admin.run("quota", "set", f"/{name}", "--bytes", used + QUOTA_ROOM_BYTES, tries=60, reason="counting")
    yield
    admin.run("quota", "rm", f"/{name}")


@contextmanager
def full_cluster(admin, name):
    # A deleted file gives way, but that is too little.
    admin.run("rm", "/ready")
    with filled(admin.disk):
        deadline = time.monotonic() + 60
        while json.loads(admin.run("df", "--json"))["free_bytes"]:
            assert time.monotonic() < deadline
            time.sleep(0.1)
        yield
    admin.run("put", __file__, "/ready", tries=300)


@contextmanager
def revoked_token(admin, name):
    admin.run("token", "revoke", name)
    yield


# "full" is first: what the others replace would give way in it, and all writers would race for that room.
REFUSALS = {
    "full": (full_cluster, ()),
    "none": (no_refusal, ()),
    "quota": (quota, ()),
    "scope": (no_refusal, ("--write", "/elsewhere", "--read", "/scope")),
    "revoked": (revoked_token, ()),
}


def error_of(save, target, folder):
    """Saves the new version."""
    folder.mkdir(parents=True)
    os.chdir(folder)
    try:
        save(target, NEW)
    # The second is no Exception.
    except (Exception, dcp.CheckpointException) as error:
        return str(error)[-200:]
    return None


def stored_versions(admin, name, folder):
    """What another client sees in each cell: OLD, NEW, or why it is neither."""
    admin.run("get", "-r", f"/{name}", folder)
    versions = {}
    for route in ROUTES:
        for way in WAYS:
            try:
                versions[route, way.name] = way.load(folder / route / way.name / way.name)
            except (Exception, dcp.CheckpointException) as error:
                versions[route, way.name] = repr(error)[:200]
    return versions


@pytest.mark.parametrize("name", REFUSALS)
def test_a_save_is_whole_or_fails_and_keeps_the_old_one(name, admin, old_saves, tmp_path):
    refusal, token_options = REFUSALS[name]
    admin.run("put", "-r", old_saves, f"/{name}")
    with client(admin, name, *token_options) as point:
        jobs = {}
        for way in WAYS:
            for route, save in way.saves().items():
                target = f"{'torchfs://' if route == 'by-url' else point}/{name}/{route}/{way.name}/{way.name}"
                jobs[route, way.name] = partial(error_of, save, target, tmp_path / route / way.name), 1
        # A running job knows its directories.
        assert fsspec.filesystem("torchfs").find(name) and all(path.stat() for path in Path(point, name).rglob("*"))
        with refusal(admin, name):
            # All at once, because a client waits ten seconds for room in a full cluster.
            errors = {cell: error for cell, (error,) in zip(jobs, run_jobs(list(jobs.values())))}
            during = stored_versions(admin, name, tmp_path / "during")
    # The mount and the agent have ended, and must not have stored a part when there was room again.
    after = stored_versions(admin, name, tmp_path / "after")
    wrong = [
        f"{cell}: the error is {error}, and the versions are {during[cell]} and {after[cell]}"
        for cell, error in errors.items()
        if {during[cell], after[cell]} != {NEW if error is None else OLD}
    ]
    assert not wrong, "\n".join(wrong)
    failed = {cell: error for cell, error in errors.items() if error is not None}
    assert not failed if name == "none" else len(failed) > len(errors) / 2


def test_a_refused_save_is_renamed_neither_by_another_mount_nor_after_an_upgrade(admin, old_saves, tmp_path):
    admin.run("put", "-r", old_saves, "/renamed")
    cells = [(way, f"/renamed/by-rename/{way.name}") for way in WAYS]
    with client(admin, "renamed") as point, admin.mount() as other, quota(admin, "renamed"):
        targets = [(way, f"{point}{cell}/partial-{way.name}") for way, cell in cells]
        run_jobs([(partial(error_of, way.in_place, target, tmp_path / way.name), 1) for way, target in targets])
        # Some libraries remove the file that they could not write.
        left = [path.removeprefix(point) for way, path in targets if way.name in ("torch.pt", "numpy.npy", "shell.txt", "dcp")]
        admin.run("mount", "--upgrade", point)
        for path in left:
            for mount in (other, point):
                with pytest.raises(OSError, match="quota"):
                    shutil.move(mount + path, f"{mount}/elsewhere/{os.path.basename(mount)}-{os.path.basename(path)}")
            with pytest.raises(AssertionError, match=f"{os.path.basename(path)}.* is not stored"):
                admin.run("mv", os.path.dirname(path), "/renamed/moved")
        assert "quota" in json.loads(admin.run("stat", "--json", left[0]))[0]["failed_save"]
        subprocess.run(["truncate", "-s", "+0", other + left[0]], check=True)
        os.rename(point + left[0], f"{point}/renamed/accepted")


def killed_when(has_begun, save):
    process = multiprocessing.get_context("fork").Process(target=lambda: (os.setpgid(0, 0), torch.set_num_threads(1), save()))
    process.start()
    os.setpgid(process.pid, process.pid)
    deadline = time.monotonic() + 120
    while process.is_alive():
        if has_begun() or time.monotonic() > deadline:
            os.killpg(process.pid, signal.SIGKILL)
        time.sleep(0.001)
    assert time.monotonic() < deadline and process.exitcode in (0, -signal.SIGKILL)


def test_our_own_saves_survive_a_kill(admin, old_saves, tmp_path):
    """Each is killed as soon as the mount shows a change."""

    def sizes(directory):
        with suppress(FileNotFoundError):
            return {path: path.stat().st_size for path in directory.rglob("*") if path.is_file()}

    admin.run("put", "-r", old_saves, "/killed")
    with client(admin, "killed") as point:
        for way in WAYS:
            for route in ("by-url", "in-place") if "lightning" in way.name else ("by-url",):
                cell = f"/killed/{route}/{way.name}"
                target, before = f"{'torchfs://' if route == 'by-url' else point}{cell}/{way.name}", sizes(Path(point + cell))
                save = partial(error_of, way.saves()[route], target, tmp_path / route / way.name)
                killed_when(lambda cell=cell, before=before: sizes(Path(point + cell)) != before, save)
    versions = stored_versions(admin, "killed", tmp_path / "after")
    assert not {cell: version for cell, version in versions.items() if version not in (OLD, NEW)}


def test_a_reader_with_a_scope_gets_one_model_through_uploads_and_kills(admin, tmp_path):
    """The writer may only write the model's directory."""
    url, names, rng = "torchfs:///models/m", ("w", "sub/w"), random.Random(1)
    admin.run("mkdir", "-p", "/models/m/sub")
    admin.run("chown", "1000:1000", "/models/m")
    admin.run("quota", "set", "/models/m", "--bytes", "1M", tries=60, reason="counting")
    (tmp_path / "sub").mkdir()
    with client(admin, "reader", "--read", "/models/m") as point, client(admin, "writer", "--write", "/models/m"):
        model, shown, seconds = Path(point, "models/m"), None, 0
        for number in map(str, range(20)):
            for name in names:
                (tmp_path / name).write_text(number)
                (tmp_path / name).chmod(0o600)
            is_killed, began = int(number) % 3 == 2, time.monotonic()
            end = began + (rng.uniform(0, seconds) if is_killed else 1000)
            killed_when(lambda end=end: time.monotonic() > end, partial(torchfs.upload, tmp_path, url))
            seconds = time.monotonic() - began
            # The agent may still be publishing.
            found = [(model / name).read_text() for name in (*names, names[0])]
            assert found == sorted(found, key=int) and set(found) <= ({shown, number} if is_killed else {number})
            shown = number
        assert (model.stat().st_uid, (model / "w").stat().st_mode & 0o777) == (1000, 0o600)
        assert "/models/m" in admin.run("quota", "ls")
        admin.run("undelete", "/models/m/sub/w")
        assert (model / "sub/w").read_text() == "18"
        admin.run("token", "create", "client", "--name", "part", "--read", "/models/m/sub")
        shutil.rmtree(tmp_path / "sub")
        with pytest.raises(OSError, match="scope of a token on /models/m/sub would be lost"):
            torchfs.upload(tmp_path, url)
        admin.run("token", "revoke", "part")
        torchfs.upload(tmp_path, url)


# The start of a training

LIGHTNINGS = {lightning.pytorch: torchfs.lightning, pytorch_lightning: torchfs.pytorch_lightning}


def outcome(model, run):
    """The number of the error, or None, and the steps that were trained."""
    try:
        run()
    except OSError as error:
        assert "torchfs: checkpoints cannot be saved" in str(error)
        return error.errno, model.steps
    return None, model.steps


def start_lightning(package, directory, *, late=False, call="fit", saving=None, **options):
    """With `late`, the ModelCheckpoint finds its directory only in `setup`."""
    checkpoint = package.callbacks.ModelCheckpoint(None if late else directory, **saving or {})
    callbacks = [LIGHTNINGS[package].AnnounceCallback(), checkpoint]
    trainer = lightning_trainer(package, callbacks=callbacks, default_root_dir=directory, **options)
    module = lightning_module(package, OLD)
    return outcome(module, partial(getattr(trainer, call), module, [0]))


def start_trainer(directory, **options):
    is_url = directory.startswith("torchfs:")
    model, callback = Model(OLD), CheckpointCallback(directory) if is_url else AnnounceCallback()
    return outcome(model, trainer_for(model, "trainer" if is_url else directory, [callback], **options).train)


STARTS = [partial(start_lightning, lightning.pytorch), partial(start_lightning, pytorch_lightning, late=True), start_trainer]


def in_folder(folder, program):
    os.chdir(folder)
    warnings.filterwarnings("ignore", "torchfs: the train loader is not announced")
    return program()


def test_callbacks_find_a_refusal_before_the_first_step(admin, tmp_path):
    admin.run("mkdir", "-p", *(f"/start/{name}/checkpoints" for name in ("free", "full", "foreign")))
    admin.run("snapshot", "/start/free", "v1")
    admin.run("quota", "set", "/start/full", "--bytes", "0", tries=60, reason="counting")

    def check(point, expected):
        def program():
            for top in (point, "torchfs://"):
                found = {name: [start(f"{top}/start/{name}") for start in STARTS] for name in expected}
                assert found == {name: [(number, int(number is None))] * len(STARTS) for name, number in expected.items()}

        run_ranks(partial(in_folder, tmp_path, program))

    with client(admin, "start", "--write", "/start/free", "--write", "/start/full", "--read", "/start") as point:
        check(point, {"free": None, "full": errno.EDQUOT, "foreign": errno.EACCES, "free@v1": errno.EROFS})
        assert not list(Path(point, "start").rglob(".torchfs-upload-*"))


def test_a_read_only_token_stops_all_ranks_unless_nothing_is_saved(admin, tmp_path):
    admin.run("mkdir", "/read")

    def saving_nothing(point):
        for directory in (f"{point}/read", "torchfs:///read"):
            start = partial(start_lightning, lightning.pytorch, directory)
            assert start(call="validate") == (None, 0)
            assert start(fast_dev_run=True) == start(saving={"save_top_k": 0}) == (None, 1)
            assert start(saving={"every_n_epochs": 0}) == start_trainer(directory, save_strategy="no") == (None, 1)
            assert start(saving={"save_top_k": 0, "save_last": True})[1] == 0

    def two_ranks(point):
        directories = f"{point}/read", "torchfs:///read"
        trainers = [start_trainer(directory) for directory in directories]
        return trainers + [start_lightning(lightning.pytorch, directory, devices=2, strategy="ddp") for directory in directories]

    with client(admin, "read", "--read-only") as point:
        programs = [(partial(saving_nothing, point), 1), (partial(two_ranks, point), 2)]
        _, ranks = run_jobs([(partial(in_folder, tmp_path, program), count) for program, count in programs])
    assert [steps for rank in ranks for _, steps in rank] == [0] * 8
    assert {number for number, _ in ranks[0]} <= {errno.EACCES, errno.EROFS}
