"""Builds images with buildah, without a network, and in a storage of their own."""

import os
import shutil

from node import SANDBOX_IMAGE
from programs import REPOSITORY, STATE, TOOLS, run

IMAGE_REPOSITORY = "localhost/torchfs"
IMAGE = f"{IMAGE_REPOSITORY}:1"
BASE_IMAGE = "localhost/base:1"
WORK = STATE / "images"


def buildah(*arguments):
    storage = ["--root", WORK / "storage", "--runroot", WORK / "run", "--storage-driver", "vfs"]
    return run("unshare", "--net", "--mount", "env", f"TMPDIR={WORK}", "buildah", *storage, *arguments, timeout=600)


def build(name, containerfile, context, *flags):
    buildah("build", "--pull-never", "--isolation=chroot", "--file", containerfile, "--tag", name, *flags, context)


def build_from_directory(name, directory, instructions=""):
    containerfile = WORK / "Containerfile"
    containerfile.write_text(f"FROM scratch\nCOPY . /\n{instructions}\n")
    build(name, containerfile, directory)


def build_archives():
    """Yields an archive for each image that the node needs. It is valid until the next one."""
    sandbox, ready = WORK / "sandbox", WORK / "ready"
    sandbox.mkdir(parents=True)
    shutil.copy(TOOLS / "bin/catatonit", sandbox)
    build_from_directory(SANDBOX_IMAGE, sandbox, 'ENTRYPOINT ["/catatonit", "-P"]')

    build_from_directory(BASE_IMAGE, TOOLS / "base")
    ready.mkdir()
    shutil.copy("/etc/ssl/certs/ca-certificates.crt", ready)
    for program, variable in [("torchfs", "TORCHFS"), ("torchfs-csi", "TORCHFS_CSI")]:
        # Each step would copy the debug information.
        run("strip", "-o", ready / program, os.environ[variable])
    build(IMAGE, REPOSITORY / "deploy/Containerfile", ready, f"--build-arg=BASE={BASE_IMAGE}", "--build-arg=PROGRAMS=ready")

    archive = WORK / "image.tar"
    for name in [SANDBOX_IMAGE, IMAGE]:
        buildah("push", name, f"docker-archive:{archive}:{name}")
        yield archive
        archive.unlink()
    shutil.rmtree(WORK)
