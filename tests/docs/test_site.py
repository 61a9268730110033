"""The builder of the docs site, on a small repository."""

import re
from pathlib import Path

import pytest

from lab.docs.formatting import formatted
from lab.docs.site import DocsError, build

NESTED_LISTS = """\
Do:
1. [a](../README.md#set-config_path)
   - [b](../values.yaml)
2. c

   ```sh
   ls
   ```"""


def build_site(repository: Path, page_text: str, *, is_in_index: bool = True) -> Path:
    """Create a repository whose docs/page.md has this text, build its site, and return the site's directory."""
    index_entry = "- [Page](page.md)\n" if is_in_index else ""
    (repository / "docs").mkdir()
    (repository / "README.md").write_text("# Home\n\n[Docs](docs/index.md)\n\n## Set `config_path`\n")
    (repository / "values.yaml").write_text("a: 1\n")
    (repository / "docs/index.md").write_text(f"# Docs\n\n## Start\n\n{index_entry}")
    (repository / "docs/page.md").write_text(f"# Page\n\n{page_text}\n")
    return build(repository, output=repository / "build").parent


def page_html(site: Path) -> str:
    return (site / "docs/page.html").read_text()


@pytest.fixture(scope="module")
def site_with_lists(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_site(tmp_path_factory.mktemp("repository"), NESTED_LISTS)


def test_lists_are_nested_as_on_github(site_with_lists):
    article = page_html(site_with_lists).partition("<article")[2].partition("</article>")[0]

    list_and_code_tags = re.findall(r"<(/?(?:ol|ul|li|pre))\b", article)

    assert " ".join(list_and_code_tags) == "ol li ul li /li /ul /li li pre /pre /li /ol"


def test_a_linked_file_is_part_of_the_site(site_with_lists):
    assert (site_with_lists / "values.yaml").is_file()


def test_a_page_loads_nothing_from_another_origin(site_with_lists):
    tags_with_a_full_url = re.findall(r"<(?:link|script|img)\b[^>]*//[^>]*>", page_html(site_with_lists))

    assert tags_with_a_full_url == []


@pytest.mark.parametrize(
    ("link", "named_in_error"),
    [
        pytest.param("[link](gone.md)", "gone.md", id="missing page"),
        pytest.param("[link](../README.md#gone)", "#gone", id="missing heading of another page"),
        pytest.param("[link](#gone)", "#gone", id="missing heading of this page"),
        pytest.param("![picture](gone.svg)", "gone.svg", id="missing picture"),
        pytest.param("![picture](https://other.example/a.svg)", "other.example", id="picture from another origin"),
    ],
)
def test_a_wrong_link_fails_the_build(tmp_path, link, named_in_error):
    with pytest.raises(DocsError) as error:
        build_site(tmp_path, link)

    message_without_colours = re.sub(r"\x1b\[[\d;]*m", "", str(error.value))
    assert named_in_error in message_without_colours


def test_a_page_that_the_index_does_not_list_fails_the_build(tmp_path):
    with pytest.raises(DocsError, match=r"page\.md"):
        build_site(tmp_path, "text", is_in_index=False)


def test_the_backslashes_that_make_format_adds_are_not_shown(tmp_path):
    escaped_text = formatted("1<=x, _default")

    site = build_site(tmp_path, escaped_text)

    assert "1&lt;=x, _default" in page_html(site)
