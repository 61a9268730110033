"""Each layout of certs.d with which containerd pulls over TLS still works after `rykte mirror add`.

`LAYOUTS` has a row for each way in which containerd finds hosts or certificates. Source: its package
`remotes/docker/config` and the function `hostDirFromRoots` of its CRI plugin, in the versions 1.x and 2.4.
"""

import shutil
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest
from click.testing import CliRunner

from app.cli import cli
from lab.nodes.command import run
from lab.nodes.containerd import Release
from lab.nodes.cri import Call, Outcome
from lab.nodes.image import Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.process import Process
from lab.nodes.rykte import REGISTRY_PORT
from lab.waiting import wait_until
from tests.integration import impostor

#: The registry with TLS, and the same registry at a port at which it also demands a client certificate.
TLS, MUTUAL = "registry.test:5443", "registry.test:5444"
_REGISTRY = """\
version: 0.1
storage: {{filesystem: {{rootdirectory: {home}/upstream/storage}}}}
http:
  addr: 0.0.0.0:{port}
  tls: {{certificate: {home}/ca.crt, key: {home}/ca.key, clientcas: [{clients}]}}
"""


@dataclass(frozen=True)
class Layout:
    """Files by their path, in which `@` is the registry. A text that begins with `->` is the target of a link.

    Paths are relative to certs.d. Beside it, `later.d` follows in `config_path`, and `mirror add` can't see `unseen`.
    `works` has the major versions of containerd that can pull. For those in `left`, the files can't get the mirror.
    """

    files: Mapping[str, str]
    registry: str = TLS
    works: Sequence[int] = (1, 2)
    left: Sequence[int] = ()


CA, CERT, KEY = "{ca}", "{cert}", "{key}"
_TRUSTING = 'ca = "trust.pem"\n[host]\n'
_ABSOLUTE = 'ca = "{home}/ca.crt"\n[host]\n'
_CLIENT = {"ca.crt": CA, "client.cert": CERT, "client.key": KEY}


def _in(directory: str, files: Mapping[str, str]) -> dict[str, str]:
    return {f"{directory}/{name}": text for name, text in files.items()}


LAYOUTS = {
    "nothing": Layout({}, works=()),
    # certificate files
    "ca.crt": Layout({"@/ca.crt": CA}),
    "several .crt": Layout({"@/a.crt": CERT, "@/b.crt": CA}),
    "client.key": Layout(_in("@", _CLIENT), MUTUAL),
    "key in client.cert": Layout({"@/ca.crt": CA, "@/client.cert": CERT + KEY}, MUTUAL),
    "directory named .crt": Layout({"@/ca.crt": CA, "@/old.crt/a": "", "@/old.cert/a": ""}),
    "ca.crt is a link": Layout({"@/ca.crt": "->../../unseen/ca", "../unseen/ca": CA}),
    # hosts.toml
    "options of the server": Layout({"@/hosts.toml": _TRUSTING, "@/trust.pem": CA, "@/ignored.crt": "no PEM"}),
    "options of a host": Layout(
        {"@/hosts.toml": f'[host."https://{MUTUAL}"]\nca = "a"\nclient = "b"\n', "@/a": CA, "@/b": CERT + KEY}
    ),
    "skip_verify": Layout({"@/hosts.toml": "skip_verify = true\n[host]\n"}),
    "options that need a server": Layout(
        {"@/hosts.toml": f'capabilities = ["pull"]\noverride_path = true\n{_ABSOLUTE}'}
    ),
    "IPv6 in a dotted key": Layout({"@/hosts.toml": _ABSOLUTE + '"https://[::1]:1".skip_verify = true\n'}),
    "empty file": Layout({"@/hosts.toml": "", "@/ca.crt": CA}),
    "invalid file": Layout({"@/hosts.toml": "[host", "@/ca.crt": CA}, left=(1, 2)),
    "only a comment": Layout({"@/hosts.toml": "# later\n", "@/ca.crt": CA}, works=(1,)),
    "no host table": Layout({"@/hosts.toml": f'server = "https://{TLS}"\n', "@/ca.crt": CA}, works=(1,)),
    "no host table, with options": Layout({"@/hosts.toml": 'ca = "a"\n', "@/a": CA}, works=(2,)),
    "no host table, other server": Layout(
        {"@/hosts.toml": 'server = "https://registry.test:1"\n', "@/ca.crt": CA}, works=(1,), left=(1,)
    ),
    # which directory
    "port in underscores": Layout({"registry.test_5443_/ca.crt": CA, "@/ca.crt": "no PEM"}),
    "_default with hosts.toml": Layout(
        {"_default/hosts.toml": _TRUSTING.replace("ca", "CA"), "_default/trust.pem": CA}
    ),
    "_default with certificates": Layout(_in("_default", _CLIENT), MUTUAL),
    "_default is invalid": Layout({"_default/hosts.toml": "[host", "_default/ca.crt": CA}, left=(1, 2)),
    "_default is not used": Layout({"_default/ca.crt": "no PEM", "@/ca.crt": CA}),
    # links
    "link to a file": Layout({"@/hosts.toml": "->../shared.toml", "shared.toml": _TRUSTING, "@/trust.pem": CA}),
    "link to a directory": Layout({"@": "->other.test", "other.test/ca.crt": CA}),
    "link to an unseen file": Layout({"@/hosts.toml": "->../../unseen/a", "../unseen/a": _ABSOLUTE}, left=(1, 2)),
    "link to an unseen directory": Layout({"@": "->../unseen/a", "../unseen/a/ca.crt": CA}, left=(1, 2)),
    "_default is an unseen link": Layout({"_default": "->../unseen/a", "../unseen/a/ca.crt": CA}, left=(1, 2)),
    # config_path with several directories
    "later certificates": Layout(_in("../later.d/@", _CLIENT), MUTUAL),
    "later hosts.toml": Layout(_in("../later.d/registry.test_5443_", {"hosts.toml": _TRUSTING, "trust.pem": CA})),
    "later _default": Layout({"../later.d/_default/ca.crt": CA}),
    "later one is not used": Layout({"_default/ca.crt": CA, "../later.d/@/ca.crt": "no PEM"}),
    "later unseen link": Layout({"../later.d/@": "->../unseen/a", "../unseen/a/ca.crt": CA}, left=(1, 2)),
}


