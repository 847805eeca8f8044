"""A write that fails or is interrupted leaves the old file, and nothing else. A write that ends well is stored."""

import gc
import os
import signal
import sys
from contextlib import ExitStack, closing, contextmanager, suppress

import fsspec
import pytest
from agents import kill
from urls import new_directory, run_python

from torchfs._client.handles import Upload

# More than the file and its wrappers buffer.
NEW = "new\n" * 400_000

OPENERS = {
    "binary": lambda fs, path: fs.open(path, "wb"),
    "text": lambda fs, path: fs.open(path, "w"),
    "append": lambda fs, path: fs.open(path, "a"),
    "gzip": lambda fs, path: fs.open(path, "wb", compression="gzip"),
    "bz2 text": lambda fs, path: fs.open(path, "w", compression="bz2"),
    "url": lambda fs, path: fsspec.open(f"torchfs://{path}", "wb").open(),
    "url text": lambda fs, path: fsspec.open(f"torchfs://{path}", "w").open(),
}
CONTEXTS = {
    **OPENERS,
    "url": lambda fs, path: fsspec.open(f"torchfs://{path}", "wb"),
    "url text": lambda fs, path: fsspec.open(f"torchfs://{path}", "w"),
    "url gzip text": lambda fs, path: fsspec.open(f"torchfs://{path}", "w", compression="gzip"),
    "closing": lambda fs, path: closing(fs.open(path, "w")),
}


@pytest.fixture
def fs(agent):
    return fsspec.filesystem("torchfs")


@pytest.fixture
def path(fs):
    path = f"{new_directory(fs)}/file"
    fs.pipe(path, b"old")
    return path


def write(file):
    file.write(NEW if hasattr(file, "encoding") else NEW.encode())


def is_untouched(fs, path):
    return fs.cat(os.path.dirname(path), recursive=True) == {path: b"old"}


@pytest.mark.parametrize("error", [ValueError, KeyboardInterrupt])
@pytest.mark.parametrize("context", CONTEXTS)
def test_an_exception_inside_with(context, error, fs, path):
    with pytest.raises(error), CONTEXTS[context](fs, path) as file:
        write(file)
        raise error
    assert is_untouched(fs, path)


def in_finally(file):
    try:
        raise ValueError
    finally:
        for each in [file]:
            if each:
                each.close()


def in_a_handler_that_raises(file):
    try:
        raise KeyError
    except KeyError as error:
        file.close()
        raise ValueError from error


def in_an_exit_stack(file):
    with ExitStack() as stack:
        stack.callback(file.close)
        raise ValueError


def in_a_generator(file):
    @contextmanager
    def managed():
        try:
            yield
        finally:
            file.close()

    with managed():
        raise ValueError


@pytest.mark.parametrize("close", [in_finally, in_a_handler_that_raises, in_an_exit_stack, in_a_generator])
def test_a_close_on_the_way_of_an_exception(close, fs, path):
    file = fs.open(path, "w")
    write(file)
    with pytest.raises(ValueError):
        close(file)
    assert is_untouched(fs, path)


def in_a_handler(file):
    try:
        next(iter(()))
    except StopIteration:
        file.close()


def in_a_handler_that_may_raise(file):
    try:
        raise KeyError
    except KeyError as error:
        with suppress(OSError):
            try:
                file.close()
            finally:
                error.args = ()
        if error.args:
            raise


def after_a_handler(file):
    with file, suppress(KeyError):
        raise KeyError


@pytest.mark.parametrize("close", [in_a_handler, in_a_handler_that_may_raise, after_a_handler])
def test_a_handled_exception_loses_no_file(close, fs, path):
    file = fs.open(path, "w")
    write(file)
    close(file)
    assert fs.read_text(path) == NEW


def test_a_file_that_is_opened_because_of_an_exception_is_stored(fs, path):
    with pytest.raises(KeyboardInterrupt):
        try:
            raise KeyboardInterrupt
        finally:
            with fsspec.open(f"torchfs://{path}", "w") as file:
                write(file)
    assert fs.read_text(path) == NEW


def test_commit_stores_during_an_exception(fs, path):
    with pytest.raises(KeyError), fs.open(path, "wb") as file:
        try:
            write(file)
            raise KeyError
        finally:
            file.commit()
    assert fs.read_text(path) == NEW


@pytest.mark.parametrize("code", [None, 0, 3])
def test_an_exit_inside_with_is_no_success(code, fs, path):
    with pytest.raises(SystemExit) as plain, fs.open(path, "w") as file:
        write(file)
        sys.exit(code)
    with pytest.raises(SystemExit) as in_transaction, fs.transaction:
        fs.write_text(path, NEW)
        sys.exit(code)
    assert all(each.value.code == code if code else "is not stored" in each.value.code for each in (plain, in_transaction))
    assert is_untouched(fs, path)


