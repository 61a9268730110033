"""A member of the cluster has the key, and tries to change images that another node pulls by digest."""

import base64
import json
import sys
import time
from collections.abc import Iterator

import pytest

from app.oci.media_types import DOCKER_SCHEMA1, OCI_INDEX, OCI_MANIFEST
from app.peers.client import Peers
from lab.nodes.image import Image
from lab.nodes.lab import Lab
from lab.nodes.process import Process
from lab.nodes.rykte import REGISTRY_PORT
from lab.waiting import wait_until
from tests.integration import hostile_member

_PORT = 5999
_FOREIGN = Image.of("foreign", 1000)


def _schema_1(image: Image) -> bytes:
    """Return a manifest with this image's layer, in the form in which containerd 1.x converts it."""
    history = json.dumps({"id": "1" * 64, "architecture": "amd64", "os": "linux", "config": {}})
    layers = [{"blobSum": image.layers[0].digest}]
    start = json.dumps({"schemaVersion": 1, "fsLayers": layers, "history": [{"v1Compatibility": history}]})[:-1]
    protected = base64.urlsafe_b64encode(json.dumps({"formatLength": len(start), "formatTail": "fQ"}).encode())
    return f'{start}, "signatures": [{{"protected": "{protected.decode().rstrip("=")}"}}]}}'.encode()


@pytest.fixture
def liar(shared_lab: Lab) -> Iterator[Process]:
    """The hostile program on n1, which gets no requests yet. The mirrors of n1 and n2 run."""
    lab = shared_lab
    lab.start_upstream()
    lab.start_containerds("n1", "n2")
    lab.start_mirrors("n1", "n2")
    words = [sys.executable, hostile_member.__file__, str(_PORT), lab.key_file, lab.directory / "lies.json"]
    program = Process(words, lab.nodes["n1"].namespace, lab.directory / "hosts", lab.directory / "liar.log")
    program.start()
    yield program
    program.kill()


def announce(lab: Lab, images: dict[str, Image]) -> None:
    """Push these images, and wait until n2 knows that n1 has them."""
    for name, image in images.items():
        lab.upstream.push(image, name, "v1")
        lab.nodes["n1"].pull(f"{name}:v1")
    digests = [digest for image in images.values() for digest in image.digests]
    wait_until(
        "n2 knows the holder",
        lambda: all("n1" in lab.nodes["n2"].rykte.holders(each) for each in digests),
        timeout_s=60,
    )


def lie(lab: Lab, responses: dict[str, tuple[str, bytes]]) -> None:
    """Let n1 send these types and bodies from now on. See `hostile_member.py` for the keys."""
    plan = {}
    for number, (pattern, (media_type, body)) in enumerate(responses.items()):
        file = lab.directory / f"lie-{number}"
        file.write_bytes(body)
        plan[pattern] = media_type, str(file)
    (lab.directory / "lies.json").write_text(json.dumps(plan))
    namespace = lab.nodes["n1"].namespace
    wait_until("the hostile program listens", lambda: namespace.connect(_PORT).close() is None, timeout_s=60)
    namespace.redirect(REGISTRY_PORT, _PORT)
    time.sleep(Peers.max_idle_s + 0.5)  # until n2 no longer uses its connections to the real mirror


def test_a_member_cannot_change_an_image_that_is_pulled_by_digest(shared_lab: Lab, liar: Process) -> None:
    """Whatever a member sends for a manifest, the first attempt of a pull gets the right image."""
    names = "schema-1", "text", "short", "other-manifest", "wrong-type", "wrong-size", "truth"
    images, forged = {name: Image.of(name, 1000) for name in names}, _schema_1(_FOREIGN)
    long = forged.ljust(9_000_000)  # containerd 1.x stops reading after 8 MB
    announce(shared_lab, images | {"foreign": _FOREIGN})
    responses = {
        _FOREIGN.layers[0].digest: ("application/octet-stream", b"".join(_FOREIGN.layers[0].chunks())),
        f"HEAD .*{images['schema-1'].digest}": (DOCKER_SCHEMA1, forged),
        images["schema-1"].digest: (DOCKER_SCHEMA1, long),
        f"HEAD .*{images['text'].digest}": ("text/plain", forged),
        images["text"].digest: ("text/plain", long),
        images["short"].digest: (DOCKER_SCHEMA1, forged),
        images["other-manifest"].digest: (OCI_MANIFEST, _FOREIGN.manifest.content),
        images["wrong-type"].digest: (OCI_INDEX, images["wrong-type"].manifest.content),
        images["wrong-size"].digest: (OCI_MANIFEST, images["wrong-size"].manifest.content + b" "),
        images["truth"].digest: (OCI_MANIFEST, images["truth"].manifest.content),
    }
    lie(shared_lab, responses)
    victim, earlier = shared_lab.nodes["n2"], len(shared_lab.upstream.requests())
    for name, image in images.items():
        victim.pull(f"{name}@{image.digest}")
        assert not victim.has_file(_FOREIGN.layers[0].digest), name
        assert victim.has_whole(image), name
        wait_until("the member was asked", lambda image=image: f"manifests/{image.digest}" in liar.tail(1000))
    # The member's responses count as genuine, so only the verification has stopped the others.
    downloaded = [each.path for each in shared_lab.upstream.requests()[earlier:] if each.method == "GET"]
    assert not any(images["truth"].digest in path for path in downloaded)
