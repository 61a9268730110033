"""Mirrors with different gossip engines form one cluster.

Each of the three mirrors is a real `rykte serve`, and starts with one image of its own. Two have the built-in engine
`swim`. The third has the engine `serf`, which leaves the gossip to a Serf agent at the same address.
"""

import os
import signal
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from lab.images import build_image, write_layout
from lab.loopback.client import pull
from lab.loopback.engines import PORT, fresh_host
from lab.loopback.mirrors import LoopbackNode
from lab.loopback.serf_agent import SerfAgent
from lab.waiting import wait_until, wait_until_equal

#: An agent reports members up to 3 s late, and finds a dead one after about 5 s.
TIMEOUT_S = 20
#: The image that each mirror has at the start, by the mirror's name.
OWN_IMAGES = {f"node-{number}": build_image(layers=[b"a layer of %d" % number * 1000]) for number in (1, 2, 3)}


def own_image_name(mirror: LoopbackNode) -> str:
    return f"registry.test/team/app-of-{mirror.name}:1.0"


def assert_serves_image(mirror: LoopbackNode, *, of: LoopbackNode) -> None:
    """Pull the own image of the mirror `of` through `mirror`. The client checks the digests."""
    pulled_bytes = sum(content.size for content in pull(mirror.registry, own_image_name(of)))
    assert pulled_bytes == sum(len(blob.content) for blob in OWN_IMAGES[of.name].blobs.values())


def wait_until_ready(mirror: LoopbackNode) -> None:
    wait_until(f"{mirror.name} is ready", mirror.is_ready, timeout_s=TIMEOUT_S)


def wait_until_sees_all_alive(mirror: LoopbackNode) -> None:
    wait_until_equal(f"the living members at {mirror.name}", mirror.nodes_alive, set(OWN_IMAGES), timeout_s=TIMEOUT_S)


def wait_until_knows_holder(mirror: LoopbackNode, image_name: str) -> None:
    knows_holder = partial(mirror.knows_holders, image_name)
    wait_until(f"{mirror.name} knows who has {image_name}", knows_holder, timeout_s=TIMEOUT_S)


def wait_until_logged(mirror: LoopbackNode, text: str) -> None:
    what = f"{mirror.name} logs {text!r}"
    wait_until(what, mirror.log.read_text, satisfies=lambda log: text in log, timeout_s=TIMEOUT_S)


class MirrorCluster:
    def __init__(self, folder: Path, agent: SerfAgent) -> None:
        self.agent = agent
        #: The others join through this mirror.
        self.seed = LoopbackNode.make(1, folder, host=fresh_host())
        second = LoopbackNode.make(2, folder, host=fresh_host())
        self.with_agent = LoopbackNode.make(3, folder, host=agent.host)
        self.with_agent.options = ("--engine", "serf", "--serf-rpc-addr", f"{agent.host}:{agent.rpc_port}")
        self.mirrors = [self.seed, second, self.with_agent]
        for mirror in self.mirrors:
            write_layout(mirror.layout, {own_image_name(mirror): OWN_IMAGES[mirror.name]})

    def start(self) -> None:
        self.seed.start()
        for mirror in self.mirrors[1:]:
            mirror.start(self.seed)
        for mirror in self.mirrors:
            wait_until_ready(mirror)

    def wait_until_all_know_each_other(self) -> None:
        """Wait until each mirror sees all mirrors alive, and knows a holder of each one's image."""
        for mirror in self.mirrors:
            wait_until_sees_all_alive(mirror)
            for holder in self.mirrors:
                wait_until_knows_holder(mirror, own_image_name(holder))

    def assert_all_serve_all_images(self) -> None:
        for mirror in self.mirrors:
            for holder in self.mirrors:
                assert_serves_image(mirror, of=holder)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[MirrorCluster]:
    """The running cluster, after all mirrors know each other."""
    with SerfAgent("agent", fresh_host(), PORT) as agent:
        cluster = MirrorCluster(tmp_path, agent)
        try:
            cluster.start()
            cluster.wait_until_all_know_each_other()
            yield cluster
        finally:
            for mirror in cluster.mirrors:
                mirror.stop()


def test_content_and_departures_are_seen_across_both_engines(cluster: MirrorCluster) -> None:
    cluster.assert_all_serve_all_images()

    # Each mirror gets a further image, and all mirrors learn of it.
    late_image = build_image(layers=[b"late" * 500])
    for holder in cluster.mirrors:
        late_name = f"registry.test/late-of-{holder.name}:1"
        write_layout(holder.layout, {own_image_name(holder): OWN_IMAGES[holder.name], late_name: late_image})
        for mirror in cluster.mirrors:
            wait_until_knows_holder(mirror, late_name)

    # The agent outlives its mirror, so the mirror announces its departure with the agent's tag `bye`.
    leaver = cluster.with_agent
    leaver.stop()
    wait_until(
        "the seed has forgotten the image of the stopped mirror",
        lambda: not cluster.seed.knows_holders(own_image_name(leaver)),
        timeout_s=TIMEOUT_S,
    )
    assert cluster.agent.members()["agent"] == ("alive", {"bye": "1"})

    # The mirror can return.
    leaver.start(cluster.seed)
    wait_until_ready(leaver)
    cluster.wait_until_all_know_each_other()


def test_a_mirror_serves_while_its_agent_is_dead_and_rejoins_when_it_is_back(cluster: MirrorCluster) -> None:
    mirror = cluster.with_agent

    cluster.agent.kill()
    wait_until_logged(mirror, "agent lost")
    assert_serves_image(mirror, of=mirror)
    assert_serves_image(mirror, of=cluster.seed)
    wait_until(
        f"the seed no longer sees {mirror.name} alive",
        cluster.seed.nodes_alive,
        satisfies=lambda names: mirror.name not in names,
        timeout_s=TIMEOUT_S,
    )

    cluster.agent.start()
    wait_until_logged(mirror, "agent is back")
    cluster.wait_until_all_know_each_other()
    cluster.assert_all_serve_all_images()
    _, agents_tags = cluster.agent.members()["agent"]
    assert agents_tags["node"] == mirror.name


def test_a_mirror_that_crashes_beside_its_running_agent_returns_with_its_new_content(cluster: MirrorCluster) -> None:
    mirror = cluster.with_agent
    for pid in mirror.processes():
        os.kill(pid, signal.SIGKILL)
    mirror.stop()  # only collects the dead process

    write_layout(mirror.layout, {"registry.test/other:1": build_image(layers=[b"other" * 500])})
    mirror.start(cluster.seed)

    wait_until_ready(mirror)
    wait_until_knows_holder(cluster.seed, "registry.test/other:1")
    wait_until_sees_all_alive(cluster.seed)
