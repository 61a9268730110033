"""Compares a pull and its check on the wire, at the registry and at its token service.

A check that differs from the pull can fail at a healthy registry, and the cluster then gives a private image to a pod
without a secret. So each difference must have a reason, in `Difference`.
"""

import shutil
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum
from functools import partial

import pytest

from lab.nodes.containerd import Release
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.upstream import LOGIN
from lab.waiting import wait_until
from tests.integration.chart_nodes import chart_lab, configure_registries, try_pull
from tests.integration.scripted import GUEST, IDENTITY_TOKEN, TRUSTED, UNTRUSTED, Received, ScriptedRegistry, at_once


class Difference(Enum):
    """The differences that we accept, and why."""

    RANDOM_TAG = (
        "The check asks for a random tag. Only a real pull has the hosts.toml files of containerd 1.x, or the "
        "credentials of config.toml, and a real pull of the real tag would download the image."
    )
    GUEST_FIRST = (
        "The first check logs in as a guest, so that the mirror sees a secret only if the registry demands one. The "
        "cases without a secret compare these requests."
    )
    HEADERS_AT_TOKEN_SERVICE = (
        "The check sends `registry.headers` to the token service, as a local pull does and a transfer does not. The "
        "mirror does not guess how containerd pulls, and a gateway that demands them fails only the pull."
    )


@dataclass(frozen=True)
class Settings:
    """How a node reaches a registry. Its client certificate is `UNTRUSTED`, and by default the registry's too."""

    hosts: str  # the text of hosts.toml, if there is one
    certificate: str | None = UNTRUSTED
    files: Sequence[str] = ()  # in its directory: the key if the name ends in `.key`, or else the certificate
    name: str = ""  # in the names of images, if that is not its address
    #: For each repository, the pod's secret. `ScriptedRegistry` says which login a repository needs.
    logins: dict[str, str] = field(default_factory=lambda: {"public": "", "private": LOGIN})


_HEADERS = 'header = {{X-Host = "host", X-Both = ["host 1", "host 2"]}}\n'
_ALL = _HEADERS + 'ca = "{pem}.crt"\nclient = [["{pem}.crt", "{pem}.key"]]\n'
_NODE_LOGIN = "the login of config.toml"
SETTINGS = {
    "none": Settings("[host]", TRUSTED),
    "no TLS": Settings('server = "http://{address}"\n' + _HEADERS + "[host]", None),
    "skip_verify": Settings("skip_verify = true\n[host]"),
    "relative paths": Settings('ca = "a.pem"\nclient = [["a.pem", "a.key"]]\n[host]', files=("a.pem", "a.key")),
    "Docker's files": Settings("", files=("ca.crt", "node.cert", "node.key")),
    "a proxy's table": Settings(
        'server = "https://{address}"\n' + _ALL + '[host."https://{address}"]\n' + _ALL, name="behind-proxy.test"
    ),
    "other secrets": Settings(_ALL + "[host]", logins={"basic": LOGIN, "private": IDENTITY_TOKEN}),
    _NODE_LOGIN: Settings(_ALL + "[host]", logins={"basic": "", "private": ""}),
}
#: The nodes, and the settings that each tries. Only the first has no `registry.headers`. The last has a login in
#: config.toml, so it pulls locally. containerd 1.x does that on all nodes.
NODES = {
    "plain": ["none", "other secrets"],
    "transfer": [label for label in SETTINGS if label != _NODE_LOGIN],
    "local": list(SETTINGS),
}
_CONFIG_HEADERS = 'X-Config = ["config"]\nX-Both = ["config 1", "config 2"]'
#: The same, as the registry records them. It joins the values of a field by commas.
_RECORDED_HEADERS = {"HTTP_X_CONFIG": "config", "HTTP_X_BOTH": "config 1,config 2"}


@pytest.fixture(scope="module")
def shared_lab(release: Release) -> Iterator[Lab]:
    with chart_lab(release, list(NODES)) as lab:
        yield lab


@pytest.fixture(scope="module")
def registries(shared_lab: Lab, release: Release) -> dict[str, ScriptedRegistry]:
    """A registry for each of the `SETTINGS`, not started. The nodes have these, and run Rykte as the chart does."""
    lab = shared_lab
    found = {label: ScriptedRegistry(lab, each.certificate) for label, each in SETTINGS.items()}
    for name in "transfer", "local":
        configure_registries(lab.nodes[name], release, "headers", _CONFIG_HEADERS)
    login = 'username = "{}"\npassword = "{}"'.format(*LOGIN.split(":"))
    configure_registries(lab.nodes["local"], release, f'configs."{found[_NODE_LOGIN].name}".auth', login)
    for node in lab.nodes.values():
        for label, settings in SETTINGS.items():
            write_settings(lab, node, found[label], settings)
        node.rykte.start_watch_hosts()
    lab.start_containerds()
    lab.start_mirrors()
    for node in lab.nodes.values():
        routes = node.rykte.watch_hosts.log.with_name("exchange") / "routes.json"
        wait_until(f"{node.name} has its files", routes.exists, timeout_s=30)
    return found