@pytest.mark.parametrize("opener", OPENERS)
def test_a_collected_file(opener, fs, path, monkeypatch):
    errors = []
    monkeypatch.setattr("torchfs._url_files.file_objects.WritableFile._fail_job", errors.append)
    write(OPENERS[opener](fs, path))
    gc.collect(0)
    assert len(errors) == 1 and "never closed" in errors[0] and is_untouched(fs, path)


WRITERS = """
import fsspec, multiprocessing, sys, threading
fs, path = fsspec.filesystem("torchfs"), sys.argv[1]

def unclosed():
    fs.open(path, "wb").write(b"new")

def exits():
    with fs.open(path, "wb"):
        sys.exit()

def generator():
    with fs.open(path, "wb"):
        yield

def handles():
    try:
        with fs.open(path, "wb"):
            raise KeyError
    except KeyError:
        fs.open(path, "wb").discard()

def run(task):
    task.start()
    task.join()
"""
# What a program does, and the error with which it ends.
ENDINGS = {
    "unclosed()": "never closed",
    "file = fs.open(path, 'w')": "never closed",
    "sys.kept = fs.open(path, 'w')": "never closed",
    "run(multiprocessing.get_context('fork').Process(target=unclosed))": "a worker has written",
    "run(threading.Thread(target=exits))": "its thread has exited",
    "next(generator())": "its generator was closed",
    "handles()": "",
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_a_write_that_is_lost_without_an_exception_fails_the_program(ending, fs, path):
    done = run_python(f"{WRITERS}\n{ending}\nprint('continues')", path)
    assert (done.returncode, done.stdout) == (1 if ENDINGS[ending] else 0, "continues\n"), done.stderr
    assert ENDINGS[ending] in done.stderr and is_untouched(fs, path)


def test_an_interrupted_write_that_the_program_ignores(fs, path, monkeypatch):
    file = fs.open(path, "wb")
    write(file)
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(Upload, "write", lambda *_: signal.default_int_handler(signal.SIGINT, None))
        write(file)
    with pytest.raises(OSError, match="unchanged"):
        file.close()
    assert is_untouched(fs, path)


@pytest.mark.parametrize("end, code", [("os.kill(os.getpid(), 9)", -9), ("os.kill(os.getpid(), 2); time.sleep(60)", -2)])
def test_a_process_that_ends(end, code, fs, path):
    start = "import fsspec, os, signal, sys, time; signal.signal(2, signal.default_int_handler)"
    done = run_python(f"{start}; f = fsspec.open(sys.argv[1], 'w').open(); f.write('x' * 3_000_000); {end}", f"torchfs://{path}")
    assert done.returncode == code and is_untouched(fs, path)
    assert code == -9 or "never closed" in done.stderr


def test_a_killed_agent(agent, fs, path):
    with pytest.raises(OSError, match="unchanged"), fsspec.open(f"torchfs://{path}", "w") as file:
        write(file)
        kill(agent)
        write(file)
    with pytest.raises(OSError, match="unchanged"), fs.open(path, "wb") as file:
        write(file)
        kill(agent)
    assert is_untouched(fs, path)


def test_a_forked_child_neither_stores_nor_drops_the_file_of_its_parent(fs, path):
    with fs.open(path, "wb") as file:
        write(file)
        if (child := os.fork()) == 0:
            try:
                file.close()
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        assert is_untouched(fs, path)
    assert fs.read_text(path) == NEW


def write_in_all_ways(fs, path):
    with fs.open(path, "w") as file:
        write(file)
    fs.pipe({f"{path}.piped": b"piped"})
    fs.put(__file__, f"{path}.put")
    fs.cp_file(path, f"{path}.copied")


def test_a_transaction_stores_at_its_end(fs, path):
    with fs.transaction:
        write_in_all_ways(fs, path)
        assert is_untouched(fs, path)
    assert fs.read_text(path) == NEW and fs.cat(f"{path}.copied") == b"old" and len(fs.glob(f"{path}*")) == 4


def test_a_failed_transaction_stores_nothing(fs, path):
    with pytest.raises(KeyError), fs.transaction:
        with fs.transaction:
            write_in_all_ways(fs, path)
        raise KeyError
    with pytest.raises(ValueError, match="still open"), fs.transaction:
        fs.pipe(path, b"new")
        write(fs.open(f"{path}.open", "wb"))
    assert is_untouched(fs, path)
    fs.pipe(path, b"later")
    assert fs.cat(path) == b"later"


def test_a_transaction_leaves_out_its_failed_parts(fs, path):
    fs.start_transaction()
    fs.pipe(f"{path}.good", b"good")
    with suppress(KeyError), fs.transaction:
        write_in_all_ways(fs, path)
        raise KeyError
    with suppress(KeyError), fs.open(path, "wb"):
        raise KeyError
    assert is_untouched(fs, path)
    fs.end_transaction()
    assert fs.cat(f"{path}*") == {path: b"old", f"{path}.good": b"good"}
