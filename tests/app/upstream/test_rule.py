"""Tests for `TagRule`: whether the registry or the cluster resolves a tag.

The cluster steps in during an *outage*, always for an *immutable* tag, and for the retry of a *stale* tag after any
error. `resolving_node.py` explains the steps. `test_confirming_pulls.py` has the rule's other job.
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
    OLD_IMAGE,
    TAG,
    UNHELD_TAG,
    MakeNode,
    Pod,
)

OTHER_NODES_MIRROR = "10.0.0.2:7950"

# -- outages --


def test_in_an_outage_the_cluster_resolves_the_tags_that_it_has_and_logs_that(make_node: MakeNode) -> None:
    node = make_node()
    node.upstream.go_down(UNHELD_TAG)

    with capture_logs() as lines:
        assert node.failing_attempt(TAG) == "outage"
        assert node.failing_attempt(UNHELD_TAG) == "registry"

    (line,) = lines
    assert line["confirmed_s_ago"] == HOLDER_AGE_S


def test_the_first_attempt_waits_for_the_proof_of_an_outage_unless_no_node_has_its_tag(make_node: MakeNode) -> None:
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
def test_an_expired_certificate_is_an_outage_with_a_cause_but_an_unknown_ca_is_none(
    make_node: MakeNode, result: CheckResult, resolver: str, errors: dict[str, str]
) -> None:
    node = make_node()
    node.upstream.go_down(UNHELD_TAG)
    node.upstream.result = result
    node.upstream.error = "x509"

    assert node.failing_attempt() == resolver

    assert node.upstream.registries.errors() == errors
    # A name that has had no check of its own gets the report of the outage, if there is one.
    report = node.upstream.registries.last_report(replace(TAG, reference=OLD_IMAGE.digest))
    assert (report.error if report else None) == errors.get("docker.io")


@pytest.mark.parametrize("entry", [Entry.PLAIN, Entry.SINGLE, Entry.LAST])
@pytest.mark.parametrize("result", [each for each in CheckResult if not each.is_failure])
def test_even_in_an_outage_a_tag_stays_with_the_registry_unless_its_own_check_fails(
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
def test_although_all_checks_fail_a_request_tries_the_registry_first_if_it_can_come_back(
    make_node: MakeNode, entry: Entry, is_only_host: bool, resolver: str
) -> None:
    node = make_node(stale=ALL_TAGS)
    node.upstream.is_only_host = is_only_host
    node.upstream.go_down(TAG)
    node.upstream.result = CheckResult.FAILS  # so the registry no longer hangs
    node.upstream.registries.check_for_request(TAG, was_at_registry=True)
    assert node.upstream.registries.is_down(TAG)

    assert node.request_tag(entry=entry) == resolver


@pytest.mark.parametrize("stale", [NO_TAG, ALL_TAGS], ids=["usual tag", "stale tag"])
def test_an_attempt_whose_check_gets_a_digest_stays_with_the_registry_after_earlier_errors(
    make_node: MakeNode, stale: str
) -> None:
    node = make_node(stale=stale)

    for result in CheckResult.LIMITS, CheckResult.WORKS, CheckResult.WORKS:
        node.upstream.result = result
        assert node.failing_attempt() == "registry"
        node.pass_time()


def test_a_tag_belongs_to_its_spelling(make_node: MakeNode) -> None:
    """A host in capitals has tags of its own, and the same help in an outage."""
    node = make_node()
    in_capitals = replace(TAG, registry=TAG.registry.upper())
    node.upstream.go_down(in_capitals)
    assert node.failing_attempt(in_capitals) == "registry"

    node.store.put_image(in_capitals.image_name, NEW_IMAGE)

    assert node.failing_attempt(in_capitals) == "outage"
    assert node.store.resolve(TAG).target.digest == OLD_IMAGE.digest
    assert node.store.resolve(in_capitals).target.digest == NEW_IMAGE.digest


# -- which pulls cause a check, or show that the registry works --


def test_an_unwatched_pull_counts(make_node: MakeNode) -> None:
    """A stored image shows that its registry is up, although only the table of pulls has seen the request."""
    node = make_node()
    node.create_lease(NEW_IMAGE, is_lasting=True)
    node.pulls.record_request(Query(Kind.MANIFEST, TAG, begins_pull=True))
    node.pass_time()
    assert node.upstream.registries.summary() == {}

    node.store_tag(NEW_IMAGE)

    assert node.upstream.registries.summary() == {TAG.registry: "up"}


@pytest.mark.parametrize(
    ("is_open", "checked"), [(False, [TAG, UNHELD_TAG]), (True, [TAG])], ids=["with a token", "open"]
)
def test_an_open_mirror_checks_no_name_that_no_node_has(make_node: MakeNode, is_open: bool, checked: list[Key]) -> None:
    """Any client could make containerd send requests to any host."""
    node = make_node(is_open=is_open)

    node.failing_attempt(TAG)
    node.failing_attempt(UNHELD_TAG)
    node.pass_time()

    assert node.upstream.checked == checked


@pytest.mark.parametrize(("image", "is_checked"), [(OLD_IMAGE, False), (NEW_IMAGE, True)], ids=["present", "missing"])
def test_a_declined_pull_by_digest_causes_no_check_if_the_node_has_the_manifest(
    make_node: MakeNode, image: TestImage, is_checked: bool
) -> None:
    """The mirror declines such a pull only for a strict registry, and no later request shows that it has worked."""
    node = make_node()
    query = Query(Kind.MANIFEST, replace(TAG, reference=image.digest), begins_pull=True)
    node.create_lease(is_lasting=True)
    node.pulls.record_request(query)

    node.rule.record_decline(query)
    node.pass_time()

    assert bool(node.upstream.checked) is is_checked


# -- pull secrets --


@pytest.mark.parametrize("result_without_secret", [CheckResult.DENIES, CheckResult.LACKS, CheckResult.LIMITS])
def test_in_an_outage_behind_the_login_only_a_pod_with_a_valid_secret_gets_the_image(
    make_node: MakeNode, result_without_secret: CheckResult
) -> None:
    node = make_node()
    node.upstream.result = result_without_secret
    node.upstream.logins["right"] = CheckResult.SILENT

    assert node.failing_attempt(pod=Pod("right")) == "outage"
    assert node.failing_attempt(pod=Pod("wrong")) == "registry"
    assert node.failing_attempt(pod=Pod("")) == "registry"
    assert node.upstream.registries.summary() == {"docker.io": "down"}


@pytest.mark.parametrize(
    ("options", "address", "entry", "tag"),
    [
        pytest.param({"checks_with_secret": False}, MIRROR_ADDRESS, Entry.LAST, TAG, id="turned off"),
        pytest.param({}, OTHER_NODES_MIRROR, Entry.LAST, TAG, id="not on loopback"),
        pytest.param({}, "", Entry.LAST, TAG, id="unknown address"),
        pytest.param({}, MIRROR_ADDRESS, Entry.PLAIN, TAG, id="before the registry"),
        pytest.param({}, MIRROR_ADDRESS, Entry.SINGLE, TAG, id="single entry"),
        pytest.param({}, MIRROR_ADDRESS, Entry.LAST, UNHELD_TAG, id="no node has the tag"),
    ],
)
def test_the_mirror_asks_for_no_secret_if_that_is_forbidden_unsafe_or_useless(
    make_node: MakeNode, options: dict[str, Any], address: str, entry: Entry, tag: Key
) -> None:
    node = make_node(**options)
    node.upstream.result = CheckResult.DENIES
    pod = Pod("right", address)

    assert node.request_tag(tag, entry, pod) == "registry"

    assert not pod.was_asked


def test_a_request_goes_to_the_registry_if_its_time_is_up_before_an_outage_is_proved(make_node: MakeNode) -> None:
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
def test_a_refusal_is_named_as_the_cause_only_if_the_check_has_had_the_secret(
    make_node: MakeNode, tag: Key, address: str, expected_cause: str
) -> None:
    node = make_node()
    node.upstream.result = CheckResult.DENIES
    node.upstream.error = "401 Unauthorized"
    query = Query(Kind.MANIFEST, tag, begins_pull=True, entry=Entry.LAST, containerd_major=2)

    _action, cause = node.rule.choose(query, Pod("wrong", address))

    assert cause == expected_cause


# -- immutable tags --


@pytest.mark.parametrize(
    ("pattern", "resolver"), [(ALL_TAGS, "immutable"), ("nginx:m", "immutable"), ("v[0-9]", "registry")]
)
def test_the_cluster_resolves_a_tag_without_a_check_only_if_it_is_immutable(
    make_node: MakeNode, pattern: str, resolver: str
) -> None:
    node = make_node(immutable=pattern)

    assert node.rule.predict(TAG, has_holder=True).cluster_resolves is (resolver == "immutable")
    assert node.request_tag(entry=Entry.PLAIN) == resolver
    assert node.upstream.checked == []


def test_an_immutable_tag_whose_image_no_node_delivers_counts_as_stale_for_some_minutes(make_node: MakeNode) -> None:
    node = make_node(immutable=ALL_TAGS)
    node.upstream.result = CheckResult.LACKS
    assert node.failing_attempt() == "immutable"

    node.rule.record_decline(node.request_manifest(OLD_IMAGE))
    assert node.failing_attempt() == "registry"
    node.pass_time()
    assert node.failing_attempt() == "stale"
    assert node.failing_attempt(UNHELD_TAG) == "immutable"  # other tags are not affected

    node.pass_time(600)
    assert node.failing_attempt() == "immutable"


def test_an_incomplete_image_in_an_air_gap(make_node: MakeNode) -> None:
    """The tag stays immutable: its holder may only have been away for a moment, and no registry could resolve it."""
    node = make_node(immutable=ALL_TAGS, is_air_gap=True)
    assert node.failing_attempt() == "immutable"

    node.rule.record_decline(node.request_manifest(OLD_IMAGE))

    assert node.failing_attempt() == "immutable"


def test_a_part_of_another_image_is_missing(make_node: MakeNode) -> None:
    """A pod that pulls a new image from the same repository does not send an immutable tag to the registry."""
    node = make_node(immutable="nginx:main")
    assert node.failing_attempt() == "immutable"
    node.request_manifest(OLD_IMAGE)

    assert node.begin_attempt(UNHELD_TAG) == "registry"
    node.rule.record_decline(node.request_manifest(NEW_IMAGE))

    assert node.failing_attempt() == "immutable"


@pytest.mark.parametrize(("is_air_gap", "resolver"), [(True, "immutable"), (False, "registry")])
def test_the_cluster_resolves_a_tag_of_podman_only_in_an_air_gap(
    make_node: MakeNode, is_air_gap: bool, resolver: str
) -> None:
    """podman names its images `localhost/…`. Elsewhere, that may be a real registry on each node.

    Not even an outage of that registry lets the cluster resolve the tag there.
    """
    node = make_node(immutable=ALL_TAGS, is_air_gap=is_air_gap)
    tag = parse_image_name("localhost/app:1")
    node.store.put_image(tag.image_name, NEW_IMAGE)

    node.upstream.go_down(tag)

    assert node.failing_attempt(tag) == resolver
    assert node.rule.predict(tag, has_holder=True).cluster_resolves is is_air_gap


@pytest.mark.parametrize(
    ("immutable", "is_imported", "confirmed_s_ago", "import_age_s"),
    [
        pytest.param(ALL_TAGS, True, 50.0, 5, id="containerd marks it as imported"),
        pytest.param(ALL_TAGS, False, None, 5, id="it has no confirmation"),
        pytest.param(ALL_TAGS, False, 50.0, inf, id="pulled"),
        pytest.param(NO_TAG, True, None, inf, id="not immutable"),
    ],
)
def test_only_an_imported_immutable_tag_has_an_import_age(
    make_node: MakeNode, immutable: str, is_imported: bool, confirmed_s_ago: float | None, import_age_s: float
) -> None:
    node = make_node(immutable=immutable)
    node.store.inventory.put_image(Image(NAME, OLD_IMAGE.target, node.clock.now - 5, is_imported=is_imported))
    node.rule.confirmations.record_confirmation(TAG, OLD_IMAGE.digest, confirmed_s_ago)

    assert node.rule.import_age_s(TAG) == import_age_s
    assert node.rule.import_age_s(UNHELD_TAG) == inf


# -- stale tags --


@pytest.mark.parametrize("result", [CheckResult.DENIES, CheckResult.LIMITS, CheckResult.LACKS, CheckResult.UNKNOWN])
@pytest.mark.parametrize(
    ("stale", "resolvers"),
    [
        pytest.param(NO_TAG, ["registry", "registry", "registry"], id="usual tag"),
        pytest.param("nginx", ["registry", "stale", "registry"], id="stale tag"),
    ],
)
def test_the_cluster_resolves_only_the_attempt_after_a_failed_one_as_predicted(
    make_node: MakeNode, result: CheckResult, stale: str, resolvers: list[str]
) -> None:
    node = make_node(stale=stale)
    node.upstream.result = result

    for resolver in resolvers:
        assert node.rule.predict(TAG, has_holder=True).cluster_resolves is (resolver == "stale")
        assert node.failing_attempt() == resolver
        node.pass_time()


def test_the_cluster_resolves_one_retry_for_each_failed_attempt_of_several_pods(make_node: MakeNode) -> None:
    node = make_node(stale=ALL_TAGS)
    node.upstream.result = CheckResult.LIMITS
    for _ in range(3):
        assert node.failing_attempt() == "registry"
    node.pass_time()

    for _ in range(3):
        assert node.failing_attempt() == "stale"
        assert node.store_tag(OLD_IMAGE) == HOLDER_AGE_S
    assert node.failing_attempt() == "registry"


@pytest.mark.parametrize(
    ("password", "pause_s", "resolver"),
    [
        pytest.param("same", 8, "stale", id="a retry"),
        pytest.param("same", 7, "registry", id="so soon that it may be a replica"),
        pytest.param("same", 360, "registry", id="too late for a retry"),
        pytest.param("other", 8, "registry", id="another secret"),
    ],
)
def test_only_an_attempt_with_the_same_secret_after_the_pause_of_a_retry_is_resolved(
    make_node: MakeNode, password: str, pause_s: float, resolver: str
) -> None:
    node = make_node(stale=ALL_TAGS)
    node.upstream.result = CheckResult.LIMITS
    node.failing_attempt(pod=Pod("same"))

    node.pass_time(pause_s)

    assert node.failing_attempt(pod=Pod(password)) == resolver


@pytest.mark.parametrize(("entry", "second_resolver"), [(Entry.PLAIN, "registry"), (Entry.LAST, "stale")])
def test_only_a_request_after_the_registry_shows_that_an_attempt_has_failed(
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
        pytest.param("", MIRROR_ADDRESS, "stale", id="no secret"),
        pytest.param("wrong", "", "stale", id="the mirror cannot ask for the secret"),
    ],
)
def test_the_retry_after_a_401_is_resolved_unless_the_secret_of_the_pod_was_refused(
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
def test_a_stale_tag_stays_with_the_registry_if_the_second_secret_of_the_pod_works(
    make_node: MakeNode, refusal: CheckResult, show_success: Callable[..., object]
) -> None:
    """The mirror may see no sign of that success: a build leaves none, and neither does an image that is rejected."""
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


def test_a_pod_with_a_wrong_secret_does_not_get_the_old_image_while_another_pod_downloads_the_new_one(
    make_node: MakeNode,
) -> None:
    node = make_node(stale=ALL_TAGS)
    node.upstream.result = CheckResult.DENIES
    node.begin_slow_pull(TAG, NEW_IMAGE)

    for _ in range(3):
        assert node.failing_attempt(pod=Pod("wrong")) == "registry"
        node.pass_time()
