"""A hostile node of the cluster cannot change an image that another node pulls by digest.

An attacker who has taken over one node has the cluster's key, so the other mirrors accept that node's responses. A
digest should still protect a pull. But containerd trusts the media type and the size that it is told, and 1.x converts
a manifest of Docker's old *schema 1* without checking its digest. The attacker could thus answer with a schema 1
manifest that names a layer of their own. So the mirror must verify each manifest from another node itself.

The node n1 really has all images, so its mirror tells n2 of them. Then `hostile_member.py`, the *liar*, takes over the
port of that mirror. n2, the victim, pulls one image for each kind of lie. The registry is honest and stays reachable.
It would send the manifests itself, so the victim has `--immutable-tags @`, with which it asks its peers for them.
"""

import base64
import json
import sys
import time
from collections.abc import Iterator
from functools import partial

import pytest

from app.oci.media_types import DOCKER_SCHEMA1, OCI_INDEX, OCI_MANIFEST
from app.peers.client import Peers
from lab.nodes.holders import wait_until_known
from lab.nodes.image import Image
from lab.nodes.lab import Lab
from lab.nodes.process import Process
from lab.nodes.rykte import REGISTRY_PORT
from lab.waiting import wait_until
from tests.integration import hostile_member

LIAR_PORT = 5999
PLAN_FILE_NAME = "lies.json"
#: The image that the liar wants the victim to run.
FOREIGN_IMAGE = Image.of("foreign", 1000)  # one layer of 1000 bytes
FOREIGN_LAYER = FOREIGN_IMAGE.layers[0]

#: The liar's media type and body, for each pattern of a request's method and path. The first match counts.
Responses = dict[str, tuple[str, bytes]]


@pytest.fixture
def liar(shared_lab: Lab) -> Iterator[Process]:
    """The hostile program on n1, which gets no requests yet. The mirrors of n1 and n2 run."""
    lab = shared_lab
    lab.nodes["n2"].rykte.options = ("--immutable-tags", "@")
    lab.start_upstream()
    lab.start_containerds("n1", "n2")
    lab.start_mirrors("n1", "n2")
    arguments = [str(LIAR_PORT), str(lab.key_file), str(lab.directory / PLAN_FILE_NAME)]
    command = [sys.executable, hostile_member.__file__, *arguments]
    program = lab.new_process(command, lab.nodes["n1"].namespace, log_name="liar.log")
    program.start()
    yield program
    program.kill()


def schema_1_manifest(layer_digest: str) -> bytes:
    """Return a manifest with this layer, with just enough of a signature that containerd 1.x converts it."""
    history = json.dumps({"id": "1" * 64, "architecture": "amd64", "os": "linux", "config": {}})
    manifest = {"schemaVersion": 1, "fsLayers": [{"blobSum": layer_digest}], "history": [{"v1Compatibility": history}]}

    # A signature stands inside the manifest, and says how to restore the unsigned text: keep this many bytes, and
    # append the tail. "fQ" is the closing brace in base64.
    signed_part = json.dumps(manifest).removesuffix("}")
    recipe = json.dumps({"formatLength": len(signed_part), "formatTail": "fQ"})
    protected = base64.urlsafe_b64encode(recipe.encode()).decode().rstrip("=")
    return f'{signed_part}, "signatures": [{{"protected": "{protected}"}}]}}'.encode()


def lies_about(images: dict[str, Image]) -> Responses:
    """Return the liar's responses: a different lie for the manifest of each image, and the attacker's layer."""
    forged = schema_1_manifest(FOREIGN_LAYER.digest)
    overlong = forged.ljust(9_000_000)  # containerd 1.x stops reading after 8 MB
    return {
        FOREIGN_LAYER.digest: ("application/octet-stream", b"".join(FOREIGN_LAYER.chunks())),
        # For these two, HEAD announces a small manifest, and GET sends more than containerd reads.
        f"HEAD .*{images['schema-1'].digest}": (DOCKER_SCHEMA1, forged),
        images["schema-1"].digest: (DOCKER_SCHEMA1, overlong),
        f"HEAD .*{images['text'].digest}": ("text/plain", forged),
        images["text"].digest: ("text/plain", overlong),
        # The forged manifest without padding.
        images["short"].digest: (DOCKER_SCHEMA1, forged),
        # A valid manifest, but of the attacker's image.
        images["other-manifest"].digest: (OCI_MANIFEST, FOREIGN_IMAGE.manifest.content),
        # The right manifest, once declared as an index, and once with one more byte.
        images["wrong-type"].digest: (OCI_INDEX, images["wrong-type"].manifest.content),
        images["wrong-size"].digest: (OCI_MANIFEST, images["wrong-size"].manifest.content + b" "),
        # No lie. This shows that the victim accepts responses of the liar at all.
        images["truth"].digest: (OCI_MANIFEST, images["truth"].manifest.content),
    }


def advertise_at_n1(lab: Lab, images: dict[str, Image]) -> None:
    """Push these images, let n1 pull them, and wait until n2 knows that."""
    for name, image in images.items():
        lab.upstream.push(image, name, "v1")
        lab.nodes["n1"].pull(f"{name}:v1")
    for image in images.values():
        wait_until_known(*image.digests, holder=lab.nodes["n1"], at=lab.nodes["n2"], timeout_s=60)


def let_liar_take_over(lab: Lab, responses: Responses) -> None:
    """Write the liar's plan, and lead the connections to the mirror of n1 to the liar."""
    plan = {}
    for number, (pattern, (media_type, body)) in enumerate(responses.items()):
        body_file = lab.directory / f"lie-{number}"
        body_file.write_bytes(body)
        plan[pattern] = (media_type, str(body_file))
    (lab.directory / PLAN_FILE_NAME).write_text(json.dumps(plan))

    namespace = lab.nodes["n1"].namespace
    wait_until("the liar listens", partial(namespace.is_listening, LIAR_PORT), timeout_s=60)
    namespace.redirect(REGISTRY_PORT, LIAR_PORT)
    time.sleep(Peers.max_idle_s + 0.5)  # until n2 no longer uses its connections to the real mirror


def wait_until_liar_was_asked_for(image: Image, liar: Process) -> None:
    path = f"manifests/{image.digest}"
    wait_until(f"the liar has logged a request for {path}", lambda: liar.tail(1000), satisfies=lambda log: path in log)


def test_a_member_cannot_change_an_image_that_is_pulled_by_digest(shared_lab: Lab, liar: Process) -> None:
    victim = shared_lab.nodes["n2"]
    names = ("schema-1", "text", "short", "other-manifest", "wrong-type", "wrong-size", "truth")
    images = {name: Image.of(name, 1000) for name in names}
    advertise_at_n1(shared_lab, images | {"foreign": FOREIGN_IMAGE})
    let_liar_take_over(shared_lab, lies_about(images))
    earlier_requests = len(shared_lab.upstream.requests())

    # Whatever the liar sends, the first attempt gets the right image.
    for name, image in images.items():
        victim.pull(f"{name}@{image.digest}")
        assert not victim.has_file(FOREIGN_LAYER.digest), name
        assert victim.has_whole(image), name
        wait_until_liar_was_asked_for(image, liar)  # so the victim has really met this lie

    # The one true manifest did not come from the registry. So the victim trusts the liar as a member, and only its
    # verification has stopped the lies.
    downloads = [each.path for each in shared_lab.upstream.requests()[earlier_requests:] if each.method == "GET"]
    assert [path for path in downloads if images["truth"].digest in path] == []
