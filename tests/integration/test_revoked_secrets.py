"""A secret that the registry has refused for an image does not open that image in the next outage, on any node.

The owner's pods have pulled four images on `holder`. One outage serves all cases, since its proof takes 10 s.
"""

from collections.abc import Iterator

import pytest

from lab.nodes.containerd import Release
from lab.nodes.node import Node
from lab.nodes.upstream import LOGIN
from lab.waiting import wait_until
from tests.integration.chart_nodes import is_containerd_1, try_pull
from tests.integration.owners_cluster import OwnersCluster, by_digest, explain_outage, installed_cluster

#: Harbor responds with this status if a policy blocks an image.
BLOCKED = 412


@pytest.fixture
def owners(release: Release) -> Iterator[OwnersCluster]:
    with installed_cluster(release) as owners:
        yield owners


def wait_until_withdrawn(name: str, *, holder: Node) -> None:
    wait_until(
        f"{holder.name} has withdrawn the grant for {name}",
        lambda: explain_outage(holder, name),
        satisfies=lambda outage: not outage["advice"].startswith("Some pull secret has a grant."),
    )


def test_an_outage_repeats_the_registrys_last_word_for_each_image(owners: OwnersCluster, release: Release) -> None:
    with owners.new_registry() as registry:
        images = {case: registry.push(f"private-{case}") for case in ("revoked", "mistake", "blocked", "untouched")}
        for name, image in images.values():
            owners.hold(name, image)
        revoked, mistake, blocked, untouched = (name for name, _ in images.values())

        # Nobody harms the owner's grant with another secret.
        for login in "", "puller:wrong":
            assert not try_pull(owners.node, untouched, login).ok

        token = registry.tokens.pop(LOGIN)
        for name in revoked, mistake:
            assert not try_pull(owners.node, name).ok
            wait_until_withdrawn(name, holder=owners.holder)
        registry.tokens[LOGIN] = token

        # The pod's retry works, on a node that lacks the image.
        assert try_pull(owners.node, mistake).ok

        # The checks of containerd 1.x ask for a random name, and so can't see a block.
        registry.faults["/private-blocked/manifests/main"] = BLOCKED
        assert not try_pull(owners.node, blocked).ok
        if not is_containerd_1(release):
            wait_until_withdrawn(blocked, holder=owners.holder)

        registry.login_faults[""] = 503

        assert try_pull(owners.outsider, untouched).ok
        assert try_pull(owners.outsider, mistake).ok
        assert not try_pull(owners.outsider, revoked).ok
        assert not try_pull(owners.outsider, by_digest(revoked, images["revoked"][1].digest)).ok
        assert try_pull(owners.outsider, blocked).ok is is_containerd_1(release)

    (finding,) = [each for each in owners.holder.rykte.diagnose()["findings"] if each["name"] == "grant-withdrawn"]
    assert "private-revoked" in finding["what"]
    assert "private-mistake" not in finding["what"]
