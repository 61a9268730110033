"""A pod's error names the cause, and the registry gets neither more requests nor the mirror's token."""

import re
import tomllib
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from app.oci.entry import Entry
from lab.nodes.containerd import Release
from lab.nodes.lab import Lab
from lab.nodes.rykte import REGISTRY_PORT
from lab.nodes.upstream import LOGIN
from lab.waiting import wait_until
from tests.integration.chart_nodes import chart_lab, finished_pulls, install_mirrors, pull_and_share, try_pull
from tests.integration.scripted import CLOSE, GARBAGE, HOST, TRUSTED, UNTRUSTED, ScriptedRegistry, at_once

WRONG = "puller:wrong"


@pytest.fixture(scope="module")
def shared_lab(release: Release) -> Iterator[Lab]:
    """Two nodes with mirrors, and one without."""
    with chart_lab(release, ("holder", "node", "bare")) as lab:
        install_mirrors(lab)
        yield lab


def test_errors_in_resolving(shared_lab: Lab) -> None:
    """At the first attempt, each error names the same cause as without Rykte, also if a peer has the tag."""
    holder, node, bare = shared_lab.nodes.values()
    with ExitStack() as stack:
        registry, untrusted, plain = (
            stack.enter_context(ScriptedRegistry(shared_lab, each)) for each in (TRUSTED, UNTRUSTED, None)
        )
        held = dict(map(registry.push, ("private", "basic", "400", "403", "404", "429", "token-429")))
        at_once(lambda name: pull_and_share(holder, name, held[name], with_node=node), list(held))
        for status in 400, 403, 404, 429, 500, 502, 503:
            registry.faults |= {f"^/v2/{status}/": status, f"^/token/token-{status}": status}
        cases = {
            (f"{registry.name}/private:main", ""): "pull access denied",
            (f"{registry.name}/private:main", WRONG): "401 Unauthorized",
            (f"{registry.name}/basic:main", ""): "no basic auth credentials",
            (f"{registry.name}/basic:main", WRONG): "401 Unauthorized",
            (f"{registry.name}/private:none", WRONG): "401 Unauthorized",
            (f"{registry.name}/private:none", LOGIN): "not found",
            (f"{registry.name}/400:main", LOGIN): "400 Bad Request",
            (f"{registry.name}/403:main", LOGIN): "403 Forbidden",
            (f"{registry.name}/404:main", LOGIN): "not found",
            (f"{registry.name}/429:main", LOGIN): "429 Too Many Requests",
            (f"{registry.name}/500:main", LOGIN): "500 Internal Server Error",
            (f"{registry.name}/503:main", LOGIN): "503 Service Unavailable",
            (f"{registry.name}/token-429:main", LOGIN): "429 Too Many Requests",
            (f"{registry.name}/token-502:main", LOGIN): "502 Bad Gateway",
            (f"{untrusted.name}/app:main", LOGIN): "certificate signed by unknown authority",
            (f"{shared_lab.upstream.namespace.address}:{registry.port}/app:main", LOGIN): "x509: ",
            (f"{plain.name}/app:main", LOGIN): "server gave HTTP response to HTTPS client",
            (f"{HOST}:1/app:main", LOGIN): "connection refused",
        }
        for name, _ in cases:
            node.rykte.add_to_containerd(name.partition("/")[0])
        for at in bare, node:
            errors = at_once(lambda case, at=at: try_pull(at, *case).message, list(cases))
            pairs = zip(cases.values(), errors, strict=True)
            assert [error for cause, error in pairs if not re.search(cause, error) or "maybe" in error] == []


