"""The platform of an entry in an image index, as `os/architecture`, and whether an index suits this machine."""

from typing import Any

import pytest

from app.oci.platform import lacks_own_platform, platform_of, runnable_platforms


@pytest.mark.parametrize(
    ("fields", "platform"),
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
def test_an_entrys_platform_is_normalized_or_empty_if_it_is_incomplete(fields: Any, platform: str) -> None:
    assert platform_of({"digest": "x", "platform": fields}) == platform


@pytest.mark.parametrize("entry", [{"digest": "x"}, 7], ids=["no platform", "no object"])
def test_an_entry_without_a_platform_gives_an_empty_text(entry: Any) -> None:
    assert platform_of(entry) == ""


def test_a_platform_that_this_machine_can_also_run_does_not_replace_its_own() -> None:
    """An amd64 machine also runs 386, for example. But the registry may have an amd64 image by now."""
    own, also_running = runnable_platforms()

    assert lacks_own_platform([also_running])
    assert not lacks_own_platform([also_running, own])
