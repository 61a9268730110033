"""An image that containerd's verifier refuses is not mistaken for an outage of the registry.

An *image verifier* is a program that containerd runs after the registry has resolved a tag, for example to demand a
signature. The mirror has a rule that could undermine this: while a registry is down, the mirror resolves a tag to the
image that another node has.

Suppose that a tag moves from a signed image to an unsigned one. The pod must fail with the verifier's error. If the
mirror took that failure for an outage, the pod would silently get the old, signed image instead.

containerd runs the verifier for a registry check too, so a slow refusal can make the check time out.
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
from app.outages.check import RegistryChecker
from app.outages.result import UNKNOWN, WORKS
from lab.nodes.containerd import Release
from lab.nodes.image import Image
from lab.nodes.lab import Lab
from tests.integration.chart_nodes import chart_lab, finished_pulls, install_mirrors, pull_and_share, try_pull
from tests.integration.scripted import STALE, ScriptedRegistry, at_once

pytestmark = pytest.mark.containerd("containerd-2", "containerd-2.4")

#: The verifier takes so long to refuse an image that the mirror checks the registry meanwhile.
REFUSAL_S = 7
#: containerd calls the verifier with `-name NAME -digest DIGEST`, so `$4` is the digest. The reason for a refusal
#: sounds like an outage on purpose.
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
#: A time limit for a check that leaves the verifier ample time to refuse.
PATIENT_TIMEOUT_S = 60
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
    """Two nodes with mirrors. `node` has the verifier. `holder` has none, and supplies the old images."""
    with chart_lab(release, ("holder", "node")) as lab:
        verifier = lab.directory / "verifiers/verify"
        verifier.parent.mkdir()
        verifier.write_text(VERIFIER_SCRIPT.format(signed_digests=signed_digests_file(lab), refusal_s=REFUSAL_S))
        verifier.chmod(0o755)

        config = lab.nodes["node"].containerd.config
        config.write_text(config.read_text() + VERIFIER_SETTINGS.format(directory=verifier.parent))
        install_mirrors(lab)
        yield lab


def assert_unsigned_image_fails_each_pull(lab: Lab, repository: str) -> None:
    """Move a tag of this repository to an unsigned image, and pull it as the kubelet would."""
    holder = lab.nodes["holder"]
    node = lab.nodes["node"]
    with ScriptedRegistry(lab) as registry:
        # The holder pulls two tags. `push` always sets the tag `main`, and "old" or "new" only varies the content.
        signed_repository = f"{repository}-web"
        name, old = registry.push(repository, "old")
        signed_name, signed_old = registry.push(signed_repository, "old")
        pull_and_share(holder, name, old, with_node=node)
        pull_and_share(holder, signed_name, signed_old, with_node=node)

        # Both tags move. Every image is signed, except for the new image of `name`.
        registry.push(repository, "new")
        _, signed_new = registry.push(signed_repository, "new")
        sign(lab, old, signed_old, signed_new)

        # Each attempt ends with the verifier's error, so none has got the old image, which the verifier accepts.
        for pause_s in KUBELET_BACK_OFFS_S:
            time.sleep(pause_s)
            assert "no signatures found" in try_pull(node, name).message, repository

        # In an outage, the second tag would give the holder's old image. But it still follows the registry.
        assert try_pull(node, signed_name).image_id == signed_new.config.digest, repository
        assert node.rykte.api("status")["registries"].get(registry.name) != "down", repository

    # The mirror must not list these pulls as failed, because it would blame the registry or a secret for that.
    assert not finished_pulls(node, name), repository


def test_a_tag_moved_to_an_unsigned_image_never_yields_the_old_image(shared_lab: Lab) -> None:
    # The names have an effect: `private` demands a login, and `STALE` puts the tags into `--stale-tags`. That option
    # lets the mirror serve the old image after more kinds of failure, so it is the riskiest case.
    repositories = ["public", "private", f"private-{STALE}"]

    at_once(partial(assert_unsigned_image_fails_each_pull, shared_lab), repositories)


def test_checks_run_the_verifier(shared_lab: Lab) -> None:
    """A refusal shows that the registry works, and a check that times out before the refusal shows nothing."""
    containerd = shared_lab.nodes["node"].containerd
    with ScriptedRegistry(shared_lab) as registry, closing(ContainerdApi(containerd.socket, "k8s.io")) as api:
        check = RegistryChecker(api, partial(find_routes, containerd.certs_dir, containerd.config))
        unsigned_name, _ = registry.push("public")
        check_with_timeout = partial(check, parse_image_name(unsigned_name))

        patient_report, impatient_report = at_once(check_with_timeout, [PATIENT_TIMEOUT_S, REFUSAL_S - 1])

    assert patient_report == WORKS
    assert impatient_report == UNKNOWN
