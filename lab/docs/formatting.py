"""Formats generated Markdown as `make format` would. Otherwise the generators and the formatter undo each other."""

import tomllib
from pathlib import Path

import mdformat

_OPTIONS = tomllib.loads((Path(__file__).parents[2] / ".mdformat.toml").read_text())


def formatted(markdown: str) -> str:
    return mdformat.text(markdown, options=_OPTIONS, extensions=_OPTIONS["extensions"])
