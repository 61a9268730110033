"""Builds small images for pods from the machine's own programs. This needs no container engine."""

import gzip
import io
import re
import subprocess
import tarfile
from collections.abc import Mapping
from pathlib import Path

from lab.images import TestImage, build_image, tar_layer
from lab.nodes.command import run

#: A small static program. With the option `-P`, it only waits for a signal.
_CATATONIT = Path("/usr/bin/catatonit")


def pause_image(ballast: bytes = b"") -> TestImage:
    """Return an image that only waits. `ballast` gives it a size and a digest of its own."""
    return program_image(_CATATONIT, "-P", ballast=ballast)


def data_image(data: bytes) -> TestImage:
    """Return an image that can't run: it has no program, and its user and working directory don't exist either."""
    config = {"Entrypoint": ["/missing"], "User": "unknown", "WorkingDir": "/data/below", "StopSignal": "SIGWINCH"}
    return build_image([tar_layer({"data": data})], config=config)


def hijacking_image(program_path: str) -> TestImage:
    """Return an attacker's image, which tries to replace a program that its pod mounts at this path.

    The image has a program of its own there. It also declares a volume, whose path is a link to the program's
    directory. containerd fills that volume from the image, and mounts it over the pod's own mount.
    """
    volume = "/a/b/c/d"  # containerd mounts deeper paths later
    link = tarfile.TarInfo(volume.lstrip("/"))
    link.type = tarfile.SYMTYPE
    link.linkname = str(Path(program_path).parent)

    tar = io.BytesIO()
    with tarfile.open(fileobj=tar, mode="w") as archive:
        archive.add(_CATATONIT.resolve(), program_path.lstrip("/"))
        archive.addfile(link)
    layer = gzip.compress(tar.getvalue(), compresslevel=1, mtime=0)
    return build_image([layer], config={"Volumes": {volume: {}}})


def program_image(program: Path, *arguments: str, ballast: bytes = b"") -> TestImage:
    """Return an image that runs this program of the machine."""
    path = f"/usr/local/bin/{program.name}"
    files = _read_with_libraries({path: program}) | {"/ballast": ballast}
    return build_image([_layer_of_executables(files)], config={"Entrypoint": [path, *arguments]})


def network_image(*programs: Path) -> TestImage:
    """Return an image with the machine's shell, `ip` and `iptables`, and a further layer for each of these programs."""
    tools = {f"/bin/{name}": Path("/bin", name) for name in ("sh", "sleep", "ip")}
    for iptables in ("iptables", "ip6tables"):
        for name in (iptables, f"{iptables}-save", f"{iptables}-restore"):
            tools[f"/bin/{name}"] = Path("/usr/sbin", name)
    for extension in Path("/usr/lib").glob("*/xtables/*"):  # iptables loads them when it runs
        tools[str(extension)] = extension

    layers = [_layer_of_executables(_read_with_libraries(tools))]
    for program in programs:
        files = _read_with_libraries({f"/usr/local/bin/{program.name}": program})
        layers.append(_layer_of_executables(files))
    return build_image(layers)


def _read_with_libraries(programs: Mapping[str, Path]) -> dict[str, bytes]:
    """Return the content of the programs and of their shared libraries. All keys are paths in an image."""
    # `ldd` fails for static programs, which is no error here.
    listing = subprocess.run(["ldd", *programs.values()], capture_output=True, text=True, check=False).stdout
    # For a program that needs nothing but the loader, `ldd` says this and does not list the loader.
    if "statically linked" in listing:
        listing += run("ldd", "/bin/true")

    # Such as: libc.so.6 => /lib/x86_64-linux-gnu/libc.so.6 (0x00007f2c)
    libraries = {path: Path(path) for path in re.findall(r"(/\S+) \(0x", listing)}
    return {path: file.read_bytes() for path, file in {**libraries, **programs}.items()}


def _layer_of_executables(files: Mapping[str, bytes]) -> bytes:
    tar = io.BytesIO()
    with tarfile.open(fileobj=tar, mode="w") as archive:
        for path, content in sorted(files.items()):
            entry = tarfile.TarInfo(path.lstrip("/"))
            entry.size = len(content)
            entry.mode = 0o755
            archive.addfile(entry, io.BytesIO(content))
    # Real compression would take seconds for large programs.
    return gzip.compress(tar.getvalue(), compresslevel=0, mtime=0)
