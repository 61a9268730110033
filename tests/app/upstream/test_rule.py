"""Tests for `TagRule`, which decides whether the registry or the cluster resolves a tag to a digest.

Normally the registry must, since only it knows whether the tag has moved and whether the pod may have the image. The
mirror (Rykte on this node) lets the cluster step in with a digest that some node has in three cases:

- "outage": the registry has been failing for 10 s, with 5xx or without any response.
- "immutable": the tag matches `--immutable-tags`. The registry is not asked at all.
- "stale": the tag matches `--stale-tags`, and the kubelet retries after some other error, such as a 429.

containerd asks the mirror before the registry (`Entry.PLAIN`), and again if the registry gave no digest (`Entry.LAST`).
`node.failing_attempt()` plays both requests, and returns who resolves the tag: one of the three words above, or
"registry". Some nodes can't list the mirror twice, and have only `Entry.SINGLE`, before the registry.

The mirror does not see the registry's response, so it has containerd ask again: a *check*. Each check gets
`node.upstream.result`: `WORKS` (a digest, the default), `DENIES` (401), `LACKS` (404), `LIMITS` (429), `FAILS` (5xx),
`SILENT` (hangs for 10 s) or `UNKNOWN` (no result). `upstream.go_down(name)` sets `SILENT`, and lets a pull of that name
reveal the outage. `upstream.checked` lists the checked names.

By default no tag is immutable or stale. The node has `OLD_IMAGE` under `TAG`, and no node has `UNHELD_TAG`.
`node.pass_time()` ends the running attempts, and waits the kubelet's 10 s until the retry. `rule.predict` tells an
operator what the next pull would do.
"""

from collections.abc import Callable
from dataclasses import replace
from math import inf
from typing import Any

import pytest
from structlog.testing import capture_logs

from app.content.values import Image, PullSecret
from app.oci.entry import Entry
from app.oci.key import Key, parse_image_name
from app.source import Kind, Query
from app.upstream.decision import MAX_WAIT_S
from app.upstream.result import CheckResult
from lab.fakes.upstream import MIRROR_ADDRESS, NO_TAG
from lab.images import TestImage
from tests.app.upstream.resolving_node import (
    ALL_TAGS,
    HOLDER_AGE_S,
    NAME,
    NEW_IMAGE,
    NO_PASSWORD,
    OLD_IMAGE,
    TAG,
    UNHELD_TAG,
    MakeNode,
    Pod,
)

OTHER_NODES_MIRROR = "10.0.0.2:7950"
UNKNOWN_ADDRESS = ""

# -- outages: the cluster steps in only if some node has the tag, and the request's own check fails --


def test_in_an_outage_the_cluster_resolves_only_the_tags_that_some_node_has(make_node: MakeNode) -> None:
    node = make_node()
    node.upstream.go_down(UNHELD_TAG)

    with capture_logs() as lines:
        assert node.failing_attempt(TAG) == "outage"
        assert node.failing_attempt(UNHELD_TAG) == "registry"

    # The log tells the operator how long ago the registry last named this digest.
    (line,) = lines
    assert line["confirmed_s_ago"] == HOLDER_AGE_S


def test_an_attempt_waits_for_a_check_only_if_some_node_has_its_tag(make_node: MakeNode) -> None:
    """No outage is known yet. A check that finds one can save the pull only if the cluster has the image."""
    node = make_node()
    node.upstream.result = CheckResult.SILENT

    assert node.failing_attempt(UNHELD_TAG) == "registry"
    assert node.upstream.checked == []

    assert node.failing_attempt(TAG) == "outage"


@pytest.mark.parametrize(
    ("result", "resolver", "errors"),
    [(CheckResult.EXPIRED, "outage", {"docker.io": "x509"}), (CheckResult.UNTRUSTED, "registry", {})],
    ids=["expired", "unknown CA"],
)
def test_an_expired_certificate_is_an_outage_but_an_unknown_ca_is_not(
    make_node: MakeNode, result: CheckResult, resolver: str, errors: dict[str, str]
) -> None:
    node = make_node()
    node.upstream.go_down(UNHELD_TAG)
    node.upstream.result = result
    node.upstream.error = "x509"

    assert node.failing_attempt() == resolver

    assert node.upstream.registries.errors() == errors

    # A name that was never checked shows the error of the registry's outage, or no error if the outage has ended.
    report = node.upstream.registries.last_report(replace(TAG, reference=OLD_IMAGE.digest))
    assert (report.error if report else None) == errors.get("docker.io")


