"""The reports that the simulated members send to a mirror that collects them. All have just pulled the same image."""

import time
from functools import cache

from app import __version__
from app.admin.documents import PartInfo, PullInfo, to_json
from app.admin.reporting.collector import PREFIX, ReportRequest
from app.admin.reporting.own_images import HeldImage, ImagesReport
from app.admin.reporting.reports import StateReport
from app.oci.key import Digest
from app.peers.messages import parse_message
from bench.overhead.crowd import Puppet
from bench.roles.clients import REGISTRY

LAYERS = 14
_LAYER_BYTES = 25_000_000
_IMAGE_BYTES = LAYERS * _LAYER_BYTES
_BEGAN_AT = int(time.time())


def image_name(number: int) -> str:
    return f"{REGISTRY}/team-{number % 40}/service-{number}:v1.{number}.0"


@cache
def _digest(text: str) -> str:
    return str(Digest.of(text.encode()))


@cache
def _held_image(number: int) -> HeldImage:
    digests = _digest(f"index {number}"), _digest(f"manifest {number}")
    return HeldImage([image_name(number)], *digests, _IMAGE_BYTES, is_complete=True, stored_at=_BEGAN_AT)


def _is_known(body: bytes) -> bool:
    """Return whether the collector has the report already, since a member's report never changes."""
    request: ReportRequest = parse_message(body, ReportRequest)
    return bool(request.known)


def _images(puppet: Puppet, body: bytes) -> bytes:
    return b"" if _is_known(body) else to_json(ImagesReport("linux/amd64", list(map(_held_image, puppet.images))))


def _state(puppet: Puppet, body: bytes) -> bytes:
    if _is_known(body):
        return b""
    size = _LAYER_BYTES
    parts = [
        PartInfo(_digest(f"layer {each}")[:19], "layer", size, size, "complete", "peers", size, peers=[puppet.node])
        for each in range(LAYERS)
    ]
    pull = PullInfo(
        id=puppet.name[-6:],
        node=puppet.node,
        image=image_name(0),
        digest=_held_image(0).digest,
        state="done",
        began_at=_BEGAN_AT,
        seconds=7,
        size=_IMAGE_BYTES,
        received=_IMAGE_BYTES,
        from_peers=_IMAGE_BYTES,
        from_registry=0,
        bytes_per_s=_IMAGE_BYTES / 7,
        remaining_s=None,
        fell_back=False,
        slowest_peer=None,
        parts=parts,
    )
    return to_json(StateReport(__version__, _BEGAN_AT, finished=[pull]))


#: For `Crowd.handlers`.
HANDLERS = {f"{PREFIX}/state": _state, f"{PREFIX}/images": _images}
