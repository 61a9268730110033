"""The promises hold on each kind of node, from the install to the uninstall."""

import json
import shutil
import time
from collections.abc import Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

import pytest

from app.content.containerd.api import ContainerdApi
from app.doctor.diagnosis import FAULTS, Severity
from app.node.node import MAX_DIAGNOSIS_AGE_S
from app.oci.key import Digest
from lab.images import build_image, tar_layer
from lab.nodes.command import run
from lab.nodes.cri import Call
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.node import Node
from lab.nodes.upstream import LOGIN
from lab.profiles.profile import PROFILES
from lab.waiting import wait_until
from tests.profiles.installation import COMPANY, PUBLIC, Installation, environment

#: The kubelet's pause after the first failed attempt of a pull.
_BACK_OFF_S = 10
_DROPPED = "layers-dropped"


@pytest.fixture(params=PROFILES)
def cluster(request: pytest.FixtureRequest) -> Iterator[Installation]:
    with Installation(request.param) as installation:
        yield installation


def test_story(cluster: Installation) -> None:
    """All promises hold, except for the profile's limits, which `helm test` names."""
    first, second = nodes = tuple(cluster.nodes.values())
    limits = cluster.profile.limits.keys()
    cluster.boot()
    own = push(cluster, "rykte")
    for node in nodes:
        pull(node, f"{PUBLIC}/rykte:v1", own)
    first.collect_garbage()
    assert first.has_whole(own) != cluster.profile.discards_layers
    preloaded = import_an_old_archive(cluster, first, second) if cluster.profile.imports_archives else {}
    files = list(map(cluster.files, nodes))
    cluster.install()

    share_a_download(cluster, first, second)
    start_many_pods(cluster, first, second)
    if _DROPPED not in limits:
        for node in nodes:
            fill_the_disk(cluster, node)
    for registry in (PUBLIC, COMPANY):
        follow_a_tag(cluster, first, second, registry)
    survive_an_outage(cluster, first, second, preloaded)
    assert_helm_test(cluster, limits - {_DROPPED})
    if _DROPPED in limits:
        fill_the_disk(cluster, first)
        wait_until("layers are dropped", lambda: first.rykte.api("status")["store"]["dropped_layers"], timeout_s=20)
        time.sleep(MAX_DIAGNOSIS_AGE_S)  # until then, the node repeats its last diagnosis
        assert_helm_test(cluster, limits)

    assert all(process.is_running() for process in cluster.containers.values())
    cluster.stop_pods()
    assert list(map(cluster.files, nodes)) == files
    cluster.run_uninstall_hook()
    assert list(map(cluster.files, nodes)) == files
    for registry in (PUBLIC, COMPANY):
        pull(second, f"{registry}/rykte:v1", own)


def import_an_old_archive(cluster: Installation, holder: Node, node: Node) -> dict[str, Image]:
    """The holder pulls a tag, and then the other node imports an old image for it. Return the new image by its name."""
    name = f"{PUBLIC}/preloaded:v1"
    new = push(cluster, "preloaded")
    pull(holder, name, new)
    node.containerd.import_as_k3s(name, build_image([tar_layer({"data": b"old"})]))
    return {name: new}


def share_a_download(cluster: Installation, first: Node, second: Node) -> None:
    """A node copies a layer that the other one is still downloading."""
    image, uplink = push(cluster, "shared", size=12 * MEBIBYTE), cluster.upstream.namespace
    uplink.slow_down(4)
    calls = []
    for node in (first, second):
        calls.append(start_pull(node, f"{PUBLIC}/shared:v1"))
        wait_until(f"{node.name} has begun the layer", partial(is_downloading, node), timeout_s=20)
    uplink.full_speed()
    assert [call.outcome().message for call in calls] == ["", ""]
    assert first.has_whole(image)
    assert second.has_whole(image)
    assert first.rykte.sample("rykte_sent_bytes_total", source="growing")


def start_many_pods(cluster: Installation, holder: Node, node: Node) -> None:
    """A node pulls as many images at once as its kubelet allows. Each pod gets the right one, and the mirror lists it.

    The images share a base. Two are in one repository, one has two tags, and one tag has moved since a peer pulled it.
    """
    base = Image.of("base", 200_000).layers
    hold(holder, node, f"{COMPANY}/busy/web:v1", push(cluster, "busy/web", "old"))
    images = {}
    for reference in ("web:v1", "web:v2", "api:v1", "db:v1", "cache:v1"):
        repository, _, tag = f"busy/{reference}".partition(":")
        images[f"{COMPANY}/busy/{reference}"] = image = Image(base + Image.of(reference, 20_000).layers)
        cluster.upstream.push(image, repository, tag, "latest")
    pods = [*images, f"{COMPANY}/busy/web:v1", f"{COMPANY}/busy/api:latest"]
    expected = images | {f"{COMPANY}/busy/api:latest": images[f"{COMPANY}/busy/api:v1"]}
    limit = cluster.profile.max_parallel_pulls
    with ThreadPoolExecutor(len(pods) if limit == "unlimited" else limit) as kubelet:
        outcomes = list(kubelet.map(lambda name: start_pull(node, name).outcome(), pods))
    assert [each.image_id for each in outcomes] == [expected[name].config.digest for name in pods], outcomes

    wait_until("no pull is listed as running", lambda: not node.rykte.api("pulls")["running"], timeout_s=20)
    listed = [each for each in node.rykte.api("pulls")["finished"] if "/busy/" in each["image"]]
    assert {each["state"] for each in listed} == {"done"}
    assert {each["digest"] for each in listed} == {image.digest for image in images.values()}
    for each in listed:
        assert each["image"] in expected
        assert each["digest"] == expected[each["image"]].digest
    assert not node.rykte.sample("rykte_pulls_total", outcome="failed")


