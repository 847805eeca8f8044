"""Runs training programs in forked processes, because importing the frameworks again takes many seconds each time."""

import gc
import multiprocessing
import os
import re
import runpy
import signal
import sys
import traceback
import warnings
from contextlib import suppress
from multiprocessing.connection import wait
from pathlib import Path

import torch
from cluster import free_ports

PAGES = Path(__file__).parents[2] / "docs"
DEADLINE_SECONDS = 600


def run_ranks(program, ranks=1):
    """Calls `program()` in a process for each rank, as torchrun would for more than one. Returns their results."""
    return run_jobs([(program, ranks)])[0]


def run_jobs(jobs):
    """Like `run_ranks`, for several unrelated pairs of program and number of ranks at the same time."""
    context = multiprocessing.get_context("fork")
    started = {}
    try:
        for job, (program, ranks) in enumerate(jobs):
            port = free_ports(1)
            for rank in range(ranks):
                receiver, sender = context.Pipe(duplex=False)
                process = context.Process(target=_rank, args=(program, rank, ranks, port, sender))
                process.start()
                sender.close()
                started[receiver] = job, rank, process
        results = [[None] * ranks for _, ranks in jobs]
        waiting = set(started)
        while waiting:
            ready = wait(waiting, DEADLINE_SECONDS)
            assert ready, "the program does not end"
            for receiver in ready:
                job, rank, _ = started[receiver]
                error, results[job][rank] = receiver.recv()
                assert error is None, error
                waiting.remove(receiver)
        return results
    finally:
        for receiver, (_, _, process) in started.items():
            # With its workers.
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.kill()
            process.join()
            receiver.close()


def become_rank(rank, ranks, port):
    """Call it in a forked process."""
    os.setpgid(0, 0)
    # Each collection would visit the objects of all libraries, and copy their pages.
    gc.freeze()
    torch.set_num_threads(1)
    # Ranks on CPUs of the oldest transformers load their optimizer to this device, which PyTorch does not know.
    torch.serialization.register_package(0, lambda _: None, lambda storage, location: storage if location == "cpu:0" else None)
    os.environ.update(GLOO_SOCKET_IFNAME="lo", OMP_NUM_THREADS="1", ACCELERATE_USE_CPU="true")
    os.environ.pop("LOCAL_WORLD_SIZE", None)
    if ranks > 1:
        os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(ranks), LOCAL_WORLD_SIZE=str(ranks))
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
    warnings.simplefilter("ignore")
    warnings.filterwarnings("error", "torchfs:")


def _rank(program, rank, ranks, port, sender):
    become_rank(rank, ranks, port)
    try:
        sender.send((None, program()))
    except BaseException:
        sender.send((traceback.format_exc(), None))
    # Other ranks may still need this one. `run_jobs` ends them all.
    while True:
        signal.pause()


def page_code(page, point):
    """The Python blocks of a page in docs, for a mount at `point`."""
    blocks = re.findall(r"```python\n(.*?)```", (PAGES / page).read_text(), re.DOTALL)
    assert blocks
    return [block.replace("/mnt/torchfs", point) for block in blocks]


def run_code(code, folder):
    """Runs `code` as the main program in `folder`, and returns its variables. For use inside of `run_ranks`."""
    os.chdir(folder)
    script = Path(folder, f"train-{os.getpid()}.py")
    script.write_text(code)
    sys.argv = [str(script)]
    return runpy.run_path(str(script), run_name="__main__")
