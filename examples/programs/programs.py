"""programs.py NAME ROOT: reads two epochs with the dataset and loader of another library, and prints a digest of all batches.

Each function has one line with `torchfs`. With the variable PLAIN=1, that does nothing.
"""

from __future__ import annotations

import hashlib
import os
import random
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy
import torch
from torch.utils.data import DataLoader

import torchfs

EPOCHS, BATCH_SIZE, WORKERS = 2, 8, 2

# The step of the model.
STEP_SECONDS = 0.03


def shuffled(dataset: Any) -> Any:
    generator = torch.Generator().manual_seed(1)
    return DataLoader(dataset, BATCH_SIZE, shuffle=True, generator=generator, num_workers=WORKERS, collate_fn=list)


def epochs_of(loader: Any) -> Iterator[Any]:
    return (batch for _ in range(EPOCHS) for batch in loader)


def timm(root: Path) -> Iterator[Any]:
    from timm.data import create_dataset, create_loader

    dataset = create_dataset("", root=str(root))
    options = {"is_training": True, "num_workers": WORKERS, "device": torch.device("cpu"), "use_multi_epochs_loader": True}
    torchfs.announce(dataset)
    return (images for images, _ in epochs_of(create_loader(dataset, (3, 64, 64), BATCH_SIZE, **options)))


def ultralytics(root: Path) -> Iterator[Any]:
    from ultralytics.cfg import get_cfg
    from ultralytics.data import build_dataloader, build_yolo_dataset

    classes = {"names": {0: "thing"}, "channels": 3}
    dataset = build_yolo_dataset(get_cfg(overrides={"imgsz": 64}), str(root / "images"), BATCH_SIZE, classes)
    torchfs.announce(dataset)
    return (batch["img"] for batch in epochs_of(build_dataloader(dataset, BATCH_SIZE, WORKERS)))


def coco(root: Path) -> Iterator[Any]:
    from torchvision.datasets import CocoDetection, wrap_dataset_for_transforms_v2

    loader = shuffled(wrap_dataset_for_transforms_v2(CocoDetection(root / "images", str(root / "instances.json"))))
    torchfs.announce(loader)
    return ([image for image, _ in batch] for batch in epochs_of(loader))


def monai(root: Path) -> Iterator[Any]:
    from monai import data, transforms

    cases = [{"image": str(path), "label": str(root / "labels" / path.name)} for path in sorted(root.glob("images/*"))]
    dataset = data.Dataset(cases, transforms.LoadImaged(["image", "label"]))
    loader = data.DataLoader(dataset, WORKERS, batch_size=BATCH_SIZE, shuffle=True)
    torchfs.announce(loader)
    return ([batch["image"], batch["label"]] for batch in epochs_of(loader))


def lhotse(root: Path) -> Iterator[Any]:
    from lhotse import CutSet
    from lhotse.dataset import DynamicBucketingSampler, UnsupervisedWaveformDataset

    cuts = CutSet.from_file(root / "cuts.jsonl").with_recording_path_prefix(root)
    sampler = DynamicBucketingSampler(cuts, max_duration=BATCH_SIZE, num_buckets=3, shuffle=True)
    loader = DataLoader(UnsupervisedWaveformDataset(), sampler=sampler, batch_size=None, num_workers=WORKERS)
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        torchfs.announce_order(list(sampler), paths=lambda batch: [cut.recording.sources[0].source for cut in batch])
        yield from (batch["audio"] for batch in loader)


def grain(root: Path) -> Iterator[Any]:
    from grain import MapDataset, ReadOptions
    from PIL import Image

    paths = MapDataset.source(sorted(root.glob("*/*"))).shuffle(seed=1).repeat(EPOCHS)
    torchfs.announce_order(paths)
    images = paths.map(lambda path: numpy.asarray(Image.open(path)))
    return iter(images.to_iter_dataset(ReadOptions(num_threads=4, prefetch_buffer_size=32)).batch(BATCH_SIZE))


def sintel(root: Path) -> Iterator[Any]:
    from torchvision.datasets import Sintel

    loader = shuffled(Sintel(root))
    torchfs.announce(loader)
    return ([part for sample in batch for part in sample] for batch in epochs_of(loader))


def torchio(root: Path) -> Iterator[Any]:
    from torchio import LabelMap, ScalarImage, Subject, SubjectsDataset, SubjectsLoader

    paths = sorted(root.glob("images/*"))
    subjects = [Subject(image=ScalarImage(path), label=LabelMap(root / "labels" / path.name)) for path in paths]
    loader = SubjectsLoader(SubjectsDataset(subjects), batch_size=BATCH_SIZE, shuffle=True, num_workers=WORKERS)
    torchfs.announce(loader)
    return ([batch["image"]["data"], batch["label"]["data"]] for batch in epochs_of(loader))


def mmengine(root: Path) -> Iterator[Any]:
    from mmengine.dataset import BaseDataset, InfiniteSampler

    dataset = BaseDataset("list.json", data_root=str(root), pipeline=[lambda info: Path(info["img_path"]).read_bytes()])
    loader = DataLoader(dataset, BATCH_SIZE, sampler=InfiniteSampler(dataset, seed=1), num_workers=WORKERS)
    torchfs.announce(loader, paths=lambda index: dataset.get_data_info(index)["img_path"])
    return (batch for _, batch in zip(range(EPOCHS * len(loader)), loader))


if __name__ == "__main__":
    if os.environ.get("PLAIN"):
        torchfs = Mock()
    for seed in (random.seed, numpy.random.seed, torch.manual_seed):
        seed(1)
    digest = hashlib.sha256()
    for arrays in globals()[sys.argv[1]](Path(sys.argv[2])):
        digest.update(b"".join(numpy.asarray(each).tobytes() for each in arrays))
        time.sleep(STEP_SECONDS)
    print(digest.hexdigest())
