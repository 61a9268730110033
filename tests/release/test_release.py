"""Builds a release, publishes it to the registry of a real cluster, and uses it as a stranger would.

`make release-check` runs this. Keyless signatures need public services, so the signatures here are made with a key.
"""

import json
import re
import subprocess
import sys
import tarfile
import zipfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
import requests

from app import __version__
from lab.built_image import open_layer
from lab.images import write_layout
from lab.kubernetes.cluster import Cluster
from lab.kubernetes.images import pause_image
from lab.loopback.mirrors import LoopbackNode
from lab.nodes.command import CommandFailed, run
from lab.nodes.upstream import LOGIN
from lab.nodes.upstream import NAME as HOST
from lab.nodes.waiting import eventually
from release.build import ARCHITECTURES, ROOT
from tests.project.test_requirements import metadata, names, pins

pytestmark = pytest.mark.timeout(3600)  # the first build downloads and compiles all layers

REGISTRY, URL = f"{HOST}/team", "https://git.example/team/rykte"
IMAGE, CHART = f"{REGISTRY}/rykte:{__version__}", f"{REGISTRY}/charts/rykte"
WEB_UI = ROOT / "app/admin/http/web_ui"
SLOW_S = 600


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory of the release."""
    output = tmp_path_factory.mktemp("release") / "files"
    options = [f"--registry={REGISTRY}", f"--url={URL}", f"--output={output}"]
    subprocess.run([sys.executable, "-m", "release.build", *options], cwd=ROOT, check=True)
    return output


@pytest.fixture(scope="module")
def cluster(files: Path) -> Iterator[Cluster]:
    """A cluster whose registry has the release. The push needs a login."""
    with Cluster(("n1", "n2")) as cluster:
        user, _, password = LOGIN.partition(":")
        publish = ("env", "PLAIN_HTTP=1", f"REGISTRY_USER={user}", f"REGISTRY_PASSWORD={password}", "COSIGN_PASSWORD=")
        key = cluster.directory / "cosign"
        cluster.run("env", "COSIGN_PASSWORD=", "cosign", "generate-key-pair", f"--output-key-prefix={key}")
        offline = (f"COSIGN_KEY={key}.key", "COSIGN_USE_SIGNING_CONFIG=false", "COSIGN_TLOG_UPLOAD=false")
        with cluster.upstream.login_needed():
            cluster.run(*publish, *offline, str(ROOT / "release/publish.sh"), str(files))
        yield cluster


def product() -> set[str]:
    """Return the paths of all files that Rykte needs when it runs."""
    return set(run("git", "-C", str(ROOT), "ls-files", "app", "gossip", "wsgi.py").splitlines())


def test_checksums(files: Path) -> None:
    """Each file has the right checksum."""
    checked = run("env", f"--chdir={files}", "sha256sum", "--check", "SHA256SUMS", timeout_s=SLOW_S)
    others = {file.name for file in files.iterdir() if not file.name.startswith("SHA256SUMS")}
    assert set(re.findall(r"(.*): OK", checked)) == others


def test_packages_are_complete(files: Path) -> None:
    """The wheel, the source archive and the image have all files of the product, also those that are not Python."""
    with zipfile.ZipFile(next(files.glob("*.whl"))) as wheel:
        assert {name for name in wheel.namelist() if ".dist-info/" not in name} == product()
    with tarfile.open(next(files.glob("*.tar.gz"))) as source:
        assert product() - {name.partition("/")[2] for name in source.getnames()} == set()
    with tarfile.open(files / f"rykte-image-{__version__}.tar") as archive:

        def blob(descriptor):
            return archive.extractfile(f"./blobs/{descriptor['digest'].replace(':', '/')}")

        (index,) = json.load(archive.extractfile("./index.json"))["manifests"]
        for manifest in json.load(blob(index))["manifests"]:
            with open_layer(blob(json.load(blob(manifest))["layers"][-1]).read()) as layer:
                assert product() - {name.partition("/dist-packages/")[2] for name in layer.getnames()} == set()


@pytest.mark.parametrize("architecture", ARCHITECTURES)
def test_sbom(files: Path, architecture: str) -> None:
    """The SBOM lists Rykte, Debian's packages of this architecture, and the locked versions of the requirements."""
    sbom = (files / f"rykte-{__version__}-{architecture}.spdx.json").read_text()
    assert "pkg:pypi/rykte@" in sbom
    assert re.search(rf"pkg:deb/debian/libssl3t64@[^\"]*arch={architecture}", sbom)
    for name in names(metadata()["options"]["install_requires"]):
        assert any(f"pkg:pypi/{name}@{version}" in sbom for version in pins("run.txt")[name]), name


