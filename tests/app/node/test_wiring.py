"""The parts of a node are started, and are connected to each other. Each test fails if one such call is missing."""

import json
import sys
import time
from types import FrameType

import pytest
from structlog.testing import capture_logs

from app import __version__
from app.access.access import FORWARDED_BY, Access, http_key
from app.admin.collector import PREFIX as REPORTS_PREFIX
from app.admin.pull_history import PREFIX as HISTORY_PREFIX
from app.bootstrap.loop import PATIENCE_S
from app.fetch.rechecks import RECHECK_PREFIX
from app.node.node import Node
from app.peers.errors import PeerError
from app.rates.exchange import RATES_PREFIX
from app.registry.views import DIRECTORY_PREFIX, DOCTOR_PATH
from app.telemetry.metrics import total
from lab.fakes.agent import RPC_PORT
from lab.loopback.engines import TIMEOUT_S, fresh_host, wait
from lab.simulation.pulls import registry
from lab.simulation.pulls.scenario import MB, Fault, Host, Image, Mishap, Pull, RegistryFault, Scenario
from tests.app.node.scene import IMAGE, LAYER, MANIFEST, TOKEN, Options, Scene, api, ask
from tests.gossip.wire.encryption import KEYS
from tests.http_client import Client

_SMALL = [Image("app", [1000])]
_CLOSED = {"open": "false", "key_file": "{folder}/key"}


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


def test_background_work_starts(scene: Scene) -> None:
    """Without a request, a node verifies its disk and runs its doctor."""
    outcome = scene.simulate(Scenario([Host()], _SMALL, [Pull(0, "app")], looks_s=[10]))
    status = outcome.inspected[10, "n0"]["status"]
    assert status["store"]["checked"] == {"done": 3, "total": 3}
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


def test_private_manifest_is_not_advertised(scene: Scene) -> None:
    """A node announces the layers and the config of a private image, but neither its tag nor its manifest."""
    public = scene.start({})
    private = scene.start({"private_registry": ["registry.example"]}, scene.other)
    wait(lambda: (metric(public, "advertised_keys"), metric(private, "advertised_keys")) == (5, 3))


def test_private_manifest_under_another_name(scene: Scene) -> None:
    """A node does not serve a private manifest at the path of a blob, neither its own nor that of a peer."""
    as_blob = MANIFEST.replace("manifests", "blobs")
    private = {"private_registry": ["registry.example"]}
    holder, empty = start_pair(scene, {}, private)
    assert [ask(node, as_blob).status for node in (holder, empty)] == [200, 404]
    assert ask(scene.start(private, fresh_host()), as_blob).status == 404


def test_closed_nodes(scene: Scene) -> None:
    """Nodes with a key serve each other and a client with the token. They refuse a stranger, and count that."""
    _, node = start_pair(scene, _CLOSED, _CLOSED)
    wait(lambda: ask(node, LAYER, f"Authorization: {TOKEN}").status == 200)
    assert ask(node, LAYER).status == 401
    assert node.admits({"HTTP_AUTHORIZATION": TOKEN, "QUERY_STRING": "", "PATH_INFO": "/v2/"})
    assert not node.admits({"QUERY_STRING": "", "PATH_INFO": "/v2/"})
    node.refused("no_credential", "127.0.0.1")
    assert metric(node, "access_refused_total", reason="no_credential") == 2


def test_new_key_needs_no_restart(scene: Scene) -> None:
    """A running node reads its key file again."""
    node = scene.start(_CLOSED | {"key_file": "{folder}/other-key"})
    (scene.folder / "other-key").write_text(f"{KEYS[1].text()}\n{KEYS[0].text()}")
    wait(lambda: api(node, "status")["gossip"]["keys"] == 2)
    assert ask(node, LAYER, f"Authorization: {TOKEN}").status == 200


def test_peer_asks_for_a_recheck(scene: Scene) -> None:
    """A node hashes a blob again if a peer has got wrong bytes for it."""
    holder, empty = start_pair(scene, {}, {})
    assert ask(holder, LAYER).status == 200
    digest = IMAGE.layers[0].digest
    with capture_logs() as lines:
        empty.peers.post(holder.membership.local(), f"{RECHECK_PREFIX}/recheck", str(digest).encode(), 0)
    (line,) = (each for each in lines if "verifying it again" in each["event"])
    assert (line["digest"], line["peer"]) == (str(digest), scene.other)


def test_metrics_show_the_parts(scene: Scene) -> None:
    """The metrics have the node's name and zone, and count a damaged blob."""
    (scene.folder / "full/blobs/sha256" / IMAGE.layers[0].digest.hex).write_bytes(b"wrong")
    node = scene.start({"zone": "a"})
    assert ask(node, LAYER).status == 404
    assert metric(node, "damaged_blobs") == 1
    assert metric(node, "node_info", node="node", zone="a", version=__version__) == 1


