"""The steps of docs/how-to/change-key.md lock a hostile member out."""

import base64
import re
import subprocess
import time
from collections.abc import Iterable, Iterator
from contextlib import closing
from http.client import HTTPConnection

import pytest

from app.access.access import Access, bearer_header, http_key
from app.access.key_file import read_gossip_keys
from app.commands.keygen import new_key
from lab.nodes.containerd import Release
from lab.nodes.holders import wait_until_served
from lab.nodes.http import ask
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.process import inside
from lab.nodes.rykte import REGISTRY_PORT
from lab.nodes.upstream import NAME
from lab.waiting import wait_until, wait_until_equal
from tests.integration.key_changes import change_keys
from tests.integration.pushes import push_image

PLANTED = "team/planted/manifests/main"


@pytest.fixture(params=["swim", "serf"])
def cluster(request: pytest.FixtureRequest, release: Release) -> Iterator[Lab]:
    """Two honest nodes with this engine, and the node `hostile`, which has a stock Serf agent as its tool.

    The planted tag is immutable, so that any member can resolve it while the registry works.
    """
    engines = request.param, request.param, "serf"
    with Lab(release, ("n1", "n2", "hostile"), engines, immutable_tags="team/planted:") as lab:
        # Step 1: the hostile node keeps a copy of the key file, but gets none of its changes.
        stolen = lab.nodes["hostile"].rykte.key_file = lab.directory / "stolen keys"
        stolen.write_text(lab.key_file.read_text())
        lab.nodes["hostile"].rykte.options = ("--open",)  # so that it responds to signatures that it can't check
        lab.start_upstream()
        lab.start_containerds()
        lab.start_mirrors()
        yield lab


def serf(lab: Lab, *arguments: str) -> "subprocess.CompletedProcess[str]":
    """Run a `serf` command on the hostile node."""
    command = [*inside(lab.nodes["hostile"].namespace, lab.directory / "hosts"), "serf", *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


def statuses(hostile: Node, victim: Node, path: str, keys: Iterable[str]) -> set[int]:
    """Request `path` with all credentials that these keys give, as keys of a key file and as HTTP keys."""
    address = victim.namespace.address
    host = f"{address}:{REGISTRY_PORT}"
    return {
        ask(
            hostile.namespace, REGISTRY_PORT, "HEAD", path, headers={"Authorization": each, "Host": host}, host=address
        ).status
        for text in keys
        for key in (http_key(text.encode()), base64.b64decode(text))
        for each in (bearer_header(key), Access([key], time.time).sign("HEAD", host, path, {}))
    }


def test_a_hostile_member_is_locked_out(cluster: Lab) -> None:
    """A member adds its own key, asks for the new one, and keeps a connection open. After the change of the key it can
    neither join, nor read, nor resolve a tag. Even the new gossip key then gives it nothing at the registry port.
    """
    first, second, hostile = cluster.nodes.values()
    image = push_image(cluster, "team/app", "app")
    push_image(cluster, "team/planted", "planted")
    first.pull("team/app:main")
    hostile.pull("team/planted:main")
    layer, stolen_token = f"/v2/team/app/blobs/{image.layers[0].digest}?ns={NAME}", hostile.rykte.token
    old, new, own = cluster.key_file.read_text().strip(), new_key(), new_key()
    wait_until_equal("a member can resolve a tag", lambda: second.rykte.registry("HEAD", PLANTED).status, 200)
    wait_until_served("team/app:main", *image.digests, holder=first, at=second)
    assert 200 in statuses(hostile, first, layer, [old])

    with closing(HTTPConnection(first.namespace.address)) as kept_open:
        kept_open.sock = hostile.namespace.connect(REGISTRY_PORT, first.namespace.address, 30)

        def on_the_open_connection() -> int:
            kept_open.request("HEAD", layer, headers={"Authorization": stolen_token})
            with kept_open.getresponse() as response:
                return response.status

        serf(cluster, "keys", f"-install={own}")
        change_keys(cluster, old, new, at=(first, second))
        assert on_the_open_connection() == 200
        known = {old, own, *re.findall(r"\S{43}=", serf(cluster, "keys", "-list").stdout)}
        assert known <= {old, own, read_gossip_keys(hostile.rykte.key_file)[0].text()}
        change_keys(cluster, new, old, at=(first, second))
        for node in (first, second):
            assert on_the_open_connection() == 200
            node.rykte.add_to_containerd()
            if node.rykte.agent is not None:
                node.rykte.agent.process.stop()
                node.rykte.start()
        change_keys(cluster, new, at=(first, second))
        assert on_the_open_connection() == 401

    assert first.rykte.agent is not None or first.rykte.api("status")["gossip"]["keys"] == 1
    assert serf(cluster, "join", first.namespace.address).returncode != 0
    wait_until_equal(
        "only the honest nodes are members", lambda: second.rykte.alive_members(), {"n1", "n2"}, timeout_s=30
    )
    wait_until_served("team/app:main", *image.digests, holder=first, at=second)
    cluster.pull_from_peers(second, f"team/app@{image.digest}")

    hostile.rykte.stop()
    assert hostile.rykte.agent is not None
    hostile.rykte.agent.start(cluster.key_file)  # as if an agent had told it the new gossip key
    known.add(read_gossip_keys(cluster.key_file)[0].text())
    refusals = second.rykte.process.log.read_text().count("can't prove")
    wait_until("the agent listens", hostile.rykte.agent.is_listening, timeout_s=20)
    hostile.rykte.process.start()
    wait_until(
        "it is asked again", lambda: second.rykte.process.log.read_text().count("can't prove") > refusals, timeout_s=30
    )
    assert statuses(hostile, first, layer, known) == {401}
    assert second.rykte.registry("HEAD", PLANTED).status == 404
