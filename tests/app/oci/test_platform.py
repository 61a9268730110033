"""Platforms in short form, and which machine can run which images."""

from typing import Any

import pytest

from app.oci.platform import lacks_own_platform, platform_of, runnable_platforms


@pytest.mark.parametrize(
    ("described", "platform"),
    [
        ({"os": "linux", "architecture": "amd64"}, "linux/amd64"),
        ({"os": "linux", "architecture": "arm64", "variant": "v8"}, "linux/arm64"),
        ({"os": "linux", "architecture": "x86_64"}, "linux/amd64"),
        ({"os": "Linux", "architecture": "X86-64"}, "linux/amd64"),
        ({"os": "linux", "architecture": "aarch64"}, "linux/arm64"),
        ({"os": "linux", "architecture": "i386"}, "linux/386"),
        ({"os": "linux"}, ""),
        ({}, ""),
        (None, ""),
        ("linux", ""),
    ],
)
def test_the_platform_of_an_entry(described: Any, platform: str) -> None:
    """An entry of an image index has a platform, or an empty text if its fields are incomplete."""
    assert platform_of({"digest": "x", "platform": described}) == platform
    assert platform_of({"digest": "x"}) == platform_of(7) == ""


def test_a_platform_that_only_also_runs_is_not_the_own_one() -> None:
    """With a registry, such an index is declined, since the registry may have the own platform by now."""
    own, also_running = runnable_platforms()

    assert lacks_own_platform([also_running])
    assert not lacks_own_platform([also_running, own])
