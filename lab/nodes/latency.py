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
from typing import NamedTuple

_NETLINK_NETFILTER = 12
_SO_RCVBUFFORCE = 33  # socket(7)
_RECEIVE_BUFFER_BYTES = 16 * 1024 * 1024
_MESSAGE_HEADER = struct.Struct("=IHHIIxxxx")  # length, type, flags, sequence, port; zeros select queue 0
_ATTRIBUTE_HEADER = struct.Struct("=HH")  # length, type
_IS_REQUEST = 1  # a flag in the message's header
#: Where a message from the kernel has the packet's number.
_PACKET_NUMBER = slice(24, 28)

# The message that configures the queue, its attributes, and their values.
_CONFIG_MESSAGE = 0x302
_COMMAND_ATTRIBUTE = 1
_PARAMETERS_ATTRIBUTE = 2
_FLAG_MASK_ATTRIBUTE = 4
_FLAGS_ATTRIBUTE = 5
_BIND_QUEUE = bytes([1, 0, 0, 0])
_COPY_NO_PAYLOAD = struct.pack("!IBxxx", 0, 1)
_KEEP_MERGED_PACKETS = struct.pack("!I", 1 << 2)  # don't split packets that the kernel has merged

# The message that lets a packet and all earlier ones pass, its attribute, and the start of its value.
_VERDICT_BATCH_MESSAGE = 0x303
_VERDICT_ATTRIBUTE = 2
_ACCEPT = struct.pack("!I", 1)


class _HeldPacket(NamedTuple):
    due_at: float
    number: bytes


def _encode_message(message_type: int, attributes: dict[int, bytes]) -> bytes:
    """Return a netlink message. The length of each attribute's value must be a multiple of four."""
    body = b""
    for attribute_type, value in attributes.items():
        body += _ATTRIBUTE_HEADER.pack(_ATTRIBUTE_HEADER.size + len(value), attribute_type) + value
    return _MESSAGE_HEADER.pack(_MESSAGE_HEADER.size + len(body), message_type, _IS_REQUEST, 0, 0) + body


def _bind_queue(kernel: socket.socket) -> None:
    """Ask the kernel for a message about each packet that enters the queue."""
    kernel.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _RECEIVE_BUFFER_BYTES)
    kernel.bind((0, 0))
    kernel.send(_encode_message(_CONFIG_MESSAGE, {_COMMAND_ATTRIBUTE: _BIND_QUEUE}))
    settings = {
        _PARAMETERS_ATTRIBUTE: _COPY_NO_PAYLOAD,
        _FLAG_MASK_ATTRIBUTE: _KEEP_MERGED_PACKETS,
        _FLAGS_ATTRIBUTE: _KEEP_MERGED_PACKETS,
    }
    kernel.send(_encode_message(_CONFIG_MESSAGE, settings))


def main() -> None:
    """Run until killed."""
    delay_s = float(sys.argv[1]) / 1000
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_NETFILTER) as kernel:
        _bind_queue(kernel)
        held: deque[_HeldPacket] = deque()
        while True:
            until_next_due_s = max(0.0, held[0].due_at - time.monotonic()) if held else None
            readable, _, _ = select.select([kernel], [], [], until_next_due_s)
            if readable:
                held.append(_HeldPacket(due_at=time.monotonic() + delay_s, number=kernel.recv(4096)[_PACKET_NUMBER]))

            last_due_number = b""
            while held and held[0].due_at <= time.monotonic():
                last_due_number = held.popleft().number
            if last_due_number:
                kernel.send(_encode_message(_VERDICT_BATCH_MESSAGE, {_VERDICT_ATTRIBUTE: _ACCEPT + last_due_number}))


if __name__ == "__main__":
    main()
