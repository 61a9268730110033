"""A pod without the token floods the mirror's first entry with the starts of invented pulls."""

import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count

import gevent
import pytest

from app.upstream.decision import MIN_RETRY_DELAY_S
from app.upstream.watch import CHECK_DELAY_S
from lab.nodes.containerd import DEFAULT_RELEASE
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.rykte import REGISTRY_PORT
from lab.nodes.waiting import eventually
from tests.integration.scripted import STALE, ScriptedRegistry, attempt, chart_lab, hold, install

_CONNECTIONS = 50
#: More names than the mirror remembers starts of.
_MIN_REQUESTS = 2000


@pytest.fixture(scope="module")
def shared_lab() -> Iterator[Lab]:
    with chart_lab(DEFAULT_RELEASE, ("flooded", "holder", "third")) as lab:
        install(lab)
        yield lab


@contextmanager
def flood(lab: Lab, node: Node, registry: str) -> Iterator[None]:
    """Send starts with ever new names. `_MIN_REQUESTS` are redirected before the block, and as many after it."""
    connect = partial(lab.upstream.namespace.connect, REGISTRY_PORT, node.namespace.address)
    numbers = count()
    redirected = 0

    def send() -> None:
        nonlocal redirected
        while True:
            with suppress(OSError), connect() as link:
                while True:
                    path = f"/first/v2/invented/manifests/t{next(numbers)}?ns={registry}"
                    link.sendall(f"HEAD {path} HTTP/1.1\r\nHost: mirror\r\n\r\n".encode())
                    if not link.recv(4096).startswith(b"HTTP/1.1 307"):
                        break
                    redirected += 1
            gevent.sleep(0.1)

    def go_on() -> None:
        wanted = redirected + _MIN_REQUESTS
        eventually(lambda: redirected >= wanted, 60, "the flood is redirected")

    senders = [gevent.spawn(send) for _ in range(_CONNECTIONS)]
    try:
        go_on()
        yield
        go_on()
    finally:
        gevent.killall(senders)


def test_a_moved_tag(shared_lab: Lab) -> None:
    """During the flood, each pull gets the registry's image. Invented names cause no check, and don't fill the list."""
    flooded, holder, _ = shared_lab.nodes.values()
    with ScriptedRegistry(shared_lab) as registry:
        repositories = "public", f"private-{STALE}"
        for repository in repositories:
            hold(holder, *registry.push(repository, "old"), flooded)
        with flood(shared_lab, flooded, registry.name):
            for number in range(2):
                for repository in repositories:
                    name, new = registry.push(repository, f"new-{number}")
                    assert attempt(flooded, name).image_id == new.config.digest
                time.sleep(MIN_RETRY_DELAY_S + 1)
    assert [each for each in registry.received if "invented" in each.path] == []
    assert flooded.rykte.sample("rykte_pulls_total", outcome="failed") == 0


def test_a_delayed_pull(shared_lab: Lab) -> None:
    """A pull begins in the flood, and ends after its tag has moved. In an outage, the new image still wins."""
    flooded, holder, third = shared_lab.nodes.values()
    with ScriptedRegistry(shared_lab) as registry:
        name, old = registry.push("delayed", "old")
        with flooded.containerd.locking(f"manifest-{old.digest}"):
            with flood(shared_lab, flooded, registry.name):
                delayed = gevent.spawn(attempt, flooded, name, timeout_s=300)
                eventually(lambda: any(it.path.startswith("/token") for it in registry.received), 30, "it has begun")
                time.sleep(CHECK_DELAY_S + 1)
            _, new = registry.push("delayed", "new")
            hold(holder, name, new, third)
        assert delayed.get().image_id == old.config.digest
        labels = partial(flooded.containerd.ctr, "content", "list", f"digest=={old.digest}")
        eventually(lambda: "rykte.confirmed." in labels(), 10, "the old image has its confirmation")
        eventually(lambda: third.rykte.holders(name) == {"flooded", "holder"}, 10, "both holders are known")
        registry.faults["."] = 503
        assert attempt(third, name).image_id == new.config.digest
