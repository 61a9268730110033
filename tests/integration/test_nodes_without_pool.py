"""Nodes without a known pool share an image in an outage only as far as their containerds have the same login.

`holder` and `node` have a login for one registry in containerd's configuration, and `outsider` has none.
"""

from collections.abc import Iterator

import pytest

from lab.nodes.containerd import Release
from tests.integration.chart_nodes import chart_lab, configure_login
from tests.integration.owners_cluster import POOLS, OwnersCluster, by_digest, explain_outage, wait_until_open
from tests.integration.scripted import ScriptedRegistry


@pytest.fixture
def owners_and_registries(release: Release) -> Iterator[tuple[OwnersCluster, ScriptedRegistry, ScriptedRegistry]]:
    with chart_lab(release, list(POOLS)) as lab:
        owners = OwnersCluster(lab)
        with owners.new_registry() as with_login, owners.new_registry() as with_tokens:
            for node in owners.holder, owners.node:
                configure_login(node, release, with_login.name)
            lab.start_containerds()
            owners.install(pools=dict.fromkeys(POOLS, ""))
            yield owners, with_login, with_tokens

        for node in lab.nodes.values():
            node.rykte.watch_hosts.kill()  # a stop would restore each of the many files


def test_an_empty_login_counts_where_the_login_is_the_same_and_a_record_only_on_its_node(
    owners_and_registries: tuple[OwnersCluster, ScriptedRegistry, ScriptedRegistry],
) -> None:
    """`explain` asks the peers for their grants as a pull does, but needs no outage, which would take 10 s to prove."""
    owners, with_login, with_tokens = owners_and_registries
    with_tokens.tokens["node:holder"] = "member"
    recorded_tag, recorded_image = with_tokens.push("private")
    recorded = by_digest(recorded_tag, recorded_image.digest)
    tag, image = with_login.push("private")
    needs_login = by_digest(tag, image.digest)

    # The record comes first, so that a wrong claim for it would have spread before the right one for the login.
    owners.hold(recorded_tag, recorded_image, "node:holder")
    owners.write_record(recorded_tag, recorded_image)
    wait_until_open(recorded, to="pool", at=owners.holder)
    owners.hold(tag, image, login="")

    wait_until_open(needs_login, to="pool", at=owners.node)
    assert explain_outage(owners.outsider, needs_login)["pods"] == "secret"
    assert explain_outage(owners.node, recorded)["pods"] == "secret"
