"""Tells, for `rykte explain`, what an image lacks in an air gap, and what to do about it. Pure.

Elsewhere, the registry sends whatever the cluster lacks. In an air gap, the pull fails instead, unless hosts.toml has a
*cache*. containerd asks that only by digest, so it can make up for a manifest or a layer, but never for a tag. We don't
ask the cache, and so can't promise that it delivers.
"""

from collections.abc import Sequence
from typing import NamedTuple

from app.admin.documents import ExplainedPart
from app.admin.units import format_size
from app.oci.platform import own_platform
from app.source import TagRefusal

_IMPORT = "import the image on a node"
_WHY = "(an air gap has no registry)"


class Lack(NamedTuple):
    """Something that a pull needs, and the cluster does not deliver. Both texts are clauses."""

    what: str
    fix: str
    #: Whether containerd would ask for it by digest, and so at a cache too.
    is_by_digest: bool = False

    def fails_pull(self, caches: Sequence[str]) -> bool:
        return not (self.is_by_digest and caches)

    def describe(self, caches: Sequence[str]) -> str:
        if self.fails_pull(caches):
            return f"{self.what}. {self.fix[0].upper()}{self.fix[1:]} {_WHY}."
        asked = f"containerd would ask the cache {' or '.join(caches)}, which Rykte has not checked"
        return f"{self.what}, so {asked}. If that fails too, {self.fix} {_WHY}."


MISSING_TAG = Lack("No node delivers this tag", _IMPORT)
MISSING_MANIFEST = Lack("No node delivers the manifest of this image", _IMPORT, is_by_digest=True)
MUTABLE_TAG = Lack("The cluster does not resolve this tag", "let --immutable-tags match it, or pull by digest")
UNREADABLE_BUILD = Lack(
    "A node has not delivered its build of this tag, so the right build is unknown",
    "check the nodes that have the tag, and try again",
)


def excluded_image(exclusion_reason: str, *, is_by_digest: bool) -> Lack:
    return Lack(f"The mirrors don't serve this image: {exclusion_reason}", "change that option", is_by_digest)


def refused_tag(refusal: TagRefusal) -> Lack:
    return Lack(f"{refusal.cause[0].upper()}{refusal.cause[1:]}", refusal.fix)


def missing_platform(*, is_by_digest: bool) -> Lack:
    platform = own_platform()
    return Lack(f"No node delivers this image for {platform}", f"import the image for {platform}", is_by_digest)


def missing_parts(parts: Sequence[ExplainedPart]) -> Lack | None:
    """Return the config and the layers that no node delivers, or None if there are none."""
    missing = [part for part in parts if part.source in ("cache", "missing")]
    if not missing:
        return None
    return Lack(f"No node delivers {describe_parts(missing, among=parts)}", _IMPORT, is_by_digest=True)


def describe_parts(missing: Sequence[ExplainedPart], *, among: Sequence[ExplainedPart]) -> str:
    """Return a phrase such as `the config and 2 of the 5 layers (31 MB)`."""
    names = ["the config"] if any(part.kind == "config" for part in missing) else []
    missing_layers = sum(part.kind == "layer" for part in missing)
    if missing_layers:
        all_layers = sum(part.kind == "layer" for part in among)
        names.append("the only layer" if all_layers == 1 else f"{missing_layers} of the {all_layers} layers")
    size = format_size(sum(part.size for part in missing))
    return f"{' and '.join(names)} ({size})"
