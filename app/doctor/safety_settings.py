"""Finds values of the options for tags, filters and registries that are valid, but unlikely to be meant. Does no I/O.

These options fail in silence. The filter `^bitnami/` protects nothing, because the images' full names begin with
`docker.io/`. `app/config` refuses only what can't work, and whether a value works may depend on the cluster's images:
`^harbor` is right for a registry `harbor.example`, and wrong for Docker Hub's `harbor`.

A finding names no image, since peers see it, and must not learn the names that a filter excludes.
"""

import re
from collections.abc import Collection, Iterator
from dataclasses import dataclass

from app.config.patterns import NO_PATTERN, has_words
from app.doctor.diagnosis import Finding
from app.oci.key import Key, Tag, canonical_host, canonical_registry

#: A tag that moves, in a repository that nobody means. Patterns for versions such as `v.*` and `[0-9]` match it.
_STRANGERS_LATEST = "qv1.example/qv2.0.1-q/q3:latest"

#: Parts of a pattern that usually show a misunderstanding.
_UNLIKELY_PARTS = {
    r"(?<!\\)[A-Za-z0-9/:-]\*(\$|\||\)|$)": "seems to use * as a wildcard, but it repeats the character before it",
    r"/\([^()]*\|\)$|/\(\|[^()]*\)$": "has an empty alternative, so the others have no effect",
    r"(^|\.[*+])\(\?![^)]+\)(?!\^)": "has an exception that is not tied to a place in the name, as in ^(?!.*:latest$)",
    r"^[^/]+/v2(/|$)": "has /v2 after the host, which belongs to a registry's URL and not to an image's name",
    r"@.*sha\d|sha\d+:|@[\[\\]": "names a digest's text, but is never searched in that",
    r"(?i)^(all|true|yes)$": "is searched as a word in the images' names: . means all",
}
#: An alternative whose first word is not followed by a dot or port, like `^nginx` and `^bitnami/`.
_BEGINNING_WITHOUT_HOST = re.compile(r"(^|\|)\^((?!localhost)[\w-]+|\([\w|-]+\))($|[/|$]|:(?![0-9]+/)|\.[*+])")


@dataclass(frozen=True, slots=True)
class SafetySettings:
    """The options of a node that decide who gets which image, as `Config` has parsed them."""

    immutable_tags: re.Pattern[str]
    stale_tags: re.Pattern[str]
    registry_filters: Collection[re.Pattern[str]]
    strict_registries: Collection[str]
    shared_registries: Collection[str]
    mirrored_registries: Collection[str]

    @property
    def has_values(self) -> bool:
        """Whether any of these options is given. If not, nobody has to list the node's images."""
        return bool(self._patterns() or self.strict_registries or self.shared_registries or self.mirrored_registries)

    def judge(self, images: Collection[Key]) -> Iterator[Finding]:
        """Yield a finding for the unlikely values. `images` are this node's."""
        doubts = [*self._doubt_patterns(images), *self._doubt_registries(images)]
        if doubts:
            yield Finding("setting-unlikely", "; ".join(doubts))

    def _patterns(self) -> list[tuple[str, re.Pattern[str]]]:
        """Return the patterns that are given, each with its flag."""
        patterns = [("--immutable-tags", self.immutable_tags), ("--stale-tags", self.stale_tags)]
        patterns += [("--registry-filter", pattern) for pattern in self.registry_filters]
        return [(flag, pattern) for flag, pattern in patterns if pattern.pattern != NO_PATTERN]

    def _doubt_patterns(self, images: Collection[Key]) -> Iterator[str]:
        for flag, pattern in self._patterns():
            doubt = _doubt_pattern(pattern, images)
            if doubt:
                yield f"{flag} '{pattern.pattern}' {doubt}"

        if _matches_latest_by_accident(self.immutable_tags):
            yield f"--immutable-tags '{self.immutable_tags.pattern}' also matches names such as {_STRANGERS_LATEST}"

    def _doubt_registries(self, images: Collection[Key]) -> Iterator[str]:
        names = {f"{canonical_registry(image.registry)}/{image.repository}/" for image in images}
        names_without_port = {f"{canonical_host(image.registry)}/{image.repository}/" for image in images}
        options = (
            ("--strict-registry", self.strict_registries, names_without_port),
            ("--shared-registry", self.shared_registries, names),
            ("--mirrored-registry", [f"{registry}/" for registry in self.mirrored_registries], names),
        )
        for flag, prefixes, compared_names in options:
            for prefix in prefixes:
                doubt = _doubt_prefix(prefix, compared_names)
                if doubt:
                    yield f"{flag} {prefix.removesuffix('/')} {doubt}"


def _doubt_pattern(pattern: re.Pattern[str], images: Collection[Key]) -> str | None:
    """Return why the pattern is unlikely to do what its author has meant, or None."""
    for part, doubt in _UNLIKELY_PARTS.items():
        if re.search(part, pattern.pattern):
            return doubt

    if any(_takes_port_for_tag(pattern, registry) for registry in {image.registry for image in images}):
        return "also matches the port of a registry that this node uses, and so all of its images"

    # The remaining doubts are about patterns that match nothing.
    full_names = [name for image in images for name in (image.repository_name, image.image_name)]
    if any(pattern.search(name) for name in full_names):
        return None

    if _BEGINNING_WITHOUT_HOST.search(pattern.pattern):
        return "matches no image of this node, and does not begin with a registry's whole host, as image names do"

    if any(pattern.search(spelling) for name in full_names for spelling in _short_spellings(name)):
        return "matches an image of this node only by a short name, without docker.io, library or the port"
    if any(pattern.search(image.reference.name) for image in images if isinstance(image.reference, Tag)):
        return "matches a tag of this node only by itself, but is searched in registry/repository:tag"
    return None


def _takes_port_for_tag(pattern: re.Pattern[str], registry: str) -> bool:
    """Return whether a pattern for tags, such as `:[0-9]+`, is found in the port of this registry."""
    _, colon, port = registry.rpartition(":")
    if not colon or port in pattern.pattern:
        return False
    return pattern.search(f"q.q:{port}/q") is not None and pattern.search("q.q/q") is None


def _matches_latest_by_accident(pattern: re.Pattern[str]) -> bool:
    # `.` is meant for all tags, and `^(?!docker\.io/)` for all tags of the other registries.
    is_meant_for_strangers = not has_words(pattern.pattern) or "(?!" in pattern.pattern
    return not is_meant_for_strangers and pattern.search(_STRANGERS_LATEST) is not None


def _doubt_prefix(prefix: str, names: Collection[str]) -> str | None:
    """Return why the prefix is unlikely to cover what its author has meant, or None. `names` end with a slash."""
    if any(name.startswith(prefix) for name in names):
        return None

    if any(spelling.startswith(prefix) for name in names for spelling in _short_spellings(name)):
        return "covers an image of this node only by a short name, without docker.io, library or the port"
    if re.search(r"^[^/]+/v2/|/(manifests|blobs|tags)/", prefix):
        return "covers no image of this node, and looks like a part of a URL"
    return None


def _short_spellings(name: str) -> set[str]:
    """Return how people shorten a full name: `docker.io/library/nginx` gives `docker.io/nginx` and `nginx`, too."""
    without_port = re.sub(r"^([^/]+):[0-9]+/", r"\1/", name)
    without_library = re.sub(r"^docker\.io/library/", "docker.io/", name)
    return {without_port, without_library, name.removeprefix("docker.io/"), without_library.removeprefix("docker.io/")}