@pytest.mark.parametrize("repository", ["public", "basic"])
@pytest.mark.parametrize(
    ("fault", "cause"), [(CLOSE, "EOF"), (GARBAGE, "malformed MIME header")], ids=["closed", "garbage"]
)
def test_errors_without_a_status(shared_lab: Lab, repository: str, fault: int, cause: str) -> None:
    """The pod reads any cause, also behind a login. The mirror passes on neither the password nor "not found"."""
    _, node, bare = shared_lab.nodes.values()
    with ScriptedRegistry(shared_lab) as registry:
        name, _ = registry.push(repository)
        registry.faults = {"/manifests/": fault}

        without, error = (try_pull(at, name).message for at in (bare, node))

    assert cause in without
    assert cause in error
    if repository == "basic":  # only there has the registry received the password
        _, _, own_words = error.partition("rykte:")
        assert LOGIN.partition(":")[2] not in own_words
        assert "not found" not in own_words


def test_errors_of_a_digest(shared_lab: Lab) -> None:
    """A pod that pins a digest reads the same cause as without Rykte, at its first attempt."""
    _, node, bare = shared_lab.nodes.values()
    with ScriptedRegistry(shared_lab) as registry, ScriptedRegistry(shared_lab, UNTRUSTED) as untrusted:
        digests = {repository: registry.push(repository)[1].digest for repository in ("private", "basic", "429")}
        registry.faults = {"^/v2/429/": 429}
        cases = {
            (f"{registry.name}/private@{digests['private']}", ""): "pull access denied",
            (f"{registry.name}/private@{digests['private']}", WRONG): "401 Unauthorized",
            (f"{registry.name}/private@{digests['basic']}", LOGIN): "not found",
            (f"{registry.name}/basic@{digests['basic']}", ""): "no basic auth credentials",
            (f"{registry.name}/basic@{digests['basic']}", WRONG): "401 Unauthorized",
            (f"{registry.name}/429@{digests['429']}", LOGIN): "429 Too Many Requests",
            (f"{untrusted.name}/app@{digests['private']}", LOGIN): "certificate signed by unknown authority",
            (f"{HOST}:1/app@{digests['private']}", LOGIN): "connection refused",
        }
        node.rykte.add_to_containerd(f"{HOST}:1")
        for at in bare, node:
            errors = at_once(lambda case, at=at: try_pull(at, *case).message, list(cases))
            pairs = zip(cases.values(), errors, strict=True)
            assert [error for cause, error in pairs if cause not in error or "maybe" in error] == []


def test_errors_in_downloads(shared_lab: Lab) -> None:
    """A failed manifest, config or layer shows a hint, and never the mirror's "not found"."""
    _, node, bare = shared_lab.nodes.values()
    with ScriptedRegistry(shared_lab) as registry:
        for part, status in ("manifest", 412), ("manifest", 429), ("config", 403), ("layer", 404), ("layer", 503):
            name, image = registry.push(f"private-{part}-{status}")
            digest = {"manifest": image.digest, "config": image.config.digest, "layer": image.layers[0].digest}[part]
            registry.faults[digest] = status
            assert re.search(f"{status} [A-Z]|not found", try_pull(bare, name).message)
            error = try_pull(node, name).message
            assert f"rykte: fell back to {registry.name}" in error
            assert "not found" not in error


def test_containerd_is_never_redirected(shared_lab: Lab) -> None:
    """In healthy pulls, retries and checks, no request comes to the registry by a redirect, which sets `Referer`."""
    holder, node, _ = shared_lab.nodes.values()
    with ScriptedRegistry(shared_lab) as registry:
        held, image = registry.push("private")
        pull_and_share(holder, held, image, with_node=node)
        assert not try_pull(node, held, WRONG).ok
        name, image = registry.push("public")
        for failing in "/main", image.digest, image.layers[0].digest:
            registry.faults = {failing: 503}
            assert [try_pull(node, name).ok for _ in range(2)] == [False, False]
    assert [each for each in registry.received if "HTTP_REFERER" in each.headers] == []


