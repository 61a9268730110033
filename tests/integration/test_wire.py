"""A check differs only in known ways from the pull that it repeats, at the registry and at its token service.

After a pull's request has failed, the mirror runs a registry check, to learn whether the registry is down. If so, the
mirror answers with the image that another node has. Suppose that a check lacked the client certificate that the pull
sends. It would fail at a healthy registry, and a pod without a secret could then get a private image. So each
difference must have a reason, in `Difference`.

containerd 2 pulls through its *transfer* service, or *locally* in its CRI plugin if config.toml has a login.
containerd 1.x always pulls locally. The two ways send different headers, so the lab has a node for each, and the
node `plain` without any such settings.

The repository's name decides the login: `basic` needs the password with each request, `private` a token for the
password, and `public` any token. A *guest* is a client that gets its token without a secret.
"""

import shutil
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum
from functools import partial
from typing import NamedTuple

import pytest

from lab.nodes.containerd import Release
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.upstream import LOGIN
from lab.waiting import wait_until
from tests.integration.chart_nodes import (
    chart_lab,
    configure_login,
    configure_registries,
    is_containerd_1,
    routes_file,
    try_pull,
)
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


@dataclass(frozen=True, kw_only=True)
class Settings:
    """How a node reaches a registry. The node's client certificate is `UNTRUSTED`."""

    #: Empty for no such file. `{address}` is the registry, and `{pem}` the path of `UNTRUSTED` without a suffix.
    hosts_toml: str = ""
    #: The registry's certificate, or None for plain HTTP.
    certificate: str | None = UNTRUSTED
    #: Further files in the registry's directory: the key if the name ends in `.key`, or else the certificate.
    files: Sequence[str] = ()
    #: The registry in the names of images, if that is not its address.
    name_in_images: str = ""
    #: For each repository, the pod's secret. `ScriptedRegistry` says which login a repository needs.
    logins: dict[str, str] = field(default_factory=lambda: {"public": "", "private": LOGIN})


_HEADERS = 'header = {{X-Host = "host", X-Both = ["host 1", "host 2"]}}\n'
_HEADERS_AND_TLS = _HEADERS + 'ca = "{pem}.crt"\nclient = [["{pem}.crt", "{pem}.key"]]\n'
_NODE_LOGIN = "the login of config.toml"
SETTINGS = {
    "none": Settings(hosts_toml="[host]", certificate=TRUSTED),
    "no TLS": Settings(hosts_toml='server = "http://{address}"\n' + _HEADERS + "[host]", certificate=None),
    "skip_verify": Settings(hosts_toml="skip_verify = true\n[host]"),
    "relative paths": Settings(
        hosts_toml='ca = "a.pem"\nclient = [["a.pem", "a.key"]]\n[host]', files=("a.pem", "a.key")
    ),
    "Docker's files": Settings(files=("ca.crt", "node.cert", "node.key")),
    "a proxy's table": Settings(
        hosts_toml='server = "https://{address}"\n'
        + _HEADERS_AND_TLS
        + '[host."https://{address}"]\n'
        + _HEADERS_AND_TLS,
        name_in_images="behind-proxy.test",
    ),
    "other secrets": Settings(
        hosts_toml=_HEADERS_AND_TLS + "[host]", logins={"basic": LOGIN, "private": IDENTITY_TOKEN}
    ),
    _NODE_LOGIN: Settings(hosts_toml=_HEADERS_AND_TLS + "[host]", logins={"basic": "", "private": ""}),
}
#: The settings that each node tries. In config.toml, `transfer` has headers, and `local` has headers and a login.
SETTINGS_BY_NODE = {
    "plain": ["none", "other secrets"],
    "transfer": [label for label in SETTINGS if label != _NODE_LOGIN],
    "local": list(SETTINGS),
}
_CONFIG_HEADERS = 'X-Config = ["config"]\nX-Both = ["config 1", "config 2"]'
#: `_CONFIG_HEADERS` as the registry records them. It joins the values of a field by commas.
_RECORDED_CONFIG_HEADERS = {"HTTP_X_CONFIG": "config", "HTTP_X_BOTH": "config 1,config 2"}


class Step(NamedTuple):
    """The place of a request in a login. A check's request is compared with the pull's request of the same step."""

    method: str
    service: str
    authorization: str
    body: bytes

    @classmethod
    def of(cls, request: Received) -> Step:
        service = "token service" if request.path.startswith("/token") else "registry"
        return cls(request.method, service, request.headers.get("HTTP_AUTHORIZATION", ""), request.body)


_STEPS_OF_A_GUEST = (
    Step("GET", "token service", authorization="", body=b""),
    Step("HEAD", "registry", authorization=GUEST, body=b""),
)


def write_settings(lab: Lab, node: Node, registry: ScriptedRegistry, settings: Settings) -> None:
    """Write the registry's directory in certs.d, as an operator does before the install."""
    directory = node.containerd.certs_dir / (settings.name_in_images or registry.name)
    directory.mkdir()
    pem = lab.directory / UNTRUSTED
    if settings.hosts_toml:
        (directory / "hosts.toml").write_text(settings.hosts_toml.format(address=registry.name, pem=pem))
    for name in settings.files:
        shutil.copy(pem.with_suffix(".key" if name.endswith(".key") else ".crt"), directory / name)


@pytest.fixture(scope="module")
def shared_lab(release: Release) -> Iterator[Lab]:
    with chart_lab(release, list(SETTINGS_BY_NODE)) as lab:
        yield lab


