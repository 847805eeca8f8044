"""The program of the guide's page on text: two ranks are killed, and three go on with the samples of an uninterrupted run."""

import json
import re

import fsspec
import pytest
import torch
from programs import PAGES, page_code, run_code, run_ranks

# isort: split
import pyarrow
import pyarrow.parquet
from transformers import LlamaForCausalLM  # noqa: F401 (each rank would import it)

import torchfs


def test_a_killed_training_resumes_with_more_ranks(agent, nodes, tmp_path, monkeypatch):
    for name in ("web", "books"):
        (tmp_path / "corpus" / name).mkdir(parents=True)
    lines = (json.dumps({"text": f"web page {number} says the same as the others"}) for number in range(500))
    (tmp_path / "corpus/web/0.jsonl").write_text("\n".join(lines))
    table = pyarrow.table({"id": range(200), "text": [f"book {number}" for number in range(200)]})
    pyarrow.parquet.write_table(table, tmp_path / "corpus/books/0.parquet", row_group_size=4)
    for command in re.findall(r"(?m)^torchfs (.*)", (PAGES / "guide/text.md").read_text()):
        nodes.run(*(str(tmp_path / word) if word == "corpus" else word for word in command.split()))
    monkeypatch.setattr("torchfs._datasets.line_records.scan_lines", None)

    def train(ranks, last_step):
        """Returns the samples and the loss of each step. `run_ranks` ends the ranks and their workers with SIGKILL."""
        (code,) = page_code("guide/text.md", "")
        code = f"seen = {{}}\n{code}    seen[step] = list(map(bytes, batch.tolist())), loss.item()\n"
        code += f"    if step == {last_step}:\n        break\n"
        seen = run_ranks(lambda: run_code(code, tmp_path)["seen"], ranks)
        samples = {step: sorted(each for rank in seen for each in rank[step][0]) for step in seen[0]}
        return samples, [torch.tensor([rank[step][1] for rank in seen]).mean().item() for step in seen[0]]

    whole, losses = train(2, 40)
    assert {sum(each.startswith(b"web") for each in batch) for batch in whole.values()} == {9}
    assert losses[-1] < losses[0] / 2
    rows = [row for row in torchfs.stats("torchfs:///")["epochs"] if str(row["name"]).startswith("corpus@v1")]
    assert sum(row["opens"] for row in rows) == 480
    fsspec.filesystem("torchfs").rm("/runs/text", recursive=True)
    train(2, 15)
    rest, later_losses = train(3, 40)
    assert rest == {step: whole[step] for step in range(11, 41)}
    assert later_losses == pytest.approx(losses[10:], abs=0.01)
