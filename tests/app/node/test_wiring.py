"""The parts of a node are started, and are connected to each other. Each test fails if one such call is missing."""

import json
import sys
import time
from collections.abc import Mapping
from types import FrameType
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families
from structlog.testing import capture_logs

from app import __version__
from app.access.access import Access, http_key
from app.access.headers import FORWARDED_BY
from app.admin.reporting.collector import PREFIX as REPORTS_PREFIX
from app.admin.reporting.pull_history import PREFIX as HISTORY_PREFIX
from app.bootstrap.loop import READINESS_TIMEOUT_S
from app.deadline.exchange import RATES_PREFIX
from app.directory.service import DIRECTORY_PREFIX
from app.fetch.rejections import REJECTIONS_PREFIX
from app.node.node import MAX_DIAGNOSIS_AGE_S, Node
from app.oci.key import parse_image_name
from app.oci.platform import own_platform
from app.peers.errors import PeerError
from app.registry.views import DOCTOR_PATH
from app.telemetry.metrics import sum_series
from app.transfer.uploads import MIN_UPLOADS_WHEN_BUSY
from lab.fakes.agent import RPC_PORT
from lab.images import build_index, write_layout
from lab.loopback.engines import TIMEOUT_S, fresh_host, wait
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
from tests.app.node.scene import IMAGE, LAYER, MANIFEST, NAME, TAG, TOKEN, Options, Scene, api, ask
from tests.gossip.wire.encryption import KEYS
from tests.http_client import Client

_SMALL = [Image("app", [1000])]
_CLOSED = {"open": "false", "key_file": "{folder}/key"}
_NO_CONTAINERD = {"store": "containerd", "layout_path": None, "containerd_socket": "{folder}/none.sock"}
#: The simulation measures the real disk, which may have less room than the default demands.
_ANY_DISK = {"min_free_disk": "0"}


def start_pair(scene: Scene, holder: Options, empty: Options) -> tuple[Node, Node]:
    """Start a node with the image and one without, and wait until the second one knows the content of the first."""
    first = scene.start(holder)
    wait(lambda: metric(first, "advertised_keys") > 0)
    joins = {
        "node_name": "empty",
        "layout_path": "{folder}/empty",
        "bootstrap": "static",
        "bootstrap_peers": scene.host,
    }
    second = scene.start({**joins, **empty}, scene.other)
    wait(lambda: bool(second.directory.sample(IMAGE.layers[0].digest.fingerprint, 1)))
    return first, second


def metric(node: Node, name: str, /, **labels: str) -> float | None:
    return node.metrics.registry.get_sample_value(f"rykte_{name}", labels)


def scraped(found: Mapping[str, Any], name: str, /, **labels: str) -> float:
    """Return the sum of a simulated node's samples that have these labels. `found` is from `Outcome.inspected`."""
    samples = (each for family in text_string_to_metric_families(found["metrics"]) for each in family.samples)
    return sum(each.value for each in samples if each.name == f"rykte_{name}" and labels.items() <= each.labels.items())


def logged(outcome: Outcome, node: str, text: str) -> list[float]:
    """Return the times of a simulated node's log lines that contain this text."""
    lines = (line.split(maxsplit=2) for line in outcome.log if text in line)
    return [float(at_s) for at_s, name, _ in lines if name == node]


def test_background_work_starts(scene: Scene) -> None:
    """Without a request, a node verifies its disk and runs its doctor."""
    outcome = scene.simulate(Scenario([Host()], _SMALL, [Pull(0, "app")], looks_s=[10]))
    status = outcome.inspected[10, "n0"]["status"]
    assert status["store"]["verified"] == {"done": 3, "total": 3}
    assert status["findings"] is not None


@pytest.mark.parametrize(("is_open", "is_checked"), [("false", True), ("true", False)])
def test_a_stranger_causes_no_check(scene: Scene, is_open: str, is_checked: bool) -> None:
    """With `--open`, anybody can send a name, so a name that no node has makes containerd check no registry."""
    hosts = [Host(options={"open": is_open})]
    outage = RegistryFault(503, 0, 15)
    outcome = scene.simulate(Scenario(hosts, _SMALL, [Pull(0, "app", 1, by_tag=True)], registry_faults=[outage]))
    assert (outcome.checks > 0) is is_checked


