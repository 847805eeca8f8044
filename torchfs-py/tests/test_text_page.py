"""The programs of the pages on text. Killed ranks of the guide resume with the tokens of an uninterrupted run."""

import io
import json
import os
import re
from contextlib import redirect_stdout

import fsspec
import pytest
import torch.distributed.checkpoint.state_dict  # noqa: F401 (each rank would import it)
from programs import PAGES, page_code, run_code, run_ranks

# isort: split
import pyarrow
import pyarrow.parquet
from transformers import AutoTokenizer, GPT2Tokenizer, LlamaForCausalLM  # noqa: F401 (each rank would import the model)

WEB = [f"web page {number} says" + " the same" * (number % 9) for number in range(1500)]
BOOKS = [f"book {number} is" + " long" * (number % 7) ** 3 for number in range(500)]


def test_a_killed_training_resumes_with_the_same_tokens(agent, nodes, tmp_path, monkeypatch):
    for name in ("web", "books"):
        (tmp_path / "corpus" / name).mkdir(parents=True)
    lines = "\n".join(json.dumps({"text": text}) for text in WEB).encode()
    (tmp_path / "corpus/web/0.jsonl.zst").write_bytes(pyarrow.compress(lines, "zstd", asbytes=True))
    pyarrow.parquet.write_table(pyarrow.table({"text": BOOKS}), tmp_path / "corpus/books/0.parquet", row_group_size=10)
    for command in re.findall(r"(?m)^torchfs (.*)", (PAGES / "guide/text.md").read_text()):
        nodes.run(*(str(tmp_path / word) if word == "corpus" else word for word in command.split()))

    # A local directory takes the place of the Hub. TORCHFS_TOKENIZER may name a downloaded tokenizer.
    monkeypatch.setenv("TOKENIZERS_PARALLELISM", "false")
    if given := os.environ.get("TORCHFS_TOKENIZER"):
        tokenizer = AutoTokenizer.from_pretrained(given)
    else:
        tokenizer = GPT2Tokenizer().train_new_from_iterator([WEB + BOOKS], 300)
    tokenizer.save_pretrained(tmp_path / "openai-community/gpt2")

    def train(ranks, last_step):
        """Returns the tokens and the loss of each rank and step. `run_ranks` ends the ranks and their workers with SIGKILL."""
        (code,) = page_code("guide/text.md", "")
        code = code.removesuffix("dist.destroy_process_group()\n")
        code = f"seen = []\n{code}    seen.append((batch['input_ids'].flatten().tolist(), loss.item()))\n"
        code += f"    if loader.step == {last_step}:\n        break\n"
        return [tuple(zip(*seen)) for seen in run_ranks(lambda: run_code(code, tmp_path)["seen"], ranks)]

    whole = train(2, 19)
    documents = [text for tokens, _ in whole for text in tokenizer.decode(sum(tokens, [])).split(tokenizer.eos_token)[:-1]]
    assert len(documents) == len({*documents} & {*WEB, *BOOKS}) > 100
    assert len({*documents} & {*BOOKS}) == pytest.approx(len(documents) / 4, abs=2)

    with pytest.raises(AssertionError, match="Missing key.*rank 2"):
        train(3, 19)
    for (tokens, losses), (later_tokens, later_losses) in zip(whole, train(2, 19)):
        assert losses[-1] < losses[0] - 1
        assert later_tokens == tokens[10:]
        assert later_losses == pytest.approx(losses[10:], abs=1e-4)
    fsspec.filesystem("torchfs").rm("/runs/text", recursive=True)


def test_the_reference_shows_the_output_of_its_programs(agent, nodes, tmp_path):
    corpus = tmp_path / "shown-corpus"
    for name in ("web", "books"):
        (corpus / name).mkdir(parents=True)
    (corpus / "web/0.jsonl").write_text("\n".join(json.dumps({"text": f"web {number}"}) for number in range(1000)))
    books = pyarrow.table({"text": [f"book {number}" for number in range(1000)]})
    pyarrow.parquet.write_table(books, corpus / "books/0.parquet", row_group_size=100)
    nodes.put(corpus)

    page = "python/text-datasets.md"
    code = "\n".join(page_code(page, "")).replace("///corpus", "///shown-corpus")

    def printed():
        with redirect_stdout(io.StringIO()) as output:
            run_code(code, tmp_path)
        return output.getvalue()

    shown = re.findall(r"```text\n(.*?)```", (PAGES / page).read_text(), re.DOTALL)
    assert run_ranks(printed) == ["".join(shown)]
