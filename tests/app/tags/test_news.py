"""Tests for the broadcast which says that a tag has moved: its bytes, and when a confirmation is worth one."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from app.access.access import Access
from app.tags.news import Holders, News, NewsBoard, Subject, decode, draw_delay_s, encode

SUBJECT = Subject(tag=2**64 - 1, platform=0)
OLD_IMAGE = 1
NEW_IMAGE = 2


def _macs(*keys: bytes):
    return Access(keys, clock=lambda: 0).disguise


# -- the bytes --


def test_the_receiver_dates_the_news_by_its_own_clock() -> None:
    payload = encode(News(SUBJECT, NEW_IMAGE, confirmed_at=98.5), _macs(b"key"), now=100)

    assert decode(payload, _macs(b"next key", b"key"), now=7000) == News(SUBJECT, NEW_IMAGE, confirmed_at=6998.5)


@pytest.mark.parametrize("keys", [(b"another key",), ()], ids=["another key", "no key"])
def test_a_member_without_the_key_cannot_mark_a_tag(keys: tuple[bytes, ...]) -> None:
    payload = encode(News(SUBJECT, NEW_IMAGE, confirmed_at=100), _macs(*keys), now=100)

    assert decode(payload, _macs(b"key"), now=100) is None


@given(st.binary(max_size=40))
def test_other_bytes_are_no_news(payload: bytes) -> None:
    assert decode(payload, _macs(b"key"), now=100) is None


# -- what is news --


@pytest.mark.parametrize(
    ("heard", "marked_at", "has_other_holder", "is_news"),
    [
        pytest.param(None, None, False, False, id="all holders agree"),
        pytest.param(None, None, True, True, id="a peer has another image"),
        pytest.param((NEW_IMAGE, 50), None, True, False, id="another node has told that peer"),
        pytest.param((OLD_IMAGE, 50), None, False, True, id="the last broadcast has named another image"),
        pytest.param((OLD_IMAGE, 150), None, True, False, id="that image was confirmed later"),
        pytest.param(None, 50, False, True, id="this image was marked"),
        pytest.param(None, 150, True, False, id="its mark is later than this slow pull"),
    ],
)
def test_whether_a_confirmation_is_news(
    heard: tuple[int, float] | None, marked_at: float | None, has_other_holder: bool, is_news: bool
) -> None:
    board = NewsBoard()
    if heard:
        board.record(News(SUBJECT, *heard), now=200)
    own = News(SUBJECT, NEW_IMAGE, confirmed_at=100)

    assert board.is_news(own, Holders(differ=has_other_holder), marked_at) is is_news


@pytest.mark.parametrize(
    ("heard_s_ago", "is_news"),
    [
        pytest.param(30, False, id="the deleted mark may still be in its filter"),
        pytest.param(300, True, id="it has missed the broadcast"),
    ],
)
def test_news_is_repeated_for_a_peer_that_keeps_its_mark(heard_s_ago: float, is_news: bool) -> None:
    board = NewsBoard()
    board.record(News(SUBJECT, OLD_IMAGE, confirmed_at=0), now=0)
    own = News(SUBJECT, OLD_IMAGE, confirmed_at=heard_s_ago)

    assert board.is_news(own, Holders(differ=False, have_mark=True), marked_at=None) is is_news


@pytest.mark.parametrize(
    ("heard_s_ago", "has_other_holder", "is_news"),
    [
        pytest.param(30, True, False, id="the rollout is still running"),
        pytest.param(300, True, True, id="the image returns after minutes"),
        pytest.param(300, False, False, id="no peer has another image"),
    ],
)
def test_whether_early_news_is_repeated(heard_s_ago: float, has_other_holder: bool, is_news: bool) -> None:
    subject = Subject.of_early_news(SUBJECT.tag)
    board = NewsBoard()
    board.record(News(subject, NEW_IMAGE, confirmed_at=0), now=0)
    own = News(subject, NEW_IMAGE, confirmed_at=heard_s_ago)

    assert board.is_news(own, Holders(has_other_holder, alone_since=heard_s_ago), marked_at=None) is is_news


def test_a_late_broadcast_does_not_replace_a_later_confirmation() -> None:
    board = NewsBoard()

    board.record(News(SUBJECT, NEW_IMAGE, confirmed_at=100), now=101)
    board.record(News(SUBJECT, OLD_IMAGE, confirmed_at=90), now=102)

    assert board.latest(SUBJECT).image == NEW_IMAGE


def test_a_tag_that_keeps_moving_gets_four_broadcasts_a_minute() -> None:
    board = NewsBoard()
    sent_at = []

    for now in range(70):
        if board.next_broadcast_at(SUBJECT) <= now:
            board.record(News(SUBJECT, image=now, confirmed_at=now), now)
            sent_at.append(now)

    assert sent_at == [0, 1, 2, 3, 15, 30, 45, 60]


def test_the_same_news_from_many_nodes_counts_once() -> None:
    board = NewsBoard()

    for _ in range(20):
        board.record(News(SUBJECT, NEW_IMAGE, confirmed_at=100), now=100)

    assert board.next_broadcast_at(SUBJECT) <= 100


def test_of_5000_nodes_with_the_same_news_few_send_it_before_they_hear_the_first() -> None:
    gossip_delay_s = 0.3
    rng = Random(1)
    sender_counts = []
    for _ in range(20):
        delays_s = sorted(draw_delay_s(5000, rng) for _ in range(5000))
        sender_counts.append(sum(delay_s < delays_s[0] + gossip_delay_s for delay_s in delays_s))

    assert sum(sender_counts) / len(sender_counts) < 10
    assert delays_s[-1] < 2.2