def test_doctor_at_the_registry_port(scene: Scene) -> None:
    """`rykte doctor` gets a node's result from its registry port."""
    assert json.loads(ask(scene.start({}), DOCTOR_PATH, f"{FORWARDED_BY}: doctor").body)["node"] == "node"


def test_pull_of_a_fixed_tag(scene: Scene) -> None:
    """The record of a pull says that the cluster has resolved its tag, and how old the peer's digest was."""
    pulls = [Pull(0, "app", by_tag=True), Pull(1, "app", 5, by_tag=True)]
    outcome = scene.simulate(Scenario([Host(), Host(options={"fixed_tags": "."})], _SMALL, pulls, looks_s=[12]))
    (pull,) = (each for each in outcome.seen[12, "n1"]["finished"] if each["node"] == "n1")
    assert (pull["state"], pull["resolver"], pull["digest_age_s"]) == ("done", "fixed", pytest.approx(5, abs=1))


def test_pull_survives_a_crash(scene: Scene) -> None:
    """A node leaves its finished pulls with a peer, which still lists them after the node has crashed."""
    faults = [Fault(Mishap.CRASH, 20, 1, host=0)]
    outcome = scene.simulate(Scenario([Host()] * 2, _SMALL, [Pull(0, "app")], faults, looks_s=[30]))
    assert [(each["node"], each["state"]) for each in outcome.seen[30, "n1"]["finished"]] == [("n0", "done")]


def test_status_during_a_rollout(scene: Scene) -> None:
    """The status names the node that sends a new layer to this one."""
    pulls = [Pull(0, "app"), Pull(1, "app", 0.05)]
    outcome = scene.simulate(Scenario([Host()] * 2, [Image("app", [5 * MB])], pulls, uplink=MB, looks_s=[3]))
    assert outcome.inspected[3, "n1"]["status"]["sharing"]["parents"] == ["n0"]


def test_status_during_an_outage(scene: Scene) -> None:
    """The status and the doctor name a registry that is down, and the status has its error."""
    pulls = [Pull(0, "app", by_tag=True), Pull(1, "app", 3, by_tag=True)]
    scenario = Scenario([Host()] * 2, _SMALL, pulls, registry_faults=[RegistryFault(503, 2, 100)], looks_s=[25])
    found = scene.simulate(scenario).inspected[25, "n1"]
    assert found["status"]["registries"] == {registry.NAME: "down"}
    assert "503" in found["status"]["registry_errors"][registry.NAME]
    assert found["doctor"]["outages"] == [registry.NAME]


def test_registry_of_a_stored_image_counts_as_real(scene: Scene) -> None:
    """A restarted mirror reports an outage, and not a mistyped name, if its node has an image from that registry."""
    images = [*_SMALL, Image("new", [1000])]
    faults = [Fault(Mishap.CRASH, 1, 1, host=0), Fault(Mishap.BLOCK, 3, 70, host=0)]
    pulls = [Pull(0, "app"), Pull(0, "new", 6, by_tag=True)]
    outcome = scene.simulate(Scenario([Host()], images, pulls, faults, looks_s=[65], patience_s=60))
    assert outcome.inspected[65, "n0"]["status"]["registries"] == {registry.NAME: "down"}


def test_each_part_is_started_and_stopped(scene: Scene) -> None:
    """Each part that has `start` or `stop` gets that call, also a part that is idle in all other tests."""
    options = {"store": "containerd", "layout_path": None, "containerd_socket": "{folder}/none.sock"}
    node = scene.build(options)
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
    outcome = scene.simulate(Scenario([Host(options=options)], _SMALL, [Pull(0, "app")], looks_s=[PATIENCE_S + 5]))
    findings = outcome.inspected[PATIENCE_S + 5, "n0"]["doctor"]["findings"]
    assert "10.9.9.9" in {each["check"]: each["what"] for each in findings}["cluster-not-found"]


def test_pull_ends_when_its_image_has_a_name(scene: Scene) -> None:
    """The record of a pull has the time between its last byte and the moment when containerd names the image."""
    outcome = scene.simulate(Scenario([Host(unpacks_s=3)], _SMALL, [Pull(0, "app")], looks_s=[10]))
    (pull,) = outcome.seen[10, "n0"]["finished"]
    assert round(pull["unpacking_s"]) == 3


@pytest.mark.parametrize("prefix", [DIRECTORY_PREFIX, RECHECK_PREFIX, RATES_PREFIX, REPORTS_PREFIX, HISTORY_PREFIX])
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
    assert total(stranger.metrics.mirror_requests) == 0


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