@pytest.mark.parametrize(("pattern", "status"), [("/other/", 200), ("/team/", 404)])
def test_excluded_layer_under_another_name(scene: Scene, pattern: str, status: int) -> None:
    """A client can't get the layer of an excluded image by naming a repository that is admitted."""
    node = scene.start({"registry_filter": [pattern]})
    assert ask(node, LAYER.replace("team/app", "public/app")).status == status


def test_strict_manifest_is_not_advertised(scene: Scene) -> None:
    """A node announces the layers and the config of a strict image, but neither its tag nor its manifest."""
    public = scene.start({})
    strict = scene.start({"strict_registry": ["registry.example"]}, scene.other)
    wait(lambda: (metric(public, "advertised_keys"), metric(strict, "advertised_keys")) == (5, 3))


def test_strict_manifest_under_another_name(scene: Scene) -> None:
    """A node does not serve a strict manifest at the path of a blob, neither its own nor that of a peer."""
    as_blob = MANIFEST.replace("manifests", "blobs")
    strict = {"strict_registry": ["registry.example"]}
    holder, empty = start_pair(scene, {}, strict)
    assert [ask(node, as_blob).status for node in (holder, empty)] == [200, 404]
    assert ask(scene.start(strict, fresh_host()), as_blob).status == 404


def test_closed_nodes(scene: Scene) -> None:
    """Nodes with a key serve each other and a client with the token. They refuse a stranger, and count that."""
    _, node = start_pair(scene, _CLOSED, _CLOSED)
    wait(lambda: ask(node, LAYER, f"Authorization: {TOKEN}").status == 200)
    assert ask(node, LAYER).status == 401
    assert node.admits({"HTTP_AUTHORIZATION": TOKEN, "QUERY_STRING": "", "PATH_INFO": "/v2/"})
    assert not node.admits({"QUERY_STRING": "", "PATH_INFO": "/v2/"})
    node.record_refusal("no_credential", "127.0.0.1")
    assert metric(node, "access_refused_total", reason="no_credential") == 2


def test_new_key_needs_no_restart(scene: Scene) -> None:
    """A running node reads its key file again."""
    node = scene.start(_CLOSED | {"key_file": "{folder}/other-key"})
    (scene.folder / "other-key").write_text(f"{KEYS[1].text()}\n{KEYS[0].text()}")
    wait(lambda: api(node, "status")["gossip"]["keys"] == 2)
    assert ask(node, LAYER, f"Authorization: {TOKEN}").status == 200


def test_peer_asks_for_a_rehash(scene: Scene) -> None:
    """A node hashes a blob again if a peer has got wrong bytes for it."""
    holder, empty = start_pair(scene, {}, {})
    assert ask(holder, LAYER).status == 200
    digest = IMAGE.layers[0].digest
    with capture_logs() as lines:
        empty.peers.post(holder.membership.local(), f"{REJECTIONS_PREFIX}/rehash", str(digest).encode(), 0)
    (line,) = (each for each in lines if "verifying it again" in each["event"])
    assert (line["digest"], line["peer"]) == (str(digest), "127.0.0.1")  # the address that the kernel has chosen


def test_metrics_show_the_parts(scene: Scene) -> None:
    """The metrics have the node's name and zone, and count a damaged blob."""
    (scene.folder / "full/blobs/sha256" / IMAGE.layers[0].digest.hex).write_bytes(b"wrong")
    node = scene.start({"zone": "a"})
    assert ask(node, LAYER).status == 404
    assert metric(node, "damaged_blobs") == 1
    assert metric(node, "verification_failures_total", source="local") == 1
    assert metric(node, "store_listings_total", result="ok") > 0
    assert metric(node, "node_info", node="node", zone="a", version=__version__) == 1


