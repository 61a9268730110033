"""Builds a release, publishes it to the registry of a real cluster, and uses it as a stranger would.

`make release-check` runs this. Keyless signatures need public services, so the signatures here are made with a key.
"""

import json
import re
import shutil
import subprocess
import sys
import tarfile
import zipfile
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest
import requests

from app import __version__
from app.oci.key import Digest
from lab.built_image import open_layer
from lab.docs.blocks import shell_blocks
from lab.images import write_layout
from lab.kubernetes.cluster import Cluster
from lab.kubernetes.images import pause_image
from lab.kubernetes.release import Pod
from lab.loopback.mirrors import LoopbackNode
from lab.nodes.command import CommandFailed, run
from lab.nodes.puller import Puller
from lab.nodes.upstream import LOGIN
from lab.nodes.upstream import NAME as HOST
from lab.waiting import wait_until
from release.build import ARCHITECTURES, ROOT, prepare_chart
from release.pages import switched, users_pages
from tests.requirements import metadata, names, pins

pytestmark = pytest.mark.timeout(3600)  # the first build downloads and compiles all layers

REGISTRY, URL = f"{HOST}/team", "https://git.example/team/rykte"
IMAGE, CHART = f"{REGISTRY}/rykte:{__version__}", f"{REGISTRY}/charts/rykte"
WEB_UI = ROOT / "app/admin/http/web_ui"
SLOW_S = 600
NAMESPACE = "--namespace=rykte"
INSTALL = ("install", "rykte", f"oci://{CHART}", f"--version={__version__}", "--plain-http", NAMESPACE)
NEXT_VERSION = "99.0.0"
#: The port of the web server that stands in for GitHub, on the operator's computer.
SOURCE_PORT = 8000
#: A command that reads the chart, in a block or in a sentence, with its continuation lines.
HELM_COMMAND = re.compile(r"helm (?:install|upgrade|template)(?: --install)? rykte (?:\\\n|[^`\n])+")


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
        wait_until("the mirror is ready", node.is_ready, timeout_s=60)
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


def published_pages(url: str) -> str:
    """Return the text of all users' pages after `make release-docs`."""
    return "\n".join(switched(page.read_text(), REGISTRY, url, __version__) for page in users_pages())


def test_the_downloads_of_the_pages(files: Path) -> None:
    """The switched pages download the wheel and the requirements by the names that they have in the release."""
    wanted = re.findall(rf"{URL}/releases/download/v{__version__}/([\w.-]+)", published_pages(URL))
    assert set(wanted) == {file.name for pattern in ("*.whl", "requirements.txt") for file in files.glob(pattern)}


