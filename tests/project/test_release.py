"""The quick parts of `make release`: the version, the notes and the chart. `make release-check` tests the rest.

A release is built from a git tag such as `v1.1.0`, which must match the version in `app/__init__.py`. Its *notes* are
that version's section of CHANGELOG.md. A *candidate* is a trial release such as `1.0.0-rc.1`.
"""

import configparser
import re
from pathlib import Path

import pytest
import yaml
from click import ClickException
from click.testing import CliRunner

from app import __version__
from lab.built_image import PYTHON_VERSION
from release.build import ROOT, main, release_notes
from tests.released_chart import IMAGE_DIGEST, NOTES, make_released_chart

SOURCE_URL = "https://git.example/team/rykte"
CHANGELOG = f"""\
## [1.2.0] - unreleased

- New.

## [1.1.0] - 2027-01-31

{NOTES}
## [1.0.0] - 2027-01-01
"""
CHANGELOG_WITH_A_CANDIDATE = """\
## [1.0.0] - 2027-02-01

- Final.

## [1.0.0-rc.1] - 2027-01-01

- First.
"""


def read_yaml(path: Path):
    return yaml.safe_load(path.read_text())


# -- The version --------------------------------------------------------------


def test_the_chart_has_the_version_of_the_program():
    """If this fails, run `make version`."""
    chart = read_yaml(ROOT / "helm/Chart.yaml")

    assert chart["version"] == __version__
    assert chart["appVersion"] == __version__


@pytest.mark.parametrize("file", ["Containerfile", "docs/start/kubernetes.md"])
def test_the_documented_commands_build_the_tag_that_the_chart_installs(file):
    """If this fails, run `make version`."""
    tags = re.findall(r"registry.example/rykte:(\d[-.\w]*)", (ROOT / file).read_text())

    assert set(tags) == {__version__}


def test_the_version_has_a_form_that_helm_pip_and_registries_accept():
    assert re.fullmatch(r"\d+\.\d+\.\d+(-(alpha|beta|rc)\.\d+)?", __version__)


def test_the_classifiers_name_the_oldest_python_and_that_of_the_image():
    """PyPI shows the classifiers of setup.cfg as the supported versions."""
    setup_cfg = configparser.ConfigParser()
    setup_cfg.read(ROOT / "setup.cfg")
    oldest = setup_cfg["options"]["python_requires"].removeprefix(">=")

    assert oldest == (ROOT / ".python-version").read_text().strip()
    assert re.findall(r"Python :: (3\.\d+)", setup_cfg["metadata"]["classifiers"]) == [oldest, PYTHON_VERSION]


# -- The notes ----------------------------------------------------------------


def test_the_notes_are_the_changelogs_section_about_the_version():
    assert release_notes(CHANGELOG, version="1.1.0", tag="v1.1.0") == NOTES


def test_a_build_without_a_tag_needs_no_date_in_the_changelog():
    assert release_notes(CHANGELOG, version="1.2.0", tag="") == "- New.\n"


def test_a_release_and_its_candidate_have_their_own_notes():
    assert release_notes(CHANGELOG_WITH_A_CANDIDATE, version="1.0.0-rc.1", tag="v1.0.0-rc.1") == "- First.\n"
    assert release_notes(CHANGELOG_WITH_A_CANDIDATE, version="1.0.0", tag="v1.0.0") == "- Final.\n"


def test_a_candidate_cannot_have_the_tag_of_its_release():
    with pytest.raises(ClickException, match="the tag is"):
        release_notes(CHANGELOG_WITH_A_CANDIDATE, version="1.0.0-rc.1", tag="v1.0.0")


def test_the_notes_of_this_version_have_headings():
    """Artifact Hub lists only the entries below a heading."""
    changelog = (ROOT / "CHANGELOG.md").read_text()

    assert "### " in release_notes(changelog, version=__version__, tag="")


@pytest.mark.parametrize(
    ("version", "tag", "error"),
    [
        pytest.param("1.1.0", "v1.2.0", "the tag is v1.2.0, but app/__init__.py has the version 1.1.0", id="other tag"),
        pytest.param("1.2.0", "v1.2.0", "1.2.0 is 'unreleased'; write the date", id="no date"),
        pytest.param("1.3.0", "", r"no section '## \[1.3.0\]", id="no section"),
    ],
)
def test_a_release_is_refused_if_tag_version_and_changelog_disagree(version, tag, error):
    with pytest.raises(ClickException, match=error):
        release_notes(CHANGELOG, version, tag)


# -- The chart ----------------------------------------------------------------
#
# The repository's chart names no image. A release fills in the published one, and adds links and the notes.
# `make_released_chart` does that to a copy, for the registry `registry.example/team`, with `IMAGE_DIGEST` and `NOTES`.


@pytest.mark.parametrize("registry", ["", "team", "https://registry.example", "registry.example/", "a.example/b:1"])
def test_a_registry_that_is_not_a_host_with_a_path_is_refused(registry, tmp_path: Path):
    result = CliRunner().invoke(main, [f"--registry={registry}", f"--output={tmp_path}"])

    assert result.exit_code == 1
    assert f"REGISTRY={registry} must be a host" in result.output


def test_a_release_changes_no_value_but_the_images_repository(tmp_path: Path):
    """`helm upgrade --reuse-values` keeps the old chart's values. With a tag among them, the old image would stay."""
    values = read_yaml(ROOT / "helm/values.yaml")
    assert values["image"]["repository"] == ""

    chart = make_released_chart(tmp_path, source_url=SOURCE_URL)

    values["image"]["repository"] = "registry.example/team/rykte"
    assert read_yaml(chart / "values.yaml") == values


def test_artifact_hub_finds_the_source_the_image_and_the_changes(tmp_path: Path):
    chart = make_released_chart(tmp_path, source_url=SOURCE_URL)

    metadata = read_yaml(chart / "Chart.yaml")
    assert metadata["home"] == SOURCE_URL
    assert metadata["sources"] == [SOURCE_URL]
    (image,) = yaml.safe_load(metadata["annotations"]["artifacthub.io/images"])
    assert image["image"] == f"registry.example/team/rykte:{__version__}@{IMAGE_DIGEST}"
    assert yaml.safe_load(metadata["annotations"]["artifacthub.io/changes"]) == [  # the entries of `NOTES`
        {"kind": "added", "description": "One: a long entry."},
        {"kind": "added", "description": "Two."},
        {"kind": "fixed", "description": "Three."},
    ]


def test_the_readme_of_a_released_chart_works_outside_the_repository(tmp_path: Path):
    chart = make_released_chart(tmp_path, source_url=SOURCE_URL)

    readme = (chart / "README.md").read_text()
    assert f"helm install rykte oci://registry.example/team/charts/rykte --version {__version__} " in readme
    assert f"]({SOURCE_URL}/blob/v{__version__}/docs/" in readme
    assert "](.." not in readme  # no relative link


def test_without_a_source_url_the_chart_has_no_links(tmp_path: Path):
    chart = make_released_chart(tmp_path, source_url="")

    assert "://" not in (chart / "Chart.yaml").read_text()
