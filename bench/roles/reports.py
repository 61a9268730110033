"""The reports that the simulated members send when the mirror asks them, as it does for `rykte status --cluster`.

Each member, a `Puppet`, has two reports: the images that it holds, and its state. The cluster's images are known only
by their numbers, so their names and digests are made up from those. All members have just pulled image 0.
"""

import time
from functools import cache

from app import __version__
from app.admin.documents import PartInfo, PullInfo, to_json
from app.admin.reporting.collector import PREFIX, ReportRequest
from app.admin.reporting.own_images import HeldImage, ImagesReport
from app.admin.reporting.reports import StateReport
from app.oci.key import Digest
from app.peers.messages import parse_message
from bench.overhead.puppets import Puppet
from bench.roles.clients import REGISTRY

LAYERS = 14
_LAYER_BYTES = 25_000_000
_IMAGE_BYTES = LAYERS * _LAYER_BYTES
_PULL_S = 7
_BEGAN_AT = int(time.time())


def image_name(number: int) -> str:
    return f"{REGISTRY}/team-{number % 40}/service-{number}:v1.{number}.0"


@cache
def _digest_of(text: str) -> str:
    return str(Digest.of(text.encode()))


@cache
def _held_image(number: int) -> HeldImage:
    index_digest = _digest_of(f"index {number}")
    manifest_digest = _digest_of(f"manifest {number}")
    return HeldImage(
        names=[image_name(number)],
        digest=index_digest,
        manifest=manifest_digest,
        size=_IMAGE_BYTES,
        is_complete=True,
        stored_at=_BEGAN_AT,
    )


def _mirror_has_report(body: bytes) -> bool:
    """Return whether the asking mirror has this report already. Ours never change, so it then gets an empty body."""
    request: ReportRequest = parse_message(body, ReportRequest)
    return bool(request.known)


def _images_report(puppet: Puppet, body: bytes) -> bytes:
    if _mirror_has_report(body):
        return b""
    return to_json(ImagesReport("linux/amd64", [_held_image(number) for number in puppet.images]))


def _layer_from_peer(number: int, peer: str) -> PartInfo:
    """Return the record of a layer that has come completely from this peer."""
    short_digest = _digest_of(f"layer {number}")[: len("sha256:") + 12]  # a report has only 12 digits
    return PartInfo(
        digest=short_digest,
        kind="layer",
        size=_LAYER_BYTES,
        received=_LAYER_BYTES,
        state="complete",
        source="peers",
        from_peers=_LAYER_BYTES,
        peers=[peer],
    )


def _state_report(puppet: Puppet, body: bytes) -> bytes:
    if _mirror_has_report(body):
        return b""

    pull = PullInfo(
        id=puppet.name[-6:],
        node=puppet.node_name,
        image=image_name(0),
        digest=_held_image(0).digest,
        state="done",
        began_at=_BEGAN_AT,
        seconds=_PULL_S,
        size=_IMAGE_BYTES,
        received=_IMAGE_BYTES,
        from_peers=_IMAGE_BYTES,
        from_registry=0,
        bytes_per_s=_IMAGE_BYTES / _PULL_S,
        remaining_s=None,
        fell_back=False,
        slowest_peer=None,
        parts=[_layer_from_peer(number, peer=puppet.node_name) for number in range(LAYERS)],
    )
    return to_json(StateReport(__version__, started_at=_BEGAN_AT, finished=[pull]))


#: For `PuppetHttp.handlers`: each gets the member that is asked, and the body of the request.
HANDLERS = {f"{PREFIX}/state": _state_report, f"{PREFIX}/images": _images_report}