def test_doctor_at_the_registry_port(scene: Scene) -> None:
    """`rykte doctor` gets a node's result from its registry port."""
    assert json.loads(ask(scene.start({}), DOCTOR_PATH, f"{FORWARDED_BY}: doctor").body)["node"] == "node"


def test_doctor_knows_the_key_file(scene: Scene) -> None:
    """The doctor reports a key file that has become invalid."""
    node = scene.start({"open": None, "key_file": "{folder}/key"})
    (scene.folder / "key").write_text("")
    wait(lambda: "key-file-unusable" in str(api(node, "doctor")))


@pytest.mark.parametrize(("version", "chunks"), [("2.1.4", True), ("2.1.4", False), ("2.1.5", True)])
def test_doctor_knows_about_chunks(scene: Scene, version: str, chunks: bool) -> None:
    """The doctor reports a containerd that uses chunks, unless it can continue them at another host."""
    scenario = Scenario([Host(version, chunks)], [Image("app", [5 * MB])], [Pull(0, "app")], looks_s=[5])
    found = str(scene.simulate(scenario).inspected[5, "n0"]["doctor"])
    assert ("chunks-unsafe" in found) is (chunks and version == "2.1.4")


def test_pull_of_an_immutable_tag(scene: Scene) -> None:
    """The record of a pull says that the cluster has resolved its tag, and when the peer last pulled that tag."""
    pulls = [Pull(0, "app", by_tag=True), Pull(0, "app", 10, by_tag=True), Pull(1, "app", 15, by_tag=True)]
    outcome = scene.simulate(Scenario([Host(), Host(options={"immutable_tags": "."})], _SMALL, pulls, looks_s=[22]))
    (pull,) = (each for each in outcome.seen[22, "n1"]["finished"] if each["node"] == "n1")
    assert (pull["state"], pull["resolver"], pull["digest_age_s"]) == ("done", "immutable", pytest.approx(5, abs=1))


def test_pull_survives_a_crash(scene: Scene) -> None:
    """A node leaves its finished pulls with a peer, which still lists them after the node has crashed."""
    faults = [Fault(Mishap.CRASH, 20, 1, host=0)]
    outcome = scene.simulate(Scenario([Host()] * 2, _SMALL, [Pull(0, "app")], faults, looks_s=[30]))
    assert [(each["node"], each["state"]) for each in outcome.seen[30, "n1"]["finished"]] == [("n0", "done")]


def test_status_during_a_rollout(scene: Scene) -> None:
    """The status names the node that sends a new layer to this one, and the metrics count the work of each part."""
    pulls = [Pull(0, "app"), Pull(1, "app", 0.05)]
    outcome = scene.simulate(Scenario([Host()] * 2, [Image("app", [5 * MB])], pulls, uplink=MB, looks_s=[3]))
    assert outcome.inspected[3, "n1"]["status"]["sharing"]["parents"] == ["n0"]
    root, child = outcome.inspected[3, "n0"], outcome.inspected[3, "n1"]
    assert scraped(root, "uploads_running") == 1
    assert scraped(root, "registry_bytes_total") > 0
    assert scraped(root, "store_listings_total") > 0
    assert scraped(child, "herd_depth_count") > 0


def test_status_during_an_outage(scene: Scene) -> None:
    """The status, the doctor and the metrics name a registry that is down, and the status has its error."""
    pulls = [Pull(0, "app", by_tag=True), Pull(1, "app", 3, by_tag=True)]
    scenario = Scenario([Host()] * 2, _SMALL, pulls, registry_faults=[RegistryFault(503, 2, 100)], looks_s=[25])
    found = scene.simulate(scenario).inspected[25, "n1"]
    assert found["status"]["registries"] == {registry.NAME: "down"}
    assert "503" in found["status"]["registry_errors"][registry.NAME]
    assert found["doctor"]["outages"] == [registry.NAME]
    assert scraped(found, "registry_down", registry=registry.NAME) == 1
    assert scraped(found, "outage_tags_total") == 1
    assert scraped(found, "probes_total", result="hit") > 0


