"""The real `watch-hosts` gives each registry that a node uses its own hosts.toml, without which an outage stops it."""

from collections.abc import Iterator

import pytest

from app.hosts.files import HostsFiles
from lab.nodes.containerd import Release
from lab.nodes.lab import Lab
from lab.nodes.waiting import eventually
from tests.integration.scripted import ScriptedRegistry, at_once, attempt, chart_lab, move_tag


@pytest.fixture(scope="module")
def shared_lab(release: Release) -> Iterator[Lab]:
    with chart_lab(release, ("holder", "node")) as lab:
        lab.start_containerds()
        yield lab


def test_from_install_to_uninstall(shared_lab: Lab) -> None:
    """In an outage, the first attempt works if the node has an image of the registry, and otherwise the next one."""
    holder, node = shared_lab.nodes.values()
    certs = node.containerd.certs
    routes = node.rykte.watch_hosts.log.with_name("exchange") / "routes.json"

    def wait_for_file(registry: ScriptedRegistry) -> None:
        eventually(lambda: registry.name in routes.read_text(), 30, f"{registry.name} has its file")

    with ScriptedRegistry(shared_lab) as used, ScriptedRegistry(shared_lab) as new:
        assert attempt(node, used.push("earlier")[0]).ok
        for each in holder, node:
            each.rykte.start_watch_hosts()
        shared_lab.start_mirrors()
        wait_for_file(used)

        def play(registry: ScriptedRegistry) -> list[str]:
            name, words = move_tag(registry, "private", holder, node)
            registry.faults["/manifests/"] = 503
            first = attempt(node, name)
            wait_for_file(registry)
            return [words[first.image_id], words[attempt(node, name).image_id]]

        assert at_once(play, [used, new]) == [["old", "old"], ["error", "old"]]
    assert "hosts-single-entry" not in {each["name"] for each in node.rykte.diagnose()["findings"]}

    (certs / "_default/hosts.toml").write_text('header.X-Team = "web"\n[host]\n')
    learned = certs / used.name / "hosts.toml"
    eventually(lambda: "X-Team" in learned.read_text(), 90, "the learned file follows _default")
    node.rykte.watch_hosts.stop()
    HostsFiles(certs).remove()
    assert [str(path.relative_to(certs)) for path in certs.rglob("*")] == ["_default", "_default/hosts.toml"]
