"""Makes the chart of an invented release, as `make release` would before it packs the chart."""

import shutil
from pathlib import Path

from app.oci.key import Digest
from release.build import ROOT, prepare_chart

IMAGE_DIGEST = Digest.parse("sha256:" + "a" * 64)
#: The release's section of the changelog.
NOTES = """\
### Added

**Pulls**

- One: a long
  entry.
- Two.

### Fixed

- Three.
"""


def make_released_chart(directory: Path, *, source_url: str) -> Path:
    """Return a copy of the chart in `directory` that installs the image `registry.example/team/rykte`."""
    chart = shutil.copytree(ROOT / "helm", directory / "helm")
    prepare_chart(chart, registry="registry.example/team", digest=IMAGE_DIGEST, url=source_url, notes=NOTES)
    return chart