@pytest.mark.parametrize("repository", ["public", "private", "basic"])
def test_requests_of_a_healthy_pull(shared_lab: Lab, repository: str) -> None:
    """The registry gets the same requests as without Rykte, and no further login."""
    _, node, bare = shared_lab.nodes.values()
    with ScriptedRegistry(shared_lab) as registry:
        name, image = registry.push(repository)
        assert {try_pull(each, name).image_id for each in (bare, node)} == {image.config.digest}
    counts = []
    for at in bare, node:
        own = [each for each in registry.received if each.client == at.namespace.address]
        served = [each for each in own if each.path.startswith("/v2/") and "HTTP_AUTHORIZATION" in each.headers]
        counts.append((sorted((each.method, each.path) for each in served), len(own)))
    (served_without, without), (served_with, with_mirror) = counts
    assert served_with == served_without
    assert with_mirror <= without


@pytest.mark.parametrize(
    ("settings", "is_shared", "entries"),
    [
        ("", False, [Entry.PLAIN, Entry.LAST]),
        (f'[host."https://{HOST}:1"]\n', False, [Entry.PLAIN, Entry.LAST]),
        ("skip_verify = true\n", False, [Entry.PLAIN, Entry.LAST]),
        ("skip_verify = true\n", True, [Entry.PLAIN]),
    ],
    ids=["usual", "a cache", "options", "single"],
)
def test_secrets_stay_secret(shared_lab: Lab, settings: str, is_shared: bool, entries: list[Entry]) -> None:
    """With each layout, the registry never gets the token, and an impostor without TLS never gets the password."""
    node, registry = shared_lab.nodes["node"], ScriptedRegistry(shared_lab)
    directory = node.containerd.certs / registry.name
    directory.mkdir()
    (directory / "hosts.toml").write_text(settings if "[host" in settings else f"{settings}[host]\n")
    if is_shared:
        directory.with_name("other.test").symlink_to(directory.name)
    node.rykte.add_to_containerd("_default")
    hosts = map(Entry.of_url, tomllib.loads((directory / "hosts.toml").read_text())["host"])
    assert [entry for entry, address in hosts if address.endswith(f":{REGISTRY_PORT}")] == entries
    with registry:
        name, image = registry.push("basic")
        for failing in "/main", image.digest, image.digest, image.layers[0].digest, image.layers[0].digest:
            registry.faults = {failing: 403}
            assert not try_pull(node, name).ok
        registry.faults = {}
        assert try_pull(node, name).image_id == image.config.digest
    with ScriptedRegistry(shared_lab, None, registry.port) as impostor:
        assert not try_pull(node, f"{registry.name}/basic:other").ok
    token = node.rykte.token.removeprefix("Bearer ")
    assert [each for each in registry.received if token in str(each)] == []
    assert impostor.received == []


def test_an_index_without_the_platform(shared_lab: Lab, release: Release) -> None:
    """The pull is listed as failed. Its cause names the platform, even if containerd has deleted the index."""
    node = shared_lab.nodes["node"]
    with ScriptedRegistry(shared_lab) as registry:
        name, _ = registry.push("private", only_for="s390x")
        assert not try_pull(node, name).ok
        ((state, problem),) = wait_until("the pull is listed", lambda: finished_pulls(node, name), timeout_s=30)
    assert state == "failed"
    assert "platform" in str(problem) or release.config_version() == 2
    (pull_id,) = (each["id"] for each in node.rykte.api("pulls?limit=100")["finished"] if each["image"] == name)
    assert "platform" in str(node.rykte.api(f"pulls/{pull_id}")["cause"])


@pytest.mark.containerd("containerd-2")
def test_packets_to_the_mirror_are_dropped(shared_lab: Lab) -> None:
    """The pull works. Without a `dial_timeout` for each entry, it would run into its time limit."""
    node = shared_lab.nodes["node"]
    node.namespace.drop_local(REGISTRY_PORT)
    try:
        with ScriptedRegistry(shared_lab) as registry:
            name, image = registry.push("private")
            assert try_pull(node, name).image_id == image.config.digest
    finally:
        node.namespace.mend()
