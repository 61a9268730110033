"""Tests that invented image names do not displace what `Registries` knows about a real registry.

When a pull fails, the mirror checks its registry. It remembers the result, and while the checks fail, it *polls* the
registry: it repeats the check in the background. But any pod can pull `r1.test/app`, `r2.test/app` and so on without
end. So the mirror limits what it remembers and polls, and prefers the registries that really exist, because some node
has one of their images.

`FakeUpstream` holds the `registries` under test. Each check gets `upstream.result`, and its name is added to
`upstream.checked`.
"""

from collections.abc import Iterator

import gevent
import pytest

from app.oci.key import Key, parse_image_name
from app.outages.health import CHECK_INTERVAL_S
from app.outages.registries import MAX_TOTAL_RECORDS
from lab.fakes.upstream import FakeUpstream
from lab.images import build_image
from tests.app.outages.check_results import (
    GOT_5XX,
    GOT_NO_CONNECTION,
)

REAL_TAG = parse_image_name("a.test/app:v1")
#: The mirror remembers 256 registries, and 256 names of each. This is far more.
TOO_MANY_NAMES = 600
#: The mirror polls at most this many invented registries at a time.
MAX_POLLED = 16


@pytest.fixture
def upstream() -> Iterator[FakeUpstream]:
    upstream = FakeUpstream()
    yield upstream
    upstream.stop()


def _fail_pull(upstream: FakeUpstream, name: Key) -> None:
    """Let the mirror notice that a pull of this name has got no digest, and check its registry."""
    upstream.registries.check_unresolved_pull(name, began_at=upstream.clock())


@pytest.mark.parametrize(
    "name_pattern",
    [
        pytest.param("r{}.test/app:v1", id="invented registries"),
        pytest.param("a.test/app:invented-{}", id="invented tags"),
    ],
)
def test_invented_names_do_not_evict_the_outage_of_a_real_registry(upstream: FakeUpstream, name_pattern: str) -> None:
    upstream.registries.record_existence(REAL_TAG)
    upstream.begin_outage(found_by_pull_of=REAL_TAG)
    upstream.result = GOT_NO_CONNECTION

    for number in range(TOO_MANY_NAMES):
        _fail_pull(upstream, parse_image_name(name_pattern.format(number)))

    remembers_failed_pull = upstream.registries.health_of(REAL_TAG).is_suspect(REAL_TAG, upstream.clock())
    assert remembers_failed_pull
    assert upstream.registries.is_down(REAL_TAG)


def test_too_many_results_in_all_evict_the_largest_registry_and_not_the_oldest(upstream: FakeUpstream) -> None:
    upstream.result = GOT_5XX
    records_per_name = 2  # its latest check, and its run of failures
    name_count = MAX_TOTAL_RECORDS // records_per_name + 1
    names_per_registry = 250  # nearly as many as the mirror remembers of one registry
    invented = [Key.parse(f"r{number // names_per_registry}.test", "app", str(number)) for number in range(name_count)]

    for name in REAL_TAG, *invented:
        _fail_pull(upstream, name)

    assert upstream.registries.last_report(REAL_TAG)  # the oldest registry, with one name
    assert not upstream.registries.last_report(invented[0])  # the first of the large registries


def test_an_image_on_the_node_decides_between_down_and_unreachable(upstream: FakeUpstream) -> None:
    """The operator sees "down" for a registry that exists, and only "unreachable" for one that may be invented.

    Neither registry here has ever responded, and no peer has its tag. Either would show that it exists, too.
    """
    upstream.registries.store.put_image("a.test/other:v1", build_image([b"layer"]))

    upstream.begin_outage(found_by_pull_of=parse_image_name("a.test/app:v1"))
    assert upstream.registries.summary()["a.test"] == "down"

    upstream.begin_outage(found_by_pull_of=parse_image_name("invented.test/app:v1"))
    assert upstream.registries.summary()["invented.test"] == "unreachable"


def _let_each_poll_check_once() -> None:
    gevent.idle()  # the polls begin their pause
    gevent.sleep(CHECK_INTERVAL_S)
    gevent.idle()  # they make their checks


def test_a_real_registry_is_polled_although_invented_ones_have_taken_all_places(upstream: FakeUpstream) -> None:
    upstream.result = GOT_NO_CONNECTION
    upstream.registries.record_existence(REAL_TAG)
    invented = [parse_image_name(f"r{number}.test/app:v1") for number in range(25)]  # more than `MAX_POLLED`
    names = [*invented, REAL_TAG]
    for name in names:
        _fail_pull(upstream, name)
    assert len(upstream.checked) == len(names)  # each failed pull gets its first check
    upstream.checked.clear()

    _let_each_poll_check_once()

    assert REAL_TAG in upstream.checked
    assert len(upstream.checked) <= MAX_POLLED + 1  # the invented ones, and the real one
