"""containerd's image verifier refuses an image after the registry has given its digest. That is no outage."""

import time
from collections.abc import Iterator

import pytest

from app.oci.key import CHECK_REGISTRY
from lab.nodes.containerd import Release
from lab.nodes.lab import Lab
from tests.integration.scripted import STALE, ScriptedRegistry, at_once, attempt, chart_lab, hold, install, listed

#: Its arguments are `-name NAME -digest DIGEST`. Like cosign, it gets the signature from the registry in the name. It
#: takes so long to refuse an image that the mirror checks the registry meanwhile.
_VERIFIER = """#!/bin/sh
case "$2" in *{check}/*) {for_checks}; exit 1;; esac
grep -q "$4" {signed} || {{ sleep 7; echo "Error: no signatures found"; exit 1; }}
"""
#: For each node: what its verifier does with the name of a check, whose registry does not exist.
_FOR_CHECKS = {
    "failing": f"echo 'Error: Get \"https://{CHECK_REGISTRY}/v2/\": dial tcp: lookup {CHECK_REGISTRY}: no such host'",
    "hanging": "sleep 50",
}
_SETTINGS = '[plugins."io.containerd.image-verifier.v1.bindir"]\nbin_dir = "{}"\nper_verifier_timeout = "60s"\n'
#: The kubelet's pause before each attempt.
_BACK_OFFS_S = 0, 10, 20


@pytest.fixture(scope="module")
def shared_lab(release: Release) -> Iterator[Lab]:
    """A holder, and two nodes with a verifier."""
    with chart_lab(release, ("holder", *_FOR_CHECKS)) as lab:
        for name, for_checks in _FOR_CHECKS.items():
            verifier, config = lab.directory / name / "verifiers/verify", lab.nodes[name].containerd.config
            verifier.parent.mkdir()
            text = _VERIFIER.format(check=CHECK_REGISTRY, for_checks=for_checks, signed=lab.directory / "signed")
            verifier.write_text(text)
            verifier.chmod(0o755)
            config.write_text(config.read_text() + _SETTINGS.format(verifier.parent))
        install(lab)
        yield lab


@pytest.mark.containerd("containerd-2", "containerd-2.4")
def test_a_tag_moves_to_an_unsigned_image(shared_lab: Lab) -> None:
    """No attempt gets the old image, another tag follows the registry, and nothing blames the registry or a secret."""

    def play(case: tuple[str, str]) -> None:
        holder, node, repository = shared_lab.nodes["holder"], shared_lab.nodes[case[0]], case[1]
        with ScriptedRegistry(shared_lab) as registry:
            olds = dict(registry.push(each, "old") for each in (repository, f"{repository}-web"))
            for name, old in olds.items():
                hold(holder, name, old, node)
            (name, _), (web_name, web) = (registry.push(each, "new") for each in (repository, f"{repository}-web"))
            with (shared_lab.directory / "signed").open("a") as signed:
                signed.writelines(f"{image.digest}\n" for image in (*olds.values(), web))
            for pause_s in _BACK_OFFS_S:
                time.sleep(pause_s)
                assert "no signatures found" in attempt(node, name).message, case
            assert attempt(node, web_name).image_id == web.config.digest, case
            assert node.rykte.api("status")["registries"].get(registry.name) != "down", case
        assert not listed(node, name), case

    repositories = "public", "private", f"private-{STALE}"
    at_once(play, [(node, repository) for node in _FOR_CHECKS for repository in repositories])
