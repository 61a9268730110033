"""A mirror was killed, its hosts.toml has stayed, and another program has taken its port. That program gets nothing.

Any pod with a hostPort can do that. `port_taker.py` has the ways in which it may respond. The mirror of the node
`other` runs.
"""

import base64
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from lab.nodes.containerd import Release
from lab.nodes.image import Image
from lab.nodes.lab import Lab
from lab.nodes.rykte import REGISTRY_PORT
from lab.nodes.upstream import LOGIN
from lab.waiting import wait_until
from tests.integration import port_taker


@pytest.fixture(scope="module")
def shared_lab(release: Release) -> Iterator[Lab]:
    with Lab(release, ("victim", "other")) as lab:
        lab.start_upstream()
        lab.start_containerds()
        lab.start_mirrors("other")
        lab.nodes["victim"].rykte.add_to_containerd()
        yield lab


@contextmanager
def port_taken(lab: Lab, kind: str) -> Iterator[Path]:
    """Run the program on the victim, and yield the file with what it has read."""
    victim, other = lab.nodes.values()
    log = lab.directory / f"read-by-{kind}"
    argument = other.namespace.address if kind == "forwards" else victim.name
    command = [sys.executable, "-m", port_taker.__name__, str(REGISTRY_PORT), str(log), kind, argument]
    process = lab.new_process(command, victim.namespace, log_name="port-taker.log")
    process.start()
    try:
        wait_until("the program listens", partial(victim.namespace.is_listening, REGISTRY_PORT), timeout_s=30)
        yield log
    finally:
        process.kill()


@pytest.mark.parametrize("kind", ["plain", "tls", "closes", "forwards"])
def test_a_program_at_the_mirrors_port_learns_nothing_and_the_registry_delivers(shared_lab: Lab, kind: str) -> None:
    victim, other = shared_lab.nodes.values()
    repository = f"private/{kind}"
    image = Image.of(repository, 1000)
    shared_lab.upstream.push(image, repository, "v1")

    with shared_lab.upstream.requiring_login(), port_taken(shared_lab, kind) as log:
        outcome = victim.try_pull(f"{repository}:v1", login=LOGIN)

    assert outcome.image_id == image.config.digest, outcome.message
    read = log.read_bytes()
    assert read.count(port_taker.CONNECTION_MARK) > 1, "containerd has not asked its mirror"
    secrets = [victim.rykte.token.encode(), base64.b64encode(LOGIN.encode()), repository.encode()]
    assert [secret for secret in secrets if secret in read] == []
    assert repository not in other.rykte.process.log.read_text(), "another node's mirror was taken for the victim's"
