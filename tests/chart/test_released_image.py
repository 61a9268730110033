"""Which image a released chart runs."""

import re
from pathlib import Path

import pytest

from app import __version__
from lab.kubernetes.helm import rendered
from tests.project.test_release import DIGEST, prepared

pytestmark = pytest.mark.helm

REPOSITORY = "registry.example/team/rykte"
OTHER_DIGEST = "sha256:" + "b" * 64


@pytest.mark.parametrize(
    ("values", "image"),
    [
        ({}, f"{REPOSITORY}:{__version__}@{DIGEST}"),
        ({"image.tag": __version__}, f"{REPOSITORY}:{__version__}@{DIGEST}"),
        ({"image.tag": __version__[:3]}, f"{REPOSITORY}:{__version__[:3]}"),
        ({"image.repository": "own.example/rykte"}, f"own.example/rykte:{__version__}"),
        ({"image.digest": OTHER_DIGEST}, f"{REPOSITORY}:{__version__}@{OTHER_DIGEST}"),
    ],
)
def test_only_the_released_image_gets_the_digest(tmp_path: Path, values: dict[str, str], image: str) -> None:
    """All containers have the release's digest, unless the values name another image."""
    objects = rendered({"image.repository": REPOSITORY} | values, chart=prepared(tmp_path, ""))
    assert set(re.findall(r' image: "(.*)"', objects)) == {image}
