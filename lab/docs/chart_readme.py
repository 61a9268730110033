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
_INTRODUCTION = CHART / "files/introduction.md"
_KEY_LINE = re.compile(r"(?P<indent> *)(?P<name>[A-Za-z]+):")


@dataclass(frozen=True, slots=True)
class DocumentedValue:
    #: The names of the keys that lead to the value, such as `image.tag`.
    path: str
    default: Any
    comment: str


def value_at(values: Any, path: str) -> Any:
    """Return the value at a path such as `image.tag`. Raises `KeyError` if there is none."""
    for name in path.split("."):
        values = values[name]
    return values


def documented_values() -> Iterator[DocumentedValue]:
    """Yield the values that have a comment, in the order of the file.

    The YAML parser drops comments, so this reads the lines, and derives each key's path from the indentation.
    """
    source = (CHART / "values.yaml").read_text()
    defaults = yaml.safe_load(source)

    names_by_indent: dict[int, str] = {}  # the latest key and its parents
    comment_lines: list[str] = []  # the comment that waits for its key
    for line in source.splitlines():
        text = line.strip()
        key = _KEY_LINE.match(line)
        if text.startswith("# -- "):
            comment_lines = [text.removeprefix("# -- ")]
        elif text.startswith("#") and comment_lines:
            comment_lines.append(text.removeprefix("#").strip())
        elif key:
            key_indent = len(key["indent"])
            parents = {indent: name for indent, name in names_by_indent.items() if indent < key_indent}
            names_by_indent = parents | {key_indent: key["name"]}
            if comment_lines:
                path = ".".join(names_by_indent.values())
                yield DocumentedValue(path, default=value_at(defaults, path), comment=" ".join(comment_lines))
            comment_lines = []


def undocumented_paths(values: Any, documented_paths: set[str], prefix: str = "") -> Iterator[str]:
    """Yield the paths of the values that the README would leave out. tests/chart/test_readme.py demands none."""
    for name, value in values.items():
        path = f"{prefix}{name}"
        if path in documented_paths:
            continue
        if isinstance(value, dict) and value:
            yield from undocumented_paths(value, documented_paths, prefix=f"{path}.")
        else:
            yield path


def readme() -> str:
    """Return the content of helm/README.md: a hand-written introduction, and the table of the values."""
    lines = [_INTRODUCTION.read_text(), "| value | default | what it does |", "| -- | -- | -- |"]
    for value in documented_values():
        default = json.dumps(value.default, ensure_ascii=False)
        lines.append(f"| `{value.path}` | `{default}` | {value.comment} |")
    return formatted("\n".join(lines))


if __name__ == "__main__":
    print(readme(), end="")
