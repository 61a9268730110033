"""A real containerd reads the hosts.toml files of `rykte mirror add`, and asks the hosts in the right order.

That command puts Rykte's mirror into a registry's hosts.toml, so that containerd asks the mirror first. The file may
already have entries of the operator, such as a cache, and these must keep working. The tests call `HostsFiles.add`,
which does the command's work.

Small servers play all hosts: `mirror`, a `second` mirror, the operator's `cache`, and the `registry`. None has the
image, so a pull goes through all hosts that containerd knows. `hosts.asked_in_pull` makes such a pull and returns their
names in order, for example `["mirror", "cache", "registry"]`.
"""

import subprocess
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from gevent.pywsgi import WSGIServer

from app.hosts.files import HostsFiles
from app.hosts.mirrors import Mirrors, parse_mirror
from app.hosts.registries import Registry
from lab.nodes.containerd import Release
from lab.nodes.rykte import COMMAND
from lab.waiting import wait_until, wait_until_equal
from tests.integration.containerd import LocalContainerd

PULL_TIMEOUT_S = 30
DIGEST = f"sha256:{0:064}"
#: The ends of an image's name.
BY_TAG = ":1"
BY_DIGEST = f"@{DIGEST}"


class EmptyHosts:
    """Named servers that respond with 404 to everything, and a containerd that pulls with the files in `certs`."""

    def __init__(self, containerd: LocalContainerd, certs: Path) -> None:
        self.certs = certs
        #: The path of each host's first request in the latest pull, in the order of these requests.
        self.first_paths: dict[str, str] = {}
        self._containerd = containerd
        ip_by_name = dict.fromkeys(("mirror", "second", "cache", "registry"), "127.0.0.1") | {"mirror-v6": "::1"}
        self._servers = {
            name: WSGIServer((ip, 0), partial(self._record_and_decline, name), log=None)
            for name, ip in ip_by_name.items()
        }
        for server in self._servers.values():
            server.start()

    def stop(self) -> None:
        for server in self._servers.values():
            server.stop(timeout=1)

    def address(self, name: str) -> str:
        ip, port = self._servers[name].address[:2]
        return f"[{ip}]:{port}" if ":" in ip else f"{ip}:{port}"

    def url(self, name: str) -> str:
        return f"http://{self.address(name)}"

    def asked_in_pull(self, tag_or_digest: str, *, registry: str = "") -> list[str]:
        """Pull the repository `a/b`, by default from the host `registry`. Return the asked hosts in order."""
        self.first_paths.clear()
        ctr = [str(self._containerd.release.ctr_binary), "--address", str(self._containerd.socket)]
        image = f"{registry or self.address('registry')}/a/b{tag_or_digest}"
        command = [*ctr, "--timeout", f"{PULL_TIMEOUT_S}s", "images", "pull", "--hosts-dir", str(self.certs), image]

        pull = subprocess.run(command, capture_output=True, text=True, timeout=PULL_TIMEOUT_S, check=False)

        assert pull.returncode != 0
        assert self.first_paths, pull.stderr
        return list(self.first_paths)

    def _record_and_decline(
        self, name: str, environ: dict[str, Any], start_response: Callable[..., Any]
    ) -> list[bytes]:
        self.first_paths.setdefault(name, environ["PATH_INFO"])
        start_response("404 Not Found", [("Connection", "close")])  # or containerd would reuse the connection
        return [b""]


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
def hosts(containerd: LocalContainerd, tmp_path: Path) -> Iterator[EmptyHosts]:
    hosts = EmptyHosts(containerd, certs=tmp_path)
    yield hosts
    hosts.stop()


def write_operators_file(hosts: EmptyHosts, text: str, *, directory: str = "") -> Path:
    """Write a hosts.toml without Rykte's entries, by default for the host `registry`."""
    file = hosts.certs / (directory or hosts.address("registry")) / "hosts.toml"
    file.parent.mkdir()
    file.write_text(text)
    return file


def cache_table(hosts: EmptyHosts) -> str:
    return f'[host."{hosts.url("cache")}"]\n'


def add_mirrors(hosts: EmptyHosts, *names: str, registry: str = "", **settings: Any) -> list[str]:
    """Add these hosts as `Mirrors` with these settings, by default for the host `registry`. Return the outcomes."""
    mirrors = Mirrors(tuple(map(hosts.url, names)), **settings)
    changes = HostsFiles(hosts.certs).add([Registry.parse(registry or hosts.url("registry"))], mirrors)
    return [change.outcome for change in changes]