def follow_a_tag(cluster: Installation, holder: Node, node: Node, registry: str) -> None:
    """A node gets layers that only its peer has. When the tag moves, it gets the new image, which no peer has."""
    name, old = f"{registry}/app:v1", push(cluster, "app", f"{registry} old")
    hold(holder, node, name, old)
    cluster.upstream.forget("app", [Digest.parse(layer.digest) for layer in old.layers])
    pull(node, name, old)
    pull(node, name, push(cluster, "app", f"{registry} new"))


def survive_an_outage(cluster: Installation, holder: Node, node: Node, held: dict[str, Image]) -> None:
    """A wrong password never works while the registry is up. In an outage, the first attempt works.

    Where the node writes its own files, with a single entry, the second one does.

    `held` has further images to pull in the outage, which the holder has already.
    """
    pushed = dict(held)
    for name in (f"{PUBLIC}/needed:v1", f"{COMPANY}/needed:v1"):
        pushed[name] = push(cluster, "needed", name)
        hold(holder, node, name, pushed[name])
    for pause_s in (0, _BACK_OFF_S):
        time.sleep(pause_s)
        assert not start_pull(node, f"{COMPANY}/needed:v1", "puller:wrong").outcome().ok
    for port in (443, 5443):
        cluster.upstream.namespace.redirect(port, 1)
    if all(each["name"] != "watch-hosts" for each in cluster.pod["containers"]):
        assert not any(start_pull(node, name).outcome().ok for name in pushed)
        time.sleep(_BACK_OFF_S)
    with ThreadPoolExecutor() as kubelet:
        list(kubelet.map(partial(pull, node), pushed, pushed.values()))
    cluster.upstream.namespace.mend()
    wait_until(
        "the outage has ended", lambda: "down" not in node.rykte.api("status")["registries"].values(), timeout_s=40
    )


def fill_the_disk(cluster: Installation, node: Node) -> None:
    """Fill the disk as old images do, to just below the point at which the kubelet removes them."""
    profile, disk = cluster.profile, shutil.disk_usage(node.containerd.root)
    reserve = int(environment(node, cluster.pod["containers"][0])["RYKTE_MIN_FREE_DISK"])
    assert reserve >= profile.eviction_free_percent, "kept layers must not cause evictions"
    size = disk.total * (profile.image_gc_used_percent - 2) // 100 - disk.used
    run("fallocate", "--length", str(size), str(node.containerd.root / "old-images"))


def assert_helm_test(cluster: Installation, expected: Collection[str]) -> None:
    """`helm test` checks all nodes completely, and has only these findings."""
    results = cluster.helm_test()
    nodes = json.loads(results["doctor"].stdout)["nodes"]
    assert {each["node"]: each["skipped"] for each in nodes} == {name: [] for name in cluster.nodes}
    assert {finding["name"] for each in nodes for finding in each["findings"]} == set(expected)
    assert bool(results["doctor"].returncode) == any(FAULTS[name].severity != Severity.NOTICE for name in expected)
    assert results["explain"].returncode == 0


def push(cluster: Installation, repository: str, seed: str = "", size: int = 20_000) -> Image:
    image = Image.of(f"{repository} {seed}", size)
    cluster.upstream.push(image, repository, "v1")
    return image


def start_pull(node: Node, name: str, login: str = LOGIN) -> Call:
    return Call(node.containerd.socket, "PullImage", name, 120, login if name.startswith(COMPANY) else "")


def pull(node: Node, name: str, image: Image) -> None:
    """Pull a name, which must lead to this image."""
    outcome = start_pull(node, name).outcome()
    assert outcome.ok, outcome.message
    with closing(ContainerdApi(node.containerd.socket, "k8s.io")) as api:
        assert [str(each.target.digest) for each in api.images() if each.name == name] == [image.digest]


def hold(holder: Node, other: Node, name: str, image: Image) -> None:
    """Pull an image, let containerd delete what it discards, and wait until the other node knows the holder."""
    pull(holder, name, image)
    holder.collect_garbage()
    assert holder.has_whole(image)
    references = (name, *image.digests)
    wait_until(f"{name} is known", lambda: all(holder.name in other.rykte.holders(each) for each in references))


def is_downloading(node: Node) -> bool:
    return any(path.stat().st_size > 100_000 for path in node.containerd.content.glob("ingest/*/data"))
