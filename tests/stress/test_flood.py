"""A mirror that gets a flood of invalid gossip keeps its members, and serves requests. `flood.py` sends the packets.

Three mirrors and the flood run on one host without a way out, because some of the packets announce members at random
addresses, which the mirrors then try to reach.
"""

import json
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from gossip.wire.keyring import ClusterKey
from lab.images import build_image, write_layout
from lab.nodes.http import ask
from lab.nodes.network import Namespace
from lab.nodes.process import Process
from lab.nodes.rykte import GOSSIP_PORT
from lab.waiting import wait_until, wait_until_equal
from tests.gossip.wire.encryption import SECRETS
from tests.stress.isolated_network import isolated_network, write_etc_hosts

IMAGE = build_image([b"one", b"two"])
PACKETS_PER_S = 10_000
FLOOD_S = 10
#: On a busy machine, the kernel drops most packets. So only one in a hundred has to reach the mirror.
MIN_REFUSED_PACKETS = PACKETS_PER_S * FLOOD_S // 100
MIRROR_NAMES = {"node-1", "node-2", "node-3"}


class Mirror:
    """One `rykte serve` that has `IMAGE`, with its own gossip address and its own HTTP ports on 127.0.0.1."""

    def __init__(self, number: int, host: Namespace, folder: Path, *, key_file: Path | None) -> None:
        self.name = f"node-{number}"
        self.gossip_address = f"127.0.0.{number}"
        self._host = host
        self._registry_port = 5000 + number
        self._metrics_port = 9090 + number

        layout = folder / self.name
        write_layout(layout, {"registry.example/app:1": IMAGE})
        command = [sys.executable, "-m", "app", "serve", "--node-name", self.name, "--open"]
        command += ["--registry-addr", f"127.0.0.1:{self._registry_port}"]
        command += ["--metrics-addr", f"127.0.0.1:{self._metrics_port}"]
        command += ["--gossip-addr", f"{self.gossip_address}:{GOSSIP_PORT}", "--advertise-addr", self.gossip_address]
        command += ["--bootstrap", "static", "--bootstrap-peers", "127.0.0.1,127.0.0.2,127.0.0.3"]
        command += ["--store", "layout", "--layout-path", str(layout)]
        command += ["--immutable-tags", "."]  # resolve all tags without their registry, which does not exist
        if key_file:
            command += ["--key-file", str(key_file)]
        self.process = Process(command, host, write_etc_hosts(folder), folder / f"{self.name}.log")

    def member_states(self) -> dict[str, str]:
        """Return the states of the three mirrors as this one sees them, without the members that the flood invents."""
        response = ask(self._host, self._metrics_port, "GET", "/api/v1/members")
        members = json.loads(response.body)["members"]
        return {member["node"]: member["state"] for member in members if member["node"] in MIRROR_NAMES}

    def wait_until_ready(self) -> None:
        wait_until_equal(
            f"the status of /readyz at {self.name}",
            lambda: ask(self._host, self._metrics_port, "GET", "/readyz").status,
            200,
            timeout_s=30,
        )

    def wait_until_sees_all_alive(self) -> None:
        all_alive = dict.fromkeys(MIRROR_NAMES, "alive")
        wait_until_equal(f"the members at {self.name}", self.member_states, all_alive, timeout_s=30)

    def download_manifest(self) -> bytes:
        return ask(self._host, self._registry_port, "GET", "/v2/app/manifests/1?ns=registry.example").body

    def count_refused_packets(self) -> float:
        """Return the sum of the metric over all reasons."""
        metrics = ask(self._host, self._metrics_port, "GET", "/metrics").body.decode()
        samples = [line for line in metrics.splitlines() if line.startswith("rykte_gossip_refused_total")]
        return sum(float(sample.rpartition(" ")[2]) for sample in samples)


@pytest.fixture
def host() -> Iterator[Namespace]:
    with isolated_network() as switch:
        yield switch.plug_in("flood", "10.77.0.1")


@pytest.fixture(params=["plain", "encrypted"])
def mirrors(request: pytest.FixtureRequest, host: Namespace, tmp_path: Path) -> Iterator[list[Mirror]]:
    """Three running mirrors that know each other."""
    key_file = None
    if request.param == "encrypted":
        key_file = tmp_path / "keys"
        key_file.write_text(ClusterKey(SECRETS[0]).text())

    mirrors = [Mirror(number, host, tmp_path, key_file=key_file) for number in (1, 2, 3)]
    try:
        for mirror in mirrors:
            mirror.process.start()
        for mirror in mirrors:
            mirror.wait_until_ready()
            mirror.wait_until_sees_all_alive()
        yield mirrors
    finally:
        for mirror in mirrors:
            mirror.process.stop()


def assert_no_member_is_lost(mirrors: list[Mirror]) -> None:
    """Check that each mirror still has all members. A suspicion is allowed, since the member can refute it."""
    for mirror in mirrors:
        states = mirror.member_states()
        assert states.keys() == MIRROR_NAMES, mirror.name
        assert set(states.values()) <= {"alive", "suspect"}, f"at {mirror.name}: {states}"


def test_a_flooded_mirror_serves_and_no_member_fails(mirrors: list[Mirror], host: Namespace, tmp_path: Path) -> None:
    victim = mirrors[0]
    command = [sys.executable, "-m", "tests.stress.flood", victim.gossip_address]
    command += [str(GOSSIP_PORT), str(PACKETS_PER_S), str(FLOOD_S)]
    flood = Process(command, host, write_etc_hosts(tmp_path), tmp_path / "flood.log")

    flood.start()
    try:
        while flood.is_running():
            assert victim.download_manifest() == IMAGE.manifest.content
            assert_no_member_is_lost(mirrors)
            time.sleep(0.1)
        assert "flood finished" in flood.tail(), "the sender has crashed"
    finally:
        flood.stop()

    for mirror in mirrors:
        mirror.wait_until_sees_all_alive()
    wait_until(
        f"the victim has counted more than {MIN_REFUSED_PACKETS} refused packets",
        victim.count_refused_packets,
        satisfies=lambda count: count > MIN_REFUSED_PACKETS,
    )
    for mirror in mirrors:
        assert "gossip engine failed" not in mirror.process.tail(10_000)
