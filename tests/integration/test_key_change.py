"""A change of the key fails no pull, even in an air gap, where containerd has no other host than its mirror.

The mirror and `rykte mirror add` read the key file at different times. So containerd's `ca` file and token can be a
step behind the mirror, or a step ahead. Here, the node `puller` pulls an image from `holder` again and again.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from app.commands.keygen import new_key
from lab.nodes.containerd import Release
from lab.nodes.lab import Lab
from lab.nodes.puller import Puller
from lab.nodes.rykte import REGISTRY_PORT
from lab.nodes.upstream import REGISTRY
from tests.integration.imports import import_image, make_image
from tests.integration.key_changes import change_keys

NAME = f"{REGISTRY}/shop/web:v1"
#: The first pull after a step may have begun before it.
PULLS_PER_STEP = 2


@pytest.fixture(scope="module")
def shared_lab(release: Release) -> Iterator[Lab]:
    with Lab(release, ("holder", "puller"), immutable_tags=".") as lab:
        lab.start_containerds()
        for node in lab.nodes.values():
            node.rykte.start()
        lab.start_mirrors()  # they run already, so this only waits until they know each other
        import_image(lab, lab.nodes["holder"], NAME, make_image("web"))
        yield lab


def give_keys_to_containerd(lab: Lab, *keys: str) -> None:
    """Write the puller's `ca` file and hosts.toml for these keys, whichever the mirrors have."""
    key_file = lab.directory / "keys-of-containerd"
    key_file.write_text("\n".join(keys))
    options = ("--no-upstream", "--mirror", f"http://127.0.0.1:{REGISTRY_PORT}", "--key-file", key_file)
    lab.nodes["puller"].rykte.mirror_add(*options, registry="_default")


@contextmanager
def pulling_without_a_failure(lab: Lab) -> Iterator[Puller]:
    puller = Puller(lab.nodes["puller"].containerd.socket, [NAME])
    try:
        yield puller
        assert [outcome for outcome in puller.finish() if not outcome.ok] == []
    finally:
        puller.kill()


def test_containerd_may_learn_the_new_key_only_in_the_third_step(shared_lab: Lab) -> None:
    old = shared_lab.key_file.read_text().strip()
    new = new_key()
    give_keys_to_containerd(shared_lab, old)

    with pulling_without_a_failure(shared_lab) as puller:
        for keys in (old, new), (new, old):
            change_keys(shared_lab, *keys)
            puller.wait_for_pulls(PULLS_PER_STEP)
        give_keys_to_containerd(shared_lab, new, old)
        puller.wait_for_pulls(PULLS_PER_STEP)
        change_keys(shared_lab, new)
        puller.wait_for_pulls(PULLS_PER_STEP)


def test_containerd_may_get_each_step_before_the_mirror(shared_lab: Lab) -> None:
    old = shared_lab.key_file.read_text().strip()
    new = new_key()
    give_keys_to_containerd(shared_lab, old)

    with pulling_without_a_failure(shared_lab) as puller:
        for keys in (old, new), (new, old), (new,):
            give_keys_to_containerd(shared_lab, *keys)
            puller.wait_for_pulls(PULLS_PER_STEP)
            change_keys(shared_lab, *keys)
        puller.wait_for_pulls(PULLS_PER_STEP)
