"""Other tests run the commands of the docs, which `shell_blocks` reads from one section of a page."""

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
def page_path(tmp_path: Path) -> str:
    path = tmp_path / "page.md"
    path.write_text(PAGE)
    return str(path)


def test_the_shell_blocks_of_a_section_are_dedented_and_their_placeholders_filled_in(page_path: str) -> None:
    blocks = shell_blocks(page_path, "Install", placeholders={"NAME": "n1"})

    assert blocks == ["# a comment\none n1\n", "two\n"]


def test_a_missing_heading_is_an_error(page_path: str) -> None:
    """After a section is renamed, its test must not pass without running any command."""
    with pytest.raises(LookupError):
        shell_blocks(page_path, "a comment")  # looks like a heading, but is a comment in a shell block


def test_a_placeholder_that_only_another_section_has_is_an_error(page_path: str) -> None:
    with pytest.raises(LookupError):
        shell_blocks(page_path, "Install", placeholders={"LATER": ""})


def test_the_template_for_bug_reports_has_the_commands_of_the_troubleshooting_page() -> None:
    on_the_page = shell_blocks("docs/how-to/troubleshoot.md", "Report a bug")
    in_the_template = shell_blocks(".github/ISSUE_TEMPLATE/bug.md", "Files")

    assert in_the_template == on_the_page