# The mirrors come first, and the operator's hosts keep their order.


def test_added_mirrors_are_asked_before_the_operators_hosts(hosts: EmptyHosts) -> None:
    write_operators_file(hosts, f'server = "{hosts.url("registry")}"\n{cache_table(hosts)}')
    assert hosts.asked_in_pull(BY_DIGEST) == ["cache", "registry"]

    add_mirrors(hosts, "mirror", "second")
    assert hosts.asked_in_pull(BY_DIGEST) == ["mirror", "second", "cache", "registry"]
    assert hosts.asked_in_pull(BY_TAG) == ["mirror", "cache", "registry"]  # only the first mirror resolves tags

    HostsFiles(hosts.certs).remove()
    assert hosts.asked_in_pull(BY_DIGEST) == ["cache", "registry"]


def test_a_linked_file_follows_its_target_until_the_operator_edits_it(hosts: EmptyHosts) -> None:
    """The link gives way to a copy of its target, since the blocks name one registry and the target can serve many."""
    server = f'server = "{hosts.url("registry")}"\n'
    file = write_operators_file(hosts, server)
    target = file.rename(hosts.certs / "shared.toml")
    file.symlink_to("../shared.toml")

    add_mirrors(hosts, "mirror")
    assert hosts.asked_in_pull(BY_DIGEST) == ["mirror", "registry"]

    target.write_text(server + cache_table(hosts))
    add_mirrors(hosts, "mirror")
    assert hosts.asked_in_pull(BY_DIGEST) == ["mirror", "cache", "registry"]

    file.write_text(file.read_text().replace(hosts.url("cache"), hosts.url("second")))
    add_mirrors(hosts, "mirror")
    assert hosts.asked_in_pull(BY_DIGEST) == ["mirror", "second", "registry"]

    HostsFiles(hosts.certs).remove()
    assert hosts.asked_in_pull(BY_DIGEST) == ["second", "registry"]
    assert target.read_text() == server + cache_table(hosts)


def test_the_mirror_is_asked_first_if_there_was_no_file(hosts: EmptyHosts) -> None:
    add_mirrors(hosts, "mirror")

    assert hosts.asked_in_pull(BY_TAG) == ["mirror", "registry"]


@pytest.mark.parametrize(
    ("path_in_url", "requested_repository"),
    [
        pytest.param("/v2/hub", "/v2/hub/a/b", id="after v2, as with Harbor and GitLab"),
        pytest.param("/api/docker/hub", "/api/docker/hub/v2/a/b", id="before v2, as with Artifactory"),
        pytest.param("", "/v2/a/b", id="no path"),
        pytest.param("/v2", "/v2/a/b", id="only v2"),
    ],
)
def test_a_second_mirror_is_asked_below_its_path(
    hosts: EmptyHosts, path_in_url: str, requested_repository: str
) -> None:
    options_by_url = dict([parse_mirror(hosts.url("mirror")), parse_mirror(hosts.url("second") + path_in_url)])
    mirrors = Mirrors(tuple(options_by_url), options=options_by_url)

    HostsFiles(hosts.certs).add([Registry.parse(hosts.url("registry"))], mirrors)

    assert hosts.asked_in_pull(BY_DIGEST) == ["mirror", "second", "registry"]
    assert hosts.first_paths["second"] == f"{requested_repository}/manifests/{DIGEST}"


@pytest.mark.parametrize(
    "mistake",
    [
        pytest.param("server = ", id="invalid TOML"),
        pytest.param("server = 5\n", id="a number as the server"),
        pytest.param('skip_verify = "true"\n', id="a text as a boolean"),
        pytest.param('capabilities = ["delete"]\n', id="an unknown capability"),
        pytest.param('client = [["a"]]\n', id="a client certificate without its key"),
        pytest.param("CAPABILITIES = [1]\n", id="a wrong value under a key in capitals"),
        pytest.param("[header]\na = 1\n", id="a number as a header"),
    ],
)
def test_a_file_that_rykte_refuses_to_change_is_ignored_by_containerd(hosts: EmptyHosts, mistake: str) -> None:
    """Rykte leaves an invalid file as it is, which it reports as "kept". containerd must find the file invalid too."""
    write_operators_file(hosts, mistake + cache_table(hosts))

    outcomes = add_mirrors(hosts, "mirror")

    assert outcomes == ["kept"]
    assert hosts.asked_in_pull(BY_TAG) == ["registry"]  # not even the file's cache