@pytest.mark.parametrize("entry", [Entry.PLAIN, Entry.SINGLE, Entry.LAST])
@pytest.mark.parametrize("result", [each for each in CheckResult if not each.is_failure])
def test_a_tag_stays_with_the_registry_in_an_outage_unless_its_own_check_fails(
    make_node: MakeNode, result: CheckResult, entry: Entry
) -> None:
    node = make_node()
    node.upstream.go_down(UNHELD_TAG)

    node.upstream.result = result

    assert node.request_tag(entry=entry) == "registry"


@pytest.mark.parametrize(
    ("entry", "is_only_host", "resolver"),
    [
        pytest.param(Entry.PLAIN, True, "registry", id="before the registry"),
        pytest.param(Entry.SINGLE, False, "registry", id="single entry before several hosts"),
        pytest.param(Entry.SINGLE, True, "outage", id="single entry before one host"),
        pytest.param(Entry.LAST, False, "outage", id="after the registry"),
    ],
)
def test_a_registry_that_fails_fast_is_asked_first_despite_its_outage(
    make_node: MakeNode, entry: Entry, is_only_host: bool, resolver: str
) -> None:
    """A quick error costs the pull little, and the real request may work where checks fail.

    The exception is a single entry before one host, since the request would never come back to the mirror.
    """
    node = make_node(stale=ALL_TAGS)
    node.upstream.is_only_host = is_only_host
    node.upstream.go_down(TAG)
    node.upstream.result = CheckResult.FAILS  # from now on, the registry fails fast and no longer hangs
    node.upstream.registries.check_for_request(TAG, was_at_registry=True)
    assert node.upstream.registries.is_down(TAG)

    assert node.request_tag(entry=entry) == resolver


@pytest.mark.parametrize("stale", [NO_TAG, ALL_TAGS], ids=["usual tag", "stale tag"])
def test_a_check_that_gets_a_digest_leaves_even_a_retry_to_the_registry(make_node: MakeNode, stale: str) -> None:
    node = make_node(stale=stale)

    # Three attempts. After the 429 of the first, the cluster would otherwise resolve a stale tag for the second.
    for result in CheckResult.LIMITS, CheckResult.WORKS, CheckResult.WORKS:
        node.upstream.result = result
        assert node.failing_attempt() == "registry"
        node.pass_time()


def test_a_tag_belongs_to_its_spelling(make_node: MakeNode) -> None:
    """`DOCKER.IO/…` has tags of its own, so a pod can't change the image of `docker.io/…` through that spelling."""
    node = make_node()
    in_capitals = replace(TAG, registry=TAG.registry.upper())
    node.upstream.go_down(in_capitals)
    assert node.failing_attempt(in_capitals) == "registry"  # `TAG` does not count, so no node has this tag

    node.store.put_image(in_capitals.image_name, NEW_IMAGE)

    assert node.failing_attempt(in_capitals) == "outage"
    assert node.store.resolve(TAG).target.digest == OLD_IMAGE.digest
    assert node.store.resolve(in_capitals).target.digest == NEW_IMAGE.digest


# -- which pulls cause a check, or show that the registry works --


def test_an_unwatched_pull_counts(make_node: MakeNode) -> None:
    """A stored image shows that its registry is up, even if the rule has missed the pull's request for the tag."""
    node = make_node()
    node.create_lease(NEW_IMAGE, is_lasting=True)
    node.pulls.record_request(Query(Kind.MANIFEST, TAG, begins_pull=True))  # `node.rule` is not told
    node.pass_time()
    assert node.upstream.registries.summary() == {}

    node.store_tag(NEW_IMAGE)

    assert node.upstream.registries.summary() == {TAG.registry: "up"}


