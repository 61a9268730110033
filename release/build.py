"""Builds all files of a release into one directory; `make release` runs it, and release/publish.sh publishes them.

It needs the programs that the Makefile installs, with helm and syft in PATH.
"""

import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import click
import mdformat
import yaml

from app import __version__ as VERSION  # noqa: N812
from app.oci.key import Digest
from release.pages import switched

ROOT = Path(__file__).parents[1]
ARCHITECTURES = ("amd64", "arm64")
INDEX_TYPE = "application/vnd.oci.image.index.v1+json"
_REGISTRY = re.compile(r"(localhost|[a-z0-9-]+(\.[a-z0-9-]+)+)(:\d+)?(/[a-z0-9]+([._-]+[a-z0-9]+)*)*")


@click.command()
@click.option("--registry", required=True, help="Host and path below which the image and the chart will be published.")
@click.option("--url", default="", help="Address of the repository on GitHub, for links.")
@click.option("--tag", default="", help="Tag of the release. It must match the version and the changelog.")
@click.option("--output", type=click.Path(path_type=Path), required=True, help="A directory that does not exist yet.")
def main(registry: str, url: str, tag: str, output: Path) -> None:
    """Build the wheel, the source archive, the image, the chart, the SBOMs and the checksums."""
    registry = registry.lower()  # owners on GitHub may have capital letters, and images may not
    if not _REGISTRY.fullmatch(registry):
        raise click.ClickException(f"REGISTRY={registry} must be a host with a path, such as registry.example/team")
    notes = release_notes((ROOT / "CHANGELOG.md").read_text(), VERSION, tag)
    output.mkdir(parents=True)
    # GitHub's page of a release shows each line break.
    (output / "notes.md").write_text(mdformat.text(with_absolute_links(notes, "", url), options={"wrap": "no"}))
    with tempfile.TemporaryDirectory() as directory:
        work = Path(directory)
        source = _copy_source(work / "source")
        _run(sys.executable, "-m", "uv", "build", "--quiet", "--no-build-isolation", "--python", sys.executable,
             "--no-create-gitignore", "--out-dir", output, source)  # fmt: skip
        shutil.copy(source / "requirements/run.txt", output / "requirements.txt")
        digest = _build_image(work, f"{registry}/rykte:{VERSION}", url, output)
        (output / "image.txt").write_text(f"{registry}/rykte:{VERSION}@{digest}\n")
        prepare_chart(source / "helm", registry, digest, url, notes)
        _run("helm", "package", "--destination", work, source / "helm")
        shutil.move(work / f"rykte-{VERSION}.tgz", output / f"rykte-chart-{VERSION}.tgz")
    sums = "".join(f"{_digest(file.read_bytes()).hex}  {file.name}\n" for file in sorted(output.iterdir()))
    (output / "SHA256SUMS").write_text(sums)
    click.echo(f"\n{output}:\n{sums}\nThe chart installs {(output / 'image.txt').read_text()}", nl=False)


def release_notes(changelog: str, version: str, tag: str) -> str:
    """Return the changelog's section about this version. Raises `ClickException` if it is not ready for the `tag`."""
    if tag and tag != f"v{version}":
        raise click.ClickException(f"the tag is {tag}, but app/__init__.py has the version {version}; change one")
    found = re.search(rf"^## \[{re.escape(version)}\] - (\S+)\n(.*?)(?=^## |\Z)", changelog, re.MULTILINE | re.DOTALL)
    if not found:
        raise click.ClickException(f"CHANGELOG.md has no section '## [{version}] - DATE'; add it")
    if tag and not re.fullmatch(r"\d{4}-\d\d-\d\d", found[1]):
        raise click.ClickException(f"CHANGELOG.md says that {version} is '{found[1]}'; write the date as YYYY-MM-DD")
    return found[2].strip() + "\n"


def with_absolute_links(markdown: str, folder: str, url: str) -> str:
    """Return the text of a file in `folder` with links that work outside the repository. Does nothing without `url`."""
    if not url:
        return markdown
    return re.sub(
        r"\]\((?!\w+:|#)([^)]+)\)",
        lambda link: f"]({url}/blob/v{VERSION}/{os.path.normpath(Path(folder, link[1]))})",
        markdown,
    )


