"""Each option of `rykte serve` changes what a whole node does. The tests of the parts can't show that it arrives."""

import logging
import os
import socket
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import gevent
import pytest
import structlog

from app.access.headers import FORWARDED_BY
from app.commands.serve import load_from_environment
from app.config.config import OPTIONS
from app.node.node import Node
from app.peers.tags import zone
from app.server.worker import StartError
from lab.fakes.agent import RPC_PORT
from lab.loopback.engines import wait
from lab.simulation.pulls.scenario import MB, Host, Image, Pull, RegistryFault, Scenario
from tests.app.node.scene import LARGE_LAYER, LAYER, MANIFEST, TAG, TOKEN, Options, Scene, api, ask
from tests.http_client import Client

# -- what a node on loopback does --


def served(scene: Scene, options: Options) -> list[str]:
    """Return the parts of its image that the node serves to a client without a credential."""
    node = scene.start(options)
    paths = {"tag": TAG, "manifest": MANIFEST, "layer": LAYER}
    return [name for name, path in paths.items() if ask(node, path).status == 200]


def accepts_token(scene: Scene, options: Options) -> bool:
    """Return whether the node serves a containerd whose token comes from the file `key`."""
    return ask(scene.start(options), LAYER, f"Authorization: {TOKEN}").status == 200


def resolves_for_peer(scene: Scene, options: Options) -> bool:
    return ask(scene.start(options), TAG, f"{FORWARDED_BY}: peer").status == 200


def status_without_registry(scene: Scene, options: Options) -> int:
    return ask(scene.start(options), MANIFEST.partition("?")[0]).status


def status_of_second_download(scene: Scene, options: Options) -> int:
    """Return what a peer gets while another one has not read its large layer yet."""
    node = scene.start(options)
    with Client(node.registry_addr) as first:
        first.send(f"GET {LARGE_LAYER} HTTP/1.1", "Host: test", f"{FORWARDED_BY}: first")
        assert first.head()[0] == 200
        return ask(node, LARGE_LAYER, f"{FORWARDED_BY}: second").status


def open_ports(scene: Scene, options: Options) -> set[int]:
    scene.start(options)

    def is_open(port: int) -> bool:
        with socket.socket() as client:
            return client.connect_ex((scene.host, port)) == 0

    return set(filter(is_open, (5000, 7946, 9090, 6000)))


def seen_by_peer(scene: Scene, options: Options) -> tuple[str, str]:
    """Return the node's name and zone, as another node knows them."""
    scene.start(options)
    peer = scene.start({"node_name": "peer", "bootstrap": "static", "bootstrap_peers": scene.host}, scene.other)
    wait(lambda: len(peer.membership.members()) == 2)
    (member,) = (each for each in api(peer, "members")["members"] if each["node"] != "peer")
    return member["node"], member["zone"]


def announces_other_address(scene: Scene, options: Options) -> bool:
    return scene.start(options).membership.local().host == scene.other


def joined(scene: Scene, options: Options) -> str:
    """Return the other node that this one knows when it is ready."""
    scene.start({"node_name": "seed"}, scene.other)
    node = scene.start(options)
    if "{other}" in options.values():
        wait(lambda: len(node.membership.members()) > 1)
    wait(lambda: node.why_not_ready() is None)
    return "".join(each["node"] for each in api(node, "members")["members"] if each["node"] != "node")


def waits_for_routes(scene: Scene, options: Options) -> bool:
    """Return whether the node gets ready only when the file `routes.json` exists."""
    (scene.folder / "routes.json").touch()
    node = scene.start(options)
    wait(lambda: node.why_not_ready() is None)
    (scene.folder / "routes.json").unlink()
    return "hosts.toml is not written" in (node.why_not_ready() or "")


def agent_used(scene: Scene, options: Options) -> str:
    """Return the Serf agent that the node uses. The agent at the second address demands a key."""
    scene.agents.agent("open", scene.host)
    scene.agents.agent("locked", scene.other, auth_key=(scene.folder / "key").read_text())
    try:
        name = scene.start(options).membership.local().name
    except StartError:
        return "refused"
    return name if name in ("open", "locked") else "none"


def leases_written(scene: Scene, options: Options) -> list[str]:
    server = scene.enter_pod()
    scene.start(options)
    wait(lambda: bool(server.objects))
    return [path.rpartition("/")[2] for path in server.objects]


def zone_in_pod(scene: Scene, options: Options) -> str:
    """Return the zone of a node whose object in Kubernetes has the zone `labelled`."""
    server = scene.enter_pod()
    server.objects["/api/v1/nodes/node"] = {"metadata": {"labels": {"topology.kubernetes.io/zone": "labelled"}}}
    node = scene.start(options)
    wait(lambda: bool(zone(node.membership.local())) or not options.get("node_labels_from_api"))
    return zone(node.membership.local())


