"""The real `watch-hosts` gives each registry that a node uses a hosts.toml of its own.

containerd reads `certs.d/<registry>/hosts.toml`, or else `certs.d/_default/hosts.toml`, and asks the hosts there in
order. The mirror comes first. In an outage, the mirror can answer a tag with the image that another node has. But it
normally does so only if containerd asks it again after the registry, and only a file that names the registry can list a
host after it. The file in `_default` can't.

So `watch-hosts` (`rykte mirror add --watch`), a process beside the mirror, learns from it which registries the node
uses. It writes a *learned file* for each, and removes these files when it stops.

Each test has two new nodes: `holder` has the images, and `node` pulls, by default with the right secret.
"""

import re
import time
from collections.abc import Iterator
from functools import partial

import pytest

from lab.nodes.containerd import Release
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.upstream import LOGIN
from lab.waiting import wait_until, wait_until_equal
from tests.integration.chart_nodes import chart_lab, move_tag, routes_file, try_pull
from tests.integration.scripted import HOST, UNTRUSTED, ScriptedRegistry, at_once

#: The kubelet's pause after the first failed attempt of a pull.
_BACK_OFF_S = 10
_WRONG_LOGIN = "puller:wrong"


@pytest.fixture
def lab(release: Release) -> Iterator[Lab]:
    """Two nodes on which only containerd runs."""
    with chart_lab(release, ("holder", "node")) as lab:
        lab.start_containerds()
        yield lab


def registry_directories(node: Node) -> set[str]:
    """Return the names of the directories in which the node's containerd looks for a hosts.toml."""
    return {directory.name for directory in node.containerd.certs_dir.glob("[!.]*/")}


def wait_until_file_is_learned(node: Node, registry: ScriptedRegistry) -> None:
    wait_until(
        f"watch-hosts reports a file for {registry.name}",
        routes_file(node).read_text,
        satisfies=lambda routes: registry.name in routes,
        timeout_s=30,
    )


def test_learned_files_bridge_an_outage_follow_default_and_go_at_the_uninstall(lab: Lab) -> None:
    holder, node = lab.nodes.values()
    certs = node.containerd.certs_dir

    def pull_twice_in_an_outage(registry: ScriptedRegistry) -> list[str]:
        """Return what each attempt gets: the holder's `old` image, or an `error`."""
        # The holder has the tag's old image, and the registry a new one that it can't send.
        name, result_by_id = move_tag(registry, "private", holder, node)
        registry.faults["/manifests/"] = 503
        first = try_pull(node, name)
        wait_until_file_is_learned(node, registry)
        second = try_pull(node, name)
        return [result_by_id[first.image_id], result_by_id[second.image_id]]

    # At the install, the node has an image of one registry, which therefore gets its file at once.
    with ScriptedRegistry(lab) as used_before, ScriptedRegistry(lab) as never_used:
        earlier_image, _ = used_before.push("earlier")
        assert try_pull(node, earlier_image).ok
        holder.rykte.start_watch_hosts()
        node.rykte.start_watch_hosts()
        lab.start_mirrors()
        wait_until_file_is_learned(node, used_before)

        # The other registry gets its file only by a first attempt that fails.
        from_used_before, from_never_used = at_once(pull_twice_in_an_outage, [used_before, never_used])
        assert from_used_before == ["old", "old"]
        assert from_never_used == ["error", "old"]
    # `rykte doctor` does not warn of a file that lists the mirror only once.
    assert "hosts-single-entry" not in {finding["name"] for finding in node.rykte.diagnose()["findings"]}

    # The operator changes `_default`, and the learned file gets the same settings.
    operators_text = 'header.X-Team = "web"\n[host]\n'
    (certs / "_default/hosts.toml").write_text(operators_text)
    learned_file = certs / used_before.name / "hosts.toml"
    wait_until(
        "the learned file has the new header",
        learned_file.read_text,
        satisfies=lambda text: "X-Team" in text,
        timeout_s=90,
    )

    # The uninstall leaves only the operator's file.
    node.rykte.watch_hosts.stop()
    assert (certs / "_default/hosts.toml").read_text() == operators_text
    remaining = {str(path.relative_to(certs)) for path in certs.rglob("*")}
    assert remaining == {"_default", "_default/hosts.toml", "rykte-ca.pem"}


def test_a_registry_that_has_never_worked_gets_no_file_and_the_retry_names_the_cause(lab: Lab) -> None:
    """The operator may want to write the registry's directory to fix the cause, so it must not be taken."""
    node = lab.nodes["node"]
    node.rykte.start_watch_hosts()
    lab.start_mirrors(node.name)

    def check_error_of_retry(case: tuple[str, str, str]) -> None:
        name, login, cause_pattern = case
        assert not try_pull(node, name, login).ok
        time.sleep(_BACK_OFF_S)
        assert re.search(cause_pattern, try_pull(node, name, login).message)

    with ScriptedRegistry(lab) as registry, ScriptedRegistry(lab, certificate=UNTRUSTED) as untrusted_registry:
        untrusted_image, _ = untrusted_registry.push("app")
        basic_image, _ = registry.push("basic")
        private_image, _ = registry.push("private")
        public_image, _ = registry.push("public")
        # containerd 2 shows the mirror's hint in place of a token service's 401. The hints are vague, because the
        # mirror does not get the pod's secret here.
        cases = [
            (untrusted_image, LOGIN, "certificate signed by unknown authority"),
            (f"{HOST}:1/app:main", LOGIN, "connection refused"),
            (basic_image, _WRONG_LOGIN, "401 Unauthorized"),
            (private_image, _WRONG_LOGIN, "401 Unauthorized|access denied; the pull secret or the name may be"),
            (public_image, _WRONG_LOGIN, "401 Unauthorized|login worked; .* the pull secret may be wrong"),
        ]
        at_once(check_error_of_retry, cases)
        assert registry_directories(node) == {"_default"}

        # A pull with the right secret works, and only its registry gets a file.
        assert try_pull(node, private_image).ok
        wait_until_equal(
            "the directories", partial(registry_directories, node), {"_default", registry.name}, timeout_s=30
        )


def test_the_files_of_a_killed_watch_are_removed_when_the_next_watch_stops(lab: Lab) -> None:
    node = lab.nodes["node"]
    watch = node.rykte.watch_hosts
    with ScriptedRegistry(lab) as registry:
        name, _ = registry.push("app")
        assert try_pull(node, name).ok
    node.rykte.start_watch_hosts("--registry", "named.test")
    lab.start_mirrors(node.name)
    all_directories = {"_default", "named.test", registry.name}
    wait_until_equal("the directories", partial(registry_directories, node), all_directories, timeout_s=30)

    # A killed watch can't clean up, so its files stay.
    watch.kill()
    assert registry_directories(node) == all_directories

    watch.log.unlink()  # so that the wait sees only the next watch's lines
    watch.start()
    wait_until(
        "the next watch logs the learned file",
        watch.tail,
        satisfies=lambda log: f"certs.d/{registry.name}" in log,
        timeout_s=30,
    )
    watch.stop(timeout_s=60)
    assert registry_directories(node) == set()
