"""The builder of the docs site, on a small repository."""

import re
from pathlib import Path

import pytest

from lab.docs.formatting import formatted
from lab.docs.site import DocsError, build


def site(root: Path, text: str, *, listed: bool = True) -> str:
    """Build a site whose only page in docs/ has this text, and return the page's HTML."""
    (root / "docs").mkdir()
    (root / "README.md").write_text("# Home\n\n[Docs](docs/index.md)\n\n## Set `config_path`\n")
    (root / "values.yaml").write_text("a: 1\n")
    (root / "docs/index.md").write_text("# Docs\n\n## Start\n\n" + "- [Page](page.md)\n" * listed)
    (root / "docs/page.md").write_text(f"# Page\n\n{text}\n")
    return build(root, root / "build").with_name("docs").joinpath("page.html").read_text()


def test_a_page_looks_as_in_the_repository(tmp_path):
    """Lists are nested, linked files are part of the site, and the page loads nothing from another origin."""
    text = "Do:\n1. [a](../README.md#set-config_path)\n   - [b](../values.yaml)\n2. c\n\n   ```sh\n   ls\n   ```"
    html = site(tmp_path, text)
    article = html.partition("<article")[2].partition("</article>")[0]
    tags = " ".join(re.findall(r"<(/?(?:ol|ul|li|pre))\b", article))
    assert tags == "ol li ul li /li /ul /li li pre /pre /li /ol"
    assert (tmp_path / "build/site/values.yaml").is_file()
    assert re.findall(r"<(?:link|script|img)\b[^>]*//[^>]*>", html) == []


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("[link](gone.md)", "gone.md"),
        ("[link](../README.md#gone)", "#gone"),
        ("[link](#gone)", "#gone"),
        ("![picture](gone.svg)", "gone.svg"),
        ("![picture](https://other.example/a.svg)", "other.example"),
    ],
)
def test_a_wrong_link_fails_the_build(tmp_path, text, named):
    """The error names the link."""
    with pytest.raises(DocsError) as error:
        site(tmp_path, text)
    assert named in re.sub(r"\x1b\[[\d;]*m", "", str(error.value))


def test_a_page_must_be_in_the_index(tmp_path):
    """A page that docs/index.md does not list fails the build."""
    with pytest.raises(DocsError, match=r"page\.md"):
        site(tmp_path, "text", listed=False)


def test_escapes_of_the_formatter(tmp_path):
    """A page shows the same text after `make format` has escaped it."""
    assert "1&lt;=x, _default" in site(tmp_path, formatted("1<=x, _default"))
