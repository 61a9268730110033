"""Builds the docs site with Zensical, and checks its links: `make docs`.

The pages are written to be read in the repository. So the site has the repository's layout: it consists of README.md
and all files that links lead to from there. The lists in docs/index.md are its navigation.
"""

import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import unquote, urlsplit

import tomli_w
from markdown_it import MarkdownIt

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
_MARKDOWN = MarkdownIt("commonmark").enable("table")
#: An item of a list that begins with a link: `- [Title](page.md)` or `1. [Title](page.md)`.
_LISTED_LINK = re.compile(r"^(?:-|\d+\.) \[(.+?)\]\((.+?)\)", re.MULTILINE)


class DocsError(Exception):
    """A page has a mistake."""


def build(repository: Path, output: Path) -> Path:
    """Build the site of a repository in `output`, and return its first page. Raises `DocsError`."""
    shutil.rmtree(output, ignore_errors=True)
    if output.exists():
        raise DocsError(f"can't delete the old site; if root has built it, run: sudo rm -r {output}")

    _copy_sources(repository, output / "source")

    settings = tomllib.loads((HERE / "zensical.toml").read_text())
    settings["project"]["nav"] = _navigation(repository)
    (output / "zensical.toml").write_text(tomli_w.dumps(settings))

    command = [sys.executable, "-m", "zensical", "build", "--strict"]
    zensical = subprocess.run(command, cwd=output, capture_output=True, text=True, check=False)
    if zensical.returncode != 0:
        raise DocsError(zensical.stdout + zensical.stderr)
    return output / "site/index.html"


def _copy_sources(repository: Path, destination: Path) -> None:
    for file in _reachable_files(repository):
        copy = destination / file.relative_to(repository)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if file.suffix == ".md":
            copy.write_text(_convert_lists_for_zensical(file.read_text()), encoding="utf-8")
        else:
            shutil.copyfile(file, copy)
    shutil.copy(HERE / "site.css", destination)


def _reachable_files(repository: Path) -> set[Path]:
    """Return README.md, and all files that links lead to from there."""
    readme = repository / "README.md"
    reached = {readme}
    unread_pages = [readme]
    while unread_pages:
        page = unread_pages.pop(0)
        for target in _link_targets(page):
            if not (target.is_file() and target.is_relative_to(repository)):
                raise DocsError(f"{page} links to {target}, which is not a file of the repository")
            if target not in reached and target.suffix == ".md":
                unread_pages.append(target)
            reached.add(target)
    return reached


def _link_targets(page: Path) -> Iterator[Path]:
    """Yield the local files that the links and pictures of a page name."""
    for block in _MARKDOWN.parse(page.read_text()):
        for token in block.children or ():
            url = urlsplit(str(token.attrs.get("href") or token.attrs.get("src") or ""))
            if url.netloc and token.type == "image":
                raise DocsError(f"{page} loads a picture from {url.netloc}; put it into docs/images")
            if url.path and not url.scheme and not url.netloc:
                yield (page.parent / unquote(url.path)).resolve()


def _navigation(repository: Path) -> list[dict[str, object]]:
    """Return a section for each heading of docs/index.md, with the pages that its list names."""
    index = repository / "docs/index.md"
    _introduction, *sections = index.read_text().split("\n## ")

    navigation: list[dict[str, object]] = [{"Rykte": "README.md"}, {"All pages": "docs/index.md"}]
    unlisted_pages = set(index.parent.rglob("*.md")) - {index}
    for section in sections:
        heading, _, body = section.partition("\n")
        entries = []
        for title, link in _LISTED_LINK.findall(body):
            page = (index.parent / link).resolve()
            unlisted_pages.discard(page)
            entries.append({title.replace("`", ""): str(page.relative_to(repository))})
        navigation.append({heading: entries})

    if unlisted_pages:
        raise DocsError(f"add these pages to docs/index.md: {', '.join(map(str, sorted(unlisted_pages)))}")
    return navigation


def _convert_lists_for_zensical(text: str) -> str:
    """Put a blank line before each item of a list, and indent the item's further lines by four spaces.

    CommonMark, which GitHub renders, only indents them by the width of the marker: two for `- `, three for `1. `.
    """
    lines = text.splitlines()
    first_lines_of_items = set()
    for token in _MARKDOWN.parse(text):
        if token.type != "list_item_open" or not token.map:
            continue
        first_line, end_line = token.map
        first_lines_of_items.add(first_line)

        marker = f"{token.info}{token.markup} "  # `info` is the item's number, if any, and `markup` is "." or "-"
        missing_indent = " " * (4 - len(marker))
        for number in range(first_line + 1, min(end_line, len(lines))):
            if lines[number]:
                lines[number] = missing_indent + lines[number]

    for number in first_lines_of_items:
        lines[number] = "\n" + lines[number]
    return "".join(f"{line}\n" for line in lines)


if __name__ == "__main__":
    try:
        site = build(ROOT.resolve(), ROOT / "build/docs").parent
        print(f"All links are right. To read the site, run: python3 -m http.server --bind 127.0.0.1 --directory {site}")
    except DocsError as error:
        sys.exit(str(error))