@pytest.fixture(scope="module")
def registries(shared_lab: Lab, release: Release) -> dict[str, ScriptedRegistry]:
    """A registry for each of the `SETTINGS`, not started. The nodes have their files, and run as the chart does."""
    lab = shared_lab
    by_label = {label: ScriptedRegistry(lab, settings.certificate) for label, settings in SETTINGS.items()}
    for name in "transfer", "local":
        configure_registries(lab.nodes[name], release, "headers", _CONFIG_HEADERS)
    configure_login(lab.nodes["local"], release, registry=by_label[_NODE_LOGIN].name)

    for node in lab.nodes.values():
        for label, settings in SETTINGS.items():
            write_settings(lab, node, by_label[label], settings)
        node.rykte.start_watch_hosts()
    lab.start_containerds()
    lab.start_mirrors()
    for node in lab.nodes.values():
        wait_until(f"watch-hosts has written the files of {node.name}", routes_file(node).exists, timeout_s=30)
    return by_label


def record_pull_and_checks(
    node: Node, registry: ScriptedRegistry, settings: Settings, repository: str, login: str
) -> tuple[list[Received], list[Received]]:
    """Let a pull fail once after its login. Return its requests until then, and the requests of its checks."""
    # Several cases use a registry in turn. On a busy machine, a mirror may still check an earlier case's name in the
    # background, which must neither use up the fault nor appear among the requests.
    repository = f"{repository}-{node.name}"
    registry.push(repository)
    name = f"{settings.name_in_images or registry.name}/{repository}:main"

    # The mirror runs a check only for a tag that some node has.
    assert try_pull(node, name, login).ok, name
    wait_until(
        f"{node.name} is a holder of {name}",
        partial(node.rykte.holders, name),
        satisfies=lambda holders: node.name in holders,
        timeout_s=20,
    )

    earlier_count = len(registry.received)
    registry.single_faults[f"/{repository}/manifests/main"] = 503
    assert try_pull(node, name, login).ok, name
    requests = [
        request for request in registry.received_for_tags(since=earlier_count) if f"/{repository}" in request.path
    ]

    # The pull, the checks, and the pull's repetition follow each other. Each ends with a HEAD that has the full login.
    # So the first such HEAD ends the pull, the last one the repetition, and the last but one the checks.
    last_head = [request for request in requests if request.method == "HEAD"][-1]
    ends = [index + 1 for index, request in enumerate(requests) if Step.of(request) == Step.of(last_head)]
    end_of_pull = ends[0]
    end_of_checks = ends[-2]
    return requests[:end_of_pull], requests[end_of_pull:end_of_checks]


def visible_fields(request: Received) -> dict[str, str]:
    """Return the headers of a request, and what the registry sees of its connection and its URL."""
    return request.headers | {
        "client": request.client,
        "path": request.path,
        "query": request.query,
        "TLS": request.tls,
    }


def differences_within_step(pull: Received, check: Received) -> Iterator[Difference | str]:
    """Yield each field in which a check's request differs from the pull's request of the same step."""
    service = Step.of(pull).service
    pull_fields = visible_fields(pull)
    check_fields = visible_fields(check)
    for name in check_fields.keys() | pull_fields.keys():
        in_check = check_fields.get(name, "")
        in_pull = pull_fields.get(name, "")
        if in_check == in_pull:
            continue

        with_config_header = f"{_RECORDED_CONFIG_HEADERS.get(name)},{in_pull}".rstrip(",")
        if name == "path" and in_check.startswith(in_pull.removesuffix("main") + "rykte-check-"):
            yield Difference.RANDOM_TAG
        elif service == "token service" and in_check == with_config_header:
            yield Difference.HEADERS_AT_TOKEN_SERVICE
        else:
            yield f"at the {service}, {name} is {in_check!r} in the check, and {in_pull!r} in the pull"


def differences(pull: Sequence[Received], checks: Sequence[Received]) -> Iterator[Difference | str]:
    """Yield each difference between the requests. One that we don't accept is yielded as a text."""
    pull_by_step = {Step.of(request): request for request in pull}
    for step in pull_by_step.keys() - set(map(Step.of, checks)):
        yield f"no check sends {step}"

    for request in checks:
        step = Step.of(request)
        if step in pull_by_step:
            yield from differences_within_step(pull_by_step[step], request)
        elif step in _STEPS_OF_A_GUEST:
            yield Difference.GUEST_FIRST
        else:
            yield f"only a check sends {step}"


def expected_differences(release: Release, node_name: str, label: str, repository: str) -> set[Difference]:
    """Return the differences that this case must show. `Difference` gives the reason for each."""
    expected = set()
    if is_containerd_1(release) or label == _NODE_LOGIN:
        expected.add(Difference.RANDOM_TAG)
    if repository == "private":
        expected.add(Difference.GUEST_FIRST)
    has_token_service = repository != "basic"
    if node_name == "transfer" and has_token_service and not is_containerd_1(release):
        expected.add(Difference.HEADERS_AT_TOKEN_SERVICE)
    return expected


@pytest.mark.parametrize("node_name", SETTINGS_BY_NODE)
def test_a_check_sends_what_its_pull_sends(
    shared_lab: Lab, release: Release, registries: dict[str, ScriptedRegistry], node_name: str
) -> None:
    """For each source of headers, certificates and credentials, the requests have exactly the listed differences."""
    node = shared_lab.nodes[node_name]
    found = {}
    expected = {}

    def compare_with_settings(label: str) -> None:
        settings = SETTINGS[label]
        for repository, login in settings.logins.items():
            with registries[label] as registry:
                pull, checks = record_pull_and_checks(node, registry, settings, repository, login)
            found[label, repository] = set(differences(pull, checks))
            expected[label, repository] = expected_differences(release, node_name, label, repository)

    at_once(compare_with_settings, SETTINGS_BY_NODE[node_name])

    assert found == expected
