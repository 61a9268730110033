"""Names the platform of this machine and those of an image, in the short form `linux/amd64`.

The names follow the OCI image spec (image-index.md). A variant, as in `arm64/v8`, is left out: Rykte runs on amd64 and
arm64 only, and does not tell their variants apart.
"""

import os
from collections.abc import Collection

#: Image indexes use Go's names for architectures, which differ from the kernel's.
_GO_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
#: Stands for the platform of an image that names none, and so runs anywhere.
_ANY_PLATFORM = ""
#: An index may come from anybody, so we keep only this much of a name.
_MAX_NAME_CHARS = 64


def own_platform() -> str:
    machine = os.uname().machine
    return f"linux/{_GO_ARCHITECTURES.get(machine, machine)}"


def platform_of(index_entry: object) -> str:
    """Return the platform of an entry in an index's `manifests`, which may be any JSON. Empty if it names none."""
    if not isinstance(index_entry, dict):
        return _ANY_PLATFORM
    platform = index_entry.get("platform")
    if not isinstance(platform, dict) or not platform.get("os") or not platform.get("architecture"):
        return _ANY_PLATFORM

    system = str(platform["os"])[:_MAX_NAME_CHARS]
    architecture = str(platform["architecture"])[:_MAX_NAME_CHARS]
    return f"{system}/{architecture}"


def lacks_own_platform(platforms: Collection[str]) -> bool:
    """Return whether an index lists platforms, but none that runs on this machine."""
    if not platforms:
        return False
    return own_platform() not in platforms and _ANY_PLATFORM not in platforms
