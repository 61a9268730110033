"""The quick parts of `make release`: the version, the notes and the chart. `make release-check` tests the rest."""

import configparser
import re
import shutil
from pathlib import Path

import pytest
import yaml
from click import ClickException
from click.testing import CliRunner

from app import __version__
from app.oci.key import Digest
from release.build import ROOT, main, prepare_chart, release_notes

DIGEST = Digest.parse("sha256:" + "a" * 64)
URL = "https://git.example/team/rykte"
NOTES = "### Added\n\n**Pulls**\n\n- One: a long\n  entry.\n- Two.\n\n### Fixed\n\n- Three.\n"
CHANGELOG = f"## [1.2.0] - unreleased\n\n- New.\n\n## [1.1.0] - 2027-01-31\n\n{NOTES}\n## [1.0.0] - 2027-01-01\n"


def test_the_chart_has_the_version():
    """Chart.yaml has the version of app/__init__.py. If this fails, run `make version`."""
    chart = yaml.safe_load((ROOT / "helm/Chart.yaml").read_text())
    assert (chart["version"], chart["appVersion"]) == (__version__, __version__)


@pytest.mark.parametrize("file", ["Containerfile", "docs/how-to/build-image.md"])
def test_the_docs_build_the_version(file):
    """The documented commands build the tag that the chart installs. If this fails, run `make version`."""
    assert set(re.findall(r"registry.example/rykte:(\d[-.\w]*)", (ROOT / file).read_text())) == {__version__}


def test_the_version_suits_all_tools():
    """The version has a form that Helm, pip and registries all accept."""
    assert re.fullmatch(r"\d+\.\d+\.\d+(-(alpha|beta|rc)\.\d+)?", __version__)


def test_notes_of_a_release_candidate():
    """A release and its candidate each have their own notes and their own tag."""
    changelog = "## [1.0.0] - 2027-02-01\n\n- Final.\n\n## [1.0.0-rc.1] - 2027-01-01\n\n- First.\n"
    assert release_notes(changelog, "1.0.0-rc.1", "v1.0.0-rc.1") == "- First.\n"
    assert release_notes(changelog, "1.0.0", "v1.0.0") == "- Final.\n"
    with pytest.raises(ClickException, match="the tag is"):
        release_notes(changelog, "1.0.0-rc.1", "v1.0.0")


def test_classifiers():
    """The classifiers name the versions of Python that the tests run with."""
    metadata = configparser.ConfigParser()
    metadata.read(ROOT / "setup.cfg")
    newest = re.findall(r"^NEWEST_PYTHON := (.*)", (ROOT / "Makefile").read_text(), re.MULTILINE)
    oldest = metadata["options"]["python_requires"].removeprefix(">=")
    assert re.findall(r"Python :: (3\.\d+)", metadata["metadata"]["classifiers"]) == [oldest, *newest]


def test_notes():
    """The notes are the changelog's section about the version. It needs a date only for a tag."""
    assert release_notes(CHANGELOG, "1.1.0", "v1.1.0") == NOTES
    assert release_notes(CHANGELOG, "1.2.0", "") == "- New.\n"
    # Artifact Hub lists only the entries below a heading.
    assert "### " in release_notes((ROOT / "CHANGELOG.md").read_text(), __version__, "")


@pytest.mark.parametrize(
    ("version", "tag", "error"),
    [
        ("1.1.0", "v1.2.0", "the tag is v1.2.0, but app/__init__.py has the version 1.1.0"),
        ("1.2.0", "v1.2.0", "1.2.0 is 'unreleased'; write the date"),
        ("1.3.0", "", r"no section '## \[1.3.0\]"),
    ],
)
def test_not_ready(version, tag, error):
    """A release is refused if its tag, its version and the changelog disagree."""
    with pytest.raises(ClickException, match=error):
        release_notes(CHANGELOG, version, tag)


@pytest.mark.parametrize("registry", ["", "team", "https://registry.example", "registry.example/", "a.example/b:1"])
def test_bad_registry(registry, tmp_path: Path):
    """A registry that is not a host with a path is refused."""
    result = CliRunner().invoke(main, [f"--registry={registry}", f"--output={tmp_path}"])
    assert result.exit_code == 1
    assert f"REGISTRY={registry} must be a host" in result.output


def prepared(directory: Path, url: str) -> Path:
    chart = shutil.copytree(ROOT / "helm", directory / "helm")
    prepare_chart(chart, "registry.example/team", DIGEST, url, NOTES)
    return chart


def test_released_values(tmp_path: Path):
    """A release sets only the image's repository, because `--reuse-values` would keep a tag or a digest."""
    values = yaml.safe_load((ROOT / "helm/values.yaml").read_text())
    assert values["image"]["repository"] == ""
    values["image"]["repository"] = "registry.example/team/rykte"
    assert yaml.safe_load((prepared(tmp_path, URL) / "values.yaml").read_text()) == values


def test_artifact_hub(tmp_path: Path):
    """Artifact Hub finds the image, the changes, and a README that works outside the repository."""
    chart = prepared(tmp_path, URL)
    metadata = yaml.safe_load((chart / "Chart.yaml").read_text())
    assert (metadata["home"], metadata["sources"]) == (URL, [URL])
    (image,) = yaml.safe_load(metadata["annotations"]["artifacthub.io/images"])
    assert image["image"] == f"registry.example/team/rykte:{__version__}@{DIGEST}"
    assert yaml.safe_load(metadata["annotations"]["artifacthub.io/changes"]) == [
        {"kind": "added", "description": "One: a long entry."},
        {"kind": "added", "description": "Two."},
        {"kind": "fixed", "description": "Three."},
    ]
    readme = (chart / "README.md").read_text()
    assert f"helm install rykte oci://registry.example/team/charts/rykte --version {__version__} " in readme
    assert f"]({URL}/blob/v{__version__}/docs/" in readme
    assert "](.." not in readme


def test_no_invented_address(tmp_path: Path):
    """Without the repository's address, the chart has no links."""
    assert "://" not in (prepared(tmp_path, "") / "Chart.yaml").read_text()
