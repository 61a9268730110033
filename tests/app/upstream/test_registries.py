"""Which checks are made. `tests/simulation/test_outages.py` has the cases in which time passes."""

from collections.abc import Iterator

import gevent
import pytest

from app.oci.key import Digest, Key, parse_image_name
from app.pulls.settings import LEASE_INTERVAL_S
from app.pulls.start import Lease, PullStart
from app.upstream.health import ANSWER_TIMEOUT_S, CHECK_INTERVAL_S, REFERRAL_TTL_S
from app.upstream.registries import MAX_TOTAL_ENTRIES
from app.upstream.result import CheckResult
from lab.fakes.upstream import FakeUpstream

TAG = parse_image_name("a.test/app:v1")
DIGEST = Digest.of(b"manifest")
MANIFEST = Key("a.test", "app", DIGEST)


@pytest.fixture
def upstream() -> Iterator[FakeUpstream]:
    upstream = FakeUpstream()
    yield upstream
    upstream.stop()


def pull(upstream: FakeUpstream, *, gets_digest: bool) -> None:
    """Leave the tag to the registry, and let the time for its answer pass."""
    upstream.registries.referred(TAG)
    if gets_digest:
        upstream.registries.came_back(MANIFEST, DIGEST)
    upstream.clock.now += ANSWER_TIMEOUT_S
    gevent.idle()


def test_a_healthy_registry_is_not_checked(upstream: FakeUpstream) -> None:
    """Neither a pull that gets its digest, nor one whose lease shows that it waits for a slot, causes a check."""
    pull(upstream, gets_digest=True)
    upstream.starts[TAG] = PullStart(TAG, 0.0, leases=[Lease("own", 0.0, may_have_digest=True)])
    pull(upstream, gets_digest=False)
    assert not upstream.registries.confirm_outage(TAG)
    assert upstream.checked == []
    assert upstream.registries.summary() == {"a.test": "up"}


@pytest.mark.parametrize(
    ("result", "words"),
    [
        (CheckResult.DENIES, CheckResult.DENIES.value),
        (CheckResult.LIMITS, "limits the rate"),
        (CheckResult.LACKS, "lacks the image"),
        (CheckResult.FAILS, "responds with a server error"),
        (CheckResult.WORKS, "see the pod's events"),
        (CheckResult.UNKNOWN, "see the pod's events"),
    ],
)
def test_why_a_pull_got_no_digest(upstream: FakeUpstream, result: CheckResult, words: str) -> None:
    """One check finds out why, and the attempt is listed with what it has shown."""
    upstream.result = result
    pull(upstream, gets_digest=False)
    assert upstream.checked == [TAG]
    assert [(name, words in problem) for name, problem in upstream.problems] == [(TAG, True)]


@pytest.mark.parametrize("result", [each for each in CheckResult if not each.is_failure])
def test_the_tag_is_checked_in_an_outage(upstream: FakeUpstream, result: CheckResult) -> None:
    """Even in an outage, a tag stays with the registry unless its own check fails."""
    upstream.go_down(parse_image_name("a.test/tenant:broken"))
    assert upstream.registries.is_down(MANIFEST)
    upstream.result = result
    assert not upstream.registries.confirm_outage(TAG)


@pytest.mark.parametrize(
    ("result", "last_pull", "can_deliver"),
    [
        (CheckResult.WORKS, None, True),
        *((result, True, False) for result in CheckResult if result.is_refusal),
        (CheckResult.DENIES, None, True),
        (CheckResult.DENIES, True, True),
        (CheckResult.DENIES, False, False),
        (CheckResult.UNKNOWN, None, False),
        (CheckResult.UNKNOWN, True, True),
        (CheckResult.UNKNOWN, False, False),
    ],
)
def test_can_deliver(upstream: FakeUpstream, result: CheckResult, last_pull: bool | None, can_deliver: bool) -> None:
    """A pull falls back only after one check of its manifest. If that can't tell, the pull's own tag decides."""
    upstream.result = result
    if last_pull is not None:
        pull(upstream, gets_digest=last_pull)
    assert [upstream.registries.can_deliver(MANIFEST) for _ in range(2)] == [False, False]
    gevent.idle()
    assert upstream.registries.can_deliver(MANIFEST) is can_deliver
    assert upstream.checked.count(MANIFEST) == 1


def test_an_earlier_pull_does_not_show_that_the_registry_is_up(upstream: FakeUpstream) -> None:
    """An outage may have begun since. Checks can't tell during an upgrade, when they reach the node's other mirror."""
    registries, upstream.result = upstream.registries, CheckResult.UNKNOWN
    pull(upstream, gets_digest=True)
    assert registries.stored(TAG, DIGEST, changed_s_ago=0.0, committed_s_ago=0.0) is not None
    for key in MANIFEST, Key("a.test", "other", Digest.of(b"other")):
        registries.can_deliver(key)
        gevent.idle()
        assert not registries.can_deliver(key)


def test_a_tag_that_was_never_stored_counts_only_for_a_time(upstream: FakeUpstream) -> None:
    """A build or a cancelled pull stores no tag, so the mirror does not see its end."""
    upstream.result = CheckResult.UNKNOWN
    pull(upstream, gets_digest=True)
    upstream.clock.now += REFERRAL_TTL_S
    upstream.registries.can_deliver(MANIFEST)
    gevent.idle()
    assert not upstream.registries.can_deliver(MANIFEST)


