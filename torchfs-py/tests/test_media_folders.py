"""The paths of map-style datasets of the library `datasets`."""

import json
import os
from pathlib import Path

import pytest
from torch.utils.data import Subset

# isort: split
import datasets
from PIL import Image

from torchfs.files import first_path, name_files, paths_of

pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")


@pytest.fixture
def folder(mount):
    for number in range(12):
        path = Path(mount.point, "images", f"class-{number % 3}", f"{number}.png")
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.new("L", (2, 2), number).save(path)
    return Path(mount.point, "images")


def load(folder, tmp_path):
    return datasets.load_dataset("imagefolder", data_dir=str(folder), split="train", cache_dir=str(tmp_path / "cache"))


def numbers(lines):
    return [int(Path(line).stem) for line in lines]


def test_each_row_is_named_by_its_file(mount, folder, tmp_path):
    whole = load(folder, tmp_path)
    part = whole.shuffle(seed=1).filter(lambda label: label != 1, input_columns="label").select(range(1, 7))
    for dataset in (whole, part, datasets.concatenate_datasets([part, whole]), Subset(part, [3, 0])):
        assert numbers(name_files(dataset, mount)) == [dataset[row]["image"].getpixel((0, 0)) for row in range(len(dataset))]
    assert first_path(part).startswith(str(folder))
    assert paths_of(part.with_transform(pytest.fail)) == paths_of(part)


def test_a_folder_with_metadata(mount, folder, tmp_path):
    rows = [{"file_name": f"class-{number % 3}/{number}.png", "text": "a"} for number in (5, 1, 9)]
    (folder / "metadata.jsonl").write_text("\n".join(map(json.dumps, rows)))
    assert numbers(name_files(load(folder, tmp_path), mount)) == [5, 1, 9]


def test_audio_and_rows_without_a_file(mount):
    rows = [{"bytes": b"RIFF", "path": "inside.wav"}, None, {"bytes": None, "path": os.path.join(mount.point, "a.wav")}]
    dataset = datasets.Dataset.from_dict({"audio": rows}).cast_column("audio", datasets.Audio())
    assert name_files(dataset, mount) == [None, None, "a.wav"]
    assert first_path(dataset) == rows[2]["path"]


def test_datasets_that_open_no_files_are_refused(folder, tmp_path):
    embedded = datasets.Dataset.from_dict({"image": [{"bytes": b"PNG", "path": "a.png"}]}).cast_column("image", datasets.Image())
    for dataset in (embedded, load(folder, tmp_path).with_format("torch", columns=["label"])):
        with pytest.raises(TypeError, match="rows of an Arrow table"):
            paths_of(dataset)
