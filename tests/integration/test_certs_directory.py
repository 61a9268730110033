"""Ordinary work on certs.d neither stops a node's pulls, nor leads them to the wrong registry.

With a key, our blocks name the CA file, and containerd fails each pull if that is missing (`app/hosts/ca_file.py`).
They also name their registry, so a copy under another name would lead to it (`app/registry/wrong_file.py`).
"""

import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from app.hosts.ca_file import CA_FILE
from app.hosts.files import HostsFiles
from lab.nodes.command import run
from lab.nodes.containerd import Release
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.upstream import LOGIN
from tests.integration.chart_nodes import chart_lab, try_pull
from tests.integration.doctor_reports import faults_of
from tests.integration.scripted import ScriptedRegistry


@pytest.fixture(scope="module")
def shared_lab(release: Release) -> Iterator[Lab]:
    """No watch runs, and the node `away` has no mirror either, as before it has pulled Rykte's image."""
    with chart_lab(release, ("node", "away")) as lab:
        lab.start_containerds()
        lab.nodes["node"].rykte.add_to_containerd("_default")
        lab.start_mirrors("node")
        yield lab


@pytest.fixture
def registry(shared_lab: Lab) -> Iterator[ScriptedRegistry]:
    with ScriptedRegistry(shared_lab) as registry:
        yield registry


# -- the CA file --


@pytest.fixture
def away(shared_lab: Lab, registry: ScriptedRegistry) -> Node:
    """The node without a mirror. Its certs.d is new, and has our blocks in a file of the operator for `registry`."""
    node = shared_lab.nodes["away"]
    certs = node.containerd.certs_dir
    shutil.rmtree(certs)
    (certs / registry.name).mkdir(parents=True)
    (certs / registry.name / "hosts.toml").write_text("[host]\n")
    node.rykte.add_to_containerd("_default")
    return node


@pytest.mark.parametrize(
    "script",
    [
        pytest.param("true", id="nothing"),
        pytest.param('mv "$CERTS" old; mkdir "$CERTS"; cp -r old/* "$CERTS"', id="a copy without hidden files"),
        pytest.param('mv "$CERTS/$NAME" .; ln -s "$PWD/$NAME" "$CERTS"', id="the directory becomes a link"),
        pytest.param(
            'mv "$CERTS/$NAME/hosts.toml" .; ln -s "$PWD/hosts.toml" "$CERTS/$NAME"', id="the file becomes a link"
        ),
        pytest.param('cp "$OTHER_NODES_CERTS/rykte-ca.pem" "$CERTS"', id="the machine image of another node"),
    ],
)
def test_a_node_without_its_mirror_pulls_after_work_on_certs_d(
    shared_lab: Lab, away: Node, registry: ScriptedRegistry, tmp_path: Path, script: str
) -> None:
    name, image = registry.push("public")
    variables = [f"CERTS={away.containerd.certs_dir}", f"NAME={registry.name}"]
    variables.append(f"OTHER_NODES_CERTS={shared_lab.nodes['node'].containerd.certs_dir}")

    run("env", f"--chdir={tmp_path}", *variables, "sh", "-ec", script)

    assert try_pull(away, name).image_id == image.config.digest


def test_a_hosts_toml_that_comes_back_after_the_uninstall_still_works(away: Node, registry: ScriptedRegistry) -> None:
    name, image = registry.push("public")
    file = away.containerd.certs_dir / registry.name / "hosts.toml"
    backup = file.read_text()

    HostsFiles(away.containerd.certs_dir).remove()
    file.write_text(backup)

    assert try_pull(away, name).image_id == image.config.digest


@pytest.mark.parametrize("damage", [Path.unlink, lambda path: path.write_text("")], ids=["deleted", "emptied"])
def test_the_doctor_knows_why_pulls_fail_without_the_ca_file_and_its_fix_works(
    shared_lab: Lab, registry: ScriptedRegistry, damage: Callable[[Path], object]
) -> None:
    node = shared_lab.nodes["node"]
    name, image = registry.push("public")
    damage(node.containerd.certs_dir / CA_FILE)

    assert CA_FILE in try_pull(node, name).message
    _exit_code, report = node.rykte.doctor(f"--certs-dir={node.containerd.certs_dir}")
    assert "ca-file-unusable" in faults_of(report)

    node.rykte.add_to_containerd("_default")
    assert try_pull(node, name).image_id == image.config.digest


# -- a directory under another registry's name --


@pytest.mark.parametrize(
    "duplicate",
    [pytest.param(shutil.copytree, id="copied"), pytest.param(lambda old, new: new.symlink_to(old), id="linked")],
)
def test_a_pull_with_the_directory_of_another_registry_fails_without_reaching_that(
    shared_lab: Lab, registry: ScriptedRegistry, duplicate: Callable[[Path, Path], object]
) -> None:
    node = shared_lab.nodes["node"]
    certs = node.containerd.certs_dir
    with ScriptedRegistry(shared_lab) as other_registry:
        registry.push("private", seed="wrong")
        name, image = other_registry.push("private", seed="right")
        shutil.rmtree(certs / other_registry.name)
        duplicate(certs / registry.name, certs / other_registry.name)

        outcome = try_pull(node, name, LOGIN)

        assert f"the hosts.toml for {other_registry.name} was copied or linked from {registry.name}" in outcome.message
        assert registry.received == []

        # The command that the error names mends it.
        node.rykte.add_to_containerd("_default")
        assert try_pull(node, name, LOGIN).image_id == image.config.digest
        assert registry.received == []
