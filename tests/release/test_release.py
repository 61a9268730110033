"""Builds a release, publishes it to the registry of a real cluster, and uses it as a stranger would.

`make release-check` runs this. Keyless signatures need public services, so the signatures here are made with a key.

All tests share one build and one cluster. A test that installs the chart asks for the state that it needs by a fixture.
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
from pathlib import Path
from typing import Any

import pytest
import requests
from packaging.version import Version

from app import __version__
from app.oci.key import Digest
from lab.built_image import PYTHON_VERSION, open_layer
from lab.docs.blocks import shell_blocks
from lab.images import write_layout
from lab.kubernetes.cluster import Cluster
from lab.kubernetes.images import pause_image
from lab.kubernetes.release import MirrorPod
from lab.loopback.mirrors import LoopbackNode
from lab.nodes.command import CommandFailed, run
from lab.nodes.upstream import LOGIN
from lab.nodes.upstream import REGISTRY as REGISTRY_HOST
from lab.waiting import wait_until, wait_until_equal
from release.build import ARCHITECTURES, ROOT, prepare_chart
from release.pages import switched, users_pages
from tests.e2e.workloads import failures_among, finish_pulling, pull, pulling_repeatedly
from tests.requirements import metadata, names, pins

pytestmark = pytest.mark.timeout(3600)  # the first build downloads and compiles all layers

REGISTRY = f"{REGISTRY_HOST}/team"
SOURCE_URL = "https://git.example/team/rykte"
IMAGE = f"{REGISTRY}/rykte:{__version__}"
CHART = f"{REGISTRY}/charts/rykte"
NEXT_VERSION = "99.0.0"
#: Ends a command on this machine that hangs.
COMMAND_TIMEOUT_S = 600


@pytest.fixture(scope="module")
def release_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The files that `make release` builds."""
    output = tmp_path_factory.mktemp("release") / "files"
    options = [f"--registry={REGISTRY}", f"--url={SOURCE_URL}", f"--output={output}"]
    subprocess.run([sys.executable, "-m", "release.build", *options], cwd=ROOT, check=True)
    return output


@pytest.fixture(scope="module")
def released_image(release_dir: Path) -> str:
    """The full name of the release's image: NAME:TAG@DIGEST."""
    return (release_dir / "image.txt").read_text().strip()


@pytest.fixture(scope="module")
def cluster(release_dir: Path) -> Iterator[Cluster]:
    """A cluster whose registry has the release, which `release/publish.sh` has pushed with a login, and signed."""
    with Cluster(("n1", "n2")) as cluster:
        key_prefix = cluster.directory / "cosign"
        cluster.run("env", "COSIGN_PASSWORD=", "cosign", "generate-key-pair", f"--output-key-prefix={key_prefix}")

        user, _, password = LOGIN.partition(":")
        for_registry = ("PLAIN_HTTP=1", f"REGISTRY_USER={user}", f"REGISTRY_PASSWORD={password}")
        with_key = (f"COSIGN_KEY={key_prefix}.key", "COSIGN_PASSWORD=")
        offline = ("COSIGN_USE_SIGNING_CONFIG=false", "COSIGN_TLOG_UPLOAD=false")
        with cluster.upstream.requiring_login():
            cluster.run("env", *for_registry, *with_key, *offline, str(ROOT / "release/publish.sh"), str(release_dir))
        yield cluster


def crane(cluster: Cluster, *arguments: str) -> str:
    """Run crane, a client for registries. The lab's registry has no TLS."""
    return cluster.run("crane", "--insecure", *arguments)


# --- The release's files


def product_files() -> set[str]:
    """Return the paths of all files that Rykte needs when it runs, also those that are not Python."""
    return set(run("git", "-C", str(ROOT), "ls-files", "app", "gossip", "wsgi.py").splitlines())


def test_each_file_has_the_right_checksum(release_dir: Path) -> None:
    output = run("env", f"--chdir={release_dir}", "sha256sum", "--check", "SHA256SUMS", timeout_s=COMMAND_TIMEOUT_S)

    all_other_files = {file.name for file in release_dir.iterdir() if not file.name.startswith("SHA256SUMS")}
    assert set(re.findall(r"(.*): OK", output)) == all_other_files


