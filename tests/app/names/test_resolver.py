"""Tests for `NameResolver`, which lets the cluster resolve a tag to a digest while the registry is down.

Normally the registry resolves a tag, since only it knows whether the tag has moved. When the registry is down:

1. containerd asks the mirror for the tag. The mirror declines.
2. containerd asks the registry, gets an error, and comes back to the mirror.
3. The mirror has not seen that error, so it checks the registry.
4. If checks fail for 10 s, that is an outage, and the mirror responds with a digest that some node has.

The node has `OLD_IMAGE` under `TAG`, which is also the tag that a test pulls by default. Each check gets
`node.upstream.result`. After `begin_outage`, the registry hangs, so that result is a timeout.
"""

from dataclasses import replace

import pytest
from structlog.testing import capture_logs

from app.oci.entry import Entry
from app.outages.result import CheckReport, CheckResult
from tests.app.names.resolving_node import (
    ALL_TAGS,
    HOLDERS_CONFIRMATION_AGE_S,
    NEW_IMAGE,
    OLD_IMAGE,
    TAG,
    TAG_ON_NO_NODE,
    MakeNode,
    ResolvingNode,
    TagOutcome,
)
from tests.app.outages.check_results import (
    GOT_5XX,
    GOT_EXPIRED_CERTIFICATE,
    GOT_UNTRUSTED_CERTIFICATE,
    TIMED_OUT,
)

# -- outages: the cluster steps in only if some node has the tag, and the request's own check fails --


def test_in_an_outage_the_cluster_resolves_only_the_tags_that_some_node_has(make_node: MakeNode) -> None:
    node = make_node()
    node.upstream.begin_outage(found_by_pull_of=TAG_ON_NO_NODE)

    with capture_logs() as lines:
        assert node.pull_with_registry_error(TAG) is TagOutcome.RESOLVED_IN_OUTAGE
        assert node.pull_with_registry_error(TAG_ON_NO_NODE) is TagOutcome.LEFT_TO_REGISTRY

    # The log tells the operator how long ago the registry last named this digest.
    (line,) = lines
    assert line["confirmed_s_ago"] == HOLDERS_CONFIRMATION_AGE_S


@pytest.mark.parametrize(
    ("options", "is_reported"),
    [pytest.param({}, True, id="an ordinary tag"), pytest.param({"immutable": ALL_TAGS}, False, id="an immutable tag")],
)
def test_only_a_resolution_that_needs_the_outage_is_reported_as_such(
    make_node: MakeNode, options: dict[str, str], is_reported: bool
) -> None:
    """Only such a tag may be deleted later. Those of an air gap are immutable."""
    node = make_node(**options)
    node.upstream.begin_outage(found_by_pull_of=TAG_ON_NO_NODE)
    reported = []
    node.names.resolved_in_outage.connect(lambda name, _digest: reported.append(name))

    assert node.pull_with_registry_error(TAG) is not TagOutcome.LEFT_TO_REGISTRY

    assert reported == ([TAG] if is_reported else [])


def test_a_pull_looks_for_an_outage_only_if_some_node_has_its_tag(make_node: MakeNode) -> None:
    """No outage is known yet. A check that finds one can save the pull only if the cluster has the image."""
    node = make_node()
    node.upstream.result = TIMED_OUT

    assert node.pull_with_registry_error(TAG_ON_NO_NODE) is TagOutcome.LEFT_TO_REGISTRY
    assert node.upstream.checked == []

    assert node.pull_with_registry_error(TAG) is TagOutcome.RESOLVED_IN_OUTAGE


# -- certificates --


def _report_of_whole_registry(node: ResolvingNode) -> CheckReport | None:
    """Return the last check of the registry's outage, if it has one. That is the report for any unchecked name."""
    unchecked_name = replace(TAG, reference=OLD_IMAGE.digest)
    return node.upstream.registries.last_report(unchecked_name)


def test_an_expired_certificate_continues_an_outage_and_becomes_its_cause(make_node: MakeNode) -> None:
    """An expired certificate is a fault of the registry, so it counts like the timeouts before it."""
    node = make_node()
    node.upstream.begin_outage(found_by_pull_of=TAG_ON_NO_NODE)
    node.upstream.result = GOT_EXPIRED_CERTIFICATE
    node.upstream.error = "x509"

    assert node.pull_with_registry_error() is TagOutcome.RESOLVED_IN_OUTAGE

    assert node.upstream.registries.errors() == {"docker.io": "x509"}
    assert _report_of_whole_registry(node).error == "x509"


