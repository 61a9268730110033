"""Names the platform of this machine and those of an image, in the short form `linux/amd64`.

The names follow the OCI image spec (image-index.md). A variant, as in `arm64/v8`, is left out: Rykte runs on amd64 and
arm64 only, and does not tell their variants apart.
"""

import os
from collections.abc import Collection

#: Stands for the platform of an image that names none, and so runs anywhere.
ANY_PLATFORM = ""
#: The spec uses Go's names for architectures. The kernel and some images use these, which containerd accepts too.
_GO_ARCHITECTURES = {
    "x86_64": "amd64",
    "x86-64": "amd64",
    "aarch64": "arm64",
    "i386": "386",
    "armhf": "arm",
    "armel": "arm",
}
#: containerd takes these 32-bit platforms from an index that lacks the machine's own.
_ALSO_RUNS = {"linux/amd64": "linux/386", "linux/arm64": "linux/arm"}
#: An index may come from anybody, so we keep only this much of a name.
_MAX_NAME_CHARS = 64


def own_platform() -> str:
    return platform_name("linux", os.uname().machine)


def runnable_platforms() -> list[str]:
    """Return the platforms whose images run on this machine, its own first."""
    own = own_platform()
    return [own, _ALSO_RUNS[own]] if own in _ALSO_RUNS else [own]


def platform_name(system: object, architecture: object) -> str:
    """Return a platform in its one spelling. The arguments may be any JSON, and if one is empty, so is the result."""
    if not system or not architecture:
        return ANY_PLATFORM
    spelling = str(architecture)[:_MAX_NAME_CHARS].lower()
    return f"{str(system)[:_MAX_NAME_CHARS].lower()}/{_GO_ARCHITECTURES.get(spelling, spelling)}"


def platform_of(index_entry: object) -> str:
    """Return the platform of an entry in an index's `manifests`, which may be any JSON. Empty if it names none."""
    platform = index_entry.get("platform") if isinstance(index_entry, dict) else None
    if not isinstance(platform, dict):
        return ANY_PLATFORM
    return platform_name(platform.get("os"), platform.get("architecture"))


def lacks_own_platform(platforms: Collection[str]) -> bool:
    """Return whether an index lists platforms, but not this machine's.

    One that only also runs here does not count: a build may push 386 first, and the registry may have amd64 by now.
    """
    if not platforms:
        return False
    return own_platform() not in platforms and ANY_PLATFORM not in platforms
