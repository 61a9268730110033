"""The requests whose retry the first entry redirects."""

from dataclasses import replace

import pytest

from app.oci.entry import Entry
from app.oci.key import Digest, Key
from app.source import Client, Kind, Query
from app.upstream.health import FAILURE_TTL_S
from lab.fakes.store import FakeStore
from lab.fakes.upstream import FakeUpstream, make_retries, make_tag_rule

DIGEST = Digest.of(b"manifest")
DOWNLOAD = Query(Kind.MANIFEST, Key("a.test", "app", DIGEST), start=0, entry=Entry.SECOND)
HEAD = replace(DOWNLOAD, start=None, begins_pull=True)


class RetryBench:
    """The `Retries` of a mirror that has just declined a request."""

    def __init__(self, declined: Query) -> None:
        self.upstream = FakeUpstream()
        self.retries = make_retries(make_tag_rule(FakeStore(), upstream=self.upstream))
        self.retries.record_decline(declined)
        self.searched: list[Query] = []

    def request(self, query: Query, *, has_source: bool = False) -> bool:
        """Send the request to the first entry, and return whether it is redirected."""
        query = replace(query, entry=Entry.FIRST)
        self.retries.record_request(query, lambda each: self.searched.append(each) or has_source)
        return self.retries.redirects(query)


@pytest.mark.parametrize(("pause_s", "is_retry"), [(0, True), (300, True), (FAILURE_TTL_S, False)])
def test_a_retry(pause_s: float, is_retry: bool) -> None:
    """A declined request that comes again within the kubelet's longest pause has failed."""
    bench = RetryBench(DOWNLOAD)
    bench.upstream.clock.now += pause_s
    assert bench.request(DOWNLOAD) is is_retry


@pytest.mark.parametrize("has_source", [True, False])
def test_a_retry_causes_one_search(has_source: bool) -> None:
    """A client without the token can neither repeat the search nor choose its client. A hit prevents the redirect."""
    bench = RetryBench(replace(DOWNLOAD, client=Client(is_containerd=True)))
    assert [bench.request(DOWNLOAD, has_source=has_source) for _ in range(2)] == [not has_source] * 2
    assert [each.client.is_containerd for each in bench.searched] == [True]


@pytest.mark.parametrize(
    "other", [HEAD, replace(DOWNLOAD, key=Key("b.test", "app", DIGEST)), replace(DOWNLOAD, has_range=True)]
)
def test_another_request_is_no_retry(other: Query) -> None:
    """Neither the other method is one, nor the same digest in another registry, nor a range."""
    bench = RetryBench(DOWNLOAD)
    assert [bench.request(other), bench.request(DOWNLOAD)] == [False, True]


@pytest.mark.parametrize("query", [HEAD, DOWNLOAD])
def test_content_that_has_arrived(query: Query) -> None:
    """Its request has not failed."""
    bench = RetryBench(query)
    bench.retries.record_arrival(DIGEST)
    assert not bench.request(query)


def test_a_redirect_lasts_for_the_login() -> None:
    """containerd repeats the request after a 401. The attempt after that asks the peers again."""
    bench = RetryBench(DOWNLOAD)
    for is_redirected in True, True, False:
        assert bench.request(DOWNLOAD) is is_redirected
        bench.upstream.clock.now += 3


def test_no_redirect_to_a_registry_that_hangs() -> None:
    """containerd might never come back from it."""
    bench = RetryBench(DOWNLOAD)
    bench.upstream.go_down(DOWNLOAD.key)
    bench.upstream.stop()
    assert not bench.request(DOWNLOAD)