def test_a_tag_that_was_just_resolved_counts_until_the_check_ends(upstream: FakeUpstream) -> None:
    """That holds only for the tag's own manifest, and not again after a check has failed."""
    registries, upstream.result = upstream.registries, CheckResult.FAILS
    registries.referred(TAG)
    registries.came_back(MANIFEST, DIGEST)
    assert registries.can_deliver(MANIFEST)
    assert not registries.can_deliver(Key("a.test", "app", Digest.of(b"other")))
    gevent.idle()
    assert not registries.can_deliver(MANIFEST)
    upstream.clock.now += CHECK_INTERVAL_S
    assert not registries.can_deliver(MANIFEST)


@pytest.mark.parametrize("name", ["r{}.test/app:v1", "a.test/app:invented-{}"])
def test_invented_names_push_nothing_out(upstream: FakeUpstream, name: str) -> None:
    """The failed pull of a tag that a node has is remembered, however many other names a tenant pulls."""
    upstream.registries.referred(TAG, is_held=True)
    for number in range(600):
        upstream.registries.referred(parse_image_name(name.format(number)))
    upstream.clock.now += ANSWER_TIMEOUT_S
    assert upstream.registries.has_failed_pull(TAG)


def test_the_largest_registry_makes_way(upstream: FakeUpstream) -> None:
    """Each manifest of a repository may belong to each of its tags, so few pulls make many entries."""
    registries, tags = upstream.registries, [parse_image_name(f"b.test/app:{number}") for number in range(200)]
    failed = parse_image_name("b.test/other:v1")
    for tag in TAG, failed, *tags:
        registries.referred(tag, is_held=True)
    for number in range(MAX_TOTAL_ENTRIES // len(tags)):
        digest = Digest.of(bytes([number]))
        registries.came_back(parse_image_name(f"b.test/app@{digest}"), digest)
    registries.referred(tags[0])
    upstream.clock.now += ANSWER_TIMEOUT_S
    assert [registries.has_failed_pull(tag) for tag in (TAG, failed)] == [True, False]


def test_only_a_registry_that_has_worked_is_down(upstream: FakeUpstream) -> None:
    """The node's images show that after a restart. Any other name may be invented."""
    upstream.registries.has_image_from = lambda registry: registry == "a.test"
    for registry, state in ("a.test", "down"), ("invented.test", "unreachable"):
        upstream.go_down(parse_image_name(f"{registry}/app:v1"))
        assert upstream.registries.summary()[registry] == state


def test_invented_registries_are_not_checked_for_ever(upstream: FakeUpstream) -> None:
    """Each failed pull gets its check. Only a few registries get further ones, and the real one is among them."""
    upstream.result = CheckResult.SILENT  # each check moves the clock, so that the next one is due
    upstream.registries.referred(TAG, is_held=True)
    for number in range(25):
        upstream.registries.referred(parse_image_name(f"r{number}.test/app:v1"))
    upstream.clock.now += ANSWER_TIMEOUT_S
    gevent.idle()
    assert len(upstream.checked) == 26
    upstream.result, upstream.checked = CheckResult.UNREACHABLE, []
    upstream.clock.now += 20
    gevent.sleep(CHECK_INTERVAL_S)
    gevent.idle()
    assert TAG in upstream.checked
    assert len(upstream.checked) <= 16


@pytest.mark.parametrize("gets_digest", [False, True])
def test_a_slow_response_behind_a_login(upstream: FakeUpstream, gets_digest: bool) -> None:
    """An attempt has not failed while its lease is alive, and is never listed if it gets its digest after all."""
    upstream.result = CheckResult.DENIES
    upstream.starts[TAG] = PullStart(TAG, 0.0, leases=[lease := Lease("own", 0.0)])
    pull(upstream, gets_digest=False)
    assert (upstream.checked, upstream.problems, upstream.registries.has_failed_pull(TAG)) == ([TAG], [], False)
    if gets_digest:
        upstream.registries.came_back(MANIFEST, DIGEST)
    lease.ended_at = upstream.clock()
    gevent.sleep(LEASE_INTERVAL_S)
    gevent.idle()
    assert bool(upstream.problems) == upstream.registries.has_failed_pull(TAG) == (not gets_digest)


@pytest.mark.parametrize("result", [CheckResult.DENIES, CheckResult.WORKS, CheckResult.FAILS])
def test_a_client_without_a_lease(upstream: FakeUpstream, result: CheckResult) -> None:
    """Its silence proves nothing, so it has failed only if a check shows that the registry gives nothing."""
    upstream.result = result
    upstream.starts[TAG] = PullStart(TAG, 0.0, leases=[])
    pull(upstream, gets_digest=False)
    assert bool(upstream.problems) == upstream.registries.has_failed_pull(TAG) == (result is CheckResult.FAILS)


def test_registries_that_work_push_no_failed_pull_out(upstream: FakeUpstream) -> None:
    """A tenant's registry may work under any number of names."""
    upstream.registries.referred(TAG, is_held=True)
    for number in range(600):
        upstream.registries.referred(parse_image_name(f"r{number}.test/app:v1"))
        upstream.registries.came_back(Key(f"r{number}.test", "app", DIGEST), DIGEST)
    upstream.clock.now += ANSWER_TIMEOUT_S
    assert upstream.registries.has_failed_pull(TAG)