def test_registry_of_a_stored_image_counts_as_real(scene: Scene) -> None:
    """A restarted mirror reports an outage, and not a mistyped name, if its node has an image from that registry."""
    images = [*_SMALL, Image("new", [1000])]
    faults = [Fault(Mishap.CRASH, 1, 1, host=0), Fault(Mishap.BLOCK, 3, 80, host=0)]
    pulls = [Pull(0, "app"), Pull(0, "new", 6, by_tag=True)]
    outcome = scene.simulate(Scenario([Host()], images, pulls, faults, looks_s=[75], patience_s=60))
    assert outcome.inspected[75, "n0"]["status"]["registries"] == {registry.NAME: "down"}


def test_each_part_is_started_and_stopped(scene: Scene) -> None:
    """Each part that has `start` or `stop` gets that call, also a part that is idle in all other tests."""
    node = scene.build(_NO_CONTAINERD)
    called = set()

    def record(frame: FrameType, event: str, _argument: object) -> None:
        if event == "call" and frame.f_code.co_name in ("start", "stop"):
            called.add((id(frame.f_locals.get("self")), frame.f_code.co_name))

    sys.setprofile(record)
    try:
        node.start()
        node.stop()
    finally:
        sys.setprofile(None)
    calls = [(part, name) for part in vars(node).values() for name in ("start", "stop") if hasattr(part, name)]
    assert (node.store, "start") in calls
    assert [(type(part), name) for part, name in calls if (id(part), name) not in called] == []


def test_doctor_says_why_a_node_is_alone(scene: Scene) -> None:
    """If DNS names only a member that does not exist, the doctor names that address."""
    options = {"bootstrap": "dns", "bootstrap_dns_name": "10.9.9.9", "bootstrap_peers": None}
    outcome = scene.simulate(
        Scenario([Host(options=options)], _SMALL, [Pull(0, "app")], looks_s=[READINESS_TIMEOUT_S + 5])
    )
    findings = outcome.inspected[READINESS_TIMEOUT_S + 5, "n0"]["doctor"]["findings"]
    assert "10.9.9.9" in {each["name"]: each["what"] for each in findings}["cluster-not-found"]
    assert scraped(outcome.inspected[READINESS_TIMEOUT_S + 5, "n0"], "doctor_findings", name="cluster-not-found") == 1


def test_pull_ends_when_its_image_has_a_name(scene: Scene) -> None:
    """The record of a pull has the time between its last byte and the moment when containerd names the image."""
    outcome = scene.simulate(Scenario([Host(unpacks_s=3)], _SMALL, [Pull(0, "app")], looks_s=[10]))
    (pull,) = outcome.seen[10, "n0"]["finished"]
    assert round(pull["unpacking_s"]) == 3


@pytest.mark.parametrize("prefix", [DIRECTORY_PREFIX, REJECTIONS_PREFIX, RATES_PREFIX, REPORTS_PREFIX, HISTORY_PREFIX])
def test_each_service_for_peers_responds(scene: Scene, prefix: str) -> None:
    """A service refuses an invalid message with 400, which a path without a service does not."""
    node = scene.start({})

    def post(path: str) -> int:
        with Client(node.registry_addr) as client:
            return client.get(path, f"{FORWARDED_BY}: peer", "Content-Length: 0", method="POST").status

    assert post(f"{prefix}/nothing") == 400 != post("/_rykte/v1/nothing/nothing")


def test_member_without_the_key_gets_no_message(scene: Scene) -> None:
    """A Serf agent may admit members without our key, so a node tells a member nothing before it has proved the key."""
    for host in (scene.host, scene.other):
        scene.agents.agent(host, host)
    serf = {"engine": "serf", "serf_rpc_addr": f"{{host}}:{RPC_PORT}"}
    stranger = scene.start(serf)
    node = scene.start(serf | _CLOSED, scene.other)
    with pytest.raises(PeerError):
        node.peers.head(stranger.membership.local(), LAYER, {}, TIMEOUT_S)
    assert sum_series(stranger.metrics.mirror_requests) == 0


