"""Helpers for tests with real engines on loopback: fast settings, free addresses, and waiting with a deadline."""

import os
import time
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

PORT = 7946
TIMEOUT_S = 90.0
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

_FIRST_BLOCK, _BLOCKS = 64, 7936
_numbers = count(1)


def _reserved_block() -> int:
    """Return the number of a block that no other process has. It is reserved until this process ends."""
    number = os.getpid()
    while True:
        number = (number + 1) % _BLOCKS
        with socket.socket(socket.AF_UNIX) as holder, suppress(OSError):
            holder.bind(f"\0rykte-tests-{number}")  # an abstract address, which needs no file
            holder.detach()
            return number


_block = _reserved_block()


def fresh_host() -> str:
    """Return a loopback address that no other test uses, not even in another process.

    127.2.0.0 up to 127.250.0.0 are split into blocks of 2,048 addresses, and each process has a block.
    """
    return str(IPv4Address("127.0.0.0") + ((_FIRST_BLOCK + _block) << 11) + next(_numbers))


def wait(condition: Callable[[], bool]) -> None:
    """Wait until `condition` holds. Raises `AssertionError` after `TIMEOUT_S`."""
    give_up_at = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < give_up_at, f"not within {TIMEOUT_S:g} s"
        gevent.sleep(0.005)


class Notices:
    """Records the log lines of an engine."""

    def __init__(self) -> None:
        self.kept: list[Notice] = []

    def __call__(self, notice: Notice) -> None:
        self.kept.append(notice)

    def events(self) -> list[str]:
        return [notice.event for notice in self.kept]


def make_engine(
    name: str,
    host: str,
    tags: Mapping[str, str] | None = None,
    settings: Settings = FAST,
    keyring: Keyring | None = None,
    notify: Callable[[Notice], None] | None = None,
) -> SwimEngine:
    """Return an embedded engine that has not been started."""
    local = LocalNode(name, host, PORT, dict(tags or {}))
    return SwimEngine(settings, local, rng=Random(name), notify=notify or Notices(), keyring=lambda: keyring)


class Harness:
    """Creates nodes for `MembershipSuite`, and stops them after the test."""

    def __init__(self, make: Callable[[str, str, Mapping[str, str]], Membership], settle_s: float = SETTLE_S) -> None:
        """`make(name, host, tags)` returns a node that has not been started."""
        self._make = make
        self._settle_s = settle_s
        self._nodes: list[Membership] = []

    def node(self, name: str, tags: Mapping[str, str] | None = None, *, host: str = "") -> Membership:
        node = self._make(name, host or fresh_host(), dict(tags or {}))
        self._nodes.append(node)
        return node

    def wait(self, condition: Callable[[], bool]) -> None:
        wait(condition)

    def settle(self) -> None:
        gevent.sleep(self._settle_s)

    def stop(self) -> None:
        for node in self._nodes:
            node.stop()


def connect(node: SwimEngine) -> socket.socket:
    """Open a stream to a running node."""
    return socket.create_connection((node.local().host, PORT), timeout=10)


def answer(stream: socket.socket) -> object:
    """Return the reply on a stream, or None if the stream ends without one."""
    decoder = StreamDecoder(security=PLAIN)
    while data := stream.recv(65536):
        if (message := decoder.feed(data)) is not None:
            return message
    return None