def test_the_mirror_is_added_to_the_directory_with_underscores_if_that_exists(hosts: EmptyHosts) -> None:
    """If a registry has the directories `host_5000_` and `host:5000`, containerd reads only the first."""
    ip, _, port = hosts.address("registry").partition(":")
    (hosts.certs / f"{ip}_{port}_").mkdir()

    add_mirrors(hosts, "mirror")

    assert hosts.asked_in_pull(BY_TAG) == ["mirror", "registry"]


# Options change who is asked. `--no-upstream` is for clusters that must never contact the registry. The directory
# `_default` applies to each registry that has no directory of its own.


def test_with_no_resolve_tags_only_the_registry_is_asked_for_tags(hosts: EmptyHosts) -> None:
    add_mirrors(hosts, "mirror", resolve_tags=False)

    assert hosts.asked_in_pull(BY_TAG) == ["registry"]


@pytest.mark.parametrize("mirrors", [("mirror-v6",), ("mirror-v6", "second"), ("second", "mirror-v6")], ids=", ".join)
def test_mirrors_at_an_ipv6_address_are_read_by_every_version(
    hosts: EmptyHosts, release: Release, mirrors: tuple[str, ...]
) -> None:
    """The brackets of an IPv6 address end up in a TOML table's name, so Rykte is told which containerd reads it."""
    write_operators_file(hosts, cache_table(hosts))
    major_version = 1 if release.label.startswith("containerd-1") else 2

    add_mirrors(hosts, *mirrors, containerd=major_version, header={"X-Test": "1"})

    assert hosts.asked_in_pull(BY_DIGEST) == [*mirrors, "cache", "registry"]


@pytest.mark.parametrize("directory", ["registry.test", "_default"])
def test_with_no_upstream_only_the_mirrors_are_asked(hosts: EmptyHosts, directory: str) -> None:
    write_operators_file(hosts, cache_table(hosts), directory=directory)
    registry = hosts.address("registry") if directory == "_default" else directory

    add_mirrors(hosts, "mirror", "second", registry=directory, upstream=False)

    assert hosts.asked_in_pull(BY_TAG, registry=registry) == ["mirror"]
    assert hosts.asked_in_pull(BY_DIGEST, registry=registry) == ["mirror", "second"]


def test_with_no_upstream_a_registry_on_the_node_itself_is_still_asked(hosts: EmptyHosts) -> None:
    """No mirror resolves the tags of a registry on loopback, so its pulls would fail."""
    (hosts.certs / hosts.address("registry")).mkdir()

    add_mirrors(hosts, "mirror", registry="_default", upstream=False)

    assert hosts.asked_in_pull(BY_TAG) == ["mirror", "registry"]


# With `--watch`, the command keeps running, and adds the mirror to files that appear later.


def test_the_watcher_adds_the_mirror_to_a_new_file(hosts: EmptyHosts) -> None:
    mirror_url = hosts.url("mirror")
    # Write the files beforehand, so that the watcher has nothing to change when it starts.
    HostsFiles(hosts.certs).add([Registry.parse("_default")], Mirrors((mirror_url,)), with_checks=True)
    command = [str(COMMAND), "mirror", "add", "--watch", "--certs-dir", str(hosts.certs)]
    command += ["--registry", "_default", "--mirror", mirror_url]

    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as watcher:
        try:
            assert watcher.stdout is not None
            assert watcher.stdout.readline() == f"unchanged {hosts.certs}/_default\n"
            # Each run is a child process. A change during a run would be noticed only after a minute.
            children = Path(f"/proc/{watcher.pid}/task/{watcher.pid}/children")
            wait_until_equal("the watcher's child processes", children.read_text, "")

            file = write_operators_file(hosts, f'server = "{hosts.url("registry")}"\n{cache_table(hosts)}')

            wait_until(
                "the file names the mirror", file.read_text, satisfies=lambda text: mirror_url in text, timeout_s=80
            )
        finally:
            watcher.terminate()
        assert watcher.wait(timeout=10) == 0

    assert hosts.asked_in_pull(BY_TAG) == ["mirror", "cache", "registry"]
