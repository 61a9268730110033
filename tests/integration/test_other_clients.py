"""skopeo pulls from closed mirrors, with the token as its password and the registry in the path."""

import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner

from app.cli import cli
from lab.images import build_image, tar_layer
from lab.nodes.process import inside
from lab.nodes.rykte import REGISTRY_PORT
from lab.waiting import wait_until
from tests.integration.test_access import Machine, Net, net

__all__ = ["net"]

MIRROR = f"127.0.0.1:{REGISTRY_PORT}"
FIXED, MOVING = "registry.example/team/app:1", "registry.example/team/app:main"
PRIVATE, EXCLUDED = "private.example/team/app:1", "excluded.example/team/app:1"
IMAGES = {name: build_image([tar_layer({"name": name.encode()})]) for name in (FIXED, MOVING, PRIVATE, EXCLUDED)}


class Mirrors:
    """`holder` has all images, and `other` has none."""

    def __init__(self, net: Net) -> None:
        self.net = net
        keys = net.keys("keys")
        rules = ("--immutable-tags", ":1$", "--strict-registry", "private.example", "--registry-filter", "^excluded")
        self.holder, self.other = (
            Machine(net, "holder", IMAGES, *rules, keys=keys),
            Machine(net, "other", {}, *rules, keys=keys),
        )
        net.start(self.holder, self.other)
        for reference in (FIXED, *(blob for name in (FIXED, MOVING) for blob in IMAGES[name].blobs)):
            wait_until(
                f"other knows who has {reference}", lambda each=reference: self.other.holders(str(each)), timeout_s=60
            )
        self.password = CliRunner().invoke(cli, ["token", "--key-file", str(keys)]).stdout.strip()

    def run(self, machine: Machine, *command: str | Path) -> subprocess.CompletedProcess[str]:
        """Run a client on this machine."""
        words = [*inside(machine.namespace, self.net.hosts), *command]
        return subprocess.run(words, capture_output=True, text=True, timeout=120, check=False)

    def copy(self, machine: Machine, name: str, target: Path, password: str | None = None) -> str:
        """Copy an image from the machine's mirror with skopeo. Return its error, or an empty text."""
        login = f"--src-creds=anybody:{self.password if password is None else password}"
        source = ("--src-tls-verify=false", login, f"docker://{MIRROR}/{name}")
        done = self.run(machine, "skopeo", "--insecure-policy", "copy", *source, f"dir:{target}")
        return done.stderr if done.returncode else ""


@pytest.fixture(scope="module")
def mirrors(net: Net) -> Mirrors:
    return Mirrors(net)


def by_digest(name: str, image_of: str = "") -> str:
    return f"{name.partition(':')[0]}@{IMAGES[image_of or name].digest}"


def has_image(directory: Path, name: str) -> bool:
    copied = {path.read_bytes() for path in directory.iterdir()}
    return all(blob.content in copied for blob in IMAGES[name].blobs.values())


def test_skopeo_copies_from_a_peer(mirrors: Mirrors, tmp_path: Path) -> None:
    """skopeo gets another node's image by an immutable tag, and by digest."""
    assert mirrors.copy(mirrors.other, FIXED, tmp_path / "tag") == ""
    assert mirrors.copy(mirrors.other, by_digest(MOVING), tmp_path / "digest") == ""
    assert has_image(tmp_path / "tag", FIXED)
    assert has_image(tmp_path / "digest", MOVING)


def test_skopeo_with_a_mirror_in_its_configuration(mirrors: Mirrors, tmp_path: Path) -> None:
    """After `skopeo login`, and with the mirror in registries.conf, an image keeps its own name."""
    configuration, logins = tmp_path / "registries.conf", tmp_path / "auth.json"
    configuration.write_text(
        '[[registry]]\nlocation = "registry.example"\n'
        f'[[registry.mirror]]\nlocation = "{MIRROR}/registry.example"\ninsecure = true\n'
    )
    skopeo = (
        "env",
        f"REGISTRY_AUTH_FILE={logins}",
        "skopeo",
        "--insecure-policy",
        f"--registries-conf={configuration}",
    )
    login = ("login", "--tls-verify=false", "--username=rykte", f"--password={mirrors.password}", MIRROR)
    for words in (login, ("copy", f"docker://{FIXED}", f"dir:{tmp_path / 'image'}")):
        done = mirrors.run(mirrors.other, *skopeo, *words)
        assert done.returncode == 0, done.stderr
    assert has_image(tmp_path / "image", FIXED)


def test_a_wrong_password(mirrors: Mirrors, tmp_path: Path) -> None:
    """With a wrong password, skopeo gets nothing."""
    assert "unauthorized" in mirrors.copy(mirrors.holder, FIXED, tmp_path, password=mirrors.password[::-1])


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        (MOVING, "the registry resolves this tag"),
        (PRIVATE, "--strict-registry"),
        (by_digest(PRIVATE), "--strict-registry"),
        (by_digest(EXCLUDED), "--registry-filter"),
        (by_digest(FIXED, PRIVATE), "MANIFEST_UNKNOWN"),
        (by_digest(FIXED, EXCLUDED), "MANIFEST_UNKNOWN"),
        (f"docker.io/{by_digest(PRIVATE)}", "MANIFEST_UNKNOWN"),
    ],
    ids=["moving tag", "private tag", "private digest", "excluded", "private renamed", "excluded renamed", "nested"],
)
def test_the_path_opens_no_other_way(mirrors: Mirrors, name: str, reason: str) -> None:
    """A registry in the path is subject to the tag rule, `--strict-registry` and `--registry-filter`."""
    repository, _, reference = name.partition("@" if "@" in name else ":")
    answer = mirrors.holder.get(f"/v2/{repository}/manifests/{reference}", f"Bearer {mirrors.password}")
    assert answer.status == 404
    assert reason in answer.body.decode()
