"""The mirrors count the bytes by source as the lab's registry and links do."""

import json
import re
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from lab.nodes.containerd import DEFAULT_RELEASE, Release
from lab.nodes.cri import Call
from lab.nodes.herd import pull_everywhere
from lab.nodes.holders import wait_until_served
from lab.nodes.http import ask
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.interception import Fault
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.rykte import METRICS_PORT
from lab.nodes.upstream import NAME, PORT
from lab.waiting import wait_until, wait_until_equal

#: The links also carry headers, gossip and the doctor's checks.
_CLOSE = 0.02
_METRICS = {
    "from_peers": "rykte_peer_bytes_total",
    "from_registries": "rykte_registry_bytes_total",
    "to_peers": 'rykte_sent_bytes_total.*to="peer"',
    "across_zones": "rykte_cross_zone_bytes_total",
}


@pytest.fixture
def shared_lab(release: Release) -> Iterator[Lab]:
    """Three nodes that leave tags to the registry. n2 and n3 have containerd 2. Their mirrors are not started."""
    with Lab(release, ("n1", "n2", "n3"), immutable_tags="team/fixed:", more_releases=[DEFAULT_RELEASE] * 2) as lab:
        lab.heal()
        for node in lab.nodes.values():
            # With a limit, a body never changes to several holders, which would discard the bytes on their way.
            node.rykte.options = ("--upload-rate", "100GB", "--zone", "east" if node.name == "n3" else "west")
        yield lab


def push(lab: Lab, name: str, *mebibytes: int) -> Image:
    image = Image.of(name, *(each * MEBIBYTE for each in mebibytes))
    lab.upstream.push(image, name, "v1")
    return image


def wait_until_tag_is_served(node: Node, name: str, *holders: Node) -> None:
    """Wait only for the tag. To confirm a layer, its holders would send a part of it."""
    for holder in holders:
        wait_until_served(f"{name}:v1", holder=holder, at=node)


def logged(node: Node, name: str, mebibytes: int) -> dict[str, Any]:
    """Wait until the log has this many MiB of an image's pull, and return the line.

    If the machine stands still, a pull can get several lines. They are added up.
    """

    def line() -> dict[str, Any] | None:
        events = [json.loads(line) for line in node.rykte.process.log.read_text().splitlines() if '"pull"' in line]
        lines = [each for each in events if each["event"] == "pull" and each["image"].startswith(f"{NAME}/{name}")]
        sums = {key: sum(each.get(key, 0) for each in lines) for key in ("from_peers", "from_registry", "failovers")}
        if sums["from_peers"] + sums["from_registry"] < mebibytes * MEBIBYTE:
            return None
        reasons = ",".join(sorted({each["fallback_reasons"] for each in lines if "fallback_reasons" in each}))
        return {key: value for each in lines for key, value in each.items()} | sums | {"fallback_reasons": reasons}

    return wait_until(f"{node.name} has logged the pull of {name}", line, timeout_s=20)


def fail_over(lab: Lab) -> None:
    """Start the mirrors, and let n3 pull from two holders that break off. They complete only the first layer."""
    *holders, puller = lab.nodes.values()
    interceptions = [lab.interception(each) for each in holders]
    lab.start_mirrors(*(each.name for each in holders))
    for each in interceptions:
        each.start()
        wait_until("the interceptor listens", each.listens)
    lab.start_mirrors(puller.name)  # only now, or it would have connections that are not intercepted
    image = push(lab, "failover", 10, 6)
    for holder in holders:
        holder.pull("failover:v1")
    wait_until_tag_is_served(puller, "failover", *holders)
    for each in interceptions:
        token, ends = lab.directory / f"{each.node.name}.token", zip(image.layers, (6 * MEBIBYTE, 900_000), strict=True)
        each.spoil([Fault("end", token, after, path=layer.digest) for layer, after in ends])
    puller.pull("failover:v1")
    for each in interceptions:
        each.stop()


def counted(lab: Lab) -> dict[str, float]:
    """Return the sums of the metrics, by the names that the JSON API has for them. They may be a second old."""
    sums = dict.fromkeys(_METRICS, 0.0)
    for node in (each for each in lab.nodes.values() if each.rykte.process.is_running()):
        for line in ask(node.namespace, METRICS_PORT, "GET", "/metrics").body.decode().splitlines():
            for name, pattern in _METRICS.items():
                sums[name] += float(line.split()[-1]) if re.match(pattern, line) else 0.0
    return sums


def of_all_nodes(ask_for_nodes: Callable[[], Any]) -> Any:
    """Wait for a list of the nodes in which all three have reported, and return its sums."""

    def traffic() -> Any:
        document = ask_for_nodes()
        return sum(each["traffic"] is not None for each in document["nodes"]) == 3 and document["traffic"]

    return wait_until("all nodes have reported", traffic, timeout_s=20)


def on_links(lab: Lab) -> int:
    return sum(node.namespace.sent_bytes() for node in lab.nodes.values())


def downloaded(node: Node, digest: str) -> int:
    """Return the size of this download's file. containerd may still have the files of cancelled downloads too."""
    names = (node.containerd.content / "ingest").glob("*/ref")
    return sum(each.with_name("data").stat().st_size for each in names if each.read_text().endswith(digest))


