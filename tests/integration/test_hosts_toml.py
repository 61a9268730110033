"""Real containerds read the hosts.toml files of `rykte mirror add`, and ask the hosts in the right order."""

import subprocess
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

import pytest
from gevent.pywsgi import WSGIServer

from app.hosts.files import HostsFiles
from app.hosts.mirrors import Mirrors, parse_mirror
from app.hosts.registries import Registry
from lab.nodes.containerd import Release
from lab.nodes.rykte import COMMAND
from lab.waiting import wait_until
from tests.integration.containerd import LocalContainerd

_PULL_S = 30.0
_DIGEST = f"sha256:{0:064}"


class _Hosts:
    """Registries on loopback without content. They record the order of their first requests."""

    def __init__(self, *names: str) -> None:
        self.asked: list[str] = []
        self.paths: list[str] = []
        self._servers = {
            name: WSGIServer(("::1" if name.endswith("-v6") else "127.0.0.1", 0), self._answer(name), log=None)
            for name in names
        }
        for server in self._servers.values():
            server.start()

    def host(self, name: str) -> str:
        server = self._servers[name]
        return (
            f"[{server.server_host}]:{server.server_port}"
            if ":" in server.server_host
            else (f"{server.server_host}:{server.server_port}")
        )

    def url(self, name: str) -> str:
        return f"http://{self.host(name)}"

    def stop(self) -> None:
        for server in self._servers.values():
            server.stop(timeout=1)

    def _answer(self, name: str) -> Callable[[dict[str, Any], Callable[..., Any]], Iterable[bytes]]:
        def answer(environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
            if name not in self.asked:
                self.asked.append(name)
                self.paths.append(environ["PATH_INFO"])
            start_response("404 Not Found", [("Connection", "close")])  # or containerd would reuse the connection
            return [b""]

        return answer


@pytest.fixture(scope="module")
def containerd(release: Release, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalContainerd]:
    """A containerd without a configuration. `ctr` gets the directory of the hosts.toml files as an option."""
    containerd = LocalContainerd(release, tmp_path_factory.mktemp("containerd"))
    try:
        containerd.start()
        yield containerd
    finally:
        containerd.close()


@pytest.fixture
def hosts() -> Iterator[_Hosts]:
    """A mirror with an IPv4 address, one with IPv6, a second mirror, the operator's cache, and the registry itself."""
    hosts = _Hosts("mirror", "mirror-v6", "second", "cache", "registry")
    yield hosts
    hosts.stop()


def _asked(containerd: LocalContainerd, certs: Path, hosts: _Hosts, name: str) -> list[str]:
    """Pull an image that nobody has, and return the hosts that were asked."""
    hosts.asked.clear()
    hosts.paths.clear()
    command = [str(containerd.release.ctr), "--address", str(containerd.socket), "--timeout", f"{_PULL_S:.0f}s"]
    command += ["images", "pull", "--hosts-dir", str(certs), name]
    done = subprocess.run(command, capture_output=True, text=True, timeout=_PULL_S, check=False)
    assert done.returncode != 0
    assert hosts.asked, done.stderr
    return list(hosts.asked)


def test_order_of_hosts(containerd: LocalContainerd, hosts: _Hosts, tmp_path: Path) -> None:
    """containerd asks the mirror, then the hosts that were configured before, then the registry."""
    directory = tmp_path / hosts.host("registry")
    directory.mkdir()
    (directory / "hosts.toml").write_text(f'server = "{hosts.url("registry")}"\n[host."{hosts.url("cache")}"]\n')
    image = f"{hosts.host('registry')}/a/b@{_DIGEST}"
    before = _asked(containerd, tmp_path, hosts, image)
    files = HostsFiles(tmp_path)
    files.add([Registry.parse(hosts.url("registry"))], Mirrors((hosts.url("mirror"), hosts.url("second"))))
    assert _asked(containerd, tmp_path, hosts, image) == ["mirror", "second", "cache", "registry"]
    by_tag = _asked(containerd, tmp_path, hosts, f"{hosts.host('registry')}/a/b:1")
    assert by_tag == ["mirror", "cache", "registry"], "only the first mirror resolves tags"
    files.remove()
    assert _asked(containerd, tmp_path, hosts, image) == before == ["cache", "registry"]


def test_new_registry(containerd: LocalContainerd, hosts: _Hosts, tmp_path: Path) -> None:
    """For a registry without a hosts.toml, `mirror add` writes one with the mirror and the registry itself."""
    HostsFiles(tmp_path).add([Registry.parse(hosts.url("registry"))], Mirrors((hosts.url("mirror"),)))
    assert _asked(containerd, tmp_path, hosts, f"{hosts.host('registry')}/a/b:1") == ["mirror", "registry"]


@pytest.mark.parametrize(
    ("path", "requested"),
    [("/v2/hub", "/v2/hub/a/b"), ("/api/docker/hub", "/api/docker/hub/v2/a/b"), ("", "/v2/a/b"), ("/v2", "/v2/a/b")],
)
def test_a_second_mirror_below_a_path(
    containerd: LocalContainerd, hosts: _Hosts, tmp_path: Path, path: str, requested: str
) -> None:
    """Mirrors with a path work: those of Harbor and GitLab have it after /v2, and those of Artifactory before it."""
    given = dict([parse_mirror(hosts.url("mirror")), parse_mirror(hosts.url("second") + path)])
    HostsFiles(tmp_path).add([Registry.parse(hosts.url("registry"))], Mirrors(tuple(given), options=given))
    image = f"{hosts.host('registry')}/a/b@{_DIGEST}"
    assert _asked(containerd, tmp_path, hosts, image) == ["mirror", "second", "registry"]
    assert hosts.paths[1] == f"{requested}/manifests/{_DIGEST}"


@pytest.mark.parametrize(
    "mistake",
    [
        "server = ",
        "server = 5\n",
        'skip_verify = "true"\n',
        'capabilities = ["delete"]\n',
        'client = [["a"]]\n',
        "CAPABILITIES = [1]\n",
        "[header]\na = 1\n",
    ],
)
def test_containerd_ignores_what_we_refuse(
    containerd: LocalContainerd, hosts: _Hosts, tmp_path: Path, mistake: str
) -> None:
    """If a hosts.toml has a mistake, `mirror add` does not change the file, and containerd ignores the whole file."""
    directory = tmp_path / hosts.host("registry")
    directory.mkdir()
    (directory / "hosts.toml").write_text(f'{mistake}[host."{hosts.url("cache")}"]\n')
    [change] = HostsFiles(tmp_path).add([Registry.parse(hosts.url("registry"))], Mirrors((hosts.url("mirror"),)))
    assert change.outcome == "kept"
    assert _asked(containerd, tmp_path, hosts, f"{hosts.host('registry')}/a/b:1") == ["registry"]


def test_directory_with_underscores(containerd: LocalContainerd, hosts: _Hosts, tmp_path: Path) -> None:
    """If a registry has the directories `host_5000_` and `host:5000`, containerd uses only the first one."""
    (tmp_path / f"{hosts.host('registry').replace(':', '_')}_").mkdir()
    HostsFiles(tmp_path).add([Registry.parse(hosts.url("registry"))], Mirrors((hosts.url("mirror"),)))
    assert _asked(containerd, tmp_path, hosts, f"{hosts.host('registry')}/a/b:1") == ["mirror", "registry"]


def test_no_resolve_tags(containerd: LocalContainerd, hosts: _Hosts, tmp_path: Path) -> None:
    """With `--no-resolve-tags`, containerd asks only the registry for tags."""
    wanted = Mirrors((hosts.url("mirror"),), resolve_tags=False)
    HostsFiles(tmp_path).add([Registry.parse(hosts.url("registry"))], wanted)
    assert _asked(containerd, tmp_path, hosts, f"{hosts.host('registry')}/a/b:1") == ["registry"]


@pytest.mark.parametrize("order", [("mirror-v6",), ("mirror-v6", "second"), ("second", "mirror-v6")])
def test_mirrors_at_an_ipv6_address_are_read_by_every_version(
    containerd: LocalContainerd, hosts: _Hosts, tmp_path: Path, order: tuple[str, ...]
) -> None:
    """Every containerd version reads mirrors with an IPv6 address, and asks all hosts in the right order."""
    directory = tmp_path / hosts.host("registry")
    directory.mkdir()
    (directory / "hosts.toml").write_text(f'[host."{hosts.url("cache")}"]\n')
    major = 1 if containerd.release.label.startswith("containerd-1") else 2
    wanted = Mirrors(tuple(hosts.url(name) for name in order), containerd=major, header={"X-Test": "1"})
    HostsFiles(tmp_path).add([Registry.parse(hosts.url("registry"))], wanted)
    asked = _asked(containerd, tmp_path, hosts, f"{hosts.host('registry')}/a/b@{_DIGEST}")
    assert asked == [*order, "cache", "registry"]


@pytest.mark.parametrize("name", ["registry.test", "_default"])
def test_no_upstream(containerd: LocalContainerd, hosts: _Hosts, tmp_path: Path, name: str) -> None:
    """With `--no-upstream`, containerd asks only the mirrors, and only the first one for tags."""
    directory = tmp_path / name
    directory.mkdir()
    (directory / "hosts.toml").write_text(f'[host."{hosts.url("cache")}"]\n')
    HostsFiles(tmp_path).add(
        [Registry.parse(name)], Mirrors((hosts.url("mirror"), hosts.url("second")), upstream=False)
    )
    host = hosts.host("registry") if name == "_default" else name
    assert _asked(containerd, tmp_path, hosts, f"{host}/a/b:1") == ["mirror"]
    assert _asked(containerd, tmp_path, hosts, f"{host}/a/b@{_DIGEST}") == ["mirror", "second"]


def test_no_upstream_with_a_registry_on_the_node(containerd: LocalContainerd, hosts: _Hosts, tmp_path: Path) -> None:
    """With `--no-upstream`, containerd still asks a registry on the node itself, since no mirror resolves its tags."""
    (tmp_path / hosts.host("registry")).mkdir()
    HostsFiles(tmp_path).add([Registry.parse("_default")], Mirrors((hosts.url("mirror"),), upstream=False))
    assert _asked(containerd, tmp_path, hosts, f"{hosts.host('registry')}/a/b:1") == ["mirror", "registry"]


def test_a_directory_that_is_added_later_gets_the_mirror(
    containerd: LocalContainerd, hosts: _Hosts, tmp_path: Path
) -> None:
    """`rykte mirror add --watch` adds the mirror to new directories, and stops at once when it is told to."""
    command = [COMMAND, "mirror", "add", "--watch", "--certs-dir", tmp_path, "--registry", "_default"]
    file = tmp_path / hosts.host("registry") / "hosts.toml"
    # once by itself, so that `--watch` has nothing to write when it starts
    HostsFiles(tmp_path).add([Registry.parse("_default")], Mirrors((hosts.url("mirror"),)), with_checks=True)
    with subprocess.Popen([*command, "--mirror", hosts.url("mirror")], stdout=subprocess.PIPE, text=True) as watching:
        try:
            assert watching.stdout is not None
            assert watching.stdout.readline() == f"unchanged {tmp_path}/_default\n"
            # wait for the end of the first run, because a change during it would be noticed only after a minute
            children = Path(f"/proc/{watching.pid}/task/{watching.pid}/children")
            wait_until("the first run has ended", lambda: not children.read_text())
            file.parent.mkdir()
            file.write_text(f'server = "{hosts.url("registry")}"\n[host."{hosts.url("cache")}"]\n')
            wait_until(
                "the mirror is in the new directory's file",
                lambda: hosts.url("mirror") in file.read_text(),
                timeout_s=80,
            )
        finally:
            watching.terminate()
        assert watching.wait(10) == 0
    assert _asked(containerd, tmp_path, hosts, f"{hosts.host('registry')}/a/b:1") == ["mirror", "cache", "registry"]
