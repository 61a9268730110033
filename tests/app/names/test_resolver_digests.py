"""Tests for how `NameResolver` treats a pull by digest, and an upgrade in which the mirrors have two protocol versions.

The registry approves a digest as it resolves a tag, so the cluster steps in only after the same proof of an outage. But
a digest can't be old, so it also does if it can't ask all nodes.
`test_resolver_grants.py` shows which pods it then serves.
"""

from dataclasses import replace

import gevent
import pytest

from app.oci.entry import Entry
from app.oci.key import Key
from app.outages.result import CheckResult
from tests.app.names.resolving_node import ALL_TAGS, NEW_IMAGE, OLD_IMAGE, TAG, MakeNode, Pod, TagOutcome
from tests.app.outages.check_results import (
    GOT_5XX,
    GOT_401,
    GOT_404,
    GOT_429,
    GOT_DIGEST,
    GOT_NO_CONNECTION,
    GOT_UNTRUSTED_CERTIFICATE,
    NO_RESULT,
)

DIGEST = replace(TAG, reference=OLD_IMAGE.digest)


def test_the_registry_approves_a_digest_that_the_node_has(make_node: MakeNode) -> None:
    node = make_node()

    assert node.begin_pull(DIGEST) is TagOutcome.LEFT_TO_REGISTRY
    assert node.upstream.checked == []


@pytest.mark.parametrize("result", [GOT_5XX, GOT_NO_CONNECTION])
def test_one_failure_does_not_open_a_digest(make_node: MakeNode, result: CheckResult) -> None:
    """The registry may only be restarting, and would then refuse a revoked secret."""
    node = make_node()
    node.upstream.result = result

    with gevent.Timeout(0.01, False):  # the mirror would repeat its check after `CHECK_INTERVAL_S`
        node.pull_with_registry_error(DIGEST)
        pytest.fail("the request has not waited for the proof of an outage")


@pytest.mark.parametrize("result", [GOT_DIGEST, GOT_401, GOT_404, GOT_429, GOT_UNTRUSTED_CERTIFICATE, NO_RESULT])
def test_the_cluster_does_not_overrule_a_registry_that_refuses_a_digest(
    make_node: MakeNode, result: CheckResult
) -> None:
    node = make_node()
    node.upstream.result = result

    for _attempt in range(3):
        assert node.pull_with_registry_error(DIGEST, pod=Pod("revoked")) is TagOutcome.LEFT_TO_REGISTRY
        node.wait_until_kubelet_retries()


def test_a_rate_limit_for_anonymous_requests_does_not_hide_the_refusal_of_a_secret(make_node: MakeNode) -> None:
    node = make_node()
    node.upstream.result = GOT_429
    node.upstream.result_by_password["revoked"] = GOT_401

    assert node.pull_with_registry_error(DIGEST, pod=Pod("revoked")) is TagOutcome.LEFT_TO_REGISTRY


def test_in_a_known_outage_a_digest_still_needs_a_check_of_its_own(make_node: MakeNode) -> None:
    node = make_node()
    node.upstream.begin_outage(found_by_pull_of=TAG)
    node.upstream.checked.clear()

    assert node.begin_pull(DIGEST) is TagOutcome.RESOLVED_IN_OUTAGE
    assert node.upstream.checked == [DIGEST]


def test_the_registry_approves_digests_again_after_its_outage(make_node: MakeNode) -> None:
    node = make_node()
    node.upstream.begin_outage(found_by_pull_of=TAG)
    node.upstream.result = GOT_DIGEST

    node.begin_pull(TAG)  # its check works

    assert node.begin_pull(DIGEST) is TagOutcome.LEFT_TO_REGISTRY


def test_at_a_single_entry_the_second_attempt_gets_the_digest(make_node: MakeNode) -> None:
    node = make_node()
    node.upstream.result = CheckResult.SILENT
    node.create_lease()
    assert node.request_tag(DIGEST, Entry.SINGLE) is TagOutcome.LEFT_TO_REGISTRY

    node.wait_until_kubelet_retries()

    assert node.request_tag(DIGEST, Entry.SINGLE) is TagOutcome.RESOLVED_IN_OUTAGE


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(replace(DIGEST, reference=NEW_IMAGE.digest), id="another digest"),
        pytest.param(replace(DIGEST, repository="library/redis"), id="another repository"),
    ],
)
def test_a_digest_that_no_node_has_in_this_repository_is_not_resolved(make_node: MakeNode, name: Key) -> None:
    node = make_node()
    node.upstream.begin_outage(found_by_pull_of=TAG)

    assert node.pull_with_registry_error(name) is TagOutcome.LEFT_TO_REGISTRY


def test_in_an_air_gap_every_pod_gets_a_digest(make_node: MakeNode) -> None:
    node = make_node(is_air_gap=True, shared_prefixes=())

    assert node.begin_pull(DIGEST) is TagOutcome.RESOLVED_AS_IMMUTABLE


# -- the patterns of `--immutable-tags` and `--stale-tags` --


@pytest.mark.parametrize(
    ("pattern", "outcome"),
    [
        pytest.param("@", TagOutcome.RESOLVED_AS_IMMUTABLE, id="digests"),
        pytest.param("[0-9a-f]{40}$", TagOutcome.LEFT_TO_REGISTRY, id="commit hashes"),
    ],
)
def test_an_immutable_digest_skips_the_registry_and_needs_no_grant(
    make_node: MakeNode, pattern: str, outcome: TagOutcome
) -> None:
    assert make_node(immutable=pattern, shared_prefixes=()).begin_pull(DIGEST) is outcome


@pytest.mark.parametrize("result", [GOT_404, GOT_429])
@pytest.mark.parametrize(
    ("pattern", "outcome"),
    [
        pytest.param(ALL_TAGS, TagOutcome.RESOLVED_AS_STALE, id="everything"),
        pytest.param("[0-9a-f]{40}$", TagOutcome.LEFT_TO_REGISTRY, id="commit hashes"),
    ],
)
def test_a_deleted_or_limited_digest_is_resolved_for_a_retry_only_if_it_is_stale(
    make_node: MakeNode, pattern: str, outcome: TagOutcome, result: CheckResult
) -> None:
    node = make_node(stale=pattern)
    node.upstream.result = result
    node.pull_with_registry_error(DIGEST)
    node.wait_until_kubelet_retries()

    assert node.pull_with_registry_error(DIGEST) is outcome


# -- an upgrade: a mirror of the other version may have a tag's newer image, and can't be asked --


@pytest.mark.parametrize(
    ("name", "options", "outcome"),
    [
        pytest.param(TAG, {}, TagOutcome.LEFT_TO_REGISTRY, id="a tag"),
        pytest.param(TAG, {"stale": ALL_TAGS}, TagOutcome.LEFT_TO_REGISTRY, id="a stale tag"),
        pytest.param(TAG, {"immutable": ALL_TAGS}, TagOutcome.RESOLVED_AS_IMMUTABLE, id="an immutable tag"),
        pytest.param(DIGEST, {}, TagOutcome.RESOLVED_IN_OUTAGE, id="a digest"),
    ],
)
def test_with_two_protocol_versions_the_cluster_resolves_only_digests_and_immutable_tags(
    make_node: MakeNode, name: Key, options: dict[str, str], outcome: TagOutcome
) -> None:
    node = make_node(**options)
    node.names.resolver.images.directory.has_other_protocol = True
    node.upstream.begin_outage(found_by_pull_of=TAG)

    assert node.pull_with_registry_error(name) is outcome
