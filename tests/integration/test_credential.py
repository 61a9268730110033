"""containerd's credential for the mirror: which host gets it, what happens without it, and how its key is changed.

A mirror serves only clients with a credential. So `rykte mirror add` makes the token from the first key of the key
file, and writes it into hosts.toml as a header for the mirror. If the mirror refuses the token, containerd goes on to
the registry, so the pull still works.

The tests use two nodes with real containerds. `rykte.mirror_add` runs that command with the given options, and
`rykte.add_to_containerd` runs it with the right ones. `lab.upstream` is the registry.
"""

import base64
import re
from collections.abc import Iterator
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
from lab.nodes.upstream import LOGIN, REGISTRY, UPSTREAM_PORT
from lab.waiting import wait_until
from tests.integration.doctor_reports import descriptions_of, wait_for_faults, wait_until_healthy
from tests.integration.key_changes import change_keys
from tests.integration.plain_entries import entries_without_tls
from tests.integration.request_recorder import RequestRecorder

RECORDER_PORT = 5999
CACHE_PORT = 5998
MIRROR_URL = f"http://127.0.0.1:{REGISTRY_PORT}"


@pytest.fixture
def lab(shared_lab: Lab) -> Iterator[Lab]:
    """The nodes n1 and n2 run. Their containerds have the right credential, before and after each test."""
    shared_lab.repair_and_start()
    shared_lab.start_mirrors("n1", "n2")
    yield shared_lab
    for name in ("n1", "n2"):
        shared_lab.nodes[name].rykte.add_to_containerd()


def count_hits(node: Node) -> float:
    """Return how many of containerd's requests the node's mirror has served."""
    return node.rykte.read_metric("rykte_mirror_requests_total", outcome="hit")


def count_refusals(*nodes: Node) -> float:
    return sum(node.rykte.read_metric("rykte_access_refused_total") for node in nodes)


def share_new_image(lab: Lab, repository: str, *, holder: Node, with_node: Node) -> Image:
    """Push `repository:v1`, let the holder pull it, and wait until the other node knows that."""
    image = Image.of(repository, 1000, 4 * MEBIBYTE)
    lab.upstream.push(image, repository, "v1")
    holder.pull(f"{repository}:v1")
    wait_until_known(*image.digests, f"{REGISTRY}/{repository}:v1", holder=holder, at=with_node)
    return image


# The token decides whether a pull uses the mirror. It reaches no other host.


def test_with_the_right_credential_everything_comes_from_the_mirror(lab: Lab) -> None:
    node = lab.nodes["n2"]
    image = share_new_image(lab, "team/right", holder=lab.nodes["n1"], with_node=node)
    hits_before = count_hits(node)

    lab.pull_from_peers(node, f"team/right@{image.digest}")

    wait_until(
        "five hits are counted: a HEAD and a GET for the manifest, the config, and two layers",
        lambda: count_hits(node) - hits_before,
        satisfies=lambda hits: hits >= 5,
    )
    assert node.has_whole(image)


@pytest.mark.parametrize("credential", ["wrong", "none"])
def test_without_the_right_credential_everything_comes_from_the_registry(
    lab: Lab, credential: str, tmp_path: Path
) -> None:
    node = lab.nodes["n2"]
    image = share_new_image(lab, f"team/{credential}", holder=lab.nodes["n1"], with_node=node)
    foreign_keys = tmp_path / "keys"
    foreign_keys.write_text(new_key())
    key_option = ("--key-file", foreign_keys) if credential == "wrong" else ()
    node.rykte.mirror_add("--mirror", MIRROR_URL, *key_option)
    hits_before = count_hits(node)

    requests = lab.upstream.requests_during(lambda: node.pull(f"team/{credential}:v1"))

    assert count_hits(node) == hits_before
    requested_digests = {request.path.rpartition("/")[2].partition("?")[0] for request in requests}
    assert {layer.digest for layer in image.layers} <= requested_digests
    assert node.has_whole(image)


