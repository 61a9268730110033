"""Mirrors that are frozen, or that the machine slows down, with real containerds and real cgroups."""

import ctypes
import mmap
import os
import signal
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from app.server.watchdog import WATCHDOG_TIMEOUT_S
from lab.kubernetes.cgroups import delegate
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.waiting import wait_until, wait_until_equal

pytestmark = pytest.mark.containerd("containerd-2")

CGROUPS = Path("/sys/fs/cgroup")


@pytest.fixture
def lab(shared_lab: Lab) -> Lab:
    """A running lab whose mirrors know each other."""
    # n3 gets the slow disk, and needs RWF_NOWAIT to see that a read would wait. Debian's Python has the flag, also in
    # the image. But the lab's Python can be conda-forge's, which lacks it.
    shared_lab.nodes["n3"].rykte.launcher = (sys.executable,)
    shared_lab.heal()
    shared_lab.start_mirrors()
    return shared_lab


def worker_of(node: Node) -> int:
    master = node.rykte.process.pid
    return int(Path(f"/proc/{master}/task/{master}/children").read_text().split()[0])


@contextmanager
def limited(lab: Lab, node: Node, controller: str, limits: dict[str, tuple[str, str]]) -> Iterator[None]:
    """Move the worker into a cgroup. `limits` maps the files of version 1 and 2 to the limit and to no limit."""
    top = CGROUPS / controller if (CGROUPS / controller).is_dir() else CGROUPS
    if top == CGROUPS:  # in version 2, a group has the files of a controller only if its parent has enabled it
        delegate(top)
    group = top / f"{lab.name}-{node.name}"  # the lab removes the groups with its name
    group.mkdir(exist_ok=True)
    file, (limit, unlimited) = next((group / name, each) for name, each in limits.items() if (group / name).exists())
    file.write_text(limit)
    (group / "cgroup.procs").write_text(str(worker_of(node)))
    try:
        yield
    finally:
        file.write_text(unlimited)


def test_pulls_pass_a_frozen_mirror(lab: Lab):
    """A pull works if the node's worker is frozen, with or without its master. Then a new worker serves."""
    image = Image.of("frozen", 1000, MEBIBYTE)
    lab.upstream.push(image, "team/frozen", "v1")
    workers = {node: worker_of(node) for node in (lab.nodes["n1"], lab.nodes["n2"])}
    master = lab.nodes["n2"].rykte.process.pid
    for pid in (master, *workers.values()):
        os.kill(pid, signal.SIGSTOP)
    try:
        # less time than gunicorn's own limit for a worker
        calls = [node.start_pull("team/frozen:v1", timeout_s=25) for node in workers]
        assert [outcome for call in calls if not (outcome := call.outcome()).ok] == []
    finally:
        os.kill(master, signal.SIGCONT)
    for node, worker in workers.items():
        assert node.has_whole(image)
        wait_until("a new worker serves", node.rykte.is_ready, timeout_s=30)
        log = node.rykte.process.tail(100_000)
        assert f"(pid {worker}) was killed because it stood still" in log
        assert "out of memory" not in log


def test_the_doctor_reports_a_cpu_limit(lab: Lab):
    """A throttled mirror is not killed, and its doctor names the limit."""
    node = lab.nodes["n3"]
    worker = worker_of(node)

    def is_reported() -> bool:
        return "cpu-throttled" in [each["name"] for each in node.rykte.diagnose()["findings"]]

    assert not is_reported()
    with limited(lab, node, "cpu", {"cpu.cfs_quota_us": ("2000", "-1"), "cpu.max": ("2000", "max")}):
        wait_until("the doctor reports the limit", is_reported, timeout_s=60)
    assert worker_of(node) == worker


def disk_of(path: Path) -> str:
    """Return the numbers of the whole disk that has this file."""
    number = path.stat().st_dev
    device = Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}").resolve()
    assert device.exists(), f"{path} is not on a block device: set TMPDIR to a directory on a disk"
    return ((device.parent if (device / "partition").exists() else device) / "dev").read_text().strip()


def cached_pages(descriptor: int) -> int:
    """Return how many pages of a file are in the page cache. Reads none of them."""
    with mmap.mmap(descriptor, 0, access=mmap.ACCESS_COPY) as mapped:
        start = ctypes.c_void_p(ctypes.addressof(ctypes.c_char.from_buffer(mapped)))
        pages = ctypes.create_string_buffer(-(-len(mapped) // mmap.PAGESIZE))
        assert ctypes.CDLL(None).mincore(start, ctypes.c_size_t(len(mapped)), pages) == 0
    return sum(each & 1 for each in pages.raw)


def evict(path: Path, *, but_the_end: bool) -> None:
    """Remove a file from the page cache."""
    with path.open("rb") as file:

        def is_evicted() -> bool:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            return not cached_pages(file.fileno())

        os.fsync(file.fileno())
        wait_until("the file has left the page cache", is_evicted)  # pages that are in use stay there
        if but_the_end:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
            os.pread(file.fileno(), 1, path.stat().st_size - 1)


def waiting_threads(pid: int) -> set[int]:
    """Return the threads of a process that wait for the disk."""
    threads = Path(f"/proc/{pid}/task").iterdir()
    return {int(each.name) for each in threads if (each / "stat").read_text().rpartition(")")[2].split()[0] == "D"}


@pytest.mark.parametrize("in_hub", [False, True], ids=["in a thread", "in the hub"])
def test_a_slow_disk(lab: Lab, in_hub: bool):
    """A mirror responds while a body waits for the disk. It is not killed even if the hub itself has to wait."""
    node, image = lab.nodes["n3"], Image.of(f"disk {in_hub}", 900_000)
    lab.upstream.push(image, "team/disk", str(in_hub))
    node.pull(f"team/disk:{in_hub}")
    files = [node.containerd.content / "blobs" / digest.replace(":", "/") for digest in image.digests]
    layer = max(files, key=lambda file: file.stat().st_size)
    content, path, worker, disk = (
        layer.read_bytes(),
        f"team/disk/blobs/sha256:{layer.name}",
        worker_of(node),
        disk_of(layer),
    )
    # Not GET: the kernel can keep the pages that sendfile has used, even after the connection has ended.
    wait_until_equal("the layer is verified", lambda: node.rykte.registry("HEAD", path).status, 200, timeout_s=20)
    evict(layer, but_the_end=in_hub)  # the mirror checks only the last byte of a slice
    limits = {
        "blkio.throttle.read_bps_device": (f"{disk} 8192", f"{disk} 0"),
        "io.max": (f"{disk} rbps=8192", f"{disk} rbps=max"),
    }
    with ThreadPoolExecutor(1) as pool:
        with limited(lab, node, "blkio", limits):
            answer = pool.submit(node.rykte.registry, "GET", path)
            wait_until("the worker waits for the disk", lambda: waiting_threads(worker), timeout_s=20)
            if in_hub:
                time.sleep(WATCHDOG_TIMEOUT_S + 2)
                wait_until("the hub still waits for the disk", lambda: worker in waiting_threads(worker))
            else:
                assert node.rykte.registry("HEAD", path).status == 200
            assert not answer.done()
        assert answer.result().body == content
    assert worker_of(node) == worker