def logs_warnings(scene: Scene, options: Options) -> bool:
    """Return whether the node's warning about `--open` reaches stderr, if it is built as the worker builds it."""
    patch = scene.cleanup.enter_context(pytest.MonkeyPatch.context())
    for name, value in scene.options(options).items():
        patch.setenv(f"RYKTE_{name.upper()}", value)
    # The worker sets up the log of its process, so restore that afterwards.
    scene.cleanup.callback(structlog.configure, **structlog.get_config())
    scene.cleanup.callback(logging.root.setLevel, logging.root.level)
    patch.setattr(logging.root, "handlers", [])
    stderr = os.dup(2)
    scene.cleanup.callback(os.close, stderr)
    scene.cleanup.callback(os.dup2, stderr, 2)
    with (scene.folder / "log").open("w") as file:
        os.dup2(file.fileno(), 2)
    node = load_from_environment()
    scene.cleanup.callback(node.stop)
    node.start()
    return "this mirror is open" in (scene.folder / "log").read_text()


def _without_containerd(scene: Scene, options: Options) -> Node:
    """Return a node whose start still waits for containerd."""
    node = scene.build(options)
    scene.cleanup.callback(gevent.spawn(node.start).kill)
    wait(lambda: ".sock" in (node.store.problem or "") or node.store.listed.is_set())
    return node


def missing_socket(scene: Scene, options: Options) -> str:
    """Return the socket that the node's store can't connect to."""
    problem = _without_containerd(scene, options).store.problem or ""
    return "".join(name for name in ("first.sock", "second.sock") if name in problem)


def asks_second_docker(scene: Scene, options: Options) -> bool:
    return "second.sock (--docker-socket)" in str(api(_without_containerd(scene, options), "doctor"))


# -- what a node with a simulated containerd does --

_SMALL = [Image("app", [1000])]


def _inspected(scene: Scene, options: Options) -> Any:
    """Return the status and the doctor's result of a node that has pulled an image."""
    hosts = [Host(options=options, discards_layers=True)]
    return scene.simulate(Scenario(hosts, _SMALL, [Pull(0, "app", by_tag=True)], looks_s=[5])).inspected[5, "n0"]


def store_says(name: str) -> Callable[[Scene, Options], bool]:
    return lambda scene, options: bool(_inspected(scene, options)["status"]["store"][name])


def doctor_reads_other_path(scene: Scene, options: Options) -> bool:
    return "/other/path" in str(_inspected(scene, options)["doctor"])


def copies_in_rollout(scene: Scene, options: Options) -> int:
    """Return how often the registry sends an image that two nodes pull at once."""
    pulls = [Pull(0, "app"), Pull(1, "app", 0.05)]
    return round(scene.simulate(Scenario([Host(options=options)] * 2, [Image("app", [5 * MB])], pulls)).copies)


def leaves_slow_peer(scene: Scene, options: Options) -> bool:
    hosts = [Host(options=options, link=MB / 2, receives=125 * MB), Host(options=options)]
    scenario = Scenario(hosts, [Image("app", [10 * MB])], [Pull(0, "app"), Pull(1, "app", 3)])
    return scene.simulate(scenario).pulls[1].registry_bytes > 0


def resolves_at_rate_limit(scene: Scene, options: Options) -> bool:
    """Return whether the cluster resolves a tag while the registry responds with 429."""
    pulls = [Pull(0, "app", by_tag=True), Pull(1, "app", 3, by_tag=True)]
    scenario = Scenario([Host(options=options)] * 2, _SMALL, pulls, registry_faults=[RegistryFault(429, 2, 15)])
    return scene.simulate(scenario).pulls[1].is_resolved_by_mirror


def resolves_behind_login(scene: Scene, options: Options) -> bool:
    """Return whether the cluster resolves a tag while the registry responds with 500 to the right secret."""
    pulls = [Pull(0, "app", by_tag=True), Pull(1, "app", 3, by_tag=True)]
    faults = [RegistryFault(500, 2, 20, is_behind_login=True)]
    scenario = Scenario([Host(options=options)] * 2, _SMALL, pulls, registry_faults=faults, needs_login=True)
    return scene.simulate(scenario).pulls[1].is_resolved_by_mirror


@dataclass(frozen=True)
class Row:
    """With the options `usual`, `observe` returns `before`. If the row's option gets `value`, it returns `after`."""

    value: str | list[str]
    observe: Callable[[Scene, Options], object]
    before: object
    after: object
    usual: Options = field(default_factory=dict)


_ALL = ["tag", "manifest", "layer"]
_FIXED = {"immutable_tags": "."}
_PORTS = {5000, 7946, 9090}
_AGENT = {"engine": "serf", "serf_rpc_addr": f"{{host}}:{RPC_PORT}"}
_LOCKED_AGENT = {"engine": "serf", "serf_rpc_addr": f"{{other}}:{RPC_PORT}"}
_CONTAINERD = {"store": "containerd", "layout_path": None, "containerd_socket": "{folder}/first.sock"}
_DOCKER = _CONTAINERD | {"containerd_namespace": "moby", "docker_socket": "{folder}/first.sock"}
#: The simulation measures the real disk, which may have less room than the default demands.
_ANY_DISK = {"min_free_disk": "0"}