@pytest.mark.parametrize("has_token", [True, False], ids=["with the token", "without the token"])
def test_each_credential_reaches_only_its_own_host(lab: Lab, has_token: bool) -> None:
    node = lab.nodes["n1"]
    registry_host = lab.upstream.namespace
    repository = "team/secrets-with" if has_token else "team/secrets-without"
    image = Image.of(repository, 1000, MEBIBYTE)
    lab.upstream.push(image, repository, "v1")
    token = node.rykte.token
    pull_secret = base64.b64encode(LOGIN.encode()).decode()

    # containerd asks the mirror, a cache and the registry, each through a recorder. The cache is only a further
    # recorder before the registry.
    with (
        lab.upstream.requiring_login(),
        RequestRecorder(lab, node.namespace, RECORDER_PORT, to_port=REGISTRY_PORT) as mirror,
        RequestRecorder(lab, registry_host, CACHE_PORT, to_port=UPSTREAM_PORT) as cache,
        RequestRecorder(lab, registry_host, RECORDER_PORT, to_port=UPSTREAM_PORT) as registry,
        ExitStack() as cleanup,
    ):
        registry_host.redirect(UPSTREAM_PORT, RECORDER_PORT)
        cleanup.callback(registry_host.restore_connectivity)
        mirror_url = f"http://127.0.0.1:{RECORDER_PORT}"
        cache_url = f"http://{registry_host.address}:{CACHE_PORT}"
        key_option = ("--key-file", lab.key_file) if has_token else ()
        node.rykte.mirror_add("--mirror", mirror_url, "--mirror", cache_url, *key_option)
        # The recorder can't read TLS. containerd sends the same headers without it.
        hosts_file = node.containerd.certs_dir / REGISTRY / "hosts.toml"
        plain_text = re.sub(r"(?m)^ *(ca|skip_verify) = .*\n", "", hosts_file.read_text())
        hosts_file.write_text(plain_text.replace("https://127.0.0.1", "http://127.0.0.1"))

        with entries_without_tls(node):  # the recorder can't pose as the mirror
            node.pull(f"{repository}:v1", login=LOGIN)

    assert node.has_whole(image)
    # `heads` is the text of all request lines and headers that a recorder has seen.
    assert (token in mirror.heads) == has_token
    assert pull_secret not in mirror.heads
    assert image.layers[0].digest in cache.heads  # so containerd has really asked the cache
    assert token not in cache.heads
    assert pull_secret in registry.heads
    assert token not in registry.heads


# A mirror accepts each key of its key file, so the key can be changed without a refusal: add the new key, put it first,
# rewrite hosts.toml, and remove the old key. `change_keys` sets the keys of the file, in their order.


def introduce_new_key(lab: Lab) -> str:
    """Take the first steps of the documented key change: add a new key, and then put it first. Return the new key."""
    old = lab.key_file.read_text().strip()
    new = new_key()
    change_keys(lab, old, new)
    change_keys(lab, new, old)
    return new


def test_the_documented_key_change_causes_no_refusal(lab: Lab) -> None:
    first = lab.nodes["n1"]
    second = lab.nodes["n2"]
    nodes = (first, second)
    for node in nodes:
        lab.upstream.push(Image.of(f"change-{node.name}", 1000, MEBIBYTE), f"change/{node.name}", "v1")
        node.pull(f"change/{node.name}:v1")
    refusals_before = count_refusals(*nodes)

    with ExitStack() as cleanup:
        # Each node pulls the other node's image again and again.
        pullers = []
        for node, holder in ((first, second), (second, first)):
            puller = Puller(node.containerd.socket, [f"{REGISTRY}/change/{holder.name}:v1"])
            cleanup.callback(puller.kill)
            pullers.append(puller)

        key = introduce_new_key(lab)
        for node in nodes:
            node.rykte.add_to_containerd()  # writes the new key's token
        for puller in pullers:
            puller.wait_for_pulls(3)  # the first of them may still have the old token
        change_keys(lab, key)  # removes the old key

        outcomes = []
        for puller in pullers:
            outcomes += puller.finish()

    assert [outcome for outcome in outcomes if not outcome.ok] == []
    assert len(outcomes) >= 3 * len(pullers)
    assert count_refusals(*nodes) == refusals_before


def test_the_doctor_reports_the_files_of_a_removed_key_until_hosts_toml_is_rewritten(lab: Lab) -> None:
    """`rykte doctor` checks a node, and gives each fault that it finds a name."""
    node = lab.nodes["n1"]
    lab.upstream.push(Image.of("removed-key", 1000, MEBIBYTE), "team/removed-key", "v1")
    lab.nodes["n2"].pull("team/removed-key:v1")

    key = introduce_new_key(lab)
    change_keys(lab, key)  # removes the old key, although hosts.toml still has its token and its certificate

    report = wait_for_faults(node.rykte.diagnose, "ca-file-unusable", "mirror-not-asked")
    (description,) = descriptions_of(report, "ca-file-unusable")
    assert "another key" in description
    # n2 has the image, so a request to the registry shows that containerd has not used the mirror.
    requests_to_registry = lab.upstream.requests_during(lambda: node.pull("team/removed-key:v1"))
    assert requests_to_registry != []

    node.rykte.add_to_containerd()
    wait_until_healthy(node.rykte.diagnose)
