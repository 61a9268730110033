"""Which content may be served and advertised."""

import re

import pytest

from app.config.values import strict_registry
from app.oci.admission import Admission
from app.oci.key import Key, Tag
from lab.fakes.permissive import make_admission

_DIGEST = "sha256:" + "ab" * 32


def _filtered(*expressions: str) -> Admission:
    return make_admission(filters=tuple(re.compile(each) for each in expressions))


def test_no_options() -> None:
    """Without settings, everything is admitted."""
    assert make_admission().exclusion_reason(Key.parse("any.test", "a/b", "1"), is_manifest=False) is None
    assert not make_admission().is_restricted


def test_mirrored_registry() -> None:
    """Only the listed registries are admitted. The port is part of the name."""
    admission = make_admission(registries=frozenset({"docker.io", "reg.test:5000"}))
    assert admission.exclusion_reason(Key.parse("reg.test:5000", "a", "1"), is_manifest=False) is None
    assert admission.exclusion_reason(Key.parse("reg.test", "a", "1"), is_manifest=False) is not None
    assert admission.is_restricted


def test_labels_lack_the_port() -> None:
    """containerd's labels name a registry without its port. Such a name matches a listed registry with any port."""
    admission = make_admission(frozenset({"reg.test:5000"}), (re.compile("secret"),))
    assert admission.admits_repository("reg.test", "a")
    assert admission.admits_repository("reg.test:5000", "a")
    assert not admission.admits_repository("reg.test:6000", "a")
    assert not admission.admits_repository("reg.test", "secret")


@pytest.mark.parametrize(
    ("expression", "tag", "admitted"),
    [
        ("^docker.io/library/nginx$", "1.27", False),
        ("^docker.io/library/nginx$", None, False),
        (":latest$", "latest", False),
        (":latest$", "1.27", True),
        (":latest$", None, True),
        ("private", "1.27", True),
        ("lib.*:1", "1.27", False),
        ("^library", "1.27", True),
    ],
)
def test_filters(expression: str, tag: str | None, admitted: bool) -> None:
    """A filter for a whole repository excludes all of its tags, too. A filter for a tag does not exclude digests."""
    admission = _filtered("^never$", expression)
    assert (
        admission.exclusion_reason(Key.parse("docker.io", "library/nginx", tag or _DIGEST), is_manifest=False) is None
    ) is admitted


@pytest.mark.parametrize(
    ("expression", "registry"),
    [
        ("^docker.io/team", "registry-1.docker.io"),
        ("^reg.test/team", "reg.test:443"),
        ("^reg.test:443/team", "reg.test:443"),
        ("^docker.io/team", "docker.io:0443"),
        ("^reg.test:8443/team", "reg.test:08443"),
    ],
)
def test_other_names_of_docker_hub(expression: str, registry: str) -> None:
    """`--registry-filter` and `--mirrored-registry` apply to all names of a registry, but not to another port."""
    admission = _filtered(expression)
    assert not admission.admits_repository(registry, "team/app")
    assert admission.admits_repository("reg.test:5000", "team/app")
    assert make_admission(registries={"docker.io"}).admits_repository("registry-1.docker.io", "team/app")


@pytest.mark.parametrize(("reference", "admitted"), [("blocked", False), ("open", True), (_DIGEST, True)])
def test_filter_for_tags_does_not_match_a_digest(reference: str, admitted: bool) -> None:
    """A filter for a tag does not apply to a digest."""
    assert (
        _filtered(":blocked").exclusion_reason(Key.parse("docker.io", "a", reference), is_manifest=False) is None
    ) is admitted


def test_no_resolve_tags() -> None:
    """With `--no-resolve-tags`, only digests are admitted."""
    admission = make_admission(resolve_tags=False)
    assert admission.exclusion_reason(Key("docker.io", "a", Tag("1.27")), is_manifest=False) is not None
    assert admission.exclusion_reason(Key.parse("docker.io", "a", _DIGEST), is_manifest=False) is None


@pytest.mark.parametrize(
    ("admission", "option"),
    [
        (make_admission(resolve_tags=False), "--no-resolve-tags"),
        (make_admission(registries={"quay.io"}), "--mirrored-registry"),
        (_filtered("^docker.io/a"), "--registry-filter"),
        (make_admission(), None),
    ],
)
def test_reason_names_the_option(admission: Admission, option: str | None) -> None:
    """The reason names the option that excludes the key."""
    reason = admission.exclusion_reason(Key("docker.io", "a", Tag("1.27")), is_manifest=False)
    assert (reason is None) if option is None else (option in (reason or ""))