@pytest.fixture
def source_url(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The address of a web server that has the repository's files at the same paths as GitHub."""
    site = tmp_path_factory.mktemp("site")
    (site / "raw").mkdir()
    (site / f"raw/v{__version__}").symlink_to(ROOT)
    options = ("--bind=127.0.0.1", f"--directory={site}", str(SOURCE_PORT))
    with cluster.start(sys.executable, "-u", "-m", "http.server", *options) as server:
        try:
            assert "Serving" in server.stdout.readline()
            yield f"http://127.0.0.1:{SOURCE_PORT}"
        finally:
            server.kill()


@pytest.fixture
def trial(cluster: Cluster) -> Iterator[Cluster]:
    """The cluster with the `nodeSelector` that two pages remove. No pod starts. Use it before `installed`."""
    cluster.helm(*INSTALL, "--create-namespace", "--set=nodeSelector.mirror=rykte")
    yield cluster
    cluster.helm("uninstall", "rykte", NAMESPACE, "--no-hooks")


def test_the_helm_commands_of_the_pages(trial: Cluster, files: Path, source_url: str, tmp_path: Path) -> None:
    """Without a checkout, a dry run of each Helm command of the pages gives the released image, but in an air gap."""
    for name in ("values.yaml", "rykte.yaml"):  # the pages tell the reader to write these
        (tmp_path / name).touch()
    commands = {each.partition(" | kubectl")[0] for each in HELM_COMMAND.findall(published_pages(source_url))}
    assert any("gossip.existingSecret" in each for each in commands), "the runbook that locks out a node is missing"
    (in_air_gap,) = (each for each in commands if "air-gap.yaml" in each)
    for command in sorted(commands - {in_air_gap}):
        dry_run = command.replace(" rykte ", " rykte --plain-http --dry-run=server ", 1)
        assert (files / "image.txt").read_text().strip() in trial.paste(dry_run, directory=tmp_path), command


def test_the_released_chart_in_an_air_gap(cluster: Cluster, files: Path, tmp_path: Path) -> None:
    """With the page's values, the pods name the imported image. With the release's digest, no node would find it."""
    (chart,) = files.glob("rykte-*.tgz")
    (block,) = shell_blocks("docs/how-to/air-gap.md", "Install", {"TAG": __version__, "CHART": str(chart)})
    write_values, _, _ = block.partition("kubectl ")
    (install,) = HELM_COMMAND.findall(block)

    manifests = cluster.paste(write_values + install.replace("install", "template", 1), directory=tmp_path)

    assert set(re.findall(r'image: "(.*)"', manifests)) == {f"site.example/rykte:{__version__}"}


@pytest.fixture(scope="module")
def installed(cluster: Cluster) -> Cluster:
    """The cluster after one `helm install` without values."""
    cluster.helm(*INSTALL, "--create-namespace")
    wait_for_rollout(cluster)
    return cluster


def wait_for_rollout(cluster: Cluster) -> None:
    wait_until(
        "the rollout", partial(cluster.run, "kubectl", NAMESPACE, "rollout", "status", "daemonset/rykte"), timeout_s=200
    )


def test_helm_install(installed: Cluster, files: Path) -> None:
    """One `helm install` without values runs the released image on each node, by digest, and `helm test` passes."""
    images = installed.run("kubectl", NAMESPACE, "get", "pods", "--output=jsonpath={.items[*].spec..image}")
    assert set(images.split()) == {(files / "image.txt").read_text().strip()}
    # on a busy machine, the doctor can find a fault for a moment
    wait_until("helm test passes", partial(installed.helm, "test", "rykte", NAMESPACE), timeout_s=100)


def publish_next_release(cluster: Cluster, directory: Path) -> str:
    """Publish a second release, and return its image. To save a build, the image only gains the variable RELEASE."""
    name = f"{REGISTRY}/rykte:{NEXT_VERSION}"
    cluster.run("crane", "--insecure", "mutate", IMAGE, f"--env=RELEASE={NEXT_VERSION}", f"--tag={name}")
    digest = Digest.parse(cluster.run("crane", "--insecure", "digest", name).strip())
    chart = shutil.copytree(ROOT / "helm", directory / "helm")
    prepare_chart(chart, REGISTRY, digest, URL, "")
    (chart / "Chart.yaml").write_text((chart / "Chart.yaml").read_text().replace(__version__, NEXT_VERSION))
    cluster.helm("package", f"--destination={directory}", str(chart))
    cluster.helm("push", "--plain-http", f"{directory}/rykte-{NEXT_VERSION}.tgz", f"oci://{REGISTRY}/charts")
    return f"{name}@{digest}"


# This test comes last, because the others expect the first release.
def test_helm_upgrade(installed: Cluster, tmp_path: Path) -> None:
    """An upgrade to the next release runs its image on each node, even with `--reuse-values`, and no pull fails."""
    image = publish_next_release(installed, tmp_path)
    held = {name: installed.push(pause_image(name.encode()), f"team/held-by-{name}") for name in installed.nodes}
    for name, node in installed.nodes.items():
        assert node.pull(held[name]).outcome().ok
    with ExitStack() as stack:
        pullers = []
        for name, node in installed.nodes.items():
            puller = Puller(node.socket, [held[other] for other in held if other != name])
            stack.callback(puller.kill)
            puller.wait_for_pulls(1)
            pullers.append(puller)
        chart = (f"oci://{CHART}", f"--version={NEXT_VERSION}", "--plain-http")
        installed.helm("upgrade", "rykte", *chart, NAMESPACE, "--reuse-values")
        wait_for_rollout(installed)
        for puller in pullers:
            puller.wait_for_pulls(2)  # the second one has begun after the rollout
            assert [each for each in puller.finish() if not each.ok] == []

    get_mirrors = ("kubectl", NAMESPACE, "get", "pods", "--selector=app.kubernetes.io/component=mirror")

    def get_images() -> set[str]:
        return set(installed.run(*get_mirrors, "--output=jsonpath={.items[*].spec..image}").split())

    wait_until(f"all mirrors have the image {image}", lambda: get_images() == {image}, timeout_s=30)
    pods = map(Pod.of, json.loads(installed.run(*get_mirrors, "--output=json"))["items"])
    script = "import os; print(os.environ['RELEASE'])"
    running = {pod.node: installed.nodes[pod.node].execute(pod.container, "python3", "-c", script) for pod in pods}
    assert running == dict.fromkeys(installed.nodes, f"{NEXT_VERSION}\n")
