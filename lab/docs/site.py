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


class DocsError(Exception):
    """A page has a mistake."""


def build(root: Path, output: Path) -> Path:
    """Build the site of the repository `root` in `output`, and return its first page. Raises `DocsError`."""
    shutil.rmtree(output, ignore_errors=True)
    if output.exists():
        raise DocsError(f"can't delete the old site; if root has built it, run: sudo rm -r {output}")
    for file in _linked_files(root):
        copy = output / "source" / file.relative_to(root)
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.write_bytes(_for_zensical(file.read_text()).encode() if file.suffix == ".md" else file.read_bytes())
    shutil.copy(HERE / "site.css", output / "source")
    settings = tomllib.loads((HERE / "zensical.toml").read_text())
    settings["project"]["nav"] = _navigation(root)
    (output / "zensical.toml").write_text(tomli_w.dumps(settings))
    command = [sys.executable, "-m", "zensical", "build", "--strict"]
    done = subprocess.run(command, cwd=output, capture_output=True, text=True, check=False)
    if done.returncode:
        raise DocsError(done.stdout + done.stderr)
    return output / "site/index.html"


def _linked_files(root: Path) -> set[Path]:
    """Return README.md, and all files that links lead to from there."""
    found, unread = {root / "README.md"}, [root / "README.md"]
    for page in unread:
        for target in _targets(page):
            if not (target.is_file() and target.is_relative_to(root)):
                raise DocsError(f"{page} links to {target}, which is not a file of the repository")
            if target not in found and target.suffix == ".md":
                unread.append(target)
            found.add(target)
    return found


def _targets(page: Path) -> Iterator[Path]:
    """Yield the files that the links and pictures of a page name."""
    for token in (child for block in _MARKDOWN.parse(page.read_text()) for child in block.children or ()):
        url = urlsplit(str(token.attrs.get("href") or token.attrs.get("src") or ""))
        if url.netloc and token.type == "image":
            raise DocsError(f"{page} loads a picture from {url.netloc}; put it into docs/images")
        if url.path and not url.scheme and not url.netloc:
            yield (page.parent / unquote(url.path)).resolve()


def _navigation(root: Path) -> list[dict[str, object]]:
    """Return a section for each heading of docs/index.md, with the pages that its list names."""
    index = root / "docs/index.md"
    navigation: list[dict[str, object]] = [{"Rykte": "README.md"}, {"All pages": "docs/index.md"}]
    unlisted = set(index.parent.rglob("*.md")) - {index}
    for section in index.read_text().split("\n## ")[1:]:
        links = re.findall(r"^(?:-|\d+\.) \[(.+?)\]\((.+?)\)", section, re.MULTILINE)
        pages = {title.replace("`", ""): (index.parent / path).resolve() for title, path in links}
        unlisted -= set(pages.values())
        navigation.append({section.partition("\n")[0]: [{k: str(v.relative_to(root))} for k, v in pages.items()]})
    if unlisted:
        raise DocsError(f"add these pages to docs/index.md: {', '.join(map(str, sorted(unlisted)))}")
    return navigation


def _for_zensical(text: str) -> str:
    """Convert the lists of a page from CommonMark: Zensical needs a blank line before an item, and 4 spaces in it."""
    lines = text.splitlines()
    starts = set()
    for token in _MARKDOWN.parse(text):
        if token.type == "list_item_open" and token.map:
            first, end = token.map
            starts.add(first)
            missing = " " * (4 - len(f"{token.info}{token.markup} "))
            lines[first + 1 : end] = [line and missing + line for line in lines[first + 1 : end]]
    return "".join(f"\n{line}\n" if number in starts else f"{line}\n" for number, line in enumerate(lines))


if __name__ == "__main__":
    try:
        site = build(ROOT.resolve(), ROOT / "build/docs").parent
        print(f"All links are right. To read the site, run: python3 -m http.server --bind 127.0.0.1 --directory {site}")
    except DocsError as error:
        sys.exit(str(error))
