"""The real `watch-hosts` gives each registry that a node uses its own hosts.toml, without which an outage stops it."""

import re
import time
from collections.abc import Iterator

import pytest

from lab.nodes.containerd import Release
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.upstream import LOGIN
from lab.waiting import wait_until
from tests.integration.chart_nodes import chart_lab, move_tag, try_pull
from tests.integration.scripted import HOST, UNTRUSTED, ScriptedRegistry, at_once

#: The kubelet's pause after the first failed attempt of a pull.
_BACK_OFF_S = 10
_WRONG = "puller:wrong"


@pytest.fixture
def lab(release: Release) -> Iterator[Lab]:
    with chart_lab(release, ("holder", "node")) as lab:
        lab.start_containerds()
        yield lab


def directories(node: Node) -> set[str]:
    """Return the names of the directories in which the node's containerd looks for a hosts.toml."""
    return {each.name for each in node.containerd.certs.glob("[!.]*")}


def test_from_install_to_uninstall(lab: Lab) -> None:
    """In an outage, the first attempt works if the node has an image of the registry, and otherwise the next one."""
    holder, node = lab.nodes.values()
    certs = node.containerd.certs
    routes = node.rykte.watch_hosts.log.with_name("exchange") / "routes.json"

    def wait_for_file(registry: ScriptedRegistry) -> None:
        wait_until(f"{registry.name} has its file", lambda: registry.name in routes.read_text(), timeout_s=30)

    with ScriptedRegistry(lab) as used, ScriptedRegistry(lab) as new:
        assert try_pull(node, used.push("earlier")[0]).ok
        for each in holder, node:
            each.rykte.start_watch_hosts()
        lab.start_mirrors()
        wait_for_file(used)

        def play(registry: ScriptedRegistry) -> list[str]:
            name, words = move_tag(registry, "private", holder, node)
            registry.faults["/manifests/"] = 503
            first = try_pull(node, name)
            wait_for_file(registry)
            return [words[first.image_id], words[try_pull(node, name).image_id]]

        assert at_once(play, [used, new]) == [["old", "old"], ["error", "old"]]
    assert "hosts-single-entry" not in {each["name"] for each in node.rykte.diagnose()["findings"]}

    (certs / "_default/hosts.toml").write_text('header.X-Team = "web"\n[host]\n')
    learned = certs / used.name / "hosts.toml"
    wait_until("the learned file follows _default", lambda: "X-Team" in learned.read_text(), timeout_s=90)
    node.rykte.watch_hosts.stop()
    assert (certs / "_default/hosts.toml").read_text() == 'header.X-Team = "web"\n[host]\n'
    assert [str(path.relative_to(certs)) for path in certs.rglob("*")] == ["_default", "_default/hosts.toml"]


def test_a_registry_that_has_never_worked(lab: Lab) -> None:
    """It gets no directory, in whose place the operator would write theirs. The second attempt names the cause."""
    node = lab.nodes["node"]
    node.rykte.start_watch_hosts()
    lab.start_mirrors(node.name)

    def second_error(case: tuple[str, str]) -> str:
        assert not try_pull(node, *case).ok
        time.sleep(_BACK_OFF_S)
        return try_pull(node, *case).message

    with ScriptedRegistry(lab) as registry, ScriptedRegistry(lab, UNTRUSTED) as untrusted:
        # containerd 2 shows the mirror's hint in place of a token service's error. No check here has the pod's secret.
        causes = {
            (untrusted.push("app")[0], LOGIN): "certificate signed by unknown authority",
            (f"{HOST}:1/app:main", LOGIN): "connection refused",
            (registry.push("basic")[0], _WRONG): "401 Unauthorized",
            (registry.push("private")[0], _WRONG): "401 Unauthorized|access denied; the pull secret or the name may be",
            (registry.push("public")[0], _WRONG): "401 Unauthorized|login worked; .* the pull secret may be wrong",
        }
        errors = at_once(second_error, list(causes))
        print(*errors, sep="\n")
        pairs = zip(causes.values(), errors, strict=True)
        assert [error for cause, error in pairs if not re.search(cause, error)] == []
        assert directories(node) == {"_default"}

        assert try_pull(node, f"{registry.name}/private:main").ok
        wait_until(
            "only the mended one has a file", lambda: directories(node) == {"_default", registry.name}, timeout_s=30
        )


def test_a_watch_that_ends(lab: Lab) -> None:
    """A killed watch leaves its files to the next one. That removes them all when it stops."""
    node = lab.nodes["node"]
    watch = node.rykte.watch_hosts
    with ScriptedRegistry(lab) as used:
        assert try_pull(node, used.push("app")[0]).ok
    node.rykte.start_watch_hosts("--strict-registry", "strict.test")
    lab.start_mirrors(node.name)
    expected = {"_default", "strict.test", used.name}
    wait_until("all registries have their files", lambda: directories(node) == expected, timeout_s=30)
    watch.kill()
    assert directories(node) == expected

    watch.log.unlink()
    watch.start()
    wait_until("the next watch has run", lambda: f"certs.d/{used.name}" in watch.tail(), timeout_s=30)
    watch.stop(timeout_s=60)
    assert directories(node) == set()
