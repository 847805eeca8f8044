"""A transaction of fsspec belongs to the thread that has begun it."""

from concurrent.futures import ThreadPoolExecutor

import fsspec
import pytest
from urls import new_directory


@pytest.fixture
def fs(agent):
    return fsspec.filesystem("torchfs", skip_instance_cache=True)


@pytest.fixture
def top(fs):
    return new_directory(fs)


@pytest.fixture
def in_thread():
    """Calls a function in one other thread."""
    with ThreadPoolExecutor(1) as pool:
        yield lambda function, *arguments: pool.submit(function, *arguments).result()


def test_an_open_file_of_another_thread_does_not_fail_the_commit(fs, top, in_thread):
    with fs.transaction:
        fs.pipe(f"{top}/checkpoint", b"weights")
        other = in_thread(fs.open, f"{top}/prediction", "wb")
    other.write(b"rows")
    in_thread(other.close)
    assert fs.cat(f"{top}/*") == {f"{top}/checkpoint": b"weights", f"{top}/prediction": b"rows"}


def test_a_failed_transaction_drops_no_file_of_another_thread(fs, top, in_thread):
    with pytest.raises(KeyError), fs.transaction:
        fs.pipe(f"{top}/checkpoint", b"weights")
        in_thread(fs.pipe, f"{top}/prediction", b"rows")
        raise KeyError
    assert fs.find(top) == [f"{top}/prediction"]


def test_overlapping_transactions_end_separately(fs, top, in_thread):
    with fs.transaction:
        fs.pipe(f"{top}/first", b"1")
        in_thread(fs.start_transaction)
        in_thread(fs.pipe, f"{top}/second", b"2")
    assert fs.find(top) == [f"{top}/first"]
    with pytest.raises(RuntimeError, match="in the thread of start_transaction"):
        fs.end_transaction()
    in_thread(fs.end_transaction)
    assert fs.find(top) == [f"{top}/first", f"{top}/second"]


def test_another_thread_cannot_enter_a_running_transaction(fs, top, in_thread):
    with fs.transaction as transaction:
        fs.pipe(f"{top}/a", b"1")
        with pytest.raises(RuntimeError, match="another thread"):
            in_thread(transaction.__enter__)
    assert fs.cat(f"{top}/a") == b"1"
