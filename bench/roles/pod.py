"""Runs what a mirror has beside it on a real node: containerd, and the second container of its pod."""

import subprocess
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import batched
from pathlib import Path

from bench.roles.reports import LAYERS, image_name
from lab.images import build_archive, build_image
from lab.loopback.mirrors import wait_for
from lab.nodes.rykte import PYTHON
from lab.programs import program

#: `ctr` fails to import one archive with thousands of images.
_IMAGES_PER_ARCHIVE = 100


@contextmanager
def running_containerd(root: Path, image_count: int) -> Iterator[tuple[str, ...]]:
    """Run a containerd that has this many tiny images. Yield the options with which the mirror uses it."""
    address = root / "containerd.sock"
    config = root / "containerd.toml"
    config.write_text(
        f'version = 3\nroot = "{root}/root"\nstate = "{root}/state"\n'
        'disabled_plugins = ["io.containerd.nri.v1.nri", "io.containerd.internal.v1.opt"]\n'
        f'[grpc]\naddress = "{address}"\n'
    )

    with subprocess.Popen([program("containerd-2.4", "containerd"), "-c", config], stderr=subprocess.DEVNULL) as daemon:
        try:
            wait_for("containerd listens", address.exists)
            for numbers in batched(range(image_count), _IMAGES_PER_ARCHIVE, strict=False):
                _import_images(address, numbers)
            content = f"{root}/root/io.containerd.content.v1.content"
            yield "--store", "containerd", "--containerd-socket", str(address), "--containerd-content-path", content
        finally:
            daemon.kill()


def _import_images(containerd_socket: Path, numbers: Iterable[int]) -> None:
    images = {}
    for number in numbers:
        distinct_layers = [b"%d %d" % (number, layer) for layer in range(LAYERS)]
        images[image_name(number)] = build_image(distinct_layers)

    ctr = [str(program("containerd-2.4", "ctr")), "-a", str(containerd_socket), "-n", "k8s.io"]
    subprocess.run(
        [*ctr, "images", "import", "--local", "--no-unpack", "-"],
        input=build_archive(images),
        stdout=subprocess.DEVNULL,
        env={"CONTAINERD_SUPPRESS_DEPRECATION_WARNINGS": "true"},
        check=True,
    )


@contextmanager
def running_watch_hosts(root: Path, key_file: Path) -> Iterator[tuple[int, tuple[str, ...]]]:
    """Run `watch-hosts`, which writes hosts.toml. Yield its process id, and the options that the mirror shares."""
    exchange = root / "exchange"
    exchange.mkdir()
    shared_options = "--certs-dir", str(root / "certs.d"), "--exchange-dir", str(exchange)
    arguments = ["mirror", "add", "--watch", "--replace", "--registry", "_default", "--mirror", "http://127.0.0.1:7950"]
    command = [PYTHON, "-m", "app", *arguments, "--key-file", str(key_file), *shared_options]

    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as watch:
        try:
            wait_for("hosts.toml is written", (root / "certs.d/_default/hosts.toml").exists)
            yield watch.pid, shared_options
        finally:
            watch.kill()