ROWS = {
    "--node-name": Row("other", seen_by_peer, ("node", ""), ("other", "")),
    "--registry-addr": Row("{host}:6000", open_ports, _PORTS, {6000, 7946, 9090}),
    "--metrics-addr": Row("{host}:6000", open_ports, _PORTS, {5000, 7946, 6000}),
    "--gossip-addr": Row("{host}:6000", open_ports, _PORTS, {5000, 6000, 9090}),
    "--advertise-addr": Row("{other}", announces_other_address, False, True),
    "--zone": Row("a", seen_by_peer, ("node", ""), ("node", "a")),
    "--node-labels-from-api": Row("true", zone_in_pod, "", "labelled"),
    "--log-level": Row("error", logs_warnings, True, False),
    "--store": Row("layout", missing_socket, "first.sock", "", _CONTAINERD),
    "--layout-path": Row("{folder}/empty", served, _ALL, [], _FIXED),
    "--containerd-socket": Row("{folder}/second.sock", missing_socket, "first.sock", "second.sock", _CONTAINERD),
    "--containerd-namespace": Row("other", store_says("images"), True, False),
    "--containerd-content-path": Row("/other/path", store_says("files_problem"), False, True),
    "--containerd-config": Row("/other/path", doctor_reads_other_path, False, True),
    "--docker-socket": Row("{folder}/second.sock", asks_second_docker, False, True, _DOCKER),
    "--keep-layers": Row("false", store_says("kept_bytes"), True, False, _ANY_DISK),
    "--min-free-disk": Row("100", store_says("dropped_layers"), False, True, _ANY_DISK),
    "--certs-dir": Row("/other/path", doctor_reads_other_path, False, True),
    "--exchange-dir": Row("{folder}", waits_for_routes, False, True),
    "--engine": Row("serf", agent_used, "none", "open"),
    "--serf-rpc-addr": Row(f"{{other}}:{RPC_PORT}", agent_used, "open", "refused", _AGENT),
    "--serf-rpc-auth-file": Row("{folder}/key", agent_used, "refused", "locked", _LOCKED_AGENT),
    "--bootstrap": Row("static", joined, "", "seed"),
    "--bootstrap-peers": Row("{other}", joined, "", "seed", {"bootstrap": "static", "bootstrap_peers": "{host}"}),
    "--bootstrap-dns-name": Row("{other}", joined, "", "seed", {"bootstrap": "dns", "bootstrap_dns_name": "{host}"}),
    "--bootstrap-lease-name": Row(
        "b", leases_written, ["a"], ["b"], {"bootstrap": "lease", "bootstrap_lease_name": "a"}
    ),
    "--key-file": Row("{folder}/key", accepts_token, False, True, {"open": "false", "key_file": "{folder}/other-key"}),
    "--open": Row("false", served, _ALL, [], _FIXED | {"key_file": "{folder}/key"}),
    "--resolve-tags": Row("false", resolves_for_peer, True, False),
    "--immutable-tags": Row(":1", served, ["manifest", "layer"], _ALL),
    "--stale-tags": Row(".", resolves_at_rate_limit, False, True),
    "--check-with-secret": Row("false", resolves_behind_login, True, False),
    "--default-registry": Row("registry.example", status_without_registry, 404, 200),
    "--mirrored-registry": Row(["other.example"], served, _ALL, [], _FIXED),
    "--registry-filter": Row(["/team/"], served, _ALL, [], _FIXED),
    "--strict-registry": Row(["registry.example"], served, _ALL, ["layer"], _FIXED),
    "--herd": Row("false", copies_in_rollout, 1, 2),
    "--max-slowdown": Row("off", leaves_slow_peer, True, False),
    "--upload-rate": Row("1MB", status_of_second_download, 200, 503),
}
#: These values are valid only together with a further option.
_NEEDS = {
    "--store": {"layout_path": "{folder}/full"},
    "--engine": {"serf_rpc_addr": f"{{host}}:{RPC_PORT}"},
    "--bootstrap": {"bootstrap_peers": "{other}"},
}


@pytest.mark.parametrize("is_given", [False, True], ids=["before", "after"])
@pytest.mark.parametrize("flag", OPTIONS)
def test_option_changes_what_a_node_does(scene: Scene, flag: str, is_given: bool) -> None:
    """A node behaves differently with each option, and an option without a row in `ROWS` fails."""
    assert flag in ROWS, f"add a row that shows what {flag} changes"
    row = ROWS[flag]
    assert row.before != row.after
    change = {OPTIONS[flag].name: row.value, **_NEEDS.get(flag, {})} if is_given else {}
    assert row.observe(scene, {**row.usual, **change}) == (row.after if is_given else row.before)