def test_the_wheel_has_just_the_files_of_the_product_and_the_systemd_units(release_dir: Path) -> None:
    # pip installs these below the environment's directory, where docs/start/hosts.md takes them from.
    data_dir = f"rykte-{Version(__version__)}.data/data/share/rykte"
    units = {f"{data_dir}/rykte.service", f"{data_dir}/rykte-hosts.service"}

    with zipfile.ZipFile(next(release_dir.glob("*.whl"))) as wheel:
        packed_files = {name for name in wheel.namelist() if ".dist-info/" not in name}

    assert packed_files == product_files() | units


def test_the_source_archive_has_all_files_of_the_product(release_dir: Path) -> None:
    with tarfile.open(next(release_dir.glob("*.tar.gz"))) as archive:
        # All files are in one directory, such as `rykte-1.0.0/`.
        packed_files = {name.partition("/")[2] for name in archive.getnames()}

    assert product_files() - packed_files == set()


def read_member(archive: tarfile.TarFile, name: str) -> bytes:
    file = archive.extractfile(name)
    assert file is not None, name
    return file.read()


def read_blob(archive: tarfile.TarFile, descriptor: dict[str, Any]) -> bytes:
    return read_member(archive, f"./blobs/{descriptor['digest'].replace(':', '/')}")


def test_the_top_layer_of_each_architecture_has_all_files_of_the_product(release_dir: Path) -> None:
    with tarfile.open(release_dir / f"rykte-image-{__version__}.tar") as archive:
        (index_descriptor,) = json.loads(read_member(archive, "./index.json"))["manifests"]
        index = json.loads(read_blob(archive, index_descriptor))
        manifests = [json.loads(read_blob(archive, descriptor)) for descriptor in index["manifests"]]
        top_layers = [read_blob(archive, manifest["layers"][-1]) for manifest in manifests]

    for top_layer in top_layers:
        with open_layer(top_layer) as layer:
            installed_files = {name.partition("/site-packages/")[2] for name in layer.getnames()}
        assert product_files() - installed_files == set()


@pytest.mark.parametrize("architecture", ARCHITECTURES)
def test_the_sbom_lists_rykte_python_debians_packages_and_the_locked_requirements(
    release_dir: Path, architecture: str
) -> None:
    sbom = (release_dir / f"rykte-{__version__}-{architecture}.spdx.json").read_text()
    requirements = names(metadata()["options"]["install_requires"])
    locked_versions = pins("run.txt")

    assert "pkg:pypi/rykte@" in sbom
    assert f"pkg:generic/python@{PYTHON_VERSION}." in sbom
    assert "libmpdec" in {package["name"] for package in json.loads(sbom)["packages"]}
    assert re.search(rf"pkg:deb/debian/libssl3t64@[^\"]*arch={architecture}", sbom)
    for name in requirements:
        assert any(f"pkg:pypi/{name}@{version}" in sbom for version in locked_versions[name]), name


def install_wheel(release_dir: Path, venv: Path) -> str:
    """Install the wheel and its locked requirements into a new environment. Return the path of the command `rykte`."""
    run(sys.executable, "-m", "venv", str(venv), timeout_s=COMMAND_TIMEOUT_S)
    pip = str(venv / "bin/pip")
    lock_file = str(release_dir / "requirements.txt")
    run(pip, "install", "--no-deps", "--require-hashes", "-r", lock_file, timeout_s=COMMAND_TIMEOUT_S)
    run(pip, "install", "--no-index", str(next(release_dir.glob("*.whl"))), timeout_s=COMMAND_TIMEOUT_S)
    return str(venv / "bin/rykte")


def assert_serves_the_web_ui(url: str) -> None:
    web_ui = ROOT / "app/admin/http/web_ui"
    assert requests.get(f"{url}/", timeout=60).content == (web_ui / "index.html").read_bytes()

    static_files = [file for file in web_ui.rglob("*") if file.suffix in (".js", ".css", ".svg", ".woff2")]
    for file in static_files:
        assert requests.get(f"{url}/static/{file.relative_to(web_ui)}", timeout=60).content == file.read_bytes(), file


