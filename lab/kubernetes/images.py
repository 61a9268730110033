"""Builds small images for pods. This needs no container engine."""

import gzip
import io
import re
import subprocess
import tarfile
from collections.abc import Mapping
from pathlib import Path

from lab.images import TestImage, build_image, tar_layer
from lab.nodes.command import run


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
    """Return an image that runs this program of the machine."""
    path = f"/usr/local/bin/{program.name}"
    layer = _layer(_with_libraries({path: program}) | {"/ballast": ballast})
    return build_image([layer], config={"Entrypoint": [path, *arguments]})


def network_image(*programs: Path) -> TestImage:
    """Return an image with the machine's shell, `ip` and `iptables`, and with these programs."""
    firewall = [f"{name}{verb}" for name in ("iptables", "ip6tables") for verb in ("", "-save", "-restore")]
    tools = {f"/bin/{name}": Path("/usr/sbin", name) for name in firewall}
    tools |= {f"/bin/{name}": Path("/bin", name) for name in ("sh", "sleep", "ip")}
    tools |= {str(file): file for file in Path("/usr/lib").glob("*/xtables/*")}  # iptables loads them when it runs
    own = [_layer(_with_libraries({f"/usr/local/bin/{program.name}": program})) for program in programs]
    return build_image([_layer(_with_libraries(tools)), *own])


def _with_libraries(programs: Mapping[str, Path]) -> dict[str, bytes]:
    """Return the content of the programs and of their shared libraries, by their paths in an image."""
    # `ldd` fails for static programs. It does not list the loader for programs that need nothing else.
    listing = subprocess.run(["ldd", *programs.values()], capture_output=True, text=True, check=False).stdout
    if "statically linked" in listing:
        listing += run("ldd", "/bin/true")
    libraries = {path: Path(path) for path in re.findall(r"(/\S+) \(0x", listing)}
    return {path: file.read_bytes() for path, file in {**libraries, **programs}.items()}


def _layer(files: Mapping[str, bytes]) -> bytes:
    """Return a layer with these executable files. It is not compressed, since that takes seconds for large programs."""
    plain = io.BytesIO()
    with tarfile.open(fileobj=plain, mode="w") as archive:
        for path, content in sorted(files.items()):
            entry = tarfile.TarInfo(path.lstrip("/"))
            entry.size = len(content)
            entry.mode = 0o755
            archive.addfile(entry, io.BytesIO(content))
    return gzip.compress(plain.getvalue(), 0, mtime=0)
