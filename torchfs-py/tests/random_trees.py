"""Seeded directory trees with every kind of entry, and random changes of them."""

import os
import shutil

# Some sort between a directory and its content, and some cannot be keys.
NAMES = [
    b"a", b"a.b", b"a b", b"a0", b"%41+&", "猫".encode(), b"\xff\xfe", b"new\nline", b"..\\x", b" .", b"n" * 255, b"x@v1",
    b".torchfs-manifest", b".torchfs-manifest.files",
]


def entries(root):
    return sorted(os.path.join(parent, name) for parent, directories, files in os.walk(root) for name in directories + files)


def is_directory(path):
    return os.path.isdir(path) and not os.path.islink(path)


def is_file(path):
    return os.path.isfile(path) and not os.path.islink(path)


def change_tree(root, random, steps):
    """Creates, replaces, renames and edits entries below `root`."""
    root = os.fsencode(root)
    os.makedirs(root, exist_ok=True)
    for _ in range(steps):
        directory = random.choice([root, *filter(is_directory, entries(root))])
        path = os.path.join(directory, random.choice(NAMES))
        if is_directory(path):
            if len(entries(path)) > 4:
                continue
            shutil.rmtree(path)
        elif os.path.lexists(path):
            os.unlink(path)
        create(path, entries(root), random)
        edit(random.choice([root, *entries(root)]), random)


def create(path, others, random):
    kind = random.choice(["file"] * 4 + ["directory"] * 2 + ["sparse", "symlink", "fifo", "hard link", "hard link", "rename"])
    other = random.choice(others) if others else None
    if kind == "directory":
        os.mkdir(path)
    elif kind == "symlink":
        os.symlink(random.choice([b"/absent", b"../absent", *NAMES]), path)
    elif kind == "fifo":
        os.mkfifo(path)
    elif kind == "hard link" and other and not is_directory(other):
        os.link(other, path, follow_symlinks=False)
    elif kind == "rename" and other and not path.startswith(other + b"/"):
        os.rename(other, path)
    else:
        with open(path, "wb") as file:
            file.seek(random.randrange(1 << 20) if kind == "sparse" else 0)
            file.write(random.randbytes(random.choice([0, 1, 100, 100, 5000, 70_000, (1 << 20) + random.randrange(2)])))
            file.truncate(file.tell() + (random.randrange(1 << 20) if kind == "sparse" else 0))


def edit(path, random):
    before = os.lstat(path)
    kind = random.choice(["time", "owner", "mode", "attribute", "content"])
    if kind == "time":
        os.utime(path, ns=(0, random.randrange(1 << 60)), follow_symlinks=False)
    elif kind == "owner" and os.geteuid() == 0:
        os.lchown(path, random.randrange(2000), random.randrange(2000))
    elif kind == "mode" and (is_file(path) or is_directory(path)):
        os.chmod(path, random.randrange(0o10000) | 0o700)
    elif kind == "attribute" and (is_file(path) or is_directory(path)):
        for name in os.listxattr(path)[:1]:
            os.removexattr(path, name)
        os.setxattr(path, b"user." + random.choice(NAMES)[:20], random.randbytes(random.randrange(40)))
    elif kind == "content" and is_file(path):
        # Neither the size nor the time shows this change.
        with open(path, "r+b") as file:
            file.write(random.randbytes(min(before.st_size, 8)))
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
