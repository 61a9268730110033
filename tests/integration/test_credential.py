"""containerd's credential for the mirror: which host gets it, what happens without it, and how its key is changed."""

import base64
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from app.commands.keygen import new_key
from lab.nodes.holders import wait_until_known
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.puller import Puller
from lab.nodes.rykte import REGISTRY_PORT
from lab.nodes.upstream import LOGIN, NAME, PORT
from lab.waiting import wait_until
from tests.integration.doctor_reports import wait_for_faults
from tests.integration.key_changes import change_keys
from tests.integration.request_recorder import RequestRecorder

_RECORDER_PORT, _CACHE_PORT = 5999, 5998


@pytest.fixture
def lab(shared_lab: Lab) -> Iterator[Lab]:
    """Two nodes whose containerds have the right credential, before and after each test."""
    shared_lab.heal()
    shared_lab.start_mirrors("n1", "n2")
    yield shared_lab
    for name in ("n1", "n2"):
        shared_lab.nodes[name].rykte.add_to_containerd()


def served(node: Node) -> float:
    return node.rykte.sample("rykte_mirror_requests_total", outcome="hit")


@pytest.mark.parametrize("credential", ["right", "wrong", "none"])
def test_a_pull_works_with_every_credential(lab: Lab, credential: str, tmp_path: Path):
    """A pull works with a right, wrong or missing credential. Everything comes from the mirror only if the credential
    is right.
    """
    first, second = lab.nodes["n1"], lab.nodes["n2"]
    repository = f"team/{credential}"
    image = Image.of(credential, 1000, 4 * MEBIBYTE)
    lab.upstream.push(image, repository, "v1")
    first.pull(f"{repository}:v1")
    if credential != "right":
        stranger = tmp_path / "keys"
        stranger.write_text(new_key())
        options = ["--key-file", stranger] if credential == "wrong" else []
        second.rykte.mirror_add("--mirror", f"http://127.0.0.1:{REGISTRY_PORT}", *options)
    wait_until_known(*image.digests, f"{NAME}/{repository}:v1", holder=first, at=second)
    before = served(second)
    if credential == "right":
        lab.pull_from_peers(second, f"{repository}@{image.digest}")
        wait_until("the hits are counted", lambda: served(second) - before >= 5)
    else:
        asked = lab.upstream.requests_during(lambda: second.pull(f"{repository}:v1"))
        assert served(second) == before
        paths = {request.path.rpartition("/")[2].partition("?")[0] for request in asked}
        assert {layer.digest for layer in image.layers} <= paths
    assert second.has_whole(image)


@pytest.mark.parametrize("has_credential", [True, False])
def test_each_host_gets_only_its_own_credential(lab: Lab, has_credential: bool):
    """The mirror never gets the pod's secret, and other hosts never get the mirror's credential."""
    node, upstream = lab.nodes["n1"], lab.upstream
    repository = f"team/secrets-{'with' if has_credential else 'without'}"
    image = Image.of(repository, 1000, MEBIBYTE)
    upstream.push(image, repository, "v1")
    token, secret = node.rykte.token, base64.b64encode(LOGIN.encode()).decode()
    with upstream.login_needed(), ExitStack() as stack:
        mirror = stack.enter_context(RequestRecorder(lab, node.namespace, _RECORDER_PORT, REGISTRY_PORT))
        cache = stack.enter_context(RequestRecorder(lab, upstream.namespace, _CACHE_PORT, PORT))
        registry = stack.enter_context(RequestRecorder(lab, upstream.namespace, _RECORDER_PORT, PORT))
        upstream.namespace.redirect(PORT, _RECORDER_PORT)
        stack.callback(upstream.namespace.mend)
        hosts = [f"http://127.0.0.1:{_RECORDER_PORT}", f"http://{upstream.namespace.address}:{_CACHE_PORT}"]
        options = ["--key-file", lab.key_file] if has_credential else []
        node.rykte.mirror_add(*(word for host in hosts for word in ("--mirror", host)), *options)
        node.pull(f"{repository}:v1", login=LOGIN)
        assert node.has_whole(image)
        assert (token in mirror.heads) == has_credential
        assert secret not in mirror.heads
        assert image.layers[0].digest in cache.heads
        assert secret in registry.heads
        assert token not in cache.heads + registry.heads


def exchange_key(lab: Lab, before_the_end: Callable[[], object]) -> None:
    """Change the key in the order of the documentation. `before_the_end` runs before the old key is removed."""
    old, new = lab.key_file.read_text().strip(), new_key()
    change_keys(lab, old, new)
    change_keys(lab, new, old)
    before_the_end()
    change_keys(lab, new)


def refused(lab: Lab) -> float:
    return sum(lab.nodes[name].rykte.sample("rykte_access_refused_total") for name in ("n1", "n2"))


def test_the_key_is_changed_during_pulls(lab: Lab):
    """If the key is changed in the documented order, no pull fails and no mirror refuses a request."""
    images = {}
    for name in ("n1", "n2"):
        image = Image.of(f"change-{name}", 1000, MEBIBYTE)
        lab.upstream.push(image, f"change/{name}", "v1")
        lab.nodes[name].pull(f"change/{name}:v1")
        images[name] = f"{NAME}/change/{name}:v1"
    before = refused(lab)
    pullers: list[Puller] = []

    def tell_containerds() -> None:
        for name in images:
            lab.nodes[name].rykte.add_to_containerd()
        for puller in pullers:
            puller.wait_for_pulls(3)  # the first one may still have the old credential

    with ExitStack() as stack:
        for name, other in (("n1", "n2"), ("n2", "n1")):
            pullers.append(Puller(lab.nodes[name].containerd.socket, [images[other]]))
            stack.callback(pullers[-1].kill)
        exchange_key(lab, tell_containerds)
        outcomes = [outcome for puller in pullers for outcome in puller.finish()]
    assert [outcome for outcome in outcomes if not outcome.ok] == []
    assert len(outcomes) > 5
    assert refused(lab) == before


def test_the_doctor_reports_the_credential_of_a_removed_key(lab: Lab):
    """If hosts.toml still has the credential of a removed key, pulls go to the registry, and the doctor reports it."""
    node, image = lab.nodes["n1"], Image.of("removed-key", 1000, MEBIBYTE)
    lab.upstream.push(image, "team/removed-key", "v1")
    lab.nodes["n2"].pull("team/removed-key:v1")
    exchange_key(lab, lambda: None)
    findings = wait_for_faults(node.rykte.diagnose, "credential-refused", "mirror-not-asked")["findings"]
    (refused,) = (each for each in findings if each["name"] == "credential-refused")
    assert "another key" in refused["what"]
    assert lab.upstream.requests_during(lambda: node.pull("team/removed-key:v1")) != []
    node.rykte.add_to_containerd()
    wait_for_faults(node.rykte.diagnose)