@pytest.mark.parametrize(
    ("registry", "answered"),
    [
        ("localhost", True),  # podman's name for builds, which `TagRule` resolves only in an air gap
        ("localhost:5000", False),
        ("127.0.0.1:32000", False),
        ("[::1]:5000", False),
        ("[::ffff:127.0.0.1]:5000", False),
        ("127.1:5000", False),
        ("0.0.0.0:5000", False),
        ("[fd00::1]:5000", True),
        ("localhost.test:5000", True),
        ("128.0.0.1:5000", True),
    ],
)
def test_tags_of_a_local_registry(registry: str, answered: bool) -> None:
    """Tags at localhost are refused, because each node may have a different registry there."""
    reason = make_admission().exclusion_reason(Key.parse(registry, "a", "1.27"), is_manifest=False)
    assert reason is None if answered else f"--registry {registry}" in (reason or "")
    assert make_admission().exclusion_reason(Key.parse(registry, "a", _DIGEST), is_manifest=False) is None


@pytest.mark.parametrize(
    ("named", "repository", "strict"),
    [
        ("registry.test", "registry.test/team/app", True),
        ("registry.test", "other.registry.test/team/app", False),
        ("registry.test", "registry.test.evil/team/app", False),
        ("registry.test:5000", "registry.test:5000/app", True),
        ("registry.test", "registry.test:443/app", True),
        ("registry.test:5000", "registry.test/app", True),
        ("registry.test/team", "registry.test/team", True),
        ("registry.test/team", "registry.test/team/app", True),
        ("registry.test/team", "registry.test/teams/app", False),
        ("[::1]:5000", "[::1]:5001/app", True),
        ("docker.io", "registry-1.docker.io/team/app", True),
        ("docker.io/team", "index.docker.io:443/team/app", True),
        ("docker.io", "registry.hub.docker.com/team/app", True),
        ("docker.io", "registry-1.docker.io.evil.test/team/app", False),
        ("registry-1.docker.io/team", "docker.io/team/app", True),
        ("https://index.docker.io/v1/", "docker.io/team/app", True),
        ("*", "docker.io/library/nginx", True),
    ],
)
def test_strict_registry(named: str, repository: str, strict: bool) -> None:
    """Tags and manifests of a strict registry are refused. Its port does not matter."""
    admission = make_admission(strict=(strict_registry("other.test"), strict_registry(named)))
    registry, _, name = repository.partition("/")
    tag, digest = Key.parse(registry, name, "1.27"), Key.parse(registry, name, _DIGEST)
    for reason in (admission.exclusion_reason(tag, is_manifest=False), admission.exclusion_reason(digest, True)):
        assert ("--strict-registry" in (reason or "")) is strict
    assert admission.exclusion_reason(digest, is_manifest=False) is None, "layers still come from peers"
    assert admission.may_serve_manifest(digest, [(registry, name)]) is not strict


@pytest.mark.parametrize(
    ("has_it_from", "served"),
    [
        ([], False),
        ([("docker.io", "library/redis")], False),
        ([("quay.io", "library/nginx")], False),
        ([("docker.io", "library/nginx")], True),
        ([("docker.io", "library/redis"), ("docker.io", "library/nginx")], True),
        ([("docker.io", "library/nginx"), ("strict.test", "app")], False),
        ([("docker.io", "library/nginx"), ("docker.io", "team/app")], False),
    ],
)
def test_repositories_of_a_manifest(has_it_from: list[tuple[str, str]], served: bool) -> None:
    """A manifest is served only under its own repositories, and not at all if one of them is strict."""
    admission = make_admission(strict=("strict.test/", "docker.io/team/"))
    key = Key.parse("docker.io", "library/nginx", _DIGEST)
    assert admission.may_serve_manifest(key, has_it_from) is served


@pytest.mark.parametrize(("asked", "label"), [("reg.test:5000", "reg.test"), ("[fd00::1]:5000", "[fd00::1]")])
def test_strict_manifest_during_its_pull(asked: str, label: str) -> None:
    """A repository is recognised without the registry's port, which containerd's labels lack."""
    assert make_admission().may_serve_manifest(Key.parse(asked, "team/app", _DIGEST), [(label, "team/app")])


@pytest.mark.parametrize("pattern", [r"^myteam\.test:443/", r"^MyTeam\.test[:/]", r"^myteam\.test/app:v1$"])
@pytest.mark.parametrize("registry", ["myteam.test:443", "MyTeam.test:443", "MYTEAM.TEST:443"])
def test_exclusions_match_every_spelling(pattern: str, registry: str) -> None:
    """Neither a filter nor a strict registry depends on the case of the host."""
    key = Key.parse(registry, "app", "v1")
    assert make_admission(filters=[re.compile(pattern)]).exclusion_reason(key, is_manifest=False)
    assert make_admission(strict=("myteam.test/",)).exclusion_reason(key, is_manifest=False)


def test_a_filter_for_tags_keeps_its_case() -> None:
    """Capitals that are meant for tags don't exclude a repository with the same word."""
    admission = make_admission(filters=[re.compile("SNAPSHOT")])
    assert admission.exclusion_reason(Key.parse("reg.test", "app", "1-SNAPSHOT"), is_manifest=False)
    assert not admission.exclusion_reason(Key.parse("reg.test", "snapshot-controller", "1"), is_manifest=False)
