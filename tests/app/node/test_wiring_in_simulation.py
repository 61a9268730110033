"""`Node` connects its components to each other. These tests use whole nodes with a simulated containerd and registry.

A component's own tests still pass if `app/node/node.py` forgets to give it an argument or a signal. Each test here
shows a behaviour that would then be lost, so if only this file fails, look there.

Each host has a containerd and a mirror, which is called `n0` on host 0, and so on. If a pull makes no progress, the
mirror checks the registry.

A `Scenario` lists hosts, images, pulls and faults, with times in virtual seconds. Speeds are in bytes per second:
`link` is a host's (125 MB by default), and `uplink` is the registry's. Pulls are by digest, unless they are `by_tag`. A
`Fault` can stop a mirror in order (`RESTART`), kill it (`CRASH`), cut its host off from the registry (`NO_REGISTRY`),
make it send wrong bytes (`MIRROR_CORRUPTS`), or delete its host's images (`REMOVE`).

At each time in `look_times_s`, an operator queries all mirrors, and the outcome has the responses:

- `outcome.mirror_views[time, node]` has the mirror's `status`, its `metrics` and the report of its `doctor`.
- `outcome.cluster_views[time, node]` has the cluster's pulls, as that mirror lists them.
"""

from collections.abc import Mapping
from dataclasses import replace
from math import inf
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from app.bootstrap.loop import READINESS_TIMEOUT_S
from app.transfer.uploads import MIN_UPLOADS_WHEN_BUSY
from lab.simulation.pulls import registry
from lab.simulation.pulls.scenario import (
    MB,
    NEW_CONTAINERD,
    NO_DEADLINE,
    Fault,
    Host,
    Image,
    Mishap,
    Outcome,
    Pull,
    RegistryFault,
    Scenario,
    Secret,
)
from tests.app.node.simulated_nodes import ANY_DISK, SMALL_IMAGE, SMALL_LAYER_BYTES, Simulate


def sum_of_metric(inspection: Mapping[str, Any], name: str, /, **labels: str) -> float:
    """Return the sum of the samples that have these labels. `inspection` is a value of `Outcome.mirror_views`."""
    total = 0.0
    for family in text_string_to_metric_families(inspection["metrics"]):
        for sample in family.samples:
            if sample.name == f"rykte_{name}" and labels.items() <= sample.labels.items():
                total += sample.value
    return total


def log_times(outcome: Outcome, node: str, text: str) -> list[float]:
    """Return the times of a simulated node's log lines that contain this text."""
    lines = (line.split(maxsplit=2) for line in outcome.log if text in line)
    return [float(at_s) for at_s, name, _ in lines if name == node]


def has_logged(outcome: Outcome, node: str, text: str) -> bool:
    return bool(log_times(outcome, node, text))


# -- what operators see: the status, the metrics and the doctor get their facts from the other components --


def test_a_node_inspects_itself_without_being_asked(simulate: Simulate) -> None:
    outcome = simulate(Scenario([Host()], [SMALL_IMAGE], [Pull(host=0, image="app")], look_times_s=[10]))

    status = outcome.mirror_views[10, "n0"]["status"]
    assert status["store"]["verified"] == {"done": 3, "total": 3}  # manifest, config and layer
    assert status["findings"] is not None  # the doctor has run


@pytest.mark.parametrize(
    ("open_option", "is_checked"), [pytest.param("false", True, id="closed"), pytest.param("true", False, id="open")]
)
def test_an_open_node_checks_no_registry_for_an_unknown_image(
    simulate: Simulate, open_option: str, is_checked: bool
) -> None:
    """An *open* node demands no credential, so anybody can send it an image's name.

    That must not make its containerd contact a host of the sender's choice. `outcome.checks` lists the mirrors'
    checks.
    """
    # An image that needs a grant would be checked once it has arrived, to learn whether it is public.
    hosts = [Host(options={"open": open_option, "shared_registry": ["*"]})]
    pulls = [Pull(host=0, image="app", at_s=1, by_tag=True)]
    outage = RegistryFault(status=503, at_s=0, for_s=15)

    outcome = simulate(Scenario(hosts, [SMALL_IMAGE], pulls, registry_faults=[outage]))

    assert bool(outcome.checks) is is_checked


