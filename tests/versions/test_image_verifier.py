"""An image that containerd's verifier refuses is not mistaken for an outage of the registry.

An *image verifier* is a program that containerd runs after the registry has resolved a tag, for example to demand a
signature. If the mirror took a refusal for an outage, it would resolve the tag itself, and the pod would silently get
the old, signed image. The verifier also runs during a *check*, the request that the mirror lets containerd send in
order to learn whether a registry works.
"""

import time
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from app.content.containerd.api import ContainerdApi
from app.doctor.containerd_files import find_routes
from app.oci.key import parse_image_name
from app.upstream.check import RegistryChecker
from app.upstream.result import UNKNOWN, WORKS
from lab.nodes.containerd import Release
from lab.nodes.image import Image
from lab.nodes.lab import Lab
from tests.integration.chart_nodes import chart_lab, finished_pulls, install_mirrors, pull_and_share, try_pull
from tests.integration.scripted import STALE, ScriptedRegistry, at_once

pytestmark = pytest.mark.containerd("containerd-2", "containerd-2.4")

#: The verifier takes so long to refuse an image that the mirror checks the registry meanwhile.
REFUSAL_S = 7
#: containerd calls it with `-name NAME -digest DIGEST`. Its reason for a refusal sounds like an outage on purpose.
VERIFIER_SCRIPT = """#!/bin/sh
grep -q "$4" {signed_digests} && exit 0
sleep {refusal_s}
echo "no signatures found: dial tcp: lookup rekor.test: no such host"
exit 1
"""
VERIFIER_SETTINGS = """[plugins."io.containerd.image-verifier.v1.bindir"]
bin_dir = "{directory}"
per_verifier_timeout = "60s"
"""
#: The kubelet's pause before each attempt to pull an image.
KUBELET_BACK_OFFS_S = (0, 10, 20)


def signed_digests_file(lab: Lab) -> Path:
    return lab.directory / "signed"


def sign(lab: Lab, *images: Image) -> None:
    """Let the verifier accept these images."""
    with signed_digests_file(lab).open("a") as file:
        file.writelines(f"{image.digest}\n" for image in images)


@pytest.fixture(scope="module")
def shared_lab(release: Release) -> Iterator[Lab]:
    """Two nodes that are set up as by the chart: `node` has the verifier, and `holder` has none."""
    with chart_lab(release, ("holder", "node")) as lab:
        verifier = lab.directory / "verifiers/verify"
        verifier.parent.mkdir()
        verifier.write_text(VERIFIER_SCRIPT.format(signed_digests=signed_digests_file(lab), refusal_s=REFUSAL_S))
        verifier.chmod(0o755)

        config = lab.nodes["node"].containerd.config
        config.write_text(config.read_text() + VERIFIER_SETTINGS.format(directory=verifier.parent))
        install_mirrors(lab)
        yield lab


def move_tag_to_unsigned_image_and_pull(lab: Lab, repository: str) -> None:
    holder = lab.nodes["holder"]
    node = lab.nodes["node"]
    with ScriptedRegistry(lab) as registry:
        # The holder has the old images of two tags. Then both tags move, but only the other tag's new image is signed.
        other_repository = f"{repository}-web"
        name, old = registry.push(repository, "old")
        other_name, other_old = registry.push(other_repository, "old")
        pull_and_share(holder, name, old, with_node=node)
        pull_and_share(holder, other_name, other_old, with_node=node)
        registry.push(repository, "new")
        _, other_new = registry.push(other_repository, "new")
        sign(lab, old, other_old, other_new)

        # No attempt gets the old image.
        for pause_s in KUBELET_BACK_OFFS_S:
            time.sleep(pause_s)
            assert "no signatures found" in try_pull(node, name).message, repository

        # The other tag still follows the registry, which does not count as down.
        assert try_pull(node, other_name).image_id == other_new.config.digest, repository
        assert node.rykte.api("status")["registries"].get(registry.name) != "down", repository

    # The mirror lists no failed pull, whose problem would blame the registry or a secret.
    assert not finished_pulls(node, name), repository


def test_a_tag_that_moves_to_an_unsigned_image_never_yields_the_old_one(shared_lab: Lab) -> None:
    repositories = ["public", "private", f"private-{STALE}"]

    at_once(partial(move_tag_to_unsigned_image_and_pull, shared_lab), repositories)


def test_checks_run_the_verifier(shared_lab: Lab) -> None:
    """A refusal shows that the registry works, and a check that times out before the refusal shows nothing."""
    containerd = shared_lab.nodes["node"].containerd
    with ScriptedRegistry(shared_lab) as registry, closing(ContainerdApi(containerd.socket, "k8s.io")) as api:
        check = RegistryChecker(api, partial(find_routes, containerd.certs_dir, containerd.config))
        unsigned_name, _ = registry.push("public")
        check_with_timeout = partial(check, parse_image_name(unsigned_name))

        patient_report, impatient_report = at_once(check_with_timeout, [60, REFUSAL_S - 1])

    assert patient_report == WORKS
    assert impatient_report == UNKNOWN