@pytest.mark.parametrize(
    ("is_open", "checked"), [(False, [TAG, UNHELD_TAG]), (True, [TAG])], ids=["with a token", "open"]
)
def test_an_open_mirror_checks_only_tags_that_some_node_has(
    make_node: MakeNode, is_open: bool, checked: list[Key]
) -> None:
    """An open mirror needs no token, so any client could otherwise make containerd send requests to any host."""
    node = make_node(is_open=is_open)

    node.failing_attempt(TAG)
    node.failing_attempt(UNHELD_TAG)
    node.pass_time()

    assert node.upstream.checked == checked


@pytest.mark.parametrize(("image", "is_checked"), [(OLD_IMAGE, False), (NEW_IMAGE, True)], ids=["present", "missing"])
def test_a_pull_by_digest_causes_a_check_only_if_its_manifest_is_missing(
    make_node: MakeNode, image: TestImage, is_checked: bool
) -> None:
    """With the manifest on the node, the mirror declines only because `--strict-registry` demands the registry.

    Such a pull makes no further request, and so would look like a failed one.
    """
    node = make_node()
    query = Query(Kind.MANIFEST, replace(TAG, reference=image.digest), begins_pull=True)
    node.create_lease(is_lasting=True)
    node.pulls.record_request(query)

    node.rule.record_decline(query)
    node.pass_time()

    assert bool(node.upstream.checked) is is_checked


# -- pull secrets: if the registry turns the first check away, the mirror checks again with the pod's secret --
# A registry may fail only "behind the login", and still respond 401 to strangers. `upstream.logins` gives the result of
# a check by password. All other passwords get `upstream.result`.


@pytest.mark.parametrize("result_without_secret", [CheckResult.DENIES, CheckResult.LACKS, CheckResult.LIMITS])
def test_an_outage_behind_the_login_helps_only_pods_with_a_valid_secret(
    make_node: MakeNode, result_without_secret: CheckResult
) -> None:
    node = make_node()
    node.upstream.result = result_without_secret
    node.upstream.logins["right"] = CheckResult.SILENT

    assert node.failing_attempt(pod=Pod("right")) == "outage"
    assert node.failing_attempt(pod=Pod("wrong")) == "registry"
    assert node.failing_attempt(pod=Pod(NO_PASSWORD)) == "registry"
    assert node.upstream.registries.summary() == {"docker.io": "down"}


@pytest.mark.parametrize(
    ("options", "address", "entry", "tag"),
    [
        pytest.param({"checks_with_secret": False}, MIRROR_ADDRESS, Entry.LAST, TAG, id="turned off"),
        pytest.param({}, OTHER_NODES_MIRROR, Entry.LAST, TAG, id="not on loopback"),
        pytest.param({}, UNKNOWN_ADDRESS, Entry.LAST, TAG, id="unknown address"),
        pytest.param({}, MIRROR_ADDRESS, Entry.PLAIN, TAG, id="before the registry"),
        pytest.param({}, MIRROR_ADDRESS, Entry.SINGLE, TAG, id="single entry"),
        pytest.param({}, MIRROR_ADDRESS, Entry.LAST, UNHELD_TAG, id="no node has the tag"),
    ],
)
def test_the_mirror_asks_for_no_secret_where_asking_is_forbidden_unsafe_or_useless(
    make_node: MakeNode, options: dict[str, Any], address: str, entry: Entry, tag: Key
) -> None:
    """`address` is where containerd has reached the mirror. Only on loopback does a secret stay on the node."""
    node = make_node(**options)
    node.upstream.result = CheckResult.DENIES
    pod = Pod("right", address)

    assert node.request_tag(tag, entry, pod) == "registry"

    assert not pod.was_asked


def test_a_request_that_runs_out_of_time_is_left_to_the_registry(make_node: MakeNode) -> None:
    """A 5xx proves an outage only if repeated checks fail for 10 s. Here the secret comes too late for that."""
    node = make_node()
    node.upstream.result = CheckResult.DENIES
    node.upstream.logins["right"] = CheckResult.FAILS

    class SlowPod(Pod):
        def ask_for_secret(self) -> PullSecret:
            node.clock.now += MAX_WAIT_S
            return super().ask_for_secret()

    assert node.failing_attempt(pod=SlowPod("right")) == "registry"
    assert node.upstream.passwords == ["right"]  # the check was not repeated


