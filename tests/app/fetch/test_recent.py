"""Content that was sent without verification and is requested again."""

import pytest

from app.fetch.recent import RecentDownloads
from app.oci.key import Digest
from tests.fake_clock import FakeClock

DIGEST, OTHER = Digest.of(b"layer"), Digest.of(b"other")


@pytest.fixture
def clock() -> FakeClock:
    """The clock of the history."""
    return FakeClock()


def test_requested_again(clock: FakeClock) -> None:
    """Content is doubtful if it was sent without verification before."""
    history = RecentDownloads(clock)
    assert not history.is_doubtful(DIGEST)
    history.sent_unverified(DIGEST, {"a", "b"})
    assert history.is_doubtful(DIGEST)
    assert not history.is_doubtful(OTHER)


def test_looked_at_since(clock: FakeClock) -> None:
    """Content is doubtful if its last download came from a peer whose bytes have not been verified."""
    history = RecentDownloads(clock)
    history.sent_unverified(DIGEST, {"a", "b"})
    history.right(DIGEST, "a")
    assert history.is_doubtful(DIGEST)
    history.sent_unverified(DIGEST, {"a"})
    assert not history.is_doubtful(DIGEST)
    history.sent_unverified(DIGEST, {"c"})
    assert history.is_doubtful(DIGEST)


def test_arrived(clock: FakeClock) -> None:
    """Content that containerd has stored is not doubtful, even if the same peers send it again later."""
    history = RecentDownloads(clock)
    history.sent_unverified(DIGEST, {"a"})
    history.arrived(DIGEST)
    assert not history.is_doubtful(DIGEST)
    history.sent_unverified(DIGEST, {"a"})
    assert not history.is_doubtful(DIGEST)


def test_forgotten(clock: FakeClock) -> None:
    """Records of downloads and of verified bytes are used for ten minutes."""
    history = RecentDownloads(clock)
    history.sent_unverified(DIGEST, {"a"})
    clock.now += 599.0
    assert history.is_doubtful(DIGEST)
    clock.now += 1.0
    assert not history.is_doubtful(DIGEST)
    history.right(DIGEST, "a")
    clock.now += 600.0
    history.sent_unverified(DIGEST, {"a"})
    assert history.is_doubtful(DIGEST)


def test_bounded(clock: FakeClock) -> None:
    """The oldest records are deleted first."""
    history = RecentDownloads(clock, maximum=2)
    digests = [Digest.of(bytes([number])) for number in range(3)]
    for digest in digests:
        history.sent_unverified(digest, {"a"})
        history.right(digest, "b")
    assert [history.is_doubtful(digest) for digest in digests] == [False, True, True]
