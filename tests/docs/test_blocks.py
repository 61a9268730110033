"""The reader of the docs' shell blocks."""

from pathlib import Path

import pytest

from lab.docs.blocks import shell_blocks

PAGE = """\
# Title

```sh
before
```

## Install

```sh
# a comment
one NAME
```

```yaml
other: language
```

1. In a list:

   ```sh
   two
   ```

## Next

```sh
after LATER
```
"""


@pytest.fixture
def page(tmp_path: Path) -> str:
    (tmp_path / "page.md").write_text(PAGE)
    return str(tmp_path / "page.md")


def test_the_blocks_of_a_heading(page: str) -> None:
    """Only the shell blocks of one section are returned, without their indentation and their placeholders."""
    assert shell_blocks(page, "Install", {"NAME": "n1"}) == ["# a comment\none n1\n", "two\n"]


@pytest.mark.parametrize(("heading", "placeholders"), [("a comment", {}), ("Install", {"LATER": ""})])
def test_a_page_that_has_changed(page: str, heading: str, placeholders: dict[str, str]) -> None:
    """A missing heading or placeholder is an error, so that no test passes without running its commands."""
    with pytest.raises(LookupError):
        shell_blocks(page, heading, placeholders)


def test_issue_template_asks_for_what_troubleshoot_names() -> None:
    """The template for bug reports has the same commands as the page."""
    documented = shell_blocks("docs/how-to/troubleshoot.md", "Report a bug")

    assert shell_blocks(".github/ISSUE_TEMPLATE/bug.md", "Files") == documented
