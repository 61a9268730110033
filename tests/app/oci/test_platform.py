"""Platforms in short form, and which machine can run which images."""

from typing import Any

import pytest

from app.oci.platform import platform_of


@pytest.mark.parametrize(
    ("described", "platform"),
    [
        ({"os": "linux", "architecture": "amd64"}, "linux/amd64"),
        ({"os": "linux", "architecture": "arm64", "variant": "v8"}, "linux/arm64"),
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
