"""`Node` connects its components to each other. These tests use whole nodes with a simulated containerd.

As in test_wiring.py, each test shows a behaviour that is lost if `app/node/node.py` forgets an argument or a signal.

A `Scenario` lists hosts, images, pulls and faults, with times in virtual seconds. The node on host 0 is called `n0`,
and so on. At each time in `looks_s`, an operator queries all nodes, and the outcome has the responses:

- `outcome.inspected[time, node]` has the node's `status`, its `metrics` and the report of its `doctor`.
- `outcome.seen[time, node]` has the cluster's pulls, as that node lists them.

If several nodes pull a new layer at once, only the *root* downloads it from the registry, and its *children* copy it.
"""

from collections.abc import Mapping
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from app.bootstrap.loop import READINESS_TIMEOUT_S
from app.transfer.uploads import MIN_UPLOADS_WHEN_BUSY
from lab.simulation.pulls import registry
from lab.simulation.pulls.scenario import (
    MB,
    NEW,
    NO_DEADLINE,
    Fault,
    Host,
    Image,
    Mishap,
    Outcome,
    Pull,
    RegistryFault,
    Scenario,
)
from tests.app.node.simulated_nodes import ANY_DISK, SMALL_IMAGE, SMALL_LAYER_BYTES, Simulate


def sum_of_metric(inspection: Mapping[str, Any], name: str, /, **labels: str) -> float:
    """Return the sum of the samples that have these labels. `inspection` is a value of `Outcome.inspected`."""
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


# -- what operators see --


def test_a_node_verifies_its_blobs_and_runs_its_doctor_without_being_asked(simulate: Simulate) -> None:
    outcome = simulate(Scenario([Host()], [SMALL_IMAGE], [Pull(host=0, image="app")], looks_s=[10]))

    status = outcome.inspected[10, "n0"]["status"]
    assert status["store"]["verified"] == {"done": 3, "total": 3}  # manifest, config and layer
    assert status["findings"] is not None


@pytest.mark.parametrize(
    ("open_option", "is_checked"), [pytest.param("false", True, id="closed"), pytest.param("true", False, id="open")]
)
def test_an_open_node_checks_no_registry_for_a_name_that_no_node_has(
    simulate: Simulate, open_option: str, is_checked: bool
) -> None:
    """Anybody can send a name to an open node, and must not make its containerd contact a host of their choice."""
    hosts = [Host(options={"open": open_option})]
    pulls = [Pull(host=0, image="app", at_s=1, by_tag=True)]
    outage = RegistryFault(status=503, at_s=0, for_s=15)

    outcome = simulate(Scenario(hosts, [SMALL_IMAGE], pulls, registry_faults=[outage]))

    assert (outcome.checks > 0) is is_checked


@pytest.mark.parametrize(
    ("host", "is_reported"),
    [
        pytest.param(Host(containerd="2.1.4", chunks=True), True, id="chunks"),
        pytest.param(Host(containerd="2.1.4", chunks=False), False, id="no chunks"),
        pytest.param(Host(containerd="2.1.5", chunks=True), False, id="chunks with the fix"),
    ],
)
def test_the_doctor_reports_chunks_that_containerd_can_not_continue_elsewhere(
    simulate: Simulate, host: Host, is_reported: bool
) -> None:
    outcome = simulate(Scenario([host], [Image("app", layers=[5 * MB])], [Pull(host=0, image="app")], looks_s=[5]))

    report = str(outcome.inspected[5, "n0"]["doctor"])
    assert ("chunks-unsafe" in report) is is_reported


def test_the_pull_of_an_immutable_tag_says_when_the_peer_last_pulled_the_tag(simulate: Simulate) -> None:
    hosts = [Host(), Host(options={"immutable_tags": "."})]
    pulls = [
        Pull(host=0, image="app", by_tag=True),
        Pull(host=0, image="app", at_s=10, by_tag=True),
        Pull(host=1, image="app", at_s=15, by_tag=True),
    ]

    outcome = simulate(Scenario(hosts, [SMALL_IMAGE], pulls, looks_s=[22]))

    (pull,) = (each for each in outcome.seen[22, "n1"]["finished"] if each["node"] == "n1")
    assert pull["state"] == "done"
    assert pull["resolver"] == "immutable"
    assert pull["digest_age_s"] == pytest.approx(15 - 10, abs=1)