@pytest.mark.parametrize(
    ("host", "is_reported"),
    [
        pytest.param(Host(containerd="2.1.4", downloads_in_chunks=True), True, id="chunks"),
        pytest.param(Host(containerd="2.1.4", downloads_in_chunks=False), False, id="no chunks"),
        pytest.param(Host(containerd="2.1.5", downloads_in_chunks=True), False, id="chunks with the fix"),
    ],
)
def test_the_doctor_warns_of_chunked_downloads_before_containerd_2_1_5(
    simulate: Simulate, host: Host, is_reported: bool
) -> None:
    """containerd can download a layer in parallel ranges. Before 2.1.5, it can't continue these at another host."""
    outcome = simulate(Scenario([host], [Image("app", layers=[5 * MB])], [Pull(host=0, image="app")], look_times_s=[5]))

    report = str(outcome.mirror_views[5, "n0"]["doctor"])
    assert ("chunks-unsafe" in report) is is_reported


def test_a_pull_resolved_by_a_peer_shows_the_age_of_the_digest(simulate: Simulate) -> None:
    """n1 takes all tags for immutable, so it gets the digest from n0. The age counts from n0's latest pull, at 10 s."""
    hosts = [Host(), Host(options={"immutable_tags": "."})]
    pulls = [
        Pull(host=0, image="app", by_tag=True),
        Pull(host=0, image="app", at_s=10, by_tag=True),
        Pull(host=1, image="app", at_s=15, by_tag=True),
    ]

    outcome = simulate(Scenario(hosts, [SMALL_IMAGE], pulls, look_times_s=[22]))

    (pull,) = (each for each in outcome.cluster_views[22, "n1"]["finished"] if each["node"] == "n1")
    assert pull["state"] == "done"
    assert pull["resolver"] == "immutable"
    assert pull["digest_age_s"] == pytest.approx(15 - 10, abs=1)


def test_a_peer_still_lists_the_finished_pulls_of_a_crashed_node(simulate: Simulate) -> None:
    """n0 has sent its history of pulls to n1 before the crash, which has wiped its own memory."""
    faults = [Fault(Mishap.CRASH, at_s=20, for_s=1, host=0)]

    outcome = simulate(Scenario([Host()] * 2, [SMALL_IMAGE], [Pull(host=0, image="app")], faults, look_times_s=[30]))

    assert [(each["node"], each["state"]) for each in outcome.cluster_views[30, "n1"]["finished"]] == [("n0", "done")]


def test_the_status_and_the_metrics_show_a_shared_download(simulate: Simulate) -> None:
    pulls = [Pull(host=0, image="app"), Pull(host=1, image="app", at_s=0.05)]

    # The download takes 5 s, so it still runs when the operator looks.
    outcome = simulate(Scenario([Host()] * 2, [Image("app", layers=[5 * MB])], pulls, uplink=MB, look_times_s=[3]))

    root = outcome.mirror_views[3, "n0"]
    assert sum_of_metric(root, "uploads_running") == 1
    assert sum_of_metric(root, "registry_bytes_total") > 0
    assert sum_of_metric(root, "store_listings_total") > 0
    child = outcome.mirror_views[3, "n1"]
    assert child["status"]["sharing"]["parents"] == ["n0"]
    assert sum_of_metric(child, "herd_depth_count") > 0  # it has measured its distance from the root


def test_an_outage_shows_in_the_status_the_doctor_and_the_metrics(simulate: Simulate) -> None:
    pulls = [Pull(host=0, image="app", by_tag=True), Pull(host=1, image="app", at_s=3, by_tag=True)]
    scenario = Scenario(
        [Host()] * 2,
        [SMALL_IMAGE],
        pulls,
        registry_faults=[RegistryFault(status=503, at_s=2, for_s=100)],
        look_times_s=[25],
    )

    inspection = simulate(scenario).mirror_views[25, "n1"]
    assert inspection["status"]["registries"] == {registry.NAME: "down"}
    assert "503" in inspection["status"]["registry_errors"][registry.NAME]
    assert inspection["doctor"]["outages"] == [registry.NAME]
    assert sum_of_metric(inspection, "registry_down", registry=registry.NAME) == 1
    assert sum_of_metric(inspection, "outage_tags_total") == 1  # n1 has resolved the tag without the registry
    assert sum_of_metric(inspection, "probes_total", result="hit") > 0  # by asking n0


