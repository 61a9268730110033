"""skopeo pulls from closed mirrors, with the token as its password and the registry in the path."""

from pathlib import Path

import pytest

from tests.integration.mirror_pair import EXCLUDED, FIXED, IMAGES, MIRROR, MOVING, PRIVATE, MirrorPair


def by_digest(name: str, image_of: str = "") -> str:
    return f"{name.partition(':')[0]}@{IMAGES[image_of or name].digest}"


def has_image(directory: Path, name: str) -> bool:
    copied = {path.read_bytes() for path in directory.iterdir()}
    return all(blob.content in copied for blob in IMAGES[name].blobs.values())


def test_skopeo_copies_from_a_peer(mirror_pair: MirrorPair, tmp_path: Path) -> None:
    """skopeo gets another node's image by an immutable tag, and by digest."""
    assert mirror_pair.copy(mirror_pair.other, FIXED, tmp_path / "tag") == ""
    assert mirror_pair.copy(mirror_pair.other, by_digest(MOVING), tmp_path / "digest") == ""
    assert has_image(tmp_path / "tag", FIXED)
    assert has_image(tmp_path / "digest", MOVING)


def test_skopeo_with_a_mirror_in_its_configuration(mirror_pair: MirrorPair, tmp_path: Path) -> None:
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
    login = ("login", "--tls-verify=false", "--username=rykte", f"--password={mirror_pair.password}", MIRROR)
    for words in (login, ("copy", f"docker://{FIXED}", f"dir:{tmp_path / 'image'}")):
        done = mirror_pair.run(mirror_pair.other, *skopeo, *words)
        assert done.returncode == 0, done.stderr
    assert has_image(tmp_path / "image", FIXED)


def test_a_wrong_password(mirror_pair: MirrorPair, tmp_path: Path) -> None:
    """With a wrong password, skopeo gets nothing."""
    assert "unauthorized" in mirror_pair.copy(mirror_pair.holder, FIXED, tmp_path, password=mirror_pair.password[::-1])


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
def test_the_path_opens_no_other_way(mirror_pair: MirrorPair, name: str, reason: str) -> None:
    """A registry in the path is subject to the tag rule, `--strict-registry` and `--registry-filter`."""
    repository, _, reference = name.partition("@" if "@" in name else ":")
    answer = mirror_pair.holder.get(f"/v2/{repository}/manifests/{reference}", f"Bearer {mirror_pair.password}")
    assert answer.status == 404
    assert reason in answer.body.decode()