def test_a_peer_still_lists_the_finished_pulls_of_a_crashed_node(simulate: Simulate) -> None:
    faults = [Fault(Mishap.CRASH, at_s=20, for_s=1, host=0)]

    outcome = simulate(Scenario([Host()] * 2, [SMALL_IMAGE], [Pull(host=0, image="app")], faults, looks_s=[30]))

    assert [(each["node"], each["state"]) for each in outcome.seen[30, "n1"]["finished"]] == [("n0", "done")]


def test_the_status_and_the_metrics_show_a_shared_download(simulate: Simulate) -> None:
    pulls = [Pull(host=0, image="app"), Pull(host=1, image="app", at_s=0.05)]

    # The download takes 5 s, so it still runs when the operator looks.
    outcome = simulate(Scenario([Host()] * 2, [Image("app", layers=[5 * MB])], pulls, uplink=MB, looks_s=[3]))

    root = outcome.inspected[3, "n0"]
    assert sum_of_metric(root, "uploads_running") == 1
    assert sum_of_metric(root, "registry_bytes_total") > 0
    assert sum_of_metric(root, "store_listings_total") > 0
    child = outcome.inspected[3, "n1"]
    assert child["status"]["sharing"]["parents"] == ["n0"]
    assert sum_of_metric(child, "herd_depth_count") > 0


def test_the_status_the_doctor_and_the_metrics_name_a_registry_that_is_down(simulate: Simulate) -> None:
    pulls = [Pull(host=0, image="app", by_tag=True), Pull(host=1, image="app", at_s=3, by_tag=True)]
    scenario = Scenario(
        [Host()] * 2, [SMALL_IMAGE], pulls, registry_faults=[RegistryFault(status=503, at_s=2, for_s=100)], looks_s=[25]
    )

    inspection = simulate(scenario).inspected[25, "n1"]
    assert inspection["status"]["registries"] == {registry.NAME: "down"}
    assert "503" in inspection["status"]["registry_errors"][registry.NAME]
    assert inspection["doctor"]["outages"] == [registry.NAME]
    assert sum_of_metric(inspection, "registry_down", registry=registry.NAME) == 1
    assert sum_of_metric(inspection, "outage_tags_total") == 1
    assert sum_of_metric(inspection, "probes_total", result="hit") > 0


def test_a_restarted_mirror_reports_an_outage_of_a_registry_from_which_it_has_an_image(simulate: Simulate) -> None:
    """Only the stored image shows the new mirror that the registry exists, and that its name is not mistyped."""
    images = [SMALL_IMAGE, Image("new", layers=[1000])]
    faults = [Fault(Mishap.CRASH, at_s=1, for_s=1, host=0), Fault(Mishap.BLOCK, at_s=3, for_s=80, host=0)]
    pulls = [Pull(host=0, image="app"), Pull(host=0, image="new", at_s=6, by_tag=True)]

    # Requests to a blocked registry fail only by their timeouts, so the operator looks late.
    outcome = simulate(Scenario([Host()], images, pulls, faults, looks_s=[75], patience_s=60))

    assert outcome.inspected[75, "n0"]["status"]["registries"] == {registry.NAME: "down"}


def test_a_registry_from_which_no_node_has_an_image_is_unreachable_and_not_down(simulate: Simulate) -> None:
    faults = [Fault(Mishap.BLOCK, at_s=0, for_s=70, host=0)]
    pulls = [Pull(host=0, image="app", at_s=1, by_tag=True)]

    outcome = simulate(Scenario([Host()], [SMALL_IMAGE], pulls, faults, looks_s=[68], patience_s=60))

    report = outcome.inspected[68, "n0"]["doctor"]
    assert report["outages"] == []
    assert report["unreachable"] == [registry.NAME]