@pytest.mark.parametrize(("status", "hanging"), [(503, []), (None, [registry.NAME])], ids=["503", "no response"])
def test_a_refused_pull_shows_in_the_doctor_and_the_metrics(
    simulate: Simulate, status: int | None, hanging: list[str]
) -> None:
    without_grant = Pull(host=1, image="app", at_s=3, by_tag=True, secret=Secret.WRONG)
    scenario = Scenario(
        [Host()] * 2,
        [SMALL_IMAGE],
        [Pull(host=0, image="app", by_tag=True)],
        broken_pulls=[without_grant],
        needs_login=True,
        registry_faults=[RegistryFault(status=status, at_s=2, for_s=100)],
        look_times_s=[80],
    )

    inspection = simulate(scenario).mirror_views[80, "n1"]

    refused = {"registry": registry.NAME, "repository": "app", "cause": "no_grant", "pulls": 1}
    assert inspection["doctor"]["refused"] == [refused]
    assert inspection["doctor"]["hanging"] == hanging
    assert sum_of_metric(inspection, "refused_pulls", registry=registry.NAME, cause="no_grant") == 1


def test_a_tag_whose_new_image_is_gone_shows_as_refused(simulate: Simulate) -> None:
    images = [SMALL_IMAGE, Image("new", layers=[1000], pushed_to="app", pushed_at_s=5)]
    scenario = Scenario(
        [Host()] * 3,
        images,
        [Pull(host=0, image="app", by_tag=True), Pull(host=1, image="new", at_s=6, by_tag=True)],
        broken_pulls=[Pull(host=2, image="new", at_s=25, by_tag=True)],
        faults=[Fault(Mishap.RESTART, at_s=15, for_s=40, host=1)],
        registry_faults=[RegistryFault(status=503, at_s=20, for_s=40)],
        look_times_s=[45],
    )

    inspection = simulate(scenario).mirror_views[45, "n2"]

    assert sum_of_metric(inspection, "refused_pulls", cause="tag_moved") == 1


def test_a_blocked_registry_is_down_if_a_stored_image_came_from_there(simulate: Simulate) -> None:
    """A registry that never responds may only be a mistyped name.

    After the crash, just the stored image disproves that.
    """
    images = [SMALL_IMAGE, Image("new", layers=[1000])]
    faults = [Fault(Mishap.CRASH, at_s=1, for_s=1, host=0), Fault(Mishap.NO_REGISTRY, at_s=3, for_s=80, host=0)]
    pulls = [Pull(host=0, image="app"), Pull(host=0, image="new", at_s=6, by_tag=True)]

    # Requests to a blocked registry fail only by their timeouts, so the operator looks after more than a minute.
    outcome = simulate(Scenario([Host()], images, pulls, faults, look_times_s=[75], patience_s=60))

    assert outcome.mirror_views[75, "n0"]["status"]["registries"] == {registry.NAME: "down"}


def test_a_blocked_registry_without_a_stored_image_is_only_unreachable(simulate: Simulate) -> None:
    """Nothing shows that this registry has ever worked, so its name may be mistyped. The timeouts take a minute."""
    faults = [Fault(Mishap.NO_REGISTRY, at_s=0, for_s=70, host=0)]
    pulls = [Pull(host=0, image="app", at_s=1, by_tag=True)]

    outcome = simulate(Scenario([Host()], [SMALL_IMAGE], pulls, faults, look_times_s=[68], patience_s=60))

    report = outcome.mirror_views[68, "n0"]["doctor"]
    assert report["outages"] == []
    assert report["unreachable"] == [registry.NAME]


def test_the_doctor_names_the_address_of_a_failed_search_for_members(simulate: Simulate) -> None:
    hosts = [Host(options={"bootstrap": "dns", "bootstrap_dns_name": "10.9.9.9", "bootstrap_peers": None})]
    after_search_s = READINESS_TIMEOUT_S + 5

    outcome = simulate(Scenario(hosts, [SMALL_IMAGE], [Pull(host=0, image="app")], look_times_s=[after_search_s]))

    inspection = outcome.mirror_views[after_search_s, "n0"]
    descriptions = {finding["name"]: finding["what"] for finding in inspection["doctor"]["findings"]}
    assert "10.9.9.9" in descriptions["cluster-not-found"]
    assert sum_of_metric(inspection, "doctor_findings", name="cluster-not-found") == 1