def test_request_to_a_translated_address(scene: Scene) -> None:
    """Behind NAT, a node accepts a request that is signed for its advertised address, but for no other."""
    node = scene.start(_CLOSED | {"advertise_addr": "{other}"})
    access = Access([http_key(KEYS[0].text().encode())], time.time)
    statuses = []
    for host in (f"{scene.other}:5000", "192.0.2.1:5000"):
        with Client(node.registry_addr) as client:
            client.send(
                f"GET {LAYER} HTTP/1.1", f"Host: {host}", f"Authorization: {access.sign('GET', host, LAYER, {})}"
            )
            statuses.append(client.answer().status)
    assert statuses == [200, 401]


# -- what operators see --


def test_node_says_that_it_is_not_ready(scene: Scene) -> None:
    """Before its start, a node's status and probe say so. Its configured registries already have time series."""
    node = scene.build({"mirrored_registry": ["registry.example"]})
    admin = node.admin_app.test_client()  # type: ignore[attr-defined]  # it is a Flask app
    assert api(node, "status")["reason"] == "starting or stopping"
    assert admin.get("/readyz").status_code == 503
    assert 'registry="registry.example"' in admin.get("/metrics").text


def test_readiness_probe_names_the_fault(scene: Scene) -> None:
    """If a node is not ready, the response to the probe has the doctor's errors that can cause it."""
    scene.build({"node_name": "without-port"}, scene.other).start()
    node = scene.start({"bootstrap": "static", "bootstrap_peers": "{other}"})
    wait(lambda: "peer-registry-unreachable" in str(api(node, "doctor")))
    node.leave()
    assert "peer-registry-unreachable" in node.admin_app.test_client().get("/readyz").text  # type: ignore[attr-defined]


def test_doctor_has_the_key(scene: Scene) -> None:
    """The doctor signs its requests to a peer, so it does not report different keys."""
    _, node = start_pair(scene, _CLOSED, _CLOSED)
    assert "peer-keys-differ" not in str(api(node, "doctor"))


def test_clients_share_a_diagnosis(scene: Scene) -> None:
    """The registry port names its node and counts its requests. A second client there causes no second check."""
    node = scene.start({})
    assert ask(node, "/v2/").headers["rykte-node"] == "node"
    assert "flask_http_request_total{" in node.admin_app.test_client().get("/metrics").text  # type: ignore[attr-defined]
    ask(node, DOCTOR_PATH, f"{FORWARDED_BY}: doctor")
    (scene.folder / "full/blobs/sha256" / IMAGE.layers[0].digest.hex).write_bytes(b"wrong")
    assert ask(node, LAYER).status == 404
    is_checked_again = b"blobs-damaged" in ask(node, DOCTOR_PATH, f"{FORWARDED_BY}: doctor").body
    # On a slow machine, the first diagnosis may have expired, or the first regular check may have run.
    assert not is_checked_again or api(node, "status")["uptime_s"] > MAX_DIAGNOSIS_AGE_S / 2
    assert "blobs-damaged" in str(api(node, "doctor"))


def test_explanation_of_an_immutable_tag(scene: Scene) -> None:
    """An explanation says who would resolve the tag."""
    node = scene.start({"immutable_tags": "."})
    wait(lambda: api(node, f"explain?image={NAME}")["resolver"] == "cluster")


def test_explanation_names_obstacles(scene: Scene) -> None:
    """An explanation says that no hosts.toml leads to the mirror, and after a check, what the doctor has found."""
    (scene.folder / "certs.d").mkdir()
    (scene.folder / "config.toml").write_text("version = 2")
    node = scene.start(_NO_CONTAINERD | {"certs_dir": "{folder}/certs.d", "containerd_config": "{folder}/config.toml"})

    def obstacles() -> set[str]:
        return {each["name"] for each in api(node, f"explain?image={NAME}")["obstacles"]}

    assert obstacles() & {"registry-not-mirrored", "hosts-missing"}
    api(node, "doctor")
    assert "config-path-unset" in obstacles()