def test_the_wheel_runs_a_mirror_with_the_web_ui_in_a_clean_environment(release_dir: Path, tmp_path: Path) -> None:
    rykte = install_wheel(release_dir, tmp_path / "venv")
    assert run(rykte, "--version", timeout_s=COMMAND_TIMEOUT_S) == f"rykte {__version__}\n"

    # The lab would start the checkout, so we take only the arguments of its command.
    node = LoopbackNode.make(77, tmp_path)  # on 127.0.0.77, an address that other tests don't use
    write_layout(node.layout, {})
    checkouts_command = node.command(None)
    arguments = checkouts_command[checkouts_command.index("serve") :]

    node.process = subprocess.Popen([rykte, *arguments], cwd=tmp_path)
    try:
        wait_until("the mirror is ready", node.is_ready, timeout_s=60)
        assert requests.get(f"{node.registry}/v2/", timeout=60).headers["Rykte-Version"] == __version__
        assert_serves_the_web_ui(node.metrics)
    finally:
        node.stop()


# --- What the registry has


def test_the_versions_tag_names_the_built_image(cluster: Cluster, release_dir: Path) -> None:
    digest_line = crane(cluster, "digest", IMAGE)

    assert f"{IMAGE}@{digest_line}" == (release_dir / "image.txt").read_text()


def test_the_image_says_where_it_comes_from(cluster: Cluster) -> None:
    annotations = json.loads(crane(cluster, "manifest", IMAGE))["annotations"]

    assert annotations["org.opencontainers.image.source"] == SOURCE_URL
    assert annotations["org.opencontainers.image.version"] == __version__


@pytest.mark.parametrize("architecture", ARCHITECTURES)
def test_the_image_has_each_architecture(cluster: Cluster, architecture: str) -> None:
    config = json.loads(crane(cluster, "config", f"--platform=linux/{architecture}", IMAGE))

    assert config["architecture"] == architecture


def verify_with_cosign(cluster: Cluster, subcommand: str, *arguments: str) -> None:
    """Check a signature with the test's public key. Raises `CommandFailed`."""
    cluster.run("cosign", subcommand, f"--key={cluster.directory}/cosign.pub", "--insecure-ignore-tlog", *arguments)


def test_the_image_the_chart_the_sboms_and_the_checksums_are_signed(cluster: Cluster, release_dir: Path) -> None:
    verify_with_cosign(cluster, "verify", "--allow-http-registry", IMAGE)
    verify_with_cosign(cluster, "verify", "--allow-http-registry", f"{CHART}:{__version__}")

    for architecture in ARCHITECTURES:
        image = crane(cluster, "digest", "--full-ref", f"--platform=linux/{architecture}", IMAGE).strip()
        verify_with_cosign(cluster, "verify-attestation", "--allow-http-registry", "--type=spdxjson", image)

    checksums = release_dir / "SHA256SUMS"
    verify_with_cosign(cluster, "verify-blob", f"--bundle={checksums}.sigstore.json", str(checksums))


def test_another_image_fails_the_check_of_the_signature(cluster: Cluster) -> None:
    unsigned_image = cluster.push(pause_image(), "team/other")

    with pytest.raises(CommandFailed, match="no signatures found"):
        verify_with_cosign(cluster, "verify", "--allow-http-registry", unsigned_image)


# --- The states of the cluster

IN_NAMESPACE = "--namespace=rykte"


def installed_charts(cluster: Cluster) -> list[str]:
    """Return the chart of the installed release, such as `["rykte-1.0.0"]`, or an empty list."""
    return [release["chart"] for release in json.loads(cluster.helm("list", IN_NAMESPACE, "--output=json"))]


def install_from_scratch(cluster: Cluster, *options: str) -> None:
    """Run `helm install` with the published chart, after the uninstall of what an earlier test has left."""
    if installed_charts(cluster):
        cluster.helm("uninstall", "rykte", IN_NAMESPACE)
    chart = (f"oci://{CHART}", f"--version={__version__}", "--plain-http")
    cluster.helm("install", "rykte", *chart, IN_NAMESPACE, "--create-namespace", *options)


