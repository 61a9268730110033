"""Delays the packets that an iptables rule sends to NFQUEUE 0. Many kernels lack `tc netem`, which does the same.

  python latency.py MILLISECONDS

The packets stay in the kernel: this program gets only their numbers, and accepts them later. So TCP behaves as on a
real link with this latency. The messages follow the kernel's <linux/netfilter/nfnetlink_queue.h>.
"""

import select
import socket
import struct
import sys
import time
from collections import deque

_NETLINK_NETFILTER = 12
_CONFIG, _VERDICT_BATCH = 0x302, 0x303  # types of messages
_COMMAND, _PARAMETERS, _MASK, _FLAGS = 1, 2, 4, 5  # attributes of `_CONFIG`
_BIND = bytes([1, 0, 0, 0])
_ONLY_NUMBERS = struct.pack("!IBxxx", 0, 1)
_UNDIVIDED = struct.pack("!I", 1 << 2)  # don't split packets that the kernel has merged
_VERDICT = 2  # attribute of `_VERDICT_BATCH`
_ACCEPT = struct.pack("!I", 1)
_NUMBER = slice(24, 28)  # where a message from the kernel has the packet's number
_SO_RCVBUFFORCE = 33  # socket(7)


def _message(kind: int, attributes: dict[int, bytes]) -> bytes:
    """Return an encoded message. The length of each value must be a multiple of four."""
    body = b"".join(struct.pack("=HH", 4 + len(value), name) + value for name, value in attributes.items())
    return struct.pack("=IHHIIxxxx", 20 + len(body), kind, 1, 0, 0) + body


def main() -> None:
    """Run until killed."""
    delay_s = float(sys.argv[1]) / 1000
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_NETFILTER) as kernel:
        kernel.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 16 * 1024 * 1024)
        kernel.bind((0, 0))
        kernel.send(_message(_CONFIG, {_COMMAND: _BIND}))
        kernel.send(_message(_CONFIG, {_PARAMETERS: _ONLY_NUMBERS, _MASK: _UNDIVIDED, _FLAGS: _UNDIVIDED}))
        waiting: deque[tuple[float, bytes]] = deque()
        while True:
            left_s = max(0.0, waiting[0][0] - time.monotonic()) if waiting else None
            if select.select([kernel], [], [], left_s)[0]:
                waiting.append((time.monotonic() + delay_s, kernel.recv(4096)[_NUMBER]))
            due = b""
            while waiting and waiting[0][0] <= time.monotonic():
                due = waiting.popleft()[1]
            if due:  # accept this packet and all before it
                kernel.send(_message(_VERDICT_BATCH, {_VERDICT: _ACCEPT + due}))


if __name__ == "__main__":
    main()