def test_a_pull_counts_as_unpacking_until_containerd_names_the_image(simulate: Simulate) -> None:
    outcome = simulate(Scenario([Host(unpacks_s=3)], [SMALL_IMAGE], [Pull(host=0, image="app")], look_times_s=[10]))

    (pull,) = outcome.cluster_views[10, "n0"]["finished"]
    assert round(pull["unpacking_s"]) == 3


def test_an_excluded_image_is_left_to_containerd_and_the_registry(simulate: Simulate) -> None:
    """This containerd discards unpacked layers. The mirror would keep them only for an image that it can share."""
    hosts = [Host(options=ANY_DISK | {"registry_filter": ["/app$"]}, discards_layers=True)]

    outcome = simulate(Scenario(hosts, [SMALL_IMAGE], [Pull(host=0, image="app")], look_times_s=[5]))

    assert has_logged(outcome, "n0", "fallback_reasons=not_shared")
    assert outcome.mirror_views[5, "n0"]["status"]["store"]["kept_bytes"] == 0


# -- members: the search for other nodes learns when a node is alone --


def test_a_node_notices_at_once_that_its_last_peer_has_left(simulate: Simulate) -> None:
    """n1 is away from second 10 to 15, and n0 must notice meanwhile. The pull only keeps the simulation running."""
    faults = [Fault(Mishap.RESTART, at_s=10, for_s=5, host=1)]

    outcome = simulate(Scenario([Host()] * 2, [SMALL_IMAGE], [Pull(host=0, image="app", at_s=15)], faults))

    assert any(10 <= at_s < 15 for at_s in log_times(outcome, "n0", "alone in the cluster"))


def test_a_node_that_never_searches_says_only_once_that_it_is_alone(simulate: Simulate) -> None:
    """The late pull keeps the simulation running for 150 s, in which a repeated message would show."""
    hosts = [Host(options={"bootstrap": "none", "bootstrap_peers": None})]

    outcome = simulate(Scenario(hosts, [SMALL_IMAGE], [Pull(host=0, image="app", at_s=150)]))

    assert len(log_times(outcome, "n0", "alone in the cluster")) == 1


# -- downloads: the components that send, receive and time a download tell each other what happens --


def test_a_busy_holder_refuses_a_peer_that_can_find_another_source(simulate: Simulate) -> None:
    """A holder is *busy* while it sends `MIN_UPLOADS_WHEN_BUSY` layers, since its link is then probably full.

    n1 requests that many layers from n0, just before n2 asks for them too. `NO_DEADLINE` keeps both from turning to the
    registry because n0 is slow.
    """
    hosts = [Host(link=5 * MB, options=NO_DEADLINE)] * 3
    pulls = [Pull(host=0, image="app"), Pull(host=1, image="app", at_s=5), Pull(host=2, image="app", at_s=5.2)]

    outcome = simulate(Scenario(hosts, [Image("app", layers=[5 * MB] * MIN_UPLOADS_WHEN_BUSY)], pulls))

    assert has_logged(outcome, "n0", "sending too much")


def test_uploads_that_wait_for_the_registry_leave_a_root_available(simulate: Simulate) -> None:
    """Such uploads are slow, but don't fill the root's link, so they are no reason to refuse another request.

    All layers of `new` are on their way from the registry through n0 to n1, when n1 asks n0 for `old` too.
    """
    images = [Image("old", layers=[2 * MB]), Image("new", layers=[4 * MB] * MIN_UPLOADS_WHEN_BUSY)]
    pulls = [
        Pull(host=0, image="old"),
        Pull(host=0, image="new", at_s=5),
        Pull(host=1, image="new", at_s=5.1),
        Pull(host=1, image="old", at_s=7),
    ]

    outcome = simulate(Scenario([Host()] * 2, images, pulls, uplink=4 * MB))

    assert round(outcome.copies) == 1  # the registry has sent each image once
    assert not has_logged(outcome, "n0", "sending too much")