def test_the_doctor_names_the_address_at_which_a_lonely_node_has_found_nobody(simulate: Simulate) -> None:
    hosts = [Host(options={"bootstrap": "dns", "bootstrap_dns_name": "10.9.9.9", "bootstrap_peers": None})]
    after_search_s = READINESS_TIMEOUT_S + 5

    outcome = simulate(Scenario(hosts, [SMALL_IMAGE], [Pull(host=0, image="app")], looks_s=[after_search_s]))

    inspection = outcome.inspected[after_search_s, "n0"]
    descriptions = {finding["name"]: finding["what"] for finding in inspection["doctor"]["findings"]}
    assert "10.9.9.9" in descriptions["cluster-not-found"]
    assert sum_of_metric(inspection, "doctor_findings", name="cluster-not-found") == 1


def test_a_pull_counts_as_unpacking_until_containerd_names_the_image(simulate: Simulate) -> None:
    outcome = simulate(Scenario([Host(unpacks_s=3)], [SMALL_IMAGE], [Pull(host=0, image="app")], looks_s=[10]))

    (pull,) = outcome.seen[10, "n0"]["finished"]
    assert round(pull["unpacking_s"]) == 3


def test_an_excluded_image_is_logged_as_not_shared_and_its_layers_are_not_kept(simulate: Simulate) -> None:
    hosts = [Host(options=ANY_DISK | {"registry_filter": ["/app$"]}, discards_layers=True)]

    outcome = simulate(Scenario(hosts, [SMALL_IMAGE], [Pull(host=0, image="app")], looks_s=[5]))

    assert log_times(outcome, "n0", "fallback_reasons=not_shared")
    assert outcome.inspected[5, "n0"]["status"]["store"]["kept_bytes"] == 0


# -- members --


def test_a_node_searches_for_members_as_soon_as_its_last_peer_has_left(simulate: Simulate) -> None:
    faults = [Fault(Mishap.RESTART, at_s=10, for_s=5, host=1)]

    outcome = simulate(Scenario([Host()] * 2, [SMALL_IMAGE], [Pull(host=0, image="app", at_s=15)], faults))

    assert any(10 <= at_s < 15 for at_s in log_times(outcome, "n0", "alone in the cluster"))


def test_a_node_without_a_bootstrapper_says_only_once_that_it_is_alone(simulate: Simulate) -> None:
    """The late pull only keeps the simulation running."""
    hosts = [Host(options={"bootstrap": "none", "bootstrap_peers": None})]

    outcome = simulate(Scenario(hosts, [SMALL_IMAGE], [Pull(host=0, image="app", at_s=150)]))

    assert len(log_times(outcome, "n0", "alone in the cluster")) == 1


# -- downloads --


def test_a_busy_holder_refuses_a_peer_that_can_find_another_source(simulate: Simulate) -> None:
    """n1 makes n0 busy with the image's layers, just before n2 asks for them too."""
    hosts = [Host(link=5 * MB, options=NO_DEADLINE)] * 3
    pulls = [Pull(host=0, image="app"), Pull(host=1, image="app", at_s=5), Pull(host=2, image="app", at_s=5.2)]

    outcome = simulate(Scenario(hosts, [Image("app", layers=[5 * MB] * MIN_UPLOADS_WHEN_BUSY)], pulls))

    assert log_times(outcome, "n0", "sending too much")


def test_uploads_that_wait_for_a_slow_registry_do_not_make_a_root_busy(simulate: Simulate) -> None:
    """All layers of `new` are on their way from the registry through n0 to n1, when n1 asks n0 for `old` too."""
    images = [Image("old", layers=[2 * MB]), Image("new", layers=[4 * MB] * MIN_UPLOADS_WHEN_BUSY)]
    pulls = [
        Pull(host=0, image="old"),
        Pull(host=0, image="new", at_s=5),
        Pull(host=1, image="new", at_s=5.1),
        Pull(host=1, image="old", at_s=7),
    ]

    outcome = simulate(Scenario([Host()] * 2, images, pulls, uplink=4 * MB))

    assert round(outcome.copies) == 1
    assert not log_times(outcome, "n0", "sending too much")


