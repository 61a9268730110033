"""Generates helm/README.md from the comments of helm/values.yaml: `python -m lab.docs.chart_readme > helm/README.md`.

A comment that starts with `# --` documents the next key and everything below it.
"""

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from lab.docs.formatting import formatted

CHART = Path(__file__).parents[2] / "helm"
_KEY = re.compile(r"(?P<indent> *)(?P<key>[A-Za-z]+):")
_INTRODUCTION = CHART / "files/introduction.md"


@dataclass(frozen=True, slots=True)
class Value:
    """A documented value. `path` has the names of the keys, separated by dots."""

    path: str
    default: Any
    comment: str


def values() -> Iterator[Value]:
    """Yield the documented values in the order of the file."""
    document = yaml.safe_load((CHART / "values.yaml").read_text())
    keys: list[tuple[int, str]] = []
    comment: list[str] | None = None
    for line in (CHART / "values.yaml").read_text().splitlines():
        text = line.strip()
        if text.startswith("# -- "):
            comment = [text.removeprefix("# -- ")]
        elif text.startswith("#") and comment is not None:
            comment.append(text.removeprefix("#").strip())
        elif found := _KEY.match(line):
            indent = len(found["indent"])
            keys = [each for each in keys if each[0] < indent] + [(indent, found["key"])]
            if comment is not None:
                names = [name for _, name in keys]
                yield Value(".".join(names), at(document, names), " ".join(comment))
            comment = None


def at(document: Any, names: list[str]) -> Any:
    """Return the value at a path."""
    for name in names:
        document = document[name]
    return document


def undocumented(document: Any, documented: set[str], prefix: str = "") -> Iterator[str]:
    """Yield the paths of all values that have no comment, and are not part of a value with a comment."""
    for key, value in document.items():
        path = f"{prefix}{key}"
        if path in documented:
            continue
        if isinstance(value, dict) and value:
            yield from undocumented(value, documented, f"{path}.")
        else:
            yield path


def readme() -> str:
    """Return the content of helm/README.md."""
    rows = [
        f"| `{each.path}` | `{json.dumps(each.default, ensure_ascii=False)}` | {each.comment} |" for each in values()
    ]
    head = ["| value | default | what it does |", "| -- | -- | -- |"]
    return formatted("\n".join([_INTRODUCTION.read_text(), *head, *rows]))


if __name__ == "__main__":
    print(readme(), end="")