def test_an_excluded_download_is_not_shared_under_another_name(simulate: Simulate) -> None:
    """Both images have the same layer.

    n1 asks for it as part of `app`, while n0 downloads it for the excluded `secret`.
    """
    images_with_same_layer = [Image(name, layers=[], base=[6 * MB]) for name in ("secret", "app")]
    hosts = [Host(options={"registry_filter": ["/secret$"]})] * 2
    # The first download takes 6 s, so it still runs when the second pull begins.
    pulls = [Pull(host=0, image="secret"), Pull(host=1, image="app", at_s=3)]
    # A mirror that starts offers the downloads that it finds running (`resume` in app/herd/reporter.py), and must skip
    # this one. Without the restart, n0 never offers the layer, so the test would pass even if `may_serve` were broken.
    faults = [Fault(Mishap.RESTART, at_s=0.5, for_s=0.3, host=0)]

    outcome = simulate(Scenario(hosts, images_with_same_layer, pulls, faults, uplink=MB))

    assert outcome.pulls[1].registry_bytes > 6 * MB  # the whole layer, so n0 has sent none of it


def test_a_pull_stays_with_a_slow_peer_if_the_registry_is_blocked(simulate: Simulate) -> None:
    """The peer needs 20 s for the image. Normally n1 would *fall back* to the registry, which would fail the pull."""
    slow_sender = Host(link=MB / 2, receive_speed=125 * MB)
    pulls = [Pull(host=0, image="app"), Pull(host=1, image="app", at_s=3)]
    # The pull and the mirror's check each wait for 30 s, before the download begins.
    faults = [Fault(Mishap.NO_REGISTRY, at_s=2, for_s=100, host=1)]

    outcome = simulate(Scenario([slow_sender, Host()], [Image("app", layers=[10 * MB])], pulls, faults))

    assert outcome.pulls[1].registry_bytes == 0
    assert outcome.pulls[1].failures == []
    assert not has_logged(outcome, "n1", "pull fell back")


def test_a_leaving_node_hands_over_the_registrys_measured_speed(simulate: Simulate) -> None:
    """A mirror leaves a slow peer only if it knows that the registry is faster.

    Only n0 has measured the registry, and it restarts at 6 s. Later, n2 copies from the slow root n1.
    """
    images = [Image("earlier", layers=[20 * MB]), Image("app", layers=[20 * MB])]
    hosts = [Host(), Host(link=MB / 2), Host()]
    pulls = [Pull(host=0, image="earlier"), Pull(host=1, image="app", at_s=10), Pull(host=2, image="app", at_s=10.1)]
    faults = [Fault(Mishap.RESTART, at_s=6, for_s=1, host=0)]

    outcome = simulate(Scenario(hosts, images, pulls, faults, uplink=10 * MB))

    assert outcome.pulls[2].registry_bytes > 10 * MB  # more than half of the image, so n2 has left n1


def test_a_removed_image_is_pulled_like_a_new_one(simulate: Simulate) -> None:
    """A node must take the second pull neither for a retry, nor for a sign that a peer has sent wrong bytes."""
    layer_bytes = 5 * MB
    removed_at_s = 5
    first_pulls = [Pull(host=0, image="app"), Pull(host=1, image="app", at_s=2)]
    removals = [Fault(Mishap.REMOVE, at_s=removed_at_s, for_s=0, host=host) for host in (0, 1)]
    second_pulls = [Pull(host=0, image="app", at_s=8), Pull(host=1, image="app", at_s=10)]
    images = [Image("app", layers=[layer_bytes])]

    outcome = simulate(Scenario([Host()] * 2, images, first_pulls + second_pulls, removals, look_times_s=[15]))

    bytes_to_peers = outcome.mirror_views[15, "n0"]["status"]["traffic"]["to_peers"]
    assert round(bytes_to_peers / layer_bytes) == 2  # n1 has trusted n0 both times
    # n0 has left as many requests to the registry in its second pull as in its first.
    misses = log_times(outcome, "n0", "outcome=miss")
    misses_of_first_pull = [at_s for at_s in misses if at_s < removed_at_s]
    assert misses_of_first_pull
    assert len(misses) == 2 * len(misses_of_first_pull)


