"""Lines on a mount: which pages their reads make the kernel request."""

import random

import pytest
from torch.utils.data import DataLoader

import torchfs
from torchfs._datasets.page_advice import PAGE_BYTES, has_page
from torchfs._reads.mapped_reads import drop_cached

LINES = 400
LINE_BYTES = 3 * PAGE_BYTES + 512


def line(number):
    return f"{number:08}".ljust(LINE_BYTES - 1, "x")


@pytest.mark.parametrize("is_shuffled", [True, False])
def test_only_lines_in_sequence_start_the_kernels_readahead(cluster, tmp_path, is_shuffled):
    name = f"lines-{is_shuffled}.txt"
    (tmp_path / name).write_text("".join(line(number) + "\n" for number in range(LINES)))
    cluster.run("put", tmp_path / name, "/", tries=60)
    order = list(range(LINES // 2))
    if is_shuffled:
        random.Random(0).shuffle(order)
        # Its predecessor is cached by then.
        order.sort(key=lambda number: number == LINES // 2 - 1)

    with cluster.mount("-o", "ro") as point:
        path = f"{point}/{name}"
        dataset = torchfs.record_dataset(torchfs.line_records(path), lambda text, _: text)
        drop_cached(path)
        batches = DataLoader(dataset, 20, sampler=order, collate_fn=list)
        assert [text for batch in batches for text in batch] == list(map(line, order))
        assert has_page(str(point), path, (LINES // 2 * LINE_BYTES // PAGE_BYTES + 1) * PAGE_BYTES) is not is_shuffled