def test_gossip_writes_to_the_log(scene: Scene) -> None:
    """The notices of the gossip engine are in the node's log."""
    with capture_logs() as lines:
        scene.start({"bootstrap": "static", "bootstrap_peers": "{other}"})
        wait(lambda: any(each["event"] == "gossip: join failed" for each in lines))


def test_registry_that_has_never_responded(scene: Scene) -> None:
    """The doctor lists a registry as unreachable, and not as an outage, if no node has an image from it."""
    faults = [Fault(Mishap.BLOCK, 0, 70, host=0)]
    scenario = Scenario([Host()], _SMALL, [Pull(0, "app", 1, by_tag=True)], faults, looks_s=[68], patience_s=60)
    found = scene.simulate(scenario).inspected[68, "n0"]["doctor"]
    assert (found["outages"], found["unreachable"]) == ([], [registry.NAME])


def test_pull_of_an_excluded_image(scene: Scene) -> None:
    """The record of the pull says that the image is not shared, and the node does not keep its layers."""
    hosts = [Host(options=_ANY_DISK | {"registry_filter": ["/app$"]}, discards_layers=True)]
    outcome = scene.simulate(Scenario(hosts, _SMALL, [Pull(0, "app")], looks_s=[5]))
    assert logged(outcome, "n0", "fallback_reasons=not_shared")
    assert outcome.inspected[5, "n0"]["status"]["store"]["kept_bytes"] == 0


def test_excluded_pull_on_a_layout(scene: Scene) -> None:
    """A node with a layout also marks the pull of an excluded image."""
    node = scene.start({"registry_filter": ["/team/"]})
    assert ask(node, MANIFEST).status == 404
    assert [node.pulls.is_excluded(each) for each in (*node.pulls.running, *node.pulls.finished)] == [True]


# -- members --


def test_leaving_node_releases_the_lease(scene: Scene) -> None:
    """A node gives up the Lease when it leaves, so that no new node tries to join it while it drains."""
    server = scene.enter_pod()
    node = scene.start({"bootstrap": "lease", "bootstrap_lease_name": "a"})
    wait(lambda: bool(server.objects))
    (path,) = server.objects
    assert server.objects[path]["spec"]["holderIdentity"]
    node.leave()
    assert not server.objects[path]["spec"].get("holderIdentity")


def test_last_node_searches_at_once(scene: Scene) -> None:
    """A node searches for members as soon as its last peer has left, and not only in its next regular round."""
    faults = [Fault(Mishap.RESTART, 10, 5, host=1)]
    outcome = scene.simulate(Scenario([Host()] * 2, _SMALL, [Pull(0, "app", 15)], faults))
    assert any(10 <= at_s < 15 for at_s in logged(outcome, "n0", "alone in the cluster"))


def test_single_node_does_not_repeat_that_it_is_alone(scene: Scene) -> None:
    """Without a bootstrapper, a node expects no other members."""
    hosts = [Host(options={"bootstrap": "none", "bootstrap_peers": None})]
    outcome = scene.simulate(Scenario(hosts, _SMALL, [Pull(0, "app", 150)]))
    assert len(logged(outcome, "n0", "alone in the cluster")) == 1


# -- downloads --


def test_busy_holder_refuses(scene: Scene) -> None:
    """A busy node refuses a peer that can ask a coordinator for another source."""
    hosts = [Host(link=5 * MB, options=NO_DEADLINE)] * 3
    pulls = [Pull(0, "app"), Pull(1, "app", 5), Pull(2, "app", 5.2)]
    outcome = scene.simulate(Scenario(hosts, [Image("app", [5 * MB] * MIN_UPLOADS_WHEN_BUSY)], pulls))
    assert logged(outcome, "n0", "sending too much")


def test_root_is_not_busy_with_bodies_that_wait(scene: Scene) -> None:
    """A root whose bodies all wait for a slow registry does not refuse a request for another image."""
    images = [Image("old", [2 * MB]), Image("new", [4 * MB] * MIN_UPLOADS_WHEN_BUSY)]
    pulls = [Pull(0, "old"), Pull(0, "new", 5), Pull(1, "new", 5.1), Pull(1, "old", 7)]
    outcome = scene.simulate(Scenario([Host()] * 2, images, pulls, uplink=4 * MB))
    assert round(outcome.copies) == 1
    assert not logged(outcome, "n0", "sending too much")