def test_each_pull_of_an_image_has_its_layers_reordered(simulate: Simulate) -> None:
    """containerd unpacks layers in order, so the mirror wants the first layer to be downloaded first.

    It puts off a request for a later layer by an empty response, which makes containerd ask again. So more requests
    than blobs show that layers were reordered. Each pull has a limit on such responses, and must not inherit the count
    of an earlier pull.
    """
    layers = [8 * MB] * 9
    requests_last_layer_first = Host(containerd=NEW_CONTAINERD, layer_order=range(len(layers))[::-1])
    pulls = [Pull(host=0, image="app", at_s=at_s) for at_s in (0, 5, 10)]
    removals = [Fault(Mishap.REMOVE, at_s=at_s, for_s=0, host=0) for at_s in (4, 9)]

    outcome = simulate(Scenario([requests_last_layer_first], [Image("app", layers)], pulls, removals, uplink=125 * MB))

    requests = log_times(outcome, "n0", "request method=GET")
    requests_of_first_pull = [at_s for at_s in requests if at_s < 5]
    requests_of_last_pull = [at_s for at_s in requests if at_s >= 10]
    blob_count = len(layers) + 2  # with the manifest and the config
    assert len(requests_of_first_pull) > blob_count
    assert len(requests_of_last_pull) == len(requests_of_first_pull)


def test_a_peer_that_sends_wrong_bytes_fails_only_one_attempt(simulate: Simulate) -> None:
    """After containerd has rejected a peer's layer, the node verifies the next download before it sends a byte."""
    hosts = [Host(link=10 * MB), Host()]
    pulls = [Pull(host=0, image="app"), Pull(host=1, image="app", at_s=2)]
    faults = [Fault(Mishap.MIRROR_CORRUPTS, at_s=2.1, for_s=15, host=0)]  # begins in the middle of the layer

    outcome = simulate(Scenario(hosts, [Image("app", layers=[5 * MB])], pulls, faults))

    assert has_logged(outcome, "n1", "containerd did not accept a layer")
    assert len(outcome.pulls[1].failures) == 1
    assert outcome.pulls[1].registry_bytes >= 5 * MB


def test_a_restarted_mirror_finds_a_download_that_began_earlier(simulate: Simulate) -> None:
    """The mirror is down when the pull begins, so containerd goes straight to the registry, for 3 s."""
    faults = [Fault(Mishap.CRASH, at_s=0, for_s=1, host=0)]
    pulls = [Pull(host=0, image="app", at_s=0.5)]

    outcome = simulate(Scenario([Host()], [Image("app", layers=[3 * MB])], pulls, faults, uplink=MB, look_times_s=[8]))

    assert sum_of_metric(outcome.mirror_views[8, "n0"], "registry_bytes_total") == 3 * MB
    assert [pull["state"] for pull in outcome.cluster_views[8, "n0"]["finished"]] == ["done"]


# -- kept layers --
# containerd can be set to discard a layer once it is unpacked, and then no peer could get the layer. The mirror *keeps*
# it by a *link*: a label on the manifest, which protects the layer from containerd's garbage collection.


def test_layers_are_linked_early_and_still_count_after_a_crash(simulate: Simulate) -> None:
    """containerd can unpack and discard layers as soon as it has the config, so the links must exist by then."""
    hosts = [Host(options=ANY_DISK, discards_layers=True)]
    faults = [Fault(Mishap.CRASH, at_s=2, for_s=1, host=0)]

    outcome = simulate(Scenario(hosts, [SMALL_IMAGE], [Pull(host=0, image="app")], faults, look_times_s=[6]))

    (linked_at_s,) = log_times(outcome, "n0", "links to layers changed")
    _manifest_at_s, config_at_s, _layer_at_s = log_times(outcome, "n0", "request method=GET")
    assert linked_at_s <= config_at_s
    assert outcome.mirror_views[6, "n0"]["status"]["store"]["kept_bytes"] == SMALL_LAYER_BYTES


def test_an_image_whose_layers_are_not_on_the_disk_counts_as_incomplete(simulate: Simulate) -> None:
    """The snapshotter `soci` reads layers from the registry, and never stores them."""
    hosts = [Host(options=ANY_DISK, discards_layers=True, snapshotter="soci")]

    outcome = simulate(Scenario(hosts, [SMALL_IMAGE], [Pull(host=0, image="app")], look_times_s=[5]))

    assert outcome.mirror_views[5, "n0"]["status"]["store"]["incomplete_images"] == 1


