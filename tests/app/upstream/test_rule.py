"""Tests for `TagRule`, which lets the cluster resolve a tag to a digest while the registry is down.

Normally the registry resolves a tag, since only it knows whether the tag has moved. containerd asks the mirror (Rykte
on this node) first, is declined, and asks the registry. If it gets no digest there, it comes back to the mirror. The
mirror has not seen the error, so it has containerd ask the registry again: a *check*. If checks fail for 10 s, that is
an *outage*, and the mirror responds with a digest that some node has.

`node.attempt_pull()` plays such a pull, and returns "outage" if the cluster resolves the tag, or else "registry". Each
check gets `node.upstream.result`. The node has `OLD_IMAGE` under `TAG`, and no node has `UNHELD_TAG`.

The other `test_rule_*.py` files have pull secrets, and the two options that need no outage.
"""

from dataclasses import replace

import pytest
from structlog.testing import capture_logs

from app.oci.entry import Entry
from app.oci.key import Key
from app.source import Kind, Query
from app.upstream.result import CheckResult
from lab.images import TestImage
from tests.app.upstream.check_results import GOT_5XX, TIMED_OUT
from tests.app.upstream.resolving_node import (
    ALL_TAGS,
    HOLDER_AGE_S,
    NEW_IMAGE,
    OLD_IMAGE,
    TAG,
    UNHELD_TAG,
    MakeNode,
)

# -- outages: the cluster steps in only if some node has the tag, and the request's own check fails --
# `go_down(name)` lets a pull of that name reveal that the registry hangs. All later checks time out too.


def test_in_an_outage_the_cluster_resolves_only_the_tags_that_some_node_has(make_node: MakeNode) -> None:
    node = make_node()
    node.upstream.go_down(UNHELD_TAG)

    with capture_logs() as lines:
        assert node.attempt_pull(TAG) == "outage"
        assert node.attempt_pull(UNHELD_TAG) == "registry"

    # The log tells the operator how long ago the registry last named this digest.
    (line,) = lines
    assert line["confirmed_s_ago"] == HOLDER_AGE_S


def test_an_attempt_waits_for_a_check_only_if_some_node_has_its_tag(make_node: MakeNode) -> None:
    """No outage is known yet. A check that finds one can save the pull only if the cluster has the image."""
    node = make_node()
    node.upstream.result = TIMED_OUT

    assert node.attempt_pull(UNHELD_TAG) == "registry"
    assert node.upstream.checked == []

    assert node.attempt_pull(TAG) == "outage"


#: A name in the same registry for which no check is made.
UNCHECKED_NAME = replace(TAG, reference=OLD_IMAGE.digest)


def test_an_expired_certificate_continues_an_outage_with_its_own_error(make_node: MakeNode) -> None:
    node = make_node()
    node.upstream.go_down(UNHELD_TAG)
    node.upstream.result = CheckResult.EXPIRED
    node.upstream.error = "x509"

    assert node.attempt_pull() == "outage"

    assert node.upstream.registries.errors() == {"docker.io": "x509"}
    assert node.upstream.registries.last_report(UNCHECKED_NAME).error == "x509"


def test_a_certificate_from_an_unknown_ca_ends_an_outage(make_node: MakeNode) -> None:
    node = make_node()
    node.upstream.go_down(UNHELD_TAG)
    node.upstream.result = CheckResult.UNTRUSTED
    node.upstream.error = "x509"

    assert node.attempt_pull() == "registry"

    assert node.upstream.registries.errors() == {}
    assert node.upstream.registries.last_report(UNCHECKED_NAME) is None


def test_a_tag_belongs_to_its_spelling(make_node: MakeNode) -> None:
    """`DOCKER.IO/…` has tags of its own, so a pod can't change the image of `docker.io/…` through that spelling."""
    node = make_node()
    in_capitals = replace(TAG, registry=TAG.registry.upper())
    node.upstream.go_down(in_capitals)
    assert node.attempt_pull(in_capitals) == "registry"  # `TAG` does not count, so no node has this tag

    node.store.put_image(in_capitals.image_name, NEW_IMAGE)

    assert node.attempt_pull(in_capitals) == "outage"
    assert node.store.resolve(TAG).target.digest == OLD_IMAGE.digest
    assert node.store.resolve(in_capitals).target.digest == NEW_IMAGE.digest


# -- the mirror's entries in hosts.toml --
# `PLAIN` stands before the registry, and `LAST` behind it. A node that can't list the mirror twice has only `SINGLE`,
# before the registry. `request_tag` sends one request to one entry.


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
    node = make_node(stale=ALL_TAGS)  # not even `--stale-tags` lets a pull skip the registry
    node.upstream.is_only_host = is_only_host
    node.upstream.go_down(TAG)
    node.upstream.result = GOT_5XX  # from now on, the registry fails fast and no longer hangs
    node.upstream.registries.check_for_request(TAG, was_at_registry=True)  # and the mirror sees that
    assert node.upstream.registries.is_down(TAG)

    assert node.request_tag(entry=entry) == resolver


# -- which pulls cause a check, or show that the registry works --

#: If a pull has no digest after 5 s, the mirror checks its registry in the background.
UNTIL_BACKGROUND_CHECK_S = 10


def test_an_unwatched_pull_counts(make_node: MakeNode) -> None:
    """A stored image shows that its registry is up, even if the rule has missed the pull's request for the tag."""
    node = make_node()
    node.create_lease(NEW_IMAGE, is_lasting=True)
    node.pulls.record_request(Query(Kind.MANIFEST, TAG, begins_pull=True))  # `node.rule` is not told
    node.pass_time(UNTIL_BACKGROUND_CHECK_S)
    assert node.upstream.registries.summary() == {}

    node.finish_pull(NEW_IMAGE)

    assert node.upstream.registries.summary() == {TAG.registry: "up"}


@pytest.mark.parametrize(
    ("is_open", "checked"), [(False, [TAG, UNHELD_TAG]), (True, [TAG])], ids=["with a token", "open"]
)
def test_an_open_mirror_checks_only_tags_that_some_node_has(
    make_node: MakeNode, is_open: bool, checked: list[Key]
) -> None:
    """An open mirror needs no token, so any client could otherwise make containerd send requests to any host."""
    node = make_node(is_open=is_open)

    node.attempt_pull(TAG)
    node.attempt_pull(UNHELD_TAG)
    node.pass_time(UNTIL_BACKGROUND_CHECK_S)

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
    node.pass_time(UNTIL_BACKGROUND_CHECK_S)

    has_made_check = node.upstream.checked != []
    assert has_made_check is is_checked
