"""Captures the packets on all network devices of a node, as root or a pod with `CAP_NET_RAW` in its network could.

A capture on `lo` would miss containerd's requests: a hostPort's rule sends them straight to the device of the pod.
"""

import socket
import struct
from contextlib import suppress
from typing import NamedTuple

from lab.kubernetes.node import Node
from lab.nodes.image import MEBIBYTE

# Python has no names for these constants of Linux.
_SO_RCVBUFFORCE = 33
_SOL_PACKET = 263
_PACKET_STATISTICS = 6
#: The kernel keeps all packets until `read_packets`.
_BUFFER_BYTES = 256 * MEBIBYTE


class Packet(NamedTuple):
    #: Such as `lo` or `eth0`. Empty if the device is gone by now.
    device: str
    content: bytes


class Capture:
    """Captures from its creation until `close`."""

    def __init__(self, node: Node) -> None:
        # A packet socket that is bound to no device gets the packets of all, also of those that appear later.
        with node.namespace.entered():
            self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(socket.ETH_P_ALL))
        self._socket.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _BUFFER_BYTES)
        self._socket.setblocking(False)

    def read_packets(self) -> list[Packet]:
        """Return the packets since the last call. Fails if the kernel has dropped one."""
        packets = []
        with suppress(BlockingIOError):
            while True:
                content, (device, *_) = self._socket.recvfrom(MEBIBYTE)
                packets.append(Packet(device, content))

        _, dropped_count = struct.unpack("II", self._socket.getsockopt(_SOL_PACKET, _PACKET_STATISTICS, 8))
        assert dropped_count == 0
        return packets

    def close(self) -> None:
        self._socket.close()
