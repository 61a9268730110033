"""`make release-docs`, which switches the pages to a release. `make release-check` runs their Helm commands."""

import re

import pytest

from app import __version__
from lab.docs.blocks import for_checkout, shell_blocks
from release.pages import ROOT, switched, users_pages

FIRST = ("first.example/team", "https://git.example/team/first", "1.0.0-rc.1")
SECOND = ("second.example/team", "https://git.example/team/second", "1.1.0")
NEEDS_A_CHECKOUT = re.compile(
    r"(?<!\.)\./helm|[ =](?:helm|examples|requirements|dist)/|install (?:--\S+ )*\.|image\.(?:repository|tag)="
    r"|Containerfile|make image|registry\.example/(?:rykte|charts)|checkout|published\s+yet"
)


def test_no_page_needs_a_checkout() -> None:
    """No switched page needs a checkout. If this fails, adapt the rules in release/pages.py to the page."""
    for page in users_pages():
        assert not NEEDS_A_CHECKOUT.findall(switched(page.read_text(), *FIRST)), page


def test_the_second_release() -> None:
    """The next release leaves nothing of the previous one in the pages."""
    for page in users_pages():
        text = page.read_text()
        assert switched(switched(text, *FIRST), *SECOND) == switched(text, *SECOND), page


def test_the_pages_have_the_version() -> None:
    """No page installs another release than this one. If this fails, run `make release-docs`."""
    for page in users_pages():
        assert set(re.findall(r"/charts/rykte --version (\d[\w.-]+)", page.read_text())) <= {__version__}, page


def test_only_the_upgrade_changes_the_version() -> None:
    """The pages that only change a value, such as the runbooks, keep the installed version."""
    upgrade = re.compile(r'helm upgrade rykte \S+ (?!--version "\$\(helm get)')
    assert [page.name for page in users_pages() if upgrade.search(switched(page.read_text(), *FIRST))] == ["upgrade.md"]


@pytest.mark.parametrize("page", ["README.md", "docs/start/kubernetes.md", "docs/how-to/runbooks.md"])
def test_the_lab_runs_the_same_commands_after_the_switch(page: str) -> None:
    """The cluster tests that paste these pages still install the checkout's chart after a release."""
    before = (ROOT / page).read_text()
    after = switched(before, *FIRST)
    command = re.compile(r"^ *helm (?!.*--create-namespace).*", re.MULTILINE)  # the lab does not run kind's recipe
    assert command.findall(for_checkout(after)) == command.findall(for_checkout(before))


def test_the_start_page_has_the_tested_build() -> None:
    """As long as the start page builds the image, it has the commands that the cluster tests run."""
    *builds, _install = shell_blocks("docs/start/kubernetes.md", "Install")
    assert set(builds) <= {shell_blocks("docs/how-to/build-image.md", "Build the image")[-1]}