@pytest.fixture(scope="module")
def shared_lab(release: Release) -> Iterator[Lab]:
    """A registry with TLS, and the nodes. The node `two` has two directories in `config_path`."""
    with Lab(release, ("one", "two", "attacked")) as lab, ExitStack() as stack:
        home, containerd = lab.directory, lab.nodes["two"].containerd
        config = containerd.config.read_text().replace('/certs.d"', f'/certs.d:{containerd.certs.parent}/later.d"')
        images = '[plugins."io.containerd.cri.v1.images"]\n'  # the transfer service of containerd 2 splits no list
        containerd.config.write_text(config.replace(images, f"{images}use_local_image_pull = true\n"))
        for name in ("ca", "client"):
            words = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]
            words += ["-subj", f"/CN={name}", "-addext", "subjectAltName=DNS:registry.test"]
            run(*words, "-out", f"{home}/{name}.crt", "-keyout", f"{home}/{name}.key")
        lab.start_upstream()
        lab.upstream.push(Image.of("layouts", 1000), "app", "1")
        for port, clients in ((5443, ""), (5444, f"{home}/client.crt")):
            (file := home / f"{port}.yml").write_text(_REGISTRY.format(home=home, port=port, clients=clients))
            registry = Process(
                ["docker-registry", "serve", file], lab.upstream.namespace, home / "hosts", home / "tls.log"
            )
            stack.callback(registry.kill)
            registry.start()
            wait_until("the registry listens", partial(lab.upstream.listens, port), timeout_s=30)
        lab.start_containerds()
        yield lab


class NodeFiles:
    """A node whose files can be laid out, with a program that can listen at the mirror's port."""

    def __init__(self, lab: Lab, node: Node) -> None:
        self.node = node
        self.certs = node.containerd.certs
        self._lab = lab
        self._unseen = self.certs.with_name("unseen")
        self._log = self.certs.with_name("mirror.log")

    @contextmanager
    def _contained(self) -> Iterator[None]:
        """Hide `unseen`, as in a container that mounts only some directories."""
        hidden = self._unseen.rename(self._unseen.with_name("hidden"))
        try:
            yield
        finally:
            hidden.rename(self._unseen)

    def listen(self, stack: ExitStack, *arguments: str | Path) -> None:
        """Start Python with these arguments, and wait until it has the mirror's port."""
        process = Process([sys.executable, *arguments], self.node.namespace, self._lab.directory / "hosts", self._log)
        stack.callback(process.kill)
        process.start()
        wait_until(
            "the mirror's port is open", lambda: not self.node.namespace.connect(REGISTRY_PORT).close(), timeout_s=30
        )

    def clear(self) -> None:
        for directory in (self.certs, self.certs.with_name("later.d"), self._unseen):
            shutil.rmtree(directory, ignore_errors=True)
            directory.mkdir()

    def lay_out(self, layout: Layout) -> None:
        home = self._lab.directory
        files = {"ca": "ca.crt", "cert": "client.crt", "key": "client.key"}
        texts = {name: (home / file).read_text() for name, file in files.items()}
        for name, text in layout.files.items():
            path = self.certs / name.replace("@", layout.registry)
            path.parent.mkdir(parents=True, exist_ok=True)
            shutil.rmtree(path, ignore_errors=True)
            path.unlink(missing_ok=True)
            if text.startswith("->"):
                path.symlink_to(text[2:])
            else:
                path.write_text(text.format(home=home, **texts))

    def files(self) -> dict[Path, object]:
        paths = (path for path in self.certs.rglob("*"))
        return {path: path.readlink() if path.is_symlink() else path.is_dir() or path.read_bytes() for path in paths}

    def mirror(self, *words: str) -> str:
        """Run `rykte mirror`, and return its notes."""
        arguments = ["mirror", *words, f"--certs-dir={self.certs}"]
        arguments += [f"--mirror=http://127.0.0.1:{REGISTRY_PORT}", "--replace"] if "add" in words else []
        with self._contained():
            done = CliRunner().invoke(cli, arguments)
        assert done.exit_code == 0, done.output
        return done.stderr

    def pull(self, registry: str, tag: str = "1") -> tuple[Outcome, bool]:
        """Return the outcome, and whether the mirror was asked. containerd always resolves the tag."""
        before = self._log.read_text().count("/manifests/")
        outcome = Call(self.node.containerd.socket, "PullImage", f"{registry}/app:{tag}", 60).outcome()
        return outcome, self._log.read_text().count("/manifests/") > before

    def findings(self) -> set[str]:
        containerd = self.node.containerd
        options = [f"--containerd-socket={containerd.socket}", f"--containerd-config={containerd.config}"]
        with self._contained():
            return {each["name"] for each in self.node.rykte.doctor(*options)[1]["findings"]}