def test_the_running_download_of_an_excluded_image_is_not_shared_under_another_name(simulate: Simulate) -> None:
    images_with_same_layer = [Image(name, layers=[], base=[6 * MB]) for name in ("secret", "app")]
    hosts = [Host(options={"registry_filter": ["/secret$"]})] * 2
    # The first download takes 6 s, so it still runs when the second pull begins.
    pulls = [Pull(host=0, image="secret"), Pull(host=1, image="app", at_s=3)]
    faults = [Fault(Mishap.RESTART, at_s=0.5, for_s=0.3, host=0)]

    outcome = simulate(Scenario(hosts, images_with_same_layer, pulls, faults, uplink=MB))

    assert outcome.pulls[1].registry_bytes > 6 * MB


def test_a_pull_stays_with_a_slow_peer_if_its_node_can_not_reach_the_registry(simulate: Simulate) -> None:
    slow_sender = Host(link=MB / 2, receives=125 * MB)
    pulls = [Pull(host=0, image="app"), Pull(host=1, image="app", at_s=3)]
    faults = [Fault(Mishap.BLOCK, at_s=2, for_s=40, host=1)]

    outcome = simulate(Scenario([slow_sender, Host()], [Image("app", layers=[10 * MB])], pulls, faults))

    assert outcome.pulls[1].registry_bytes == 0
    assert outcome.pulls[1].failures == []
    assert not log_times(outcome, "n1", "pull fell back")


def test_a_leaving_node_hands_over_what_it_knows_about_the_registrys_speed(simulate: Simulate) -> None:
    """Only n0 has measured the registry. Without its result, n2 would not know that its root n1 is too slow."""
    images = [Image("earlier", layers=[20 * MB]), Image("app", layers=[20 * MB])]
    hosts = [Host(), Host(link=MB / 2), Host()]
    pulls = [Pull(host=0, image="earlier"), Pull(host=1, image="app", at_s=10), Pull(host=2, image="app", at_s=10.1)]
    faults = [Fault(Mishap.RESTART, at_s=6, for_s=1, host=0)]

    outcome = simulate(Scenario(hosts, images, pulls, faults, uplink=10 * MB))

    assert outcome.pulls[2].registry_bytes > 10 * MB


def test_a_removed_image_is_pulled_like_a_new_one(simulate: Simulate) -> None:
    """A node must take the second pull neither for a retry, nor for a sign that a peer has sent wrong bytes."""
    layer_bytes = 5 * MB
    removed_at_s = 5
    first_pulls = [Pull(host=0, image="app"), Pull(host=1, image="app", at_s=2)]
    removals = [Fault(Mishap.REMOVE, at_s=removed_at_s, for_s=0, host=host) for host in (0, 1)]
    second_pulls = [Pull(host=0, image="app", at_s=8), Pull(host=1, image="app", at_s=10)]
    images = [Image("app", layers=[layer_bytes])]

    outcome = simulate(Scenario([Host()] * 2, images, first_pulls + second_pulls, removals, looks_s=[15]))

    bytes_to_peers = outcome.inspected[15, "n0"]["status"]["traffic"]["to_peers"]
    assert round(bytes_to_peers / layer_bytes) == 2
    misses = log_times(outcome, "n0", "outcome=miss")
    misses_of_first_pull = [at_s for at_s in misses if at_s < removed_at_s]
    assert misses_of_first_pull
    assert len(misses) == 2 * len(misses_of_first_pull)