def test_layers_are_linked_again_if_a_removed_image_returns(simulate: Simulate) -> None:
    """Another namespace has the same blobs, so no file vanishes.

    Only the image's new name shows that the links are gone.
    """
    hosts = [Host(options=ANY_DISK, discards_layers=True, shares_blobs=True)]
    pulls = [Pull(host=0, image="app"), Pull(host=0, image="app", at_s=5)]

    outcome = simulate(
        Scenario(hosts, [SMALL_IMAGE], pulls, [Fault(Mishap.REMOVE, at_s=5, for_s=0, host=0)], look_times_s=[10])
    )

    assert [int(at_s) for at_s in log_times(outcome, "n0", "links to layers changed")] == [0, 5]


def test_layers_that_a_peer_has_are_dropped_first(simulate: Simulate) -> None:
    """n1 pulls 9 MB onto a disk of 6 MB, so it must free 3 MB.

    Dropping the layer of 5 MB would do, but no peer has that one. So n1 drops the two base layers, which n0 has too.
    """
    images = [Image("base", layers=[], base=[2 * MB] * 2), Image("app", layers=[5 * MB], base=[2 * MB] * 2)]
    hosts = [Host(), Host(options=ANY_DISK, discards_layers=True, disk_bytes=6 * MB)]

    outcome = simulate(
        Scenario(hosts, images, [Pull(host=0, image="base"), Pull(host=1, image="app", at_s=3)], look_times_s=[5])
    )

    first_drop = next(line for line in outcome.log if "dropped kept layers" in line)
    assert first_drop.endswith("layers=2")


# -- the options file --

SHARE_ALL = "shared-registry = ['*']"


def outage_with_options(path, image: Image, *, at_start: str, later: str, later_at_s: float, status=503) -> Scenario:
    """n0 pulls the image, and the registry fails from 20 s on. At 25 s, a pod without a secret needs it on n1."""
    path.write_text(at_start)
    pod = Pull(host=1, image="app", at_s=25, by_tag=True, secret=Secret.NONE, max_failures=6)
    return Scenario(
        hosts=[Host(options={"options_file": str(path)})] * 2,
        images=[image],
        pulls=[Pull(host=0, image="app", by_tag=True)],
        broken_pulls=[pod],
        needs_login=True,
        registry_faults=[RegistryFault(status, at_s=20, for_s=120)],
        file_writes=[(later_at_s, str(path), later)],
        look_times_s=[135],  # the run lasts until then
    )


def test_a_registry_that_is_shared_during_an_outage_opens_at_the_pods_next_attempt(
    simulate: Simulate, tmp_path
) -> None:
    outcome = simulate(outage_with_options(tmp_path / "o", SMALL_IMAGE, at_start="", later=SHARE_ALL, later_at_s=40))

    (pod,) = outcome.broken_pulls
    assert len(pod.failures) == 1
    assert pod.is_resolved_by_mirror


def test_tags_that_become_stale_during_a_rate_limit_are_resolved(simulate: Simulate, tmp_path) -> None:
    public = replace(SMALL_IMAGE, owner=Secret.NONE)
    later = "stale-tags = '.'"

    outcome = simulate(outage_with_options(tmp_path / "o", public, at_start="", later=later, later_at_s=50, status=429))

    (pod,) = outcome.broken_pulls
    assert 50 < 25 + pod.seconds < 140
    assert pod.is_resolved_by_mirror


@pytest.mark.parametrize(("owner", "starts"), [(Secret.NONE, True), (Secret.RIGHT, False)], ids=["public", "private"])
def test_a_registry_that_is_no_longer_shared_keeps_only_its_public_images_open(
    simulate: Simulate, tmp_path, owner: Secret, starts: bool
) -> None:
    image = replace(SMALL_IMAGE, owner=owner)

    outcome = simulate(outage_with_options(tmp_path / "o", image, at_start=SHARE_ALL, later="", later_at_s=10))

    (pod,) = outcome.broken_pulls
    assert (pod.seconds < inf) is starts
    assert bool(pod.failures) is not starts