@pytest.fixture(scope="module")
def files_by_node(shared_lab: Lab) -> Iterator[Mapping[str, NodeFiles]]:
    """The nodes, with a web server as their mirror: it logs each request, and responds with 404."""
    with ExitStack() as stack:
        found = {name: NodeFiles(shared_lab, node) for name, node in shared_lab.nodes.items() if name != "attacked"}
        for node_files in found.values():
            node_files.listen(stack, "-m", "http.server", "--directory", node_files.certs, str(REGISTRY_PORT))
        yield found


@pytest.mark.parametrize("name", LAYOUTS)
def test_pulls_work_as_before(files_by_node: Mapping[str, NodeFiles], release: Release, name: str) -> None:
    """A pull that works without the mirror also works with it, whether the files or `mirror add` came first.

    Files that can't get the mirror are reported by `mirror add` and by the doctor. `mirror remove` restores all files.
    """
    layout, node_files = LAYOUTS[name], files_by_node["two" if name.startswith("later") else "one"]
    major = release.config_version() - 1
    node_files.clear()
    node_files.lay_out(layout)
    original = node_files.files()
    before, _ = node_files.pull(layout.registry)
    assert before.ok == (major in layout.works), before.message

    def add_and_pull(registry: str) -> None:
        notes = node_files.mirror("add", f"--registry={registry}")
        after, was_asked = node_files.pull(layout.registry)
        assert after.ok or not before.ok, f"{registry}: {after.message}"
        assert ("note: " in notes) == (major in layout.left) == (not was_asked), f"{registry}: {notes}"

    for registry in ("_default", "_default", layout.registry):  # the second run reads the backups
        add_and_pull(registry)
    if major in layout.left:
        assert node_files.findings() & {"hosts-left", "hosts-broken"}
    node_files.mirror("remove")
    assert node_files.files() == original
    for registry in ("_default", layout.registry):
        node_files.clear()
        node_files.mirror("add", f"--registry={registry}")
        node_files.lay_out(layout)
        add_and_pull(registry)


def test_an_impostor_can_not_resolve_private_tags(shared_lab: Lab, tmp_path: Path) -> None:
    """A process that takes the port of a stopped mirror can resolve the tags of a registry, unless it is private."""
    node_files, notes = NodeFiles(shared_lab, shared_lab.nodes["attacked"]), tmp_path / "notes"
    node_files.clear()
    node_files.lay_out(Layout({"_default/ca.crt": CA}))
    with ExitStack() as stack:
        node_files.listen(stack, "-m", "tests.integration.impostor", str(REGISTRY_PORT), notes)
        for tag, words in {
            "private": ["--registry=_default", f"--strict-registry={TLS}"],
            "all": ["--registry=_default", "--strict-registry=*"],
            "named": [f"--registry={TLS}", "--strict-registry=registry.test"],
            "public": ["--registry=_default", "--strict-registry=other.test"],
        }.items():
            shared_lab.upstream.push(image := Image.of(tag, 1000), "app", tag)
            node_files.mirror("add", *words)
            node_files.pull(TLS, tag)  # may fail, because the impostor sends its manifest for all content
            digest = impostor.IMAGE.manifest.digest if tag == "public" else image.digest
            assert f"/manifests/{digest}?" in notes.read_text(), "containerd requests what the tag was resolved to"
            assert (f"/manifests/{tag}?" in notes.read_text()) == (tag == "public")