def wait_for_rollout(cluster: Cluster) -> None:
    wait_until(
        "the mirrors are rolled out",
        lambda: cluster.kubectl(IN_NAMESPACE, "rollout", "status", "daemonset/rykte"),
        timeout_s=200,
    )


@pytest.fixture
def installed_on_no_node(cluster: Cluster) -> Iterator[None]:
    """The release is installed with a `nodeSelector` that no node matches, so no pod starts.

    The docs' `helm upgrade` commands need a release, and two of them remove just this selector.
    """
    install_from_scratch(cluster, "--set=nodeSelector.mirror=rykte")
    yield
    cluster.helm("uninstall", "rykte", IN_NAMESPACE, "--no-hooks")


@pytest.fixture
def installed_without_values(cluster: Cluster) -> None:
    """The release is installed by one `helm install` without values, and its mirrors run."""
    if installed_charts(cluster) != [f"rykte-{__version__}"]:
        install_from_scratch(cluster)
        wait_for_rollout(cluster)


# --- The commands of the docs

#: A command that reads the chart, in a block or in a sentence, with its continuation lines.
HELM_COMMAND = re.compile(r"helm (?:install|upgrade|template)(?: --install)? rykte (?:\\\n|[^`\n])+")


def released_docs(source_url: str) -> str:
    """Return the text of all users' pages after `make release-docs`.

    That step switches their commands from a checkout to the published chart, and to downloads from `source_url`.
    """
    return "\n".join(switched(page.read_text(), REGISTRY, source_url, __version__) for page in users_pages())


def test_the_docs_download_the_wheel_and_the_requirements_by_their_real_names(release_dir: Path) -> None:
    downloads = re.findall(rf"{SOURCE_URL}/releases/download/v{__version__}/([\w.-]+)", released_docs(SOURCE_URL))

    real_files = [*release_dir.glob("*.whl"), *release_dir.glob("requirements.txt")]
    assert set(downloads) == {file.name for file in real_files}


