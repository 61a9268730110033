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

    `page` is relative to the project's root. Raises `LookupError` if there is no block, or none has a placeholder.
    """
    blocks = []
    current = ""
    for found in _HEADING_OR_BLOCK.finditer((ROOT / page).read_text()):
        current = found["heading"] or current
        if current == heading and found["language"] == "sh":
            blocks.append(for_checkout(dedent(found["text"])))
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
    chart = r'oci://\S+/charts/rykte --version (?:"[^"]+"|\S+)'
    install = "install rykte ./helm --namespace rykte --set image.repository=registry.example/rykte"
    commands = re.sub(f"install rykte {chart} --namespace rykte", install, commands)
    return re.sub(chart, "./helm", commands)
