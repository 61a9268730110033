"""A released chart pins its own image by the digest. If the values name another image, that digest must go."""

import re
from pathlib import Path

import pytest

from app import __version__
from lab.kubernetes.helm import rendered
from tests.released_chart import IMAGE_DIGEST, make_released_chart

pytestmark = pytest.mark.helm

REPOSITORY = "registry.example/team/rykte"
RELEASED_IMAGE = f"{REPOSITORY}:{__version__}@{IMAGE_DIGEST}"
OTHER_DIGEST = "sha256:" + "b" * 64
#: Another tag, although the version begins with it.
SHORT_TAG = __version__[:3]


@pytest.mark.parametrize(
    ("values", "expected_image"),
    [
        pytest.param({}, RELEASED_IMAGE, id="default"),
        pytest.param({"image.tag": __version__}, RELEASED_IMAGE, id="the release's tag"),
        pytest.param({"image.tag": SHORT_TAG}, f"{REPOSITORY}:{SHORT_TAG}", id="another tag"),
        pytest.param(
            {"image.repository": "own.example/rykte"}, f"own.example/rykte:{__version__}", id="own repository"
        ),
        pytest.param({"image.digest": OTHER_DIGEST}, f"{REPOSITORY}:{__version__}@{OTHER_DIGEST}", id="another digest"),
    ],
)
def test_only_the_released_image_gets_the_digest(tmp_path: Path, values: dict[str, str], expected_image: str) -> None:
    chart = make_released_chart(tmp_path, source_url="")

    text = rendered({"image.repository": REPOSITORY} | values, chart=chart)

    assert set(re.findall(r' image: "(.*)"', text)) == {expected_image}