def test_the_layers_are_reordered_again_in_a_later_pull_of_the_same_image(simulate: Simulate) -> None:
    """The mirror reorders layers by empty responses, which make containerd ask again. Each pull has its own limit."""
    layers = [8 * MB] * 9
    requests_last_layer_first = Host(containerd=NEW, order=range(len(layers))[::-1])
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
    faults = [Fault(Mishap.LIE, at_s=2.1, for_s=15, host=0)]  # begins in the middle of the layer

    outcome = simulate(Scenario(hosts, [Image("app", layers=[5 * MB])], pulls, faults))

    assert log_times(outcome, "n1", "containerd did not accept a layer")
    assert len(outcome.pulls[1].failures) == 1
    assert outcome.pulls[1].registry_bytes >= 5 * MB


def test_a_restarted_mirror_counts_and_lists_a_download_that_began_without_it(simulate: Simulate) -> None:
    faults = [Fault(Mishap.CRASH, at_s=0, for_s=1, host=0)]
    pulls = [Pull(host=0, image="app", at_s=0.5)]

    outcome = simulate(Scenario([Host()], [Image("app", layers=[3 * MB])], pulls, faults, uplink=MB, looks_s=[8]))

    assert sum_of_metric(outcome.inspected[8, "n0"], "registry_bytes_total") == 3 * MB
    assert [pull["state"] for pull in outcome.seen[8, "n0"]["finished"]] == ["done"]


# -- kept layers: if containerd would discard an unpacked layer, the node keeps it by *linking* it to the manifest --


def test_layers_are_linked_before_the_config_is_served_and_are_known_after_a_crash(simulate: Simulate) -> None:
    hosts = [Host(options=ANY_DISK, discards_layers=True)]
    faults = [Fault(Mishap.CRASH, at_s=2, for_s=1, host=0)]

    outcome = simulate(Scenario(hosts, [SMALL_IMAGE], [Pull(host=0, image="app")], faults, looks_s=[6]))

    (linked_at_s,) = log_times(outcome, "n0", "links to layers changed")
    _manifest_at_s, config_at_s, _layer_at_s = log_times(outcome, "n0", "request method=GET")
    assert linked_at_s <= config_at_s
    assert outcome.inspected[6, "n0"]["status"]["store"]["kept_bytes"] == SMALL_LAYER_BYTES


def test_an_image_whose_layers_are_not_on_the_disk_counts_as_incomplete(simulate: Simulate) -> None:
    """The snapshotter `soci` reads layers from the registry, and never stores them."""
    hosts = [Host(options=ANY_DISK, discards_layers=True, snapshotter="soci")]

    outcome = simulate(Scenario(hosts, [SMALL_IMAGE], [Pull(host=0, image="app")], looks_s=[5]))

    assert outcome.inspected[5, "n0"]["status"]["store"]["incomplete_images"] == 1


def test_layers_are_linked_again_if_a_removed_image_returns(simulate: Simulate) -> None:
    """If another namespace keeps the files of a removed image, only its new name shows that the links are gone."""
    hosts = [Host(options=ANY_DISK, discards_layers=True, shares_blobs=True)]
    pulls = [Pull(host=0, image="app"), Pull(host=0, image="app", at_s=5)]

    outcome = simulate(
        Scenario(hosts, [SMALL_IMAGE], pulls, [Fault(Mishap.REMOVE, at_s=5, for_s=0, host=0)], looks_s=[10])
    )

    assert [int(at_s) for at_s in log_times(outcome, "n0", "links to layers changed")] == [0, 5]


def test_layers_that_a_peer_has_are_dropped_first(simulate: Simulate) -> None:
    """To free 3 MB, a node drops two layers that a peer has, and not the last copy of a larger one."""
    images = [Image("base", layers=[], base=[2 * MB] * 2), Image("app", layers=[5 * MB], base=[2 * MB] * 2)]
    hosts = [Host(), Host(options=ANY_DISK, discards_layers=True, disk_bytes=6 * MB)]

    outcome = simulate(
        Scenario(hosts, images, [Pull(host=0, image="base"), Pull(host=1, image="app", at_s=3)], looks_s=[5])
    )

    first_drop = next(line for line in outcome.log if "dropped kept layers" in line)
    assert first_drop.endswith("layers=2")
