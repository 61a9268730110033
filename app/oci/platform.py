"""Converts platforms to a short form, such as `linux/amd64`. Pure.

Names follow the OCI image spec (image-index.md). Rykte runs on amd64 and arm64 only, whose variants make no difference.
"""

import os
from collections.abc import Collection

# Architectures for which the kernel and Go have different names. Image indexes use Go's names.
_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}


def own_platform() -> str:
    machine = os.uname().machine
    return f"linux/{_ARCHITECTURES.get(machine, machine)}"


def platform_of(document: object) -> str:
    """Return the platform of an index entry. Empty if it has none: then the image runs anywhere."""
    described = document.get("platform") if isinstance(document, dict) else None
    if not isinstance(described, dict) or not described.get("os") or not described.get("architecture"):
        return ""
    return f"{described['os']!s:.64}/{described['architecture']!s:.64}"


def lacks_own_platform(platforms: Collection[str]) -> bool:
    """Return whether an index lists only other platforms than this machine's. An empty name fits every machine."""
    return bool(platforms) and {"", own_platform()}.isdisjoint(platforms)
