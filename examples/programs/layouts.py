"""Generated data in the layouts that the programs expect."""

from __future__ import annotations

import json
import struct
from pathlib import Path

import lhotse
import nibabel
import numpy
import soundfile
from PIL import Image

SAMPLES, SIDE = 2000, 96
random = numpy.random.default_rng(1)


def new_file(path: Path) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    return path


def write_image(path: Path) -> None:
    Image.fromarray(random.integers(256, size=(SIDE, SIDE, 3), dtype="uint8")).save(new_file(path), quality=98)


def classes(root: Path) -> None:
    for number in range(SAMPLES):
        write_image(root / f"{number % 10}/{number}.jpg")


def boxes(root: Path) -> None:
    """With annotations for YOLO, COCO and MMEngine."""
    numbers = range(SAMPLES)
    for number in numbers:
        write_image(root / f"images/{number:012}.jpg")
        new_file(root / f"labels/{number:012}.txt").write_text("0 0.5 0.5 0.4 0.4\n")
    images = [{"id": 7 * number, "file_name": f"{number:012}.jpg"} for number in numbers]
    objects = [{"id": number, "image_id": 7 * number, "bbox": [8, 8, 40, 40], "category_id": 1} for number in numbers]
    (root / "instances.json").write_text(json.dumps({"images": images, "annotations": objects, "categories": [{"id": 1}]}))
    listed = [{"img_path": f"images/{number:012}.jpg"} for number in numbers]
    (root / "list.json").write_text(json.dumps({"metainfo": {}, "data_list": listed}))


def volumes(root: Path) -> None:
    for name in (f"{kind}/{number}.nii.gz" for kind in ("images", "labels") for number in range(SAMPLES // 2)):
        voxels = random.integers(256, size=(24, 24, 24), dtype="uint8")
        nibabel.save(nibabel.Nifti1Image(voxels, numpy.eye(4)), new_file(root / name))


def speech(root: Path) -> None:
    cuts = []
    for path in (new_file(root / f"audio/{number}.flac") for number in range(SAMPLES)):
        soundfile.write(path, random.uniform(-1, 1, random.integers(8000, 24000)), 16000)
        cuts.append(lhotse.Recording.from_file(path, relative_path_depth=2).to_cut())
    lhotse.CutSet.from_cuts(cuts).to_file(root / "cuts.jsonl")


def flows(root: Path) -> None:
    """One scene, because the class takes scenes in the order of `os.listdir`, which differs between file systems."""
    for frame in range(SAMPLES // 2):
        write_image(root / f"Sintel/training/clean/alley/frame_{frame:04}.png")
        if frame:
            flow = b"PIEH" + struct.pack("<ii", SIDE, SIDE) + random.random(2 * SIDE**2, dtype="float32").tobytes()
            new_file(root / f"Sintel/training/flow/alley/frame_{frame:04}.flo").write_bytes(flow)