def write_settings(lab: Lab, node: Node, registry: ScriptedRegistry, settings: Settings) -> None:
    """Write the registry's directory in certs.d, as an operator does before the install."""
    directory = node.containerd.certs / (settings.name or registry.name)
    directory.mkdir()
    pem = lab.directory / UNTRUSTED
    if settings.hosts:
        (directory / "hosts.toml").write_text(settings.hosts.format(address=registry.name, pem=pem))
    for name in settings.files:
        shutil.copy(pem.with_suffix(".key" if name.endswith(".key") else ".crt"), directory / name)


@pytest.mark.parametrize("kind", NODES)
def test_a_check_sends_what_its_pull_sends(
    shared_lab: Lab, release: Release, registries: dict[str, ScriptedRegistry], kind: str
) -> None:
    """For each source of headers, certificates and credentials, the requests have exactly the listed differences."""
    node = shared_lab.nodes[kind]
    is_version_1 = release.config_version() == 2
    found, expected = {}, {}

    def play(label: str) -> None:
        for repository, login in SETTINGS[label].logins.items():
            case = f"{label}, {repository}"
            with registries[label] as registry:
                found[case] = set(differences(*record(node, registry, SETTINGS[label], repository, login)))
            applies = {
                Difference.RANDOM_TAG: is_version_1 or label == _NODE_LOGIN,
                Difference.GUEST_FIRST: repository == "private",
                Difference.HEADERS_AT_TOKEN_SERVICE: kind == "transfer" and repository != "basic" and not is_version_1,
            }
            expected[case] = {each for each in Difference if applies[each]}

    at_once(play, NODES[kind])
    assert {case: each for case, each in found.items() if each != expected[case]} == {}


def record(
    node: Node, registry: ScriptedRegistry, settings: Settings, repository: str, login: str
) -> tuple[list[Received], list[Received]]:
    """Let a pull fail once after its login. Return its requests until then, and those of its checks."""
    # Several cases use a registry in turn. On a busy machine, a mirror may still check an earlier case's name in the
    # background, which must neither use up the fault nor appear among the requests.
    repository = f"{repository}-{node.name}"
    name, _ = registry.push(repository)
    name = name.replace(registry.name, settings.name or registry.name)
    assert try_pull(node, name, login).ok, name
    wait_until(
        f"the mirror knows {name}", partial(holds, node, name), timeout_s=20
    )  # it checks only for a tag that a node has
    registry.received.clear()
    registry.single_faults[f"/{repository}/manifests/main"] = 503
    assert try_pull(node, name, login).ok, name
    # The first request with the final login has got the 503, and the last one is the pull's repetition.
    requests = [each for each in registry.received if f"/{repository}" in each.path]
    final = [each for each in requests if each.method == "HEAD"][-1]
    ends = [number + 1 for number, each in enumerate(requests) if step(each) == step(final)]
    return requests[: ends[0]], requests[ends[0] : ends[-2]]


def holds(node: Node, name: str) -> bool:
    return node.name in node.rykte.holders(name)


def step(request: Received) -> tuple[str, str, str, bytes]:
    """Return the place of a request in a login: its method, its service and its credentials."""
    service = "token service" if request.path.startswith("/token") else "registry"
    return request.method, service, request.headers.get("HTTP_AUTHORIZATION", ""), request.body


def differences(pull: Sequence[Received], checks: Sequence[Received]) -> Iterator[Difference | str]:
    """Yield each difference, as a text if it is not a listed one."""
    by_step = {step(each): each for each in pull}
    for missing in by_step.keys() - set(map(step, checks)):
        yield f"no check sends {missing}"
    for request in checks:
        if step(request) in by_step:
            yield from compare(by_step[step(request)], request)
        elif step(request) in (("GET", "token service", "", b""), ("HEAD", "registry", GUEST, b"")):
            yield Difference.GUEST_FIRST
        else:
            yield f"only a check sends {step(request)}"


def compare(pull: Received, check: Received) -> Iterator[Difference | str]:
    """Yield the differences between two requests of the same step."""
    service = step(pull)[1]
    ours, theirs = fields_of(check), fields_of(pull)
    for name in ours.keys() | theirs.keys():
        in_check, in_pull = ours.get(name, ""), theirs.get(name, "")
        if in_check == in_pull:
            continue
        if name == "path" and in_check.startswith(in_pull.removesuffix("main") + "rykte-check-"):
            yield Difference.RANDOM_TAG
        elif service == "token service" and in_check == f"{_RECORDED_HEADERS.get(name)},{in_pull}".rstrip(","):
            yield Difference.HEADERS_AT_TOKEN_SERVICE
        else:
            yield f"at the {service}, {name} is {in_check!r} in the check, and {in_pull!r} in the pull"


def fields_of(request: Received) -> dict[str, str]:
    """Return all that the registry sees of a request, apart from its `step`."""
    return request.headers | {
        "client": request.client,
        "path": request.path,
        "query": request.query,
        "TLS": request.tls,
    }
