"""Builds small images for pods. This needs no container engine."""

import gzip
import io
import tarfile
from pathlib import Path

from tests.images import TestImage, build_image, tar_layer


def pause_image(ballast: bytes = b"") -> TestImage:
    """Return an image that only waits. `ballast` gives it a size and a digest of its own."""
    return program_image(Path("/usr/bin/catatonit"), "-P", ballast=ballast)


def data_image(data: bytes) -> TestImage:
    """Return an image without any program, whose settings can't work."""
    config = {"Entrypoint": ["/missing"], "User": "unknown", "WorkingDir": "/data/below", "StopSignal": "SIGWINCH"}
    return build_image([tar_layer({"data": data})], config=config)


def usurping_image(path: str) -> TestImage:
    """Return an image that has a program which waits at this path, and mounts the program's directory as a volume."""
    plain, directory = io.BytesIO(), str(Path(path).parent)
    with tarfile.open(fileobj=plain, mode="w") as archive:
        archive.add(Path("/usr/bin/catatonit").resolve(), path.lstrip("/"))
        link = tarfile.TarInfo("a/b/c/d")  # containerd mounts deeper paths later
        link.type, link.linkname = tarfile.SYMTYPE, directory
        archive.addfile(link)
    return build_image([gzip.compress(plain.getvalue(), 1, mtime=0)], config={"Volumes": {"/a/b/c/d": {}}})


def program_image(program: Path, *arguments: str, ballast: bytes = b"") -> TestImage:
    """Return an image that runs this static program."""
    plain = io.BytesIO()
    with tarfile.open(fileobj=plain, mode="w") as archive:
        for name, content in ((f"usr/bin/{program.name}", program.read_bytes()), ("ballast", ballast)):
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(content), 0o755
            archive.addfile(entry, io.BytesIO(content))
    layer = gzip.compress(plain.getvalue(), 1, mtime=0)
    return build_image([layer], config={"Entrypoint": [f"/usr/bin/{program.name}", *arguments]})