def test_a_certificate_from_an_unknown_ca_ends_an_outage(make_node: MakeNode) -> None:
    """The registry responds again. That the node does not trust it points to a wrong setting, and is no outage."""
    node = make_node()
    node.upstream.begin_outage(found_by_pull_of=TAG_ON_NO_NODE)
    node.upstream.result = GOT_UNTRUSTED_CERTIFICATE
    node.upstream.error = "x509"

    assert node.pull_with_registry_error() is TagOutcome.LEFT_TO_REGISTRY

    assert node.upstream.registries.errors() == {}
    assert _report_of_whole_registry(node) is None


# -- a registry's name in capitals --


def test_a_tag_belongs_to_its_spelling(make_node: MakeNode) -> None:
    """`DOCKER.IO/library/nginx:main` and `docker.io/library/nginx:main` count as two different tags.

    Otherwise a pod that pulls the first could change the image that other pods get for the second.
    """
    node = make_node()
    in_capitals = replace(TAG, registry=TAG.registry.upper())
    node.upstream.begin_outage(found_by_pull_of=in_capitals)
    # The node has the tag only in small letters, which does not count.
    assert node.pull_with_registry_error(in_capitals) is TagOutcome.LEFT_TO_REGISTRY

    node.store.put_image(in_capitals.image_name, NEW_IMAGE)

    assert node.pull_with_registry_error(in_capitals) is TagOutcome.RESOLVED_IN_OUTAGE
    assert node.store.resolve(TAG).target.digest == OLD_IMAGE.digest
    assert node.store.resolve(in_capitals).target.digest == NEW_IMAGE.digest


# -- the mirror's entries in hosts.toml --
# `PLAIN` is the entry before the registry (step 1), and `LAST` the one after it (step 2). A node that can't list the
# mirror twice has only `SINGLE`, before the registry. `is_only_host` means that no cache is listed beside the registry.


@pytest.mark.parametrize("entry", [Entry.PLAIN, Entry.SINGLE, Entry.LAST])
@pytest.mark.parametrize("result", [each for each in CheckResult if not each.is_failure])
def test_a_tag_stays_with_the_registry_in_an_outage_unless_its_own_check_fails(
    make_node: MakeNode, result: CheckResult, entry: Entry
) -> None:
    node = make_node()
    node.upstream.begin_outage(found_by_pull_of=TAG_ON_NO_NODE)

    node.upstream.result = result  # no failure: a digest or a 404, for example

    assert node.request_tag(entry=entry) is TagOutcome.LEFT_TO_REGISTRY


def _node_whose_registry_fails_fast(make_node: MakeNode, *, is_only_host: bool) -> ResolvingNode:
    """Return a node that knows of an outage, in which the registry responds at once with a 5xx."""
    node = make_node(stale=ALL_TAGS)  # so that the tests show that even `--stale-tags` does not skip the registry
    node.upstream.is_only_host = is_only_host
    node.upstream.begin_outage(found_by_pull_of=TAG)

    # The registry stops hanging and fails fast instead, which the mirror sees in its next check.
    node.upstream.result = GOT_5XX
    node.upstream.registries.check_for_request(TAG, was_at_registry=True)
    assert node.upstream.registries.is_down(TAG)
    return node


@pytest.mark.parametrize(
    ("entry", "is_only_host", "outcome"),
    [
        pytest.param(Entry.PLAIN, True, TagOutcome.LEFT_TO_REGISTRY, id="before the registry"),
        pytest.param(Entry.SINGLE, False, TagOutcome.LEFT_TO_REGISTRY, id="single entry before several hosts"),
        pytest.param(Entry.LAST, False, TagOutcome.RESOLVED_IN_OUTAGE, id="after the registry"),
    ],
)
def test_a_registry_that_fails_fast_is_asked_first_despite_its_outage(
    make_node: MakeNode, entry: Entry, is_only_host: bool, outcome: TagOutcome
) -> None:
    """A quick error costs the pull little, and the real request may work where checks fail."""
    node = _node_whose_registry_fails_fast(make_node, is_only_host=is_only_host)

    assert node.request_tag(entry=entry) is outcome


def test_a_single_entry_before_the_only_host_skips_a_registry_that_fails_fast(make_node: MakeNode) -> None:
    """The request would never come back to the mirror, so the pull would fail."""
    node = _node_whose_registry_fails_fast(make_node, is_only_host=True)

    assert node.request_tag(entry=Entry.SINGLE) is TagOutcome.RESOLVED_IN_OUTAGE