def test_excluded_download_is_not_shared(scene: Scene) -> None:
    """A node does not send the growing layer of an excluded image, whatever name a peer gives it."""
    images = [Image(name, [], base=[6 * MB]) for name in ("secret", "app")]
    hosts = [Host(options={"registry_filter": ["/secret$"]})] * 2
    pulls = [Pull(0, "secret"), Pull(1, "app", 3)]
    faults = [Fault(Mishap.RESTART, 0.5, 0.3, host=0)]
    assert scene.simulate(Scenario(hosts, images, pulls, faults, MB)).pulls[1].registry_bytes > 6 * MB


def test_late_pull_does_not_fall_back_to_a_dead_registry(scene: Scene) -> None:
    """A pull stays with a slow peer if its node can't reach the registry."""
    hosts = [Host(link=MB / 2, receives=125 * MB), Host()]
    faults = [Fault(Mishap.BLOCK, 2, 40, host=1)]
    outcome = scene.simulate(Scenario(hosts, [Image("app", [10 * MB])], [Pull(0, "app"), Pull(1, "app", 3)], faults))
    assert (outcome.pulls[1].registry_bytes, outcome.pulls[1].failures) == (0, [])
    assert not logged(outcome, "n1", "pull fell back")


def test_leaving_aggregator_passes_on_the_speeds(scene: Scene) -> None:
    """After the only node that knows the registry's speed has left, a pull still leaves a slow root."""
    images = [Image("earlier", [20 * MB]), Image("app", [20 * MB])]
    hosts = [Host(), Host(link=MB / 2), Host()]
    pulls = [Pull(0, "earlier"), Pull(1, "app", 10), Pull(2, "app", 10.1)]
    outcome = scene.simulate(Scenario(hosts, images, pulls, [Fault(Mishap.RESTART, 6, 1, host=0)], 10 * MB))
    assert outcome.pulls[2].registry_bytes > 10 * MB


def test_removed_image_is_pulled_like_a_new_one(scene: Scene) -> None:
    """A node takes the second pull of stored content neither for a retry, nor for a sign of wrong bytes."""
    pulls = [Pull(0, "app"), Pull(1, "app", 2), Pull(0, "app", 8), Pull(1, "app", 10)]
    faults = [Fault(Mishap.REMOVE, 5, 0, host) for host in (0, 1)]
    outcome = scene.simulate(Scenario([Host()] * 2, [Image("app", [5 * MB])], pulls, faults, looks_s=[15]))
    assert round(outcome.inspected[15, "n0"]["status"]["traffic"]["to_peers"] / (5 * MB)) == 2
    misses = logged(outcome, "n0", "outcome=miss")
    assert len(misses) == 2 * sum(at_s < 5 for at_s in misses) > 0


def test_layers_are_requeued_in_each_pull(scene: Scene) -> None:
    """The empty responses that reorder the layers of one pull don't count against a later pull of the same image."""
    layers = [8 * MB] * 9
    hosts = [Host(NEW, order=range(len(layers))[::-1])]
    pulls = [Pull(0, "app", at_s) for at_s in (0, 5, 10)]
    faults = [Fault(Mishap.REMOVE, at_s, 0, host=0) for at_s in (4, 9)]
    outcome = scene.simulate(Scenario(hosts, [Image("app", layers)], pulls, faults, 125 * MB))
    requests = logged(outcome, "n0", "request method=GET")
    first = sum(at_s < 5 for at_s in requests)
    assert sum(at_s >= 10 for at_s in requests) == first > len(layers) + 2


