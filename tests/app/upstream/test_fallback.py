"""When the failures of a tag allow its fallback. `test_rule.py` adds the check."""

from itertools import count

import pytest

from app.oci.key import parse_image_name
from app.upstream.fallback import FailedTags
from app.upstream.health import ANSWER_TIMEOUT_S, FAILURE_TTL_S

TAG = parse_image_name("a.test/app:v1")
_CONNECTIONS = map(str, count())


@pytest.fixture
def tags() -> FailedTags:
    return FailedTags()


def redirect(tags: FailedTags, at: float) -> None:
    tags.redirected(TAG, next(_CONNECTIONS), at)


def fail(tags: FailedTags, at: float) -> bool:
    """Let a request go to the registry and come back. Return whether it may fall back."""
    redirect(tags, at)
    tags.failed(TAG, at)
    return tags.is_due(TAG, at)


@pytest.mark.parametrize(
    ("pause_s", "is_due"),
    [(ANSWER_TIMEOUT_S - 0.1, False), (ANSWER_TIMEOUT_S, True), (300, True), (FAILURE_TTL_S, False)],
)
def test_the_second_attempt(tags: FailedTags, pause_s: float, is_due: bool) -> None:
    """The first failure never falls back. The next one does if it can be the kubelet's next attempt."""
    assert [fail(tags, 0), fail(tags, pause_s)] == [False, is_due]


def test_several_secrets(tags: FailedTags) -> None:
    """Wrong secrets fail one after another in each attempt. If the last secret works, the tag never falls back."""
    for at in 0, 10, 30:
        assert not any(fail(tags, at + step / 10) for step in range(3))
        redirect(tags, at + 1)
        tags.worked(TAG)


@pytest.mark.parametrize("secrets", ["wrong right", "right wrong", "wrong right wrong"])
def test_a_success_that_nobody_reports(tags: FailedTags, secrets: str) -> None:
    """A request that does not come back may have got a digest, which an image verifier has then rejected."""
    for at in 0, 10, 30, 70:
        for step, secret in enumerate(secrets.split()):
            if secret == "right":
                redirect(tags, at + step / 10)
            else:
                assert not fail(tags, at + step / 10)


def test_failures_after_a_success(tags: FailedTags) -> None:
    """After an unreported success, it takes two failed attempts again."""
    fail(tags, 0)
    redirect(tags, 10)
    assert [fail(tags, 20), fail(tags, 30)] == [False, True]


def test_a_request_that_containerd_repeats(tags: FailedTags) -> None:
    """After a 401 or 429, it comes again on the same connection. That is no further pull."""
    fail(tags, 0)
    for _ in range(5):
        tags.redirected(TAG, "same", 10)
    tags.failed(TAG, 10)
    assert tags.is_due(TAG, 10)


@pytest.mark.parametrize("other_fails", [True, False])
def test_staggered_replicas(tags: FailedTags, other_fails: bool) -> None:
    """A request waits for one that is still at the registry, and falls back only if that fails too."""
    fail(tags, 0)
    redirect(tags, 10)
    assert not fail(tags, 10.1)
    assert tags.may_become_due(TAG, 10.1, now=11)
    if other_fails:
        tags.failed(TAG, 11)
    assert not tags.may_become_due(TAG, 10.1, now=11 if other_fails else 10 + ANSWER_TIMEOUT_S)
    assert tags.is_due(TAG, 10.1) is other_fails


def test_later_replicas_cause_no_wait(tags: FailedTags) -> None:
    """Otherwise a stream of replicas would hold a request for ever."""
    fail(tags, 0)
    fail(tags, 10)
    redirect(tags, 10.1)
    assert (tags.may_become_due(TAG, 10, now=10.2), tags.is_due(TAG, 10)) == (False, True)


def test_a_first_attempt_never_waits(tags: FailedTags) -> None:
    """Without an earlier failure, no concurrent request could make it fall back."""
    fail(tags, 0)
    redirect(tags, 0.1)
    fail(tags, 0.2)
    assert not tags.may_become_due(TAG, 0.2, now=0.2)


@pytest.mark.parametrize("pods", [1, 3])
def test_each_failure_allows_one_fallback(tags: FailedTags, pods: int) -> None:
    """After that, the registry gets its turn, so that the kubelet goes on to a pod's further secrets."""
    for _ in range(pods):
        fail(tags, 0)
    for _ in range(pods):
        assert fail(tags, 10)
        tags.used(TAG)
    assert not fail(tags, 20)


def test_strangers_evict_no_tag(tags: FailedTags) -> None:
    """Anybody can call the first entry with any number of names."""
    fail(tags, 0)
    for number in range(2000):
        tags.redirected(parse_image_name(f"a.test/app:{number}"), "stranger", 1)
    assert fail(tags, 10)
