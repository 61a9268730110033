"""containerd's image verifier refuses an image after the registry has given its digest. That is no outage."""

import time
from collections.abc import Iterator
from contextlib import closing
from functools import partial

import pytest

from app.content.containerd.api import ContainerdApi
from app.doctor.containerd_files import find_routes
from app.oci.key import parse_image_name
from app.upstream.check import RegistryChecker
from app.upstream.result import UNKNOWN, WORKS
from lab.nodes.containerd import Release
from lab.nodes.lab import Lab
from tests.integration.chart_nodes import chart_lab, finished_pulls, install_mirrors, pull_and_share, try_pull
from tests.integration.scripted import STALE, ScriptedRegistry, at_once

#: Its arguments are `-name NAME -digest DIGEST`. It takes so long to refuse an image that the mirror checks the
#: registry meanwhile, and its reason sounds like an outage.
_VERIFIER = """#!/bin/sh
grep -q "$4" {signed} || {{ sleep 7; echo "no signatures found: dial tcp: lookup rekor.test: no such host"; exit 1; }}
"""
_SETTINGS = '[plugins."io.containerd.image-verifier.v1.bindir"]\nbin_dir = "{}"\nper_verifier_timeout = "60s"\n'
#: The kubelet's pause before each attempt.
_BACK_OFFS_S = 0, 10, 20


@pytest.fixture(scope="module")
def shared_lab(release: Release) -> Iterator[Lab]:
    """A holder, and a node with a verifier."""
    with chart_lab(release, ("holder", "node")) as lab:
        verifier, config = lab.directory / "verifiers/verify", lab.nodes["node"].containerd.config
        verifier.parent.mkdir()
        verifier.write_text(_VERIFIER.format(signed=lab.directory / "signed"))
        verifier.chmod(0o755)
        config.write_text(config.read_text() + _SETTINGS.format(verifier.parent))
        install_mirrors(lab)
        yield lab


@pytest.mark.containerd("containerd-2", "containerd-2.4")
def test_a_tag_moves_to_an_unsigned_image(shared_lab: Lab) -> None:
    """No attempt gets the old image, another tag follows the registry, and nothing blames the registry or a secret."""

    holder, node = shared_lab.nodes.values()

    def play(repository: str) -> None:
        with ScriptedRegistry(shared_lab) as registry:
            olds = dict(registry.push(each, "old") for each in (repository, f"{repository}-web"))
            for name, old in olds.items():
                pull_and_share(holder, name, old, with_node=node)
            (name, _), (web_name, web) = (registry.push(each, "new") for each in (repository, f"{repository}-web"))
            with (shared_lab.directory / "signed").open("a") as signed:
                signed.writelines(f"{image.digest}\n" for image in (*olds.values(), web))
            for pause_s in _BACK_OFFS_S:
                time.sleep(pause_s)
                assert "no signatures found" in try_pull(node, name).message, repository
            assert try_pull(node, web_name).image_id == web.config.digest, repository
            assert node.rykte.api("status")["registries"].get(registry.name) != "down", repository
        assert not finished_pulls(node, name), repository

    at_once(play, ["public", "private", f"private-{STALE}"])


@pytest.mark.containerd("containerd-2", "containerd-2.4")
def test_checks_run_the_verifier(shared_lab: Lab) -> None:
    """Its verdict shows that the registry works, and a check that ends before the verdict is no failure."""
    containerd = shared_lab.nodes["node"].containerd
    with ScriptedRegistry(shared_lab) as registry, closing(ContainerdApi(containerd.socket, "k8s.io")) as api:
        check = RegistryChecker(api, partial(find_routes, containerd.certs, containerd.config))
        name = parse_image_name(registry.push("public")[0])
        assert at_once(partial(check, name), [60, 6]) == [WORKS, UNKNOWN]