def test_bytes_by_source(shared_lab: Lab) -> None:
    """After a failover, a miss, a hit, a shared download and an outage, all reports agree with the lab within 2 %."""
    lab, (first, second, third) = shared_lab, shared_lab.nodes.values()
    for node in lab.nodes.values():
        node.rykte.options += ("--max-slowdown", "off")  # the sums need each pull's source to be known
    fail_over(lab)
    line = logged(third, "failover", 16)
    assert line["outcome"] == "done"
    assert "peers_failed" in line["fallback_reasons"]
    assert line["from_peers"] > 10 * MEBIBYTE
    assert line["failovers"] >= 2
    assert line["slowest_peer"] in ("n1", "n2")
    # The interceptors have swallowed bytes that the holders have sent, so count those only from here on.
    swallowed = counted(lab)["to_peers"] - on_links(lab)

    push(lab, "app", 32, 8)
    first.pull("app:v1")
    wait_until_tag_is_served(second, "app", first)
    second.pull("app:v1")

    lab.upstream.namespace.slow_down(200)
    for pulls in pull_everywhere(lab, Image.of("shared", 16 * MEBIBYTE, 4 * MEBIBYTE)).values():
        assert [pull.outcome().message for pull in pulls] == [""]
    shared = [logged(node, "shared", 20) for node in lab.nodes.values()]

    wait_until_tag_is_served(third, "app", first, second)
    wait_until_equal(
        "n3 has reached the registry", lambda: third.rykte.api("status")["registries"].get(NAME), "up", timeout_s=20
    )
    lab.upstream.process.stop()
    third.pull("app:v1")

    miss, hit, outage = (logged(node, "app", 40) for node in lab.nodes.values())
    assert (miss["from_peers"], hit["from_registry"], outage["from_registry"]) == (0, 0, 0)
    assert "first" in miss["fallback_reasons"]
    assert third.rykte.sample("rykte_registry_down", registry=NAME) == 1
    from_registry = sum(each.sent_bytes for each in lab.upstream.requests() if each.method == "GET")
    east = line["from_peers"] + outage["from_peers"] + shared[2]["from_peers"]
    reports = {
        "metrics": counted(lab),
        "web UI": of_all_nodes(lambda: first.rykte.api("nodes?scope=cluster")),
        "command": of_all_nodes(lambda: second.rykte.run("status", "--cluster")[1]),
    }
    for source, report in reports.items():
        print(source, report, "registry:", from_registry, "links:", on_links(lab))
        assert report["from_registries"] == pytest.approx(from_registry, rel=_CLOSE), source
        assert report["from_peers"] == pytest.approx(on_links(lab), rel=_CLOSE), source
        assert report["to_peers"] - swallowed == pytest.approx(on_links(lab), rel=_CLOSE), source
        # n1 and n2 may have got the shared download from n3, but they got the image `app` within their zone.
        assert 0.98 * east <= report["across_zones"] <= 1.02 * (report["from_peers"] - hit["from_peers"]), source


def test_cancelled_and_unseen_pulls(shared_lab: Lab) -> None:
    """A cancelled pull counts with the bytes that it got. A pull that bypasses the mirror counts too."""
    lab, node, uplink = shared_lab, shared_lab.nodes["n2"], shared_lab.upstream.namespace
    lab.start_mirrors("n2")

    def begin(name: str, mebibytes: int) -> Call:
        """Begin a pull, and let it crawl from the moment at which its layer has a MiB."""
        layer = push(lab, name, mebibytes).layers[0].digest
        uplink.slow_down(8)
        call = node.start_pull(f"{name}:v1", timeout_s=240)
        wait_until("a MiB", lambda: downloaded(node, layer) >= MEBIBYTE, timeout_s=30)
        uplink.slow_down(1)
        return call

    call = begin("cancelled", 64)
    wait_until("the counter moves before the layer's end", lambda: counted(lab)["from_registries"] >= MEBIBYTE)
    call.cancel()
    line = logged(node, "cancelled", 1)
    assert line["outcome"] == "failed"
    assert MEBIBYTE <= line["from_registry"] <= uplink.sent_bytes() < 64 * MEBIBYTE

    lab.without_mirrors("n2")
    before = line["from_registry"]
    call = begin("unseen", 12)
    counted(lab)  # the mirror responds, so it has noticed the download
    uplink.full_speed()
    assert call.outcome().ok
    line = logged(node, "unseen", 12)
    assert (line["fallback_reasons"], line["from_registry"]) == ("unseen", pytest.approx(12 * MEBIBYTE, rel=_CLOSE))
    assert node.rykte.sample("rykte_registry_bytes_total") - before == pytest.approx(12 * MEBIBYTE, rel=_CLOSE)


def test_a_cache_is_named_as_a_possible_sender(shared_lab: Lab) -> None:
    """If a further host of hosts.toml sends an image, the rollout names it, also when another node is asked."""
    node, other, _ = shared_lab.nodes.values()
    cache = f"{shared_lab.upstream.namespace.address}:{PORT}"  # the lab's registry under another name
    (node.containerd.certs / NAME).mkdir()
    (node.containerd.certs / NAME / "hosts.toml").write_text(f'server = "http://{NAME}"\n[host."http://{cache}"]\n')
    shared_lab.start_mirrors(node.name, other.name)
    push(shared_lab, "cached", 2)
    node.pull("cached:v1")

    wait_until("the pull is listed", lambda: other.rykte.api("pulls?scope=cluster")["finished"], timeout_s=30)
    _, rollout = other.rykte.run("pulls", "cached", "--rollout")
    assert [pull["other_hosts"] for pull in rollout["pulls"]] == [[cache]]
    assert rollout["summary"].startswith(f"The registry or {cache} sent ")