@pytest.mark.parametrize(
    ("address", "expected_cause"), [(MIRROR_ADDRESS, "401 Unauthorized"), (OTHER_NODES_MIRROR, "")]
)
@pytest.mark.parametrize("tag", [TAG, UNHELD_TAG], ids=["held", "not held"])
def test_a_401_is_named_as_the_cause_only_if_the_check_had_the_secret(
    make_node: MakeNode, tag: Key, address: str, expected_cause: str
) -> None:
    """The cause appears in the pod's events. A check without the pod's secret may get a 401 that the pod never got.

    The mirror can't ask for the secret at another node's address.
    """
    node = make_node()
    node.upstream.result = CheckResult.DENIES
    node.upstream.error = "401 Unauthorized"
    query = Query(Kind.MANIFEST, tag, begins_pull=True, entry=Entry.LAST, containerd_major=2)

    _action, cause = node.rule.choose(query, Pod("wrong", address))

    assert cause == expected_cause


# -- immutable tags: the cluster resolves them at once, as long as it can deliver their image --


@pytest.mark.parametrize(
    ("pattern", "resolver"), [(ALL_TAGS, "immutable"), ("nginx:m", "immutable"), ("v[0-9]", "registry")]
)
def test_the_cluster_resolves_a_matching_immutable_tag_without_any_check(
    make_node: MakeNode, pattern: str, resolver: str
) -> None:
    node = make_node(immutable=pattern)

    assert node.rule.predict(TAG, has_holder=True).cluster_resolves is (resolver == "immutable")
    assert node.request_tag(entry=Entry.PLAIN) == resolver
    assert node.upstream.checked == []


def test_an_immutable_tag_with_an_incomplete_image_counts_as_stale_for_ten_minutes(make_node: MakeNode) -> None:
    """Each retry would otherwise get the same digest from the cluster, and fail at the same missing part."""
    node = make_node(immutable=ALL_TAGS)
    node.upstream.result = CheckResult.LACKS
    assert node.failing_attempt() == "immutable"

    # No node delivers the manifest. The next attempt asks the registry, and only its retry gets the cluster's digest.
    node.rule.record_decline(node.request_manifest(OLD_IMAGE))
    assert node.failing_attempt() == "registry"
    node.pass_time()
    assert node.failing_attempt() == "stale"
    assert node.failing_attempt(UNHELD_TAG) == "immutable"  # other tags are not affected

    node.pass_time(10 * 60)
    assert node.failing_attempt() == "immutable"


def test_an_incomplete_image_in_an_air_gap(make_node: MakeNode) -> None:
    """The tag stays immutable, since an air gap has no registry, and the missing part's node may soon be back."""
    node = make_node(immutable=ALL_TAGS, is_air_gap=True)
    assert node.failing_attempt() == "immutable"

    node.rule.record_decline(node.request_manifest(OLD_IMAGE))  # no node delivers the manifest

    assert node.failing_attempt() == "immutable"


def test_a_part_of_another_image_is_missing(make_node: MakeNode) -> None:
    """A pod that pulls a new image from the same repository does not send an immutable tag to the registry."""
    node = make_node(immutable="nginx:main")
    assert node.failing_attempt() == "immutable"
    node.request_manifest(OLD_IMAGE)

    assert node.begin_attempt(UNHELD_TAG) == "registry"
    node.rule.record_decline(node.request_manifest(NEW_IMAGE))  # no node delivers the new image

    assert node.failing_attempt() == "immutable"


@pytest.mark.parametrize(
    ("is_air_gap", "resolver"), [(True, "immutable"), (False, "registry")], ids=["air gap", "with registries"]
)
def test_the_cluster_resolves_a_localhost_tag_only_in_an_air_gap(
    make_node: MakeNode, is_air_gap: bool, resolver: str
) -> None:
    """podman names its images `localhost/…`, and operators import such images into clusters without a registry.

    Outside such an air gap, `localhost` may be a different registry on each node, so not even an outage counts.
    """
    node = make_node(immutable=ALL_TAGS, is_air_gap=is_air_gap)
    tag = parse_image_name("localhost/app:1")
    node.store.put_image(tag.image_name, NEW_IMAGE)

    node.upstream.go_down(tag)

    assert node.failing_attempt(tag) == resolver
    assert node.rule.predict(tag, has_holder=True).cluster_resolves is is_air_gap