def test_wheel(files: Path, tmp_path: Path) -> None:
    """The wheel can be installed into a clean environment, and the mirror then starts and serves the web UI."""
    run(sys.executable, "-m", "venv", str(tmp_path / "venv"), timeout_s=SLOW_S)
    pip, rykte = (str(tmp_path / "venv/bin" / name) for name in ("pip", "rykte"))
    run(pip, "install", "--require-hashes", "--requirement", str(files / "requirements.txt"), timeout_s=SLOW_S)
    run(pip, "install", "--no-index", str(next(files.glob("*.whl"))), timeout_s=SLOW_S)
    assert run(rykte, "--version", timeout_s=SLOW_S) == f"rykte {__version__}\n"
    node = LoopbackNode.make(77, tmp_path)
    write_layout(node.layout, {})
    command = node.command(None)
    node.process = subprocess.Popen([rykte, *command[command.index("serve") :]], cwd=tmp_path)
    try:
        eventually(node.is_ready, 60, "the mirror is ready")
        assert requests.get(f"{node.registry}/v2/", timeout=60).headers["Rykte-Version"] == __version__
        assert requests.get(f"{node.metrics}/", timeout=60).content == (WEB_UI / "index.html").read_bytes()
        for file in (each for each in WEB_UI.rglob("*") if each.suffix in (".js", ".css", ".svg", ".woff2")):
            served = requests.get(f"{node.metrics}/static/{file.relative_to(WEB_UI)}", timeout=60)
            assert served.content == file.read_bytes(), file
    finally:
        node.stop()


def test_image(cluster: Cluster, files: Path) -> None:
    """The version's tag names the built image, which has both architectures and says where it comes from."""
    digest = cluster.run("crane", "--insecure", "digest", IMAGE)
    assert f"{IMAGE}@{digest}" == (files / "image.txt").read_text()
    annotations = json.loads(cluster.run("crane", "--insecure", "manifest", IMAGE))["annotations"]
    assert annotations["org.opencontainers.image.source"] == URL
    assert annotations["org.opencontainers.image.version"] == __version__
    for architecture in ARCHITECTURES:
        config = cluster.run("crane", "--insecure", "config", f"--platform=linux/{architecture}", IMAGE)
        assert json.loads(config)["architecture"] == architecture


def test_signatures(cluster: Cluster, files: Path) -> None:
    """The image, the chart, the SBOMs and the checksums are signed. Another image is not."""
    key = (f"--key={cluster.directory}/cosign.pub", "--insecure-ignore-tlog")
    remote = (*key, "--allow-http-registry")
    cluster.run("cosign", "verify", *remote, IMAGE)
    cluster.run("cosign", "verify", *remote, f"{CHART}:{__version__}")
    for architecture in ARCHITECTURES:
        name = cluster.run("crane", "--insecure", "digest", "--full-ref", f"--platform=linux/{architecture}", IMAGE)
        cluster.run("cosign", "verify-attestation", *remote, "--type=spdxjson", name.strip())
    cluster.run("cosign", "verify-blob", *key, f"--bundle={files}/SHA256SUMS.sigstore.json", f"{files}/SHA256SUMS")
    with pytest.raises(CommandFailed, match="no signatures found"):
        cluster.run("cosign", "verify", *remote, cluster.push(pause_image(), "team/other"))


def test_helm_install(cluster: Cluster, files: Path) -> None:
    """One `helm install` without values runs the released image on each node, by digest, and `helm test` passes."""
    namespace = "--namespace=rykte"
    chart = (f"oci://{CHART}", f"--version={__version__}", "--plain-http")
    cluster.helm("install", "rykte", *chart, namespace, "--create-namespace")
    eventually(partial(cluster.run, "kubectl", namespace, "rollout", "status", "daemonset/rykte"), 200, "the rollout")
    images = cluster.run("kubectl", namespace, "get", "pods", "--output=jsonpath={.items[*].spec..image}")
    assert set(images.split()) == {(files / "image.txt").read_text().strip()}
    # on a busy machine, the doctor can find a fault for a moment
    eventually(partial(cluster.helm, "test", "rykte", namespace), 100, "helm test passes")
