"""Runs real gossip engines in the process of a test, each on a loopback address of its own.

An *engine* is an implementation of `gossip.membership.Membership`. All engines listen on the same `PORT`, as in a real
cluster. Linux accepts any address in 127.0.0.0/8 as its own, so `fresh_host` can give each of them another one.
"""

import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from ipaddress import IPv4Address
from itertools import count
from random import Random

import gevent
from gevent import socket

from gossip.engine import SwimEngine
from gossip.membership import Membership
from gossip.swim.effects import Notice
from gossip.swim.protocol import LocalNode
from gossip.swim.settings import LAN, Settings
from gossip.wire.keyring import Keyring
from gossip.wire.security import PLAIN
from gossip.wire.stream import StreamDecoder
from lab.waiting import strict_wait_until

PORT = 7946
#: Only ends a test that hangs, so it leaves much room for a busy machine.
TIMEOUT_S = 90.0
#: The same limit for `lab.waiting`, which triples it.
_WAIT_TIMEOUT_S = TIMEOUT_S / 3
#: To show that something does not happen, a test waits this long. It is several gossip rounds of `FAST`.
SETTLE_S = 0.3

#: All intervals are a fifth of the defaults.
FAST = replace(
    LAN,
    probe_interval_s=0.2,
    probe_timeout_s=0.1,
    gossip_interval_s=0.04,
    push_pull_interval_s=6.0,
    push_pull_after_join_s=0.4,
    reconnect_s=(0.2, 1.0),
)

# Tests run in several processes at once, and must not meet at an address. So the addresses from 127.2.0.0 up to
# 127.250.0.0 are split into blocks, and each process reserves one block when it imports this module.
_FIRST_ADDRESS = IPv4Address("127.2.0.0")
_ADDRESSES_PER_BLOCK = 2048
_BLOCK_COUNT = 7936


def _reserve_block() -> IPv4Address:
    """Return the first address of a block that no other process has. It is reserved until this process ends."""
    block = os.getpid()
    while True:
        block = (block + 1) % _BLOCK_COUNT
        # Only one process can bind a socket to a name. This is an abstract name, which needs no file.
        with socket.socket(socket.AF_UNIX) as lock, suppress(OSError):
            lock.bind(f"\0rykte-tests-{block}")
            lock.detach()  # keeps the socket open, and so the name bound, after the `with`
            return _FIRST_ADDRESS + block * _ADDRESSES_PER_BLOCK


_own_block = _reserve_block()
_offsets_in_block = count(1)


def fresh_host() -> str:
    """Return a loopback address that no other test uses, not even in another process."""
    return str(_own_block + next(_offsets_in_block))


class Notices:
    """Records the log lines of an engine. Pass it as the engine's `notify`."""

    def __init__(self) -> None:
        self.kept: list[Notice] = []

    def __call__(self, notice: Notice) -> None:
        self.kept.append(notice)

    def events(self) -> list[str]:
        """Return the text of each line, without its fields."""
        return [notice.event for notice in self.kept]


def make_engine(
    name: str,
    host: str,
    tags: Mapping[str, str] | None = None,
    settings: Settings = FAST,
    keyring: Keyring | None = None,
    notify: Callable[[Notice], None] | None = None,
) -> SwimEngine:
    """Return the built-in engine `swim`, which has not been started."""
    local = LocalNode(name, host, PORT, dict(tags or {}))
    return SwimEngine(settings, local, rng=Random(name), notify=notify or Notices(), keyring=lambda: keyring)


class Harness:
    """Creates the nodes for the tests in `tests/contracts/membership.py`, and stops them afterwards."""

    def __init__(
        self, make_node: Callable[[str, str, Mapping[str, str]], Membership], settle_s: float = SETTLE_S
    ) -> None:
        """`make_node(name, host, tags)` returns a node that has not been started."""
        self._make_node = make_node
        self._settle_s = settle_s
        self._nodes: list[Membership] = []

    def node(self, name: str, tags: Mapping[str, str] | None = None, *, host: str = "") -> Membership:
        node = self._make_node(name, host or fresh_host(), dict(tags or {}))
        self._nodes.append(node)
        return node

    def wait(self, condition: Callable[[], bool]) -> None:
        # The suite adds to a failure what it has waited for, and what it saw last.
        strict_wait_until("the condition of a test of all engines", condition, timeout_s=_WAIT_TIMEOUT_S)

    def settle(self) -> None:
        gevent.sleep(self._settle_s)

    def stop(self) -> None:
        for node in self._nodes:
            node.stop()


def open_stream_to(node: SwimEngine) -> socket.socket:
    """Open a TCP connection to the gossip port of a running node."""
    return socket.create_connection((node.local().host, PORT), timeout=10)


def read_reply(stream: socket.socket) -> object:
    """Return the reply on a stream, or None if the stream ends without one."""
    decoder = StreamDecoder(security=PLAIN)
    while data := stream.recv(65536):
        message = decoder.feed(data)
        if message is not None:
            return message
    return None