@pytest.fixture
def fake_github_url(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """A web server on the operator's computer, which has the repository's files at the same paths as GitHub."""
    site = tmp_path_factory.mktemp("site")
    (site / "raw").mkdir()
    (site / f"raw/v{__version__}").symlink_to(ROOT)

    port = "8000"
    with cluster.start(
        sys.executable, "-u", "-m", "http.server", "--bind=127.0.0.1", f"--directory={site}", port
    ) as server:
        try:
            assert server.stdout is not None
            assert "Serving" in server.stdout.readline()
            yield f"http://127.0.0.1:{port}"
        finally:
            server.kill()


@pytest.mark.usefixtures("installed_on_no_node")
def test_each_helm_command_of_the_docs_gives_the_released_image_without_a_checkout(
    cluster: Cluster, released_image: str, fake_github_url: str, tmp_path: Path
) -> None:
    for name in ("values.yaml", "rykte.yaml"):  # the pages tell the reader to write these
        (tmp_path / name).touch()
    # Some commands pipe their output to kubectl, which a dry run must not do.
    commands = {command.partition(" | kubectl")[0] for command in HELM_COMMAND.findall(released_docs(fake_github_url))}
    assert any("gossip.existingSecret" in command for command in commands), (
        "the command that locks out a node is missing"
    )
    # The install in an air gap names another image. The next test checks it.
    (air_gap_install,) = (command for command in commands if "air-gap.yaml" in command)

    for command in sorted(commands - {air_gap_install}):
        dry_run = command.replace(" rykte ", " rykte --plain-http --dry-run=server ", 1)
        assert released_image in cluster.run_shell(dry_run, directory=tmp_path), command


def test_in_an_air_gap_the_pods_name_the_imported_image_without_the_releases_digest(
    cluster: Cluster, release_dir: Path, tmp_path: Path
) -> None:
    """The kubelet finds an imported image only under the name that its archive gave it."""
    (chart,) = release_dir.glob("rykte-*.tgz")
    (block,) = shell_blocks("docs/how-to/air-gap.md", "Install", {"TAG": __version__, "CHART": str(chart)})
    # The block writes a file of values, and then runs kubectl and `helm install`. We only want to render the chart.
    write_values, _, _ = block.partition("kubectl ")
    (helm_install,) = HELM_COMMAND.findall(block)
    helm_template = helm_install.replace("install", "template", 1)

    manifests = cluster.run_shell(write_values + helm_template, directory=tmp_path)

    assert set(re.findall(r' image: "(.*)"', manifests)) == {f"site.example/rykte:{__version__}"}


# --- Install and upgrade


def images_of_pods(cluster: Cluster, *selectors: str) -> set[str]:
    output = cluster.kubectl(IN_NAMESPACE, "get", "pods", *selectors, "--output=jsonpath={.items[*].spec..image}")
    return set(output.split())


@pytest.mark.usefixtures("installed_without_values")
def test_an_install_without_values_runs_the_released_image_by_digest(cluster: Cluster, released_image: str) -> None:
    assert images_of_pods(cluster) == {released_image}

    # On a busy machine, the doctor can find a fault for a moment.
    wait_until("helm test passes", lambda: cluster.helm("test", "rykte", IN_NAMESPACE), timeout_s=100)


def publish_next_release(cluster: Cluster, directory: Path) -> str:
    """Publish a second release, and return its image. To save a build, the image only gains the variable RELEASE."""
    name = f"{REGISTRY}/rykte:{NEXT_VERSION}"
    crane(cluster, "mutate", IMAGE, f"--env=RELEASE={NEXT_VERSION}", f"--tag={name}")
    digest = Digest.parse(crane(cluster, "digest", name).strip())

    chart = shutil.copytree(ROOT / "helm", directory / "helm")
    prepare_chart(chart, REGISTRY, digest, SOURCE_URL, "")
    (chart / "Chart.yaml").write_text((chart / "Chart.yaml").read_text().replace(__version__, NEXT_VERSION))
    cluster.helm("package", f"--destination={directory}", str(chart))
    cluster.helm("push", "--plain-http", f"{directory}/rykte-{NEXT_VERSION}.tgz", f"oci://{REGISTRY}/charts")
    return f"{name}@{digest}"


def upgrade_to_next_release_while_the_nodes_pull(cluster: Cluster) -> None:
    """Each node keeps pulling an image that the other node holds. No pull may fail."""
    image_by_holder = {}
    for name, node in cluster.nodes.items():
        image_by_holder[name] = cluster.push(pause_image(name.encode()), f"team/held-by-{name}")
        pull(node, image_by_holder[name])

    with ExitStack() as stack:
        pullers = []
        for name, holder in (("n1", "n2"), ("n2", "n1")):
            puller = stack.enter_context(pulling_repeatedly(cluster.nodes[name], image_by_holder[holder]))
            puller.wait_for_pulls(1)
            pullers.append(puller)

        chart = (f"oci://{CHART}", f"--version={NEXT_VERSION}", "--plain-http")
        cluster.helm("upgrade", "rykte", *chart, IN_NAMESPACE, "--reuse-values")
        wait_for_rollout(cluster)

        for puller in pullers:
            assert failures_among(finish_pulling(puller)) == []


@pytest.mark.usefixtures("installed_without_values")
def test_an_upgrade_runs_the_next_image_even_with_reuse_values_and_fails_no_pull(
    cluster: Cluster, tmp_path: Path
) -> None:
    next_image = publish_next_release(cluster, tmp_path)

    upgrade_to_next_release_while_the_nodes_pull(cluster)

    only_mirrors = "--selector=app.kubernetes.io/component=mirror"
    wait_until_equal("the mirrors' images", lambda: images_of_pods(cluster, only_mirrors), {next_image}, timeout_s=30)

    # The containers really run that image: they have its variable.
    print_release = ("python3", "-c", "import os; print(os.environ['RELEASE'])")
    release_by_node = {}
    for document in json.loads(cluster.kubectl(IN_NAMESPACE, "get", "pods", only_mirrors, "--output=json"))["items"]:
        pod = MirrorPod.from_document(document)
        release_by_node[pod.node] = cluster.nodes[pod.node].run_in_container(pod.container_id, *print_release)
    assert release_by_node == {"n1": f"{NEXT_VERSION}\n", "n2": f"{NEXT_VERSION}\n"}
