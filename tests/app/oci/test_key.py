"""Parsing the names of images."""

import pytest

from app.oci.key import Digest, InvalidName, Key, Tag, parse_image_name, parse_typed_name

DIGEST = Digest.of(b"manifest")
LONG = Digest.of(b"manifest", "sha512")


@pytest.mark.parametrize(
    ("name", "registry", "repository", "reference"),
    [
        ("docker.io/library/nginx:1.27", "docker.io", "library/nginx", Tag("1.27")),
        (f"docker.io/library/nginx@{DIGEST}", "docker.io", "library/nginx", DIGEST),
        (f"docker.io/library/nginx@{LONG}", "docker.io", "library/nginx", LONG),
        (f"docker.io/library/nginx:1.27@{DIGEST}", "docker.io", "library/nginx", DIGEST),
        (f"nginx.example/nginx:1.27@{DIGEST}", "nginx.example", "nginx", DIGEST),
        ("localhost:5000/team/app/part:v1_2.3-4", "localhost:5000", "team/app/part", Tag("v1_2.3-4")),
        ("[fd00::1]:5000/app:1", "[fd00::1]:5000", "app", Tag("1")),
        ("Registry.Example/app:1", "Registry.Example", "app", Tag("1")),
    ],
)
def test_image_name(name: str, registry: str, repository: str, reference: Digest | Tag) -> None:
    """A name has a tag or a digest. If it has both, the digest counts."""
    assert parse_image_name(name) == Key(registry, repository, reference)


@pytest.mark.parametrize(
    "name",
    [
        "",
        "nginx:1.27",
        str(DIGEST),
        f"overlayfs@{DIGEST}",
        "docker.io/library/nginx",
        "docker.io/library/nginx:",
        "docker.io/library/nginx@1.27",
        "docker.io/library/nginx@",
        f"docker.io//nginx@{DIGEST}",
        f"docker.io/library:5000/nginx@{DIGEST}",
        "docker.io/library:5000/nginx",
        f"docker.io/@{DIGEST}",
        f"docker.io/:1@{DIGEST}",
        "docker.io/library/nginx@sha256:0123",
        "docker.io/Library/nginx:1",
        "[1]:5000/app:1",  # no URL can have this host
    ],
)
def test_invalid_image_name(name: str) -> None:
    """Names without a registry, or without a tag or digest, are refused."""
    with pytest.raises(InvalidName):
        parse_image_name(name)


@pytest.mark.parametrize(
    ("typed", "full"),
    [
        ("redis", "docker.io/library/redis:latest"),
        ("redis:7", "docker.io/library/redis:7"),
        (f"redis:7@{DIGEST}", f"docker.io/library/redis@{DIGEST}"),
        ("bitnami/redis", "docker.io/bitnami/redis:latest"),
        ("bitnami/redis:7", "docker.io/bitnami/redis:7"),
        ("docker.io/redis:7", "docker.io/library/redis:7"),
        ("index.docker.io/bitnami/redis:7", "docker.io/bitnami/redis:7"),
        ("localhost/app:1", "localhost/app:1"),
        ("localhost:5000/app", "localhost:5000/app:latest"),
        ("Registry/app:1", "Registry/app:1"),
        ("[fd00::1]:5000/app:1", "[fd00::1]:5000/app:1"),
        ("quay.io/team/app", "quay.io/team/app:latest"),
        (str(DIGEST), f"localhost/any@{DIGEST}"),
    ],
)
def test_typed_name(typed: str, full: str) -> None:
    """Missing parts are added as containerd's clients do it (distribution/reference, `ParseDockerRef`)."""
    assert parse_typed_name(typed).image_name == full


@pytest.mark.parametrize("typed", ["", "redis:", "Redis", "a/b:c:d", "docker://redis:7", "redis:7 ", "redis@7"])
def test_error_shows_the_name_and_an_example(typed: str) -> None:
    """If a typed name is invalid, the error quotes it, and shows a valid one."""
    with pytest.raises(InvalidName, match=r"is not a valid image name, such as redis:7") as refused:
        parse_typed_name(typed)
    assert str(refused.value).startswith(repr(typed))


@pytest.mark.parametrize("typed", ["sha256:123", str(DIGEST)[:-1], f"{DIGEST}0"])
def test_incomplete_digest(typed: str) -> None:
    """An incomplete digest is refused instead of being used as a tag."""
    with pytest.raises(InvalidName, match="is not a valid digest"):
        parse_typed_name(typed)
