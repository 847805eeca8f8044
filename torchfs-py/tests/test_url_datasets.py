"""`file_dataset` and `ImageFolder` by URL, against the same directory on a local disk and against torchvision."""

import pickle
from pathlib import Path

import pytest
import torch
import torchvision
from PIL import Image, UnidentifiedImageError
from torch.utils.data import ConcatDataset, DataLoader, Subset, random_split
from torchvision.transforms import Compose, RandomCrop, ToTensor

import torchfs

URL = "torchfs:///pictures"
# Sorting by directory differs from sorting by path for these.
NAMES = ["b/2.png", "b/10.PNG", "b/a/1.jpg", "b/a.b/1.png", "b/a/z/1.bmp", "b/z.png", "B/1.png", "a c/ü.png", "b.x/.hidden.png"]


@pytest.fixture(scope="module")
def local(tmp_path_factory):
    root = tmp_path_factory.mktemp("local") / "pictures"
    for number, name in enumerate([*(f"train/{name}" for name in NAMES), "outside/1.png", "train/loose.png", "odd/a/1.png"]):
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        Image.effect_noise((12, 12), 10 + number).save(root / name)
    (root / "train/b/notes.txt").write_text("no image")
    (root / "train/linked").symlink_to("../outside")
    (root / "train/B/more").symlink_to("../../outside")
    (root / "train/B/link.png").symlink_to("1.png")
    (root / "odd/a/broken.png").write_text("no image")
    (root / "odd/empty").mkdir()
    return root


@pytest.fixture(scope="module")
def url(nodes, agent, local):
    nodes.put(local)
    return URL


@pytest.fixture(params=["url", "local"])
def root(request):
    return str(request.getfixturevalue(request.param))


def with_name(content, path):
    return content, Path(path).name


def batches(dataset, **options):
    torch.manual_seed(1)
    return list(DataLoader(dataset, 4, shuffle=True, collate_fn=list, **options))


def test_a_file_dataset_equals_the_local_one(url, local):
    remote, plain = (torchfs.file_dataset(each, with_name, suffixes=".png") for each in (Path(url), local))
    assert remote.paths == [path.replace(str(local), url) for path in plain.paths] and remote.root == url
    assert torchfs.listing(url) == torchfs.listing(local)
    assert list(remote) == list(plain) and remote[-1] == plain[-1]
    assert batches(pickle.loads(pickle.dumps(remote)), num_workers=2) == batches(plain)
    assert batches(ConcatDataset([remote, plain])) == batches(ConcatDataset([plain, plain]))
    for path, error in ((f"{url}/absent", FileNotFoundError), (f"{url}/outside/1.png", NotADirectoryError)):
        with pytest.raises(error) as raised:
            torchfs.file_dataset(path)
        assert raised.value.filename == path


@pytest.mark.parametrize("make", [torchfs.file_dataset, torchfs.ImageFolder])
def test_a_batch_is_one_request_also_for_subsets(make, agent, url, no_collection):
    whole = make(f"{url}/train")
    for dataset in (whole, Subset(whole, range(8)), random_split(Subset(whole, range(9)), [8, 1])[0]):
        before = agent.stats()["agent"]["requests"]
        count = len(batches(dataset))
        assert agent.stats()["agent"]["requests"] == before + count + 1


def test_subclasses_and_wrappers_keep_their_own_samples(root):
    class Lengths(torchfs.FileDataset):
        def __getitem__(self, index):
            return len(super().__getitem__(index))

    class BatchedLengths(Lengths):
        def __getitems__(self, indices):
            return list(map(len, super().__getitems__(indices)))

    class Wrapper:
        def __init__(self, inner):
            self.inner = inner

        def __getattr__(self, name):
            return getattr(self.inner, name)

        def __len__(self):
            return len(self.inner)

        def __getitem__(self, index):
            return len(self.inner[index])

    plain = torchfs.file_dataset(root)
    expected = [list(map(len, batch)) for batch in batches(plain)]
    for dataset in (Lengths(root, None, ""), BatchedLengths(root, None, ""), Wrapper(plain)):
        assert batches(dataset) == expected


def as_lists(dataset, **options):
    return [[(image.tolist(), *rest) for image, *rest in batch] for batch in batches(dataset, **options)]


@pytest.mark.parametrize("options", [
    {"transform": Compose([RandomCrop(8), ToTensor()]), "target_transform": str},
    {"loader": torchvision.io.decode_image, "is_valid_file": lambda path: path.endswith(("png", "jpg"))},
], ids=["transforms", "loader"])
def test_an_image_folder_equals_that_of_torchvision(options, root, local):
    ours, real = torchfs.ImageFolder(f"{root}/train", **options), torchvision.datasets.ImageFolder(f"{local}/train", **options)
    assert isinstance(ours, type(real)) and set(vars(real)) <= set(dir(ours)) and ours.root == f"{root}/train"
    for name in ("classes", "class_to_idx", "targets", "extensions"):
        assert getattr(ours, name) == getattr(real, name)
    assert ours.imgs == ours.samples == [(path.replace(str(local), root), target) for path, target in real.samples]
    assert as_lists(ours) == as_lists(real)
    assert as_lists(ours + ours) == as_lists(real + real)


def test_a_subclass_of_an_image_folder_chooses_classes_and_loads_itself(root, local):
    def make(base, directory):
        class Named(base):
            def find_classes(self, directory):
                return ["b", "B"], {"b": 0, "B": 1}

            def __getitem__(self, index):
                path, target = self.samples[index]
                return ToTensor()(self.loader(path)), target, Path(path).name

        return Named(f"{directory}/train")

    assert as_lists(make(torchfs.ImageFolder, root)) == as_lists(make(torchvision.datasets.ImageFolder, local))


def test_an_image_folder_names_what_is_wrong(root):
    with pytest.raises(FileNotFoundError, match="classes empty"):
        torchfs.ImageFolder(f"{root}/odd")
    with pytest.raises(FileNotFoundError, match="class"):
        torchfs.ImageFolder(f"{root}/outside")
    dataset = pickle.loads(pickle.dumps(torchfs.ImageFolder(f"{root}/odd", allow_empty=True)))
    assert dataset.classes == ["a", "empty"]
    with pytest.raises(UnidentifiedImageError, match="odd/a/broken.png"):
        dataset.__getitems__([0, 1])


def test_images_in_linked_directories_are_announced(url):
    dataset = torchfs.ImageFolder(f"{url}/train", is_valid_file=lambda path: not path.endswith(("link.png", "txt")))
    loader = torchfs.announce(DataLoader(dataset, 4, collate_fn=len), name="links")
    assert sum(loader) == len(dataset)
    assert sum(row["opens"] for row in torchfs.stats(url)["epochs"] if "links" in str(row["name"])) == len(dataset)