STORED_S_AGO = 5
NEVER = None


@pytest.mark.parametrize(
    ("immutable", "is_imported", "confirmed_s_ago", "import_age_s"),
    [
        pytest.param(ALL_TAGS, True, 50.0, STORED_S_AGO, id="marked as imported, although confirmed 50 s ago"),
        pytest.param(ALL_TAGS, False, NEVER, STORED_S_AGO, id="not marked, but never confirmed"),
        pytest.param(ALL_TAGS, False, 50.0, inf, id="not marked, and confirmed 50 s ago"),
        pytest.param(NO_TAG, True, NEVER, inf, id="marked, but not immutable"),
    ],
)
def test_only_an_imported_immutable_tag_has_an_import_age(
    make_node: MakeNode, immutable: str, is_imported: bool, confirmed_s_ago: float | None, import_age_s: float
) -> None:
    """A peer's image replaces an import only if the registry has named that image since the import.

    The import's age serves for that comparison, and `inf` means "no import". A tag counts as imported if containerd
    marks it so, or if the registry has never confirmed it.
    """
    node = make_node(immutable=immutable)
    record = Image(NAME, OLD_IMAGE.target, updated_at=node.clock.now - STORED_S_AGO, is_imported=is_imported)
    node.store.inventory.put_image(record)
    node.rule.confirmations.record_confirmation(TAG, OLD_IMAGE.digest, confirmed_s_ago)

    assert node.rule.import_age_s(TAG) == import_age_s
    assert node.rule.import_age_s(UNHELD_TAG) == inf


# -- stale tags: each failed attempt lets the cluster resolve one retry --
# The first attempt never gets the cluster's image, since the pod's next pull secret may still get the current image.


@pytest.mark.parametrize("result", [CheckResult.DENIES, CheckResult.LIMITS, CheckResult.LACKS, CheckResult.UNKNOWN])
@pytest.mark.parametrize(
    ("stale", "resolvers"),
    [
        pytest.param(NO_TAG, ["registry", "registry", "registry"], id="usual tag"),
        pytest.param("nginx", ["registry", "stale", "registry"], id="stale tag"),
    ],
)
def test_the_cluster_resolves_every_second_failing_attempt_of_a_stale_tag(
    make_node: MakeNode, result: CheckResult, stale: str, resolvers: list[str]
) -> None:
    node = make_node(stale=stale)
    node.upstream.result = result

    for resolver in resolvers:
        assert node.rule.predict(TAG, has_holder=True).cluster_resolves is (resolver == "stale")
        assert node.failing_attempt() == resolver
        node.pass_time()


def test_three_failed_attempts_let_the_cluster_resolve_exactly_three_retries(make_node: MakeNode) -> None:
    node = make_node(stale=ALL_TAGS)
    node.upstream.result = CheckResult.LIMITS
    for _ in range(3):
        assert node.failing_attempt() == "registry"
    node.pass_time()

    for _ in range(3):
        assert node.failing_attempt() == "stale"
        node.store_tag(OLD_IMAGE)
        assert node.confirmation_age_s() == HOLDER_AGE_S  # the copy does not count as fresh from the registry

    assert node.failing_attempt() == "registry"


@pytest.mark.parametrize(
    ("password", "pause_s", "resolver"),
    [
        pytest.param("same", 8, "stale", id="a retry"),
        pytest.param("same", 7, "registry", id="so soon that it may be a replica"),
        pytest.param("same", 6 * 60, "registry", id="too late for a retry"),
        pytest.param("other", 8, "registry", id="another secret"),
    ],
)
def test_a_retry_needs_the_same_secret_and_a_plausible_pause(
    make_node: MakeNode, password: str, pause_s: float, resolver: str
) -> None:
    """The kubelet retries after 10 s to 5 minutes, so the mirror accepts pauses from 8 s to under 6 minutes."""
    node = make_node(stale=ALL_TAGS)
    node.upstream.result = CheckResult.LIMITS
    node.failing_attempt(pod=Pod("same"))

    node.pass_time(pause_s)

    assert node.failing_attempt(pod=Pod(password)) == resolver


