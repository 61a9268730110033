"""Tests for whose HEAD can stand in for the download of a manifest: only that of Docker Hub itself.

A scanner such as Xray approves the HEAD of an image that it blocks, and refuses only the GET.
"""

from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest

from app.content.values import PullSecret
from app.hosts.check_file import CONTROL_REGISTRY, DEAD_END
from app.hosts.files import HostsFiles
from app.hosts.lookup import read_routes
from app.hosts.mirrors import Mirrors
from app.hosts.registries import Registry
from app.hosts.routes import Routes
from app.oci.key import Digest, Key
from app.outages.check import RegistryChecker
from lab.fakes.upstream import MIRROR_ADDRESS
from tests.app.hosts.certs_dir import write_hosts
from tests.app.outages.fake_containerd import Reply

MANIFEST = Key("docker.io", "library/redis", Digest.of(b"manifest"))
CACHE = '[host."https://cache.test"]\n'
HUB = 'server = "https://registry-1.docker.io"\n'


@dataclass
class _Containerd:
    """All its hosts give the same replies."""

    reply: Reply = Reply.DIGEST
    reply_for_other_names: Reply = Reply.HTTP_404
    #: If this is set, it replaces that reply for tags.
    reply_for_tags: Reply | None = None
    #: The directory and the secret of each transfer that has asked a host.
    transfers: list[tuple[str, PullSecret | None]] = field(default_factory=list)

    def try_resolve(self, name: str, _timeout_s: float, secret: PullSecret | None, host_dir: str) -> str:
        if name.startswith(CONTROL_REGISTRY):
            return DEAD_END
        self.transfers.append((host_dir, secret))
        if self.reply_for_tags and "@" not in name:
            return self.reply_for_tags.value
        return self.reply.value if name.endswith(str(MANIFEST.reference)) else self.reply_for_other_names.value


def _make_checker(certs_dir: Path, containerd: _Containerd, registry: str, hosts_toml: str) -> RegistryChecker:
    write_hosts(certs_dir, registry, hosts_toml)
    HostsFiles(certs_dir).add([Registry.parse("_default")], Mirrors((f"http://{MIRROR_ADDRESS}",)), with_checks=True)
    routes = Routes(str(certs_dir), read_routes(certs_dir), knows_headers=True)
    return RegistryChecker(containerd, lambda: routes)


def _is_approved(certs_dir: Path, containerd: _Containerd, hosts_toml: str, manifest: Key = MANIFEST) -> bool:
    return _make_checker(certs_dir, containerd, manifest.registry, hosts_toml).check_docker_hub_approves(manifest)


@pytest.mark.parametrize("hosts_toml", [HUB + CACHE, CACHE], ids=["as the named server", "as the default server"])
def test_only_docker_hub_is_asked_and_without_a_secret(tmp_path: Path, hosts_toml: str) -> None:
    containerd = _Containerd()

    assert _is_approved(tmp_path, containerd, hosts_toml)

    ((host_dir, secret),) = set(containerd.transfers)
    settings = "".join(file.read_text() for file in Path(host_dir).rglob("hosts.toml"))
    assert "registry-1.docker.io" in settings
    assert "cache.test" not in settings
    assert secret is None


@pytest.mark.parametrize(
    ("registry", "hosts_toml"),
    [
        pytest.param("a.test", CACHE, id="another registry"),
        pytest.param("docker.io", 'server = "https://cache.test"\n[host]', id="a cache in place of Docker Hub"),
        pytest.param("docker.io", f'{HUB}capabilities = ["resolve"]\n{CACHE}', id="only the cache may send content"),
        pytest.param("docker.io", f'{HUB}ca = "/proxy.pem"\n{CACHE}', id="a proxy that opens TLS"),
        pytest.param("docker.io", f'server = "https://docker.io"\n{CACHE}', id="Docker's website"),
    ],
)
def test_no_other_last_host_is_asked(tmp_path: Path, registry: str, hosts_toml: str) -> None:
    containerd = _Containerd()

    assert not _is_approved(tmp_path, containerd, hosts_toml, replace(MANIFEST, registry=registry))
    assert not containerd.transfers


@pytest.mark.parametrize(
    "reply",
    [Reply.HTTP_401, Reply.HTTP_404, Reply.HTTP_429, Reply.HTTP_502, Reply.NO_CONNECTION, Reply.CHECK_TIMED_OUT],
)
def test_an_error_of_docker_hub_is_no_approval(tmp_path: Path, reply: Reply) -> None:
    assert not _is_approved(tmp_path, _Containerd(reply), HUB + CACHE)


def test_a_page_that_responds_200_to_everything_is_no_approval(tmp_path: Path) -> None:
    assert not _is_approved(tmp_path, _Containerd(reply_for_other_names=Reply.DIGEST), HUB + CACHE)


@pytest.mark.parametrize(
    ("reply_for_tags", "is_approved"),
    [pytest.param(Reply.HTTP_404, True, id="404"), pytest.param(Reply.DIGEST, False, id="200")],
)
def test_after_a_500_for_a_random_digest_a_random_tag_decides(
    tmp_path: Path, reply_for_tags: Reply, is_approved: bool
) -> None:
    containerd = _Containerd(reply_for_other_names=Reply.HTTP_500, reply_for_tags=reply_for_tags)

    assert _is_approved(tmp_path, containerd, HUB + CACHE) is is_approved


def test_nothing_is_approved_if_the_mirror_knows_no_hosts_toml() -> None:
    assert not RegistryChecker(_Containerd(), Routes).check_docker_hub_approves(MANIFEST)


@pytest.mark.parametrize(
    ("registry", "hosts_toml", "is_only_docker_hub"),
    [
        pytest.param("docker.io", HUB + "[host]", True, id="Docker Hub alone"),
        pytest.param("docker.io", HUB + CACHE, False, id="a cache before it"),
        pytest.param("a.test", "[host]", False, id="another registry"),
    ],
)
def test_a_pulls_head_is_known_to_be_docker_hubs_only_without_any_other_host(
    tmp_path: Path, registry: str, hosts_toml: str, is_only_docker_hub: bool
) -> None:
    checker = _make_checker(tmp_path, _Containerd(), registry, hosts_toml)

    assert checker.leads_only_to_docker_hub(replace(MANIFEST, registry=registry)) is is_only_docker_hub