def test_rejected_layer_is_noticed(scene: Scene) -> None:
    """After containerd has rejected a peer's layer, the node verifies the next download before it sends a byte."""
    hosts = [Host(link=10 * MB), Host()]
    pulls = [Pull(0, "app"), Pull(1, "app", 2)]
    outcome = scene.simulate(Scenario(hosts, [Image("app", [5 * MB])], pulls, [Fault(Mishap.LIE, 2.1, 15, host=0)]))
    assert logged(outcome, "n1", "containerd did not accept a layer")
    assert len(outcome.pulls[1].failures) == 1
    assert outcome.pulls[1].registry_bytes >= 5 * MB


def test_unseen_download_is_counted(scene: Scene) -> None:
    """A restarted mirror counts a layer that containerd has downloaded without asking it, and lists its pull."""
    faults = [Fault(Mishap.CRASH, 0, 1, host=0)]
    scenario = Scenario([Host()], [Image("app", [3 * MB])], [Pull(0, "app", 0.5)], faults, MB, looks_s=[8])
    outcome = scene.simulate(scenario)
    assert scraped(outcome.inspected[8, "n0"], "registry_bytes_total") == 3 * MB
    assert [each["state"] for each in outcome.seen[8, "n0"]["finished"]] == ["done"]


# -- kept layers --


def test_layers_are_linked_in_time(scene: Scene) -> None:
    """A node links the layers before it responds to the request for the config, and knows them after a restart."""
    hosts = [Host(options=_ANY_DISK, discards_layers=True)]
    faults = [Fault(Mishap.CRASH, 2, 1, host=0)]
    outcome = scene.simulate(Scenario(hosts, _SMALL, [Pull(0, "app")], faults, looks_s=[6]))
    (linked_s,) = logged(outcome, "n0", "links to layers changed")
    _, config_s, _ = logged(outcome, "n0", "request method=GET")
    assert linked_s <= config_s
    assert outcome.inspected[6, "n0"]["status"]["store"]["kept_bytes"] == 1000


def test_image_without_layers_is_incomplete(scene: Scene) -> None:
    """The status counts an image whose layers are not on the disk."""
    hosts = [Host(options=_ANY_DISK, discards_layers=True, snapshotter="soci")]
    outcome = scene.simulate(Scenario(hosts, _SMALL, [Pull(0, "app")], looks_s=[5]))
    assert outcome.inspected[5, "n0"]["status"]["store"]["incomplete_images"] == 1


def test_layers_are_linked_again(scene: Scene) -> None:
    """If another namespace keeps the files of a removed image, only its new name shows that the links are gone."""
    hosts = [Host(options=_ANY_DISK, discards_layers=True, shares_blobs=True)]
    pulls = [Pull(0, "app"), Pull(0, "app", 5)]
    outcome = scene.simulate(Scenario(hosts, _SMALL, pulls, [Fault(Mishap.REMOVE, 5, 0, host=0)], looks_s=[10]))
    assert [int(at_s) for at_s in logged(outcome, "n0", "links to layers changed")] == [0, 5]


def test_spare_layers_are_dropped_first(scene: Scene) -> None:
    """To free 3 MB, a node drops two layers that a peer has, and not the last copy of a larger one."""
    images = [Image("base", [], base=[2 * MB] * 2), Image("app", [5 * MB], base=[2 * MB] * 2)]
    hosts = [Host(), Host(options=_ANY_DISK, discards_layers=True, disk_bytes=6 * MB)]
    outcome = scene.simulate(Scenario(hosts, images, [Pull(0, "base"), Pull(1, "app", 3)], looks_s=[5]))
    assert next(line for line in outcome.log if "dropped kept layers" in line).endswith("layers=2")


@pytest.mark.parametrize(("platform", "status"), [(own_platform(), 200), ("plan9/mips", 404)])
def test_an_immutable_tag_without_this_platform(scene: Scene, platform: str, status: int) -> None:
    """If the peers' index lacks this node's platform, the tag is left to the registry, which may have it by now."""
    write_layout(scene.folder / "index", {NAME: build_index({platform: IMAGE})})
    _, empty = start_pair(scene, {"layout_path": "{folder}/index"}, {"immutable_tags": "."})
    wait(lambda: empty.directory.has_candidate(parse_image_name(NAME).fingerprint))
    assert ask(empty, TAG).status == status
