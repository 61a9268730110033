"""Reads the shell blocks of the docs, so that tests run the commands that users copy."""

import re
from collections.abc import Mapping
from pathlib import Path
from textwrap import dedent

ROOT = Path(__file__).parents[2]
#: Finds headings and fenced blocks in one pass, so that a comment in a block is not taken for a heading.
_HEADING_OR_BLOCK = re.compile(
    r"^#+ (?P<heading>[^\n]*)|^ *```(?P<language>\w*)\n(?P<text>.*?)^ *```", re.MULTILINE | re.DOTALL
)


def shell_blocks(page: str, heading: str, placeholders: Mapping[str, str] | None = None) -> list[str]:
    """Return the `sh` blocks between this heading and the next one, with the placeholders replaced.

    `page` is a path relative to the project's root. `placeholders` maps a text that users must replace, such as `NODE`,
    to its value. Raises `LookupError` if there is no block, or if a placeholder is in none of the blocks.
    """
    blocks = []
    current_heading = ""
    for match in _HEADING_OR_BLOCK.finditer((ROOT / page).read_text()):
        current_heading = match["heading"] or current_heading
        if current_heading == heading and match["language"] == "sh":
            blocks.append(for_checkout(dedent(match["text"])))
    if not blocks:
        raise LookupError(f"{page} has no shell block under the heading {heading!r}")

    for placeholder, value in (placeholders or {}).items():
        if not any(placeholder in block for block in blocks):
            raise LookupError(f"no shell block under {heading!r} in {page} has {placeholder!r}")
        blocks = [block.replace(placeholder, value) for block in blocks]
    return blocks


def for_checkout(commands: str) -> str:
    """Return the commands with the checkout's chart in place of the published one.

    After `make release-docs`, the pages name a published chart, but the tests must still run the code at hand.
    """
    published_chart = r'oci://\S+/charts/rykte --version (?:"[^"]+"|\S+)'

    # Unlike a published chart, the checkout's names no image, so its install needs one more value.
    published_install = f"install rykte {published_chart} --namespace rykte"
    checkout_install = "install rykte ./helm --namespace rykte --set image.repository=registry.example/rykte"
    commands = re.sub(published_install, checkout_install, commands)

    return re.sub(published_chart, "./helm", commands)