def prepare_chart(chart: Path, registry: str, digest: Digest, url: str, notes: str) -> None:
    """Change a copy of the chart so that it installs the released image, and describe it for Artifact Hub."""
    repository = f"{registry}/rykte"
    image = f"{repository}:{VERSION}@{digest}"
    # The values are changed as text, which keeps their comments.
    _replace(chart / "values.yaml", r'^(image:\n(?:  .*\n)*?  repository: )""', rf'\1"{repository}"')
    _replace(chart / "README.md", r'^(\| `image\.repository` \| )`""`', rf'\1`"{repository}"`')
    readme = switched((chart / "README.md").read_text(), registry, url, VERSION)
    (chart / "README.md").write_text(with_absolute_links(readme, "helm", url))
    shutil.copy(ROOT / "LICENSE", chart)

    platforms = [f"linux/{each}" for each in ARCHITECTURES]
    lists: dict[str, Any] = {
        "images": [{"name": "rykte", "image": image, "platforms": platforms}],
        "changes": [
            {"kind": kind.lower(), "description": " ".join(entry.split())}
            for kind, entries in re.findall(r"^### (\w+)\n(.*?)(?=^### |\Z)", notes, re.MULTILINE | re.DOTALL)
            for entry in re.findall(r"^- (.*(?:\n  .*)*)", entries, re.MULTILINE)
        ],
    }
    metadata = yaml.safe_load((chart / "Chart.yaml").read_text()) | {"version": VERSION, "appVersion": VERSION}
    if url:
        metadata |= {"home": url, "sources": [url]}
        lists["links"] = [{"name": "support", "url": f"{url}/issues"}]
    metadata["annotations"] |= {f"artifacthub.io/{name}": yaml.safe_dump(each) for name, each in lists.items()}
    metadata["annotations"]["artifacthub.io/prerelease"] = json.dumps("-" in VERSION)
    metadata["annotations"]["rykte/image"] = image  # templates/_helpers.tpl says why the digest is not a value
    (chart / "Chart.yaml").write_text(yaml.safe_dump(metadata))


def _copy_source(target: Path) -> Path:
    """Copy the files that git tracks, so that no other file gets into the packages."""
    for name in subprocess.check_output(["git", "ls-files"], cwd=ROOT, text=True).splitlines():  # noqa: S607
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, target / name)
    return target


def _build_image(work: Path, name: str, url: str, output: Path) -> Digest:
    """Write one OCI archive with all architectures, and an SBOM for each. Return the digest of the image's index."""
    layout, manifests = work / "layout", []
    layout.mkdir()
    for architecture in ARCHITECTURES:
        archive = work / f"{architecture}.tar"
        _run(ROOT / "image/build.sh", architecture, IMAGE=name, OUTPUT=str(archive), SOURCE_URL=url)
        _run("tar", "--extract", "--file", archive, "--directory", layout)  # adds the blobs, and replaces index.json
        sbom = output / f"rykte-{VERSION}-{architecture}.spdx.json"
        _run("syft", "scan", f"--platform=linux/{architecture}", "--source-name=rykte", f"--source-version={VERSION}",
             "--select-catalogers=+conda-meta-cataloger",  # for an image, it is off by default
             f"--output=spdx-json={sbom}", f"oci-dir:{layout}", SYFT_CHECK_FOR_APP_UPDATE="false")  # fmt: skip
        (descriptor,) = json.loads((layout / "index.json").read_text())["manifests"]
        del descriptor["annotations"]
        manifests.append(descriptor | {"platform": {"os": "linux", "architecture": architecture}})
    blobs = layout / "blobs/sha256"
    annotations = json.loads((blobs / Digest.parse(manifests[0]["digest"]).hex).read_text())["annotations"]
    index = json.dumps(
        {"schemaVersion": 2, "mediaType": INDEX_TYPE, "manifests": manifests, "annotations": annotations}
    ).encode()
    digest = _digest(index)
    (blobs / digest.hex).write_bytes(index)
    names = {"io.containerd.image.name": name, "org.opencontainers.image.ref.name": VERSION}
    top = {"mediaType": INDEX_TYPE, "digest": str(digest), "size": len(index), "annotations": names}
    (layout / "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": [top]}))
    _run("tar", "--create", "--file", output / f"rykte-image-{VERSION}.tar", "--directory", layout,
         "--sort=name", "--mtime=@0", "--owner=0", "--group=0", "--numeric-owner", ".")  # fmt: skip
    return digest


def _replace(file: Path, pattern: str, replacement: str) -> None:
    text, count = re.subn(pattern, replacement, file.read_text(), flags=re.MULTILINE)
    if not count:
        raise click.ClickException(f"nothing in helm/{file.name} matches {pattern}; adapt release/build.py")
    file.write_text(text)


def _digest(content: bytes) -> Digest:
    return Digest.parse(f"sha256:{hashlib.sha256(content).hexdigest()}")


def _run(*words: str | Path, **environment: str) -> None:
    if status := subprocess.run(words, env=os.environ | environment, check=False).returncode:  # noqa: S603
        raise click.ClickException(f"{' '.join(map(str, words))} failed with the exit code {status}")


if __name__ == "__main__":
    main()
