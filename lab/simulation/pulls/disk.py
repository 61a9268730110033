"""The time that a simulated machine spends on writing and unpacking layers. No file is touched here.

On a cloud machine, the disk can be slower than the network. A write first goes into the page cache, and blocks only
when that is full. With a disk of 10 MB/s and a cache of 200 MB, a burst of 200 MB takes no time, but one of 250 MB
takes 5 s. The `Host` has these figures, and by default its disk and its unpacking take no time.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from math import inf

import gevent
from gevent.event import Event

from lab.simulation.pulls.blobs import Blob
from lab.simulation.pulls.kernel import LOOP
from lab.simulation.pulls.scenario import Host
from lab.simulation.pulls.slots import FairLock

#: An unpacked layer is this many times as large as the compressed one.
_UNPACKED_RATIO = 2.5
#: Unpacking is simulated in steps of this size, so that it competes with the downloads for the disk.
_UNPACK_STEP_BYTES = 16 << 20


class ModelDisk:
    """The disk of one machine, which all its downloads and its unpacking share."""

    def __init__(self, host: Host) -> None:
        self._host = host
        #: When the disk will have written all that is in the page cache.
        self._flushed_at = 0.0
        self._fsync_lock = FairLock()

    def wait_for_write(self, size: int) -> None:
        """Put `size` bytes into the page cache, and block until what the disk has yet to write fits into the cache."""
        self._flushed_at = max(self._flushed_at, LOOP.time) + size / self._host.disk_speed
        backlog_s = self._flushed_at - LOOP.time
        full_cache_s = self._host.page_cache_bytes / self._host.disk_speed
        wait_s = backlog_s - full_cache_s
        if wait_s > 0:
            gevent.sleep(wait_s)

    def wait_for_fsync(self, file_size: int) -> None:
        """Block while the disk writes as much of a file as the page cache can hold. Files take turns."""
        cached_bytes = min(file_size, self._host.page_cache_bytes)
        with self._fsync_lock:
            gevent.sleep(cached_bytes / self._host.disk_speed)


class Unpacker:
    """Unpacks the layers of one machine. Like containerd, it takes a layer once all earlier ones are unpacked."""

    def __init__(self, host: Host, disk: ModelDisk) -> None:
        self._rate = host.unpack_rate
        self._disk = disk
        self._unpacked_digests: set[str] = set()

    @contextmanager
    def unpacking(self, layers: Sequence[Blob], stored: Mapping[str, Event]) -> Iterator[None]:
        """Unpack the layers while the `with` block downloads them, and then wait for the last one.

        `stored` has an event for each digest, which the block sets when that layer is complete.
        """
        if self._rate == inf:
            yield
            return

        greenlet = gevent.spawn(self._unpack, layers, stored)
        try:
            yield
            greenlet.get()
        finally:
            greenlet.kill()

    def forget_layers(self) -> None:
        """Make later pulls unpack all their layers again."""
        self._unpacked_digests.clear()

    def _unpack(self, layers: Sequence[Blob], stored: Mapping[str, Event]) -> None:
        packed_layers = [layer for layer in layers if layer.digest not in self._unpacked_digests]
        for layer in packed_layers:
            stored[layer.digest].wait()
            for offset in range(0, layer.size, _UNPACK_STEP_BYTES):
                size = min(_UNPACK_STEP_BYTES, layer.size - offset)
                gevent.sleep(size / self._rate)
                self._disk.wait_for_write(round(_UNPACKED_RATIO * size))
            self._unpacked_digests.add(layer.digest)
