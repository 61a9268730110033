"""Says what an image is for a platform: which of its manifests containerd would take. Its callers do the reading."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import msgspec

from app.content.values import NotFound
from app.content.walk import MAX_MANIFEST_BYTES, ReadManifest, manifests_for
from app.oci.key import Digest
from app.oci.platform import ANY_PLATFORM, platform_name, runnable_platforms

#: Messages name a build by this many digits of its config's digest. That is enough to find it in `crictl images`, and
#: too little to download the config.
BUILD_ID_DIGITS = 12
#: WebAssembly, and data for an image volume, need no particular processor.
_NEUTRAL_ARCHITECTURES = ("wasm", "unknown")


class Build(NamedTuple):
    """What an image is for a node. Two images with the same config are the same build."""

    #: The best of the node's platforms that it has, or None if it does not run there.
    platform: str | None
    #: Its config and then its layers, if they are known.
    parts: Sequence[Digest] = ()

    @property
    def config(self) -> Digest | None:
        return self.parts[0] if self.parts else None


class _ConfigFields(msgspec.Struct):
    os: str | None = None
    architecture: str | None = None


def find_build(
    target: Digest,
    read_manifest: ReadManifest,
    read_config: Callable[[Digest], bytes | None],
    platforms: Sequence[str] = (),
) -> Build:
    """Return what an index or manifest is for the first of the `platforms` that it has, by default this node's.

    Raises `NotFound` if the target can't be read, and what the two readers raise.
    """
    top = read_manifest(target)
    if top is None:
        raise NotFound(f"no node has delivered {target}")

    # An index may list a platform that nobody has imported. We then find no manifest, and the image lacks it.
    for platform in platforms or runnable_platforms():
        for _, manifest in manifests_for(target, platform, read_manifest):
            build = Build(platform, [part.digest for part in manifest.children])

            # containerd believes the platform that an index lists. If it lists none, the config decides, and a config
            # without a platform runs anywhere.
            if top.is_index and platform in top.platforms:
                return build
            config = manifest.children[0]
            content = read_config(config.digest) if config.size <= MAX_MANIFEST_BYTES else None
            if platform_in_config(content) in (platform, ANY_PLATFORM):
                return build
    return Build(platform=None)


def platform_in_config(content: bytes | None) -> str:
    """A missing or invalid config counts as one without a platform, and containerd will report it."""
    try:
        fields = msgspec.json.decode(content or b"", type=_ConfigFields)
    except ValueError, RecursionError, msgspec.DecodeError:
        return ANY_PLATFORM
    is_neutral = fields.architecture in _NEUTRAL_ARCHITECTURES
    return ANY_PLATFORM if is_neutral else platform_name(fields.os, fields.architecture)
