"""`Admission` applies the operator's options to a name, and says whether its content may be shared.

- `--mirrored-registry` admits only the listed registries, and `--registry-filter` excludes the names that match.
- `--no-resolve-tags` excludes all tags.
- A `--strict-registry` must approve each pull, so its tags and manifests are excluded, but its layers are not.

containerd records in a blob's *labels* which repositories it came from, but leaves out the registry's port there.
"""

import re

import pytest

from app.config.values import strict_registry
from app.oci.admission import Admission
from app.oci.key import DOCTOR_REGISTRY, Key, parse_image_name
from lab.fakes.permissive import make_admission

_DIGEST = "sha256:" + "ab" * 32


def _with_filters(*patterns: str) -> Admission:
    return make_admission(filters=tuple(re.compile(pattern) for pattern in patterns))


def _reason_against(admission: Admission, name: str) -> str | None:
    """Return why a tag or a layer is excluded, or None. `is_manifest` only matters for a strict registry's digests."""
    return admission.exclusion_reason(parse_image_name(name), is_manifest=False)


def _is_admitted(admission: Admission, name: str) -> bool:
    return _reason_against(admission, name) is None


def test_without_options_everything_is_admitted() -> None:
    admission = make_admission()

    assert _is_admitted(admission, "any.test/a/b:1")
    assert not admission.is_restricted


def test_the_doctors_test_image_is_never_admitted() -> None:
    assert not _is_admitted(make_admission(), f"{DOCTOR_REGISTRY}/doctor/test@{_DIGEST}")


# -- --mirrored-registry --


def test_only_a_listed_registry_with_its_port_is_admitted() -> None:
    admission = make_admission(registries=frozenset({"docker.io", "reg.test:5000"}))

    assert _is_admitted(admission, "reg.test:5000/a:1")
    assert not _is_admitted(admission, "reg.test/a:1")
    assert admission.is_restricted


def test_a_label_without_a_port_matches_a_listed_registry_with_any_port() -> None:
    admission = make_admission(registries=frozenset({"reg.test:5000"}), filters=(re.compile("secret"),))

    assert admission.admits_repository("reg.test", "a")
    assert admission.admits_repository("reg.test:5000", "a")
    assert not admission.admits_repository("reg.test:6000", "a")
    assert not admission.admits_repository("reg.test", "secret")


def test_listing_docker_hub_admits_its_other_names() -> None:
    assert make_admission(registries={"docker.io"}).admits_repository("registry-1.docker.io", "team/app")


# -- --registry-filter --


@pytest.mark.parametrize(
    ("pattern", "reference", "is_admitted"),
    [
        pytest.param("^docker.io/library/nginx$", ":1.27", False, id="a repository includes its tags"),
        pytest.param("^docker.io/library/nginx$", f"@{_DIGEST}", False, id="a repository includes its digests"),
        pytest.param(":latest$", ":latest", False, id="the tag"),
        pytest.param(":latest$", ":1.27", True, id="another tag"),
        pytest.param(":latest$", f"@{_DIGEST}", True, id="a tag does not include digests"),
        pytest.param(":blocked", ":blocked", False, id="the start of the tag"),
        pytest.param(":blocked", ":open", True, id="the start of another tag"),
        pytest.param(":blocked", f"@{_DIGEST}", True, id="the start of a tag does not include digests"),
        pytest.param("private", ":1.27", True, id="no match"),
        pytest.param("lib.*:1", ":1.27", False, id="a match in the middle"),
        pytest.param("^library", ":1.27", True, id="the name begins with the registry"),
    ],
)
def test_a_filter_is_searched_in_the_repository_with_and_without_the_tag(
    pattern: str, reference: str, is_admitted: bool
) -> None:
    admission = _with_filters("^never$", pattern)

    assert _is_admitted(admission, f"docker.io/library/nginx{reference}") is is_admitted


@pytest.mark.parametrize(
    ("pattern", "registry"),
    [
        pytest.param("^docker.io/team", "registry-1.docker.io", id="alias"),
        pytest.param("^reg.test/team", "reg.test:443", id="default port in the name"),
        pytest.param("^reg.test:443/team", "reg.test:443", id="default port in both"),
        pytest.param("^docker.io/team", "docker.io:0443", id="default port with a zero"),
        pytest.param("^reg.test:8443/team", "reg.test:08443", id="other port with a zero"),
    ],
)
def test_a_filter_applies_to_each_spelling_of_a_registry_but_not_to_another_port(pattern: str, registry: str) -> None:
    admission = _with_filters(pattern)

    assert not admission.admits_repository(registry, "team/app")
    assert admission.admits_repository("reg.test:5000", "team/app")


def test_capitals_in_a_filter_for_tags_do_not_exclude_a_repository_with_the_same_word() -> None:
    admission = _with_filters("SNAPSHOT")

    assert _reason_against(admission, "reg.test/app:1-SNAPSHOT")
    assert _is_admitted(admission, "reg.test/snapshot-controller:1")


# -- tags --