@pytest.mark.parametrize(("entry", "second_resolver"), [(Entry.PLAIN, "registry"), (Entry.LAST, "stale")])
def test_only_a_request_at_the_last_entry_counts_as_a_failed_attempt(
    make_node: MakeNode, entry: Entry, second_resolver: str
) -> None:
    node = make_node(stale=ALL_TAGS)
    node.upstream.result = CheckResult.LIMITS
    node.create_lease()
    assert node.request_tag(entry=entry) == "registry"
    node.pass_time()

    node.create_lease()
    assert node.request_tag(entry=entry) == second_resolver


@pytest.mark.parametrize(
    ("password", "address", "second_resolver"),
    [
        pytest.param("wrong", MIRROR_ADDRESS, "registry", id="a refused secret"),
        pytest.param(NO_PASSWORD, MIRROR_ADDRESS, "stale", id="no secret"),
        pytest.param("wrong", UNKNOWN_ADDRESS, "stale", id="the mirror cannot ask for the secret"),
    ],
)
def test_the_retry_after_a_401_is_resolved_unless_a_secret_was_refused(
    make_node: MakeNode, password: str, address: str, second_resolver: str
) -> None:
    node = make_node(stale=ALL_TAGS)
    node.upstream.result = CheckResult.DENIES
    assert node.failing_attempt(pod=Pod(password, address)) == "registry"

    node.pass_time()

    assert node.failing_attempt(pod=Pod(password, address)) == second_resolver


@pytest.mark.parametrize(
    ("refusal", "show_success"),
    [
        pytest.param(CheckResult.DENIES, lambda node: node.request_manifest(NEW_IMAGE), id="401, then a download"),
        pytest.param(CheckResult.DENIES, lambda node: node.store_tag(OLD_IMAGE), id="401, then a stored image"),
        pytest.param(CheckResult.DENIES, lambda _node: None, id="401, then no sign, as in a build"),
        pytest.param(CheckResult.LACKS, lambda node: node.request_manifest(NEW_IMAGE), id="404, then a download"),
        pytest.param(CheckResult.LACKS, lambda node: node.store_tag(OLD_IMAGE), id="404, then a stored image"),
    ],
)
def test_a_refused_first_secret_is_no_failed_attempt_if_the_second_secret_works(
    make_node: MakeNode, refusal: CheckResult, show_success: Callable[..., object]
) -> None:
    """The kubelet tries a pod's secrets one after the other. The next pod must not count as a retry of the first try.

    The mirror may see no sign of the success: a build leaves none, and neither does an image that is rejected.
    """
    node = make_node(stale=ALL_TAGS)
    node.upstream.result = refusal

    for _pod in range(3):
        assert node.failing_attempt(pod=Pod("wrong")) == "registry"
        node.pass_time(0.1)
        node.begin_attempt()  # with the second secret
        show_success(node)
        node.pass_time()


def test_a_stale_tag_stays_with_the_registry_while_the_earlier_attempt_runs(make_node: MakeNode) -> None:
    """After the mirror's last entry, containerd asks the registry once more, and may succeed.

    That happens if a connection is too slow for the first try, which has a short `dial_timeout` in hosts.toml.
    """
    node = make_node(stale=ALL_TAGS)
    node.upstream.result = CheckResult.DENIES
    node.upstream.logins["right"] = CheckResult.WORKS
    assert node.failing_attempt(is_lasting=True, pod=Pod("right")) == "registry"

    node.pass_time()

    assert node.failing_attempt(is_lasting=True, pod=Pod("right")) == "registry"


def test_a_wrong_secret_gets_no_stale_image_while_another_pod_downloads_the_tag(
    make_node: MakeNode,
) -> None:
    node = make_node(stale=ALL_TAGS)
    node.upstream.result = CheckResult.DENIES
    node.begin_slow_pull(TAG, NEW_IMAGE, run_for_s=10)

    for _ in range(3):
        assert node.failing_attempt(pod=Pod("wrong")) == "registry"
        node.pass_time()