def test_with_no_resolve_tags_only_digests_are_admitted() -> None:
    admission = make_admission(resolve_tags=False)

    assert not _is_admitted(admission, "docker.io/a:1.27")
    assert _is_admitted(admission, f"docker.io/a@{_DIGEST}")


@pytest.mark.parametrize(
    ("admission", "option"),
    [
        (make_admission(resolve_tags=False), "--no-resolve-tags"),
        (make_admission(registries={"quay.io"}), "--mirrored-registry"),
        (_with_filters("^docker.io/a"), "--registry-filter"),
    ],
)
def test_the_reason_names_the_option_that_excludes_a_tag(admission: Admission, option: str) -> None:
    assert _is_admitted(make_admission(), "docker.io/a:1.27")

    assert option in str(_reason_against(admission, "docker.io/a:1.27"))


@pytest.mark.parametrize(
    "registry",
    ["localhost:5000", "127.0.0.1:32000", "[::1]:5000", "[::ffff:127.0.0.1]:5000", "127.1:5000", "0.0.0.0:5000"],
)
def test_of_a_registry_on_loopback_only_digests_are_admitted(registry: str) -> None:
    """Each node may have a different registry at that address, so a tag need not mean the same everywhere."""
    admission = make_admission()

    assert f"--registry {registry}" in str(_reason_against(admission, f"{registry}/a:1.27"))
    assert _is_admitted(admission, f"{registry}/a@{_DIGEST}")


@pytest.mark.parametrize(
    "registry",
    [
        "localhost",  # podman's name for local builds, whose tags `TagRule` resolves only if there is no registry
        "[fd00::1]:5000",
        "localhost.test:5000",
        "128.0.0.1:5000",
    ],
)
def test_a_registry_that_only_resembles_loopback_is_admitted(registry: str) -> None:
    assert _is_admitted(make_admission(), f"{registry}/a:1.27")
    assert _is_admitted(make_admission(), f"{registry}/a@{_DIGEST}")


# -- --strict-registry --


@pytest.mark.parametrize(
    ("option_value", "repository", "is_strict"),
    [
        pytest.param("registry.test", "registry.test/team/app", True, id="the host"),
        pytest.param("registry.test", "other.registry.test/team/app", False, id="a subdomain"),
        pytest.param("registry.test", "registry.test.evil/team/app", False, id="a longer host"),
        pytest.param("registry.test:5000", "registry.test:5000/app", True, id="the same port"),
        pytest.param("registry.test", "registry.test:443/app", True, id="port only in the name"),
        pytest.param("registry.test:5000", "registry.test/app", True, id="port only in the option"),
        pytest.param("registry.test/team", "registry.test/team", True, id="the repository"),
        pytest.param("registry.test/team", "registry.test/team/app", True, id="below the repository"),
        pytest.param("registry.test/team", "registry.test/teams/app", False, id="a longer repository"),
        pytest.param("[::1]:5000", "[::1]:5001/app", True, id="another port"),
        pytest.param("docker.io", "registry-1.docker.io/team/app", True, id="alias of Docker Hub"),
        pytest.param("docker.io/team", "index.docker.io:443/team/app", True, id="alias with a port"),
        pytest.param("docker.io", "registry.hub.docker.com/team/app", True, id="third alias"),
        pytest.param("docker.io", "registry-1.docker.io.evil.test/team/app", False, id="longer than an alias"),
        pytest.param("registry-1.docker.io/team", "docker.io/team/app", True, id="alias in the option"),
        pytest.param("https://index.docker.io/v1/", "docker.io/team/app", True, id="URL of docker login"),
        pytest.param("*", "docker.io/library/nginx", True, id="all"),
    ],
)
def test_tags_and_manifests_of_a_strict_registry_are_excluded_on_any_port(
    option_value: str, repository: str, is_strict: bool
) -> None:
    admission = make_admission(strict=(strict_registry("other.test"), strict_registry(option_value)))
    registry, _, name = repository.partition("/")
    tag = Key.parse(registry, name, "1.27")
    digest = Key.parse(registry, name, _DIGEST)

    reason_for_tag = admission.exclusion_reason(tag, is_manifest=False)
    reason_for_manifest = admission.exclusion_reason(digest, is_manifest=True)
    reason_for_layer = admission.exclusion_reason(digest, is_manifest=False)

    assert ("--strict-registry" in str(reason_for_tag)) is is_strict
    assert ("--strict-registry" in str(reason_for_manifest)) is is_strict
    assert reason_for_layer is None


@pytest.mark.parametrize("pattern", [r"^myteam\.test:443/", r"^MyTeam\.test[:/]", r"^myteam\.test/app:v1$"])
@pytest.mark.parametrize("registry", ["myteam.test:443", "MyTeam.test:443", "MYTEAM.TEST:443"])
def test_neither_a_filter_nor_a_strict_registry_depends_on_the_case_of_the_host(pattern: str, registry: str) -> None:
    key = Key.parse(registry, "app", "v1")

    assert make_admission(filters=[re.compile(pattern)]).exclusion_reason(key, is_manifest=False)
    assert make_admission(strict=("myteam.test/",)).exclusion_reason(key, is_manifest=False)
