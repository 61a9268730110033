"""Tests for `Claims`, by which a node says something like "this image is public", and its peers find that out."""

import gevent
import pytest

from app.grants.claims import ClaimQuery, ClaimReply
from app.peers.errors import Declined
from app.peers.messages import BadMessage
from tests.app.grants.granting_cluster import GrantingCluster, GrantingNode

CLAIM = "the image is public"
OTHER_CLAIM = "the image is for the secret 5f4dcc3b"


def _claim(node: GrantingNode, *claims: str, subject: str = "image") -> None:
    node.claims.replace(subject, dict.fromkeys(claims))


# -- finding a claim --


def test_a_node_finds_the_one_of_several_claims_that_a_peer_makes(cluster: GrantingCluster) -> None:
    _claim(cluster.add_node(), OTHER_CLAIM)

    assert cluster.add_node().claims.find([CLAIM, OTHER_CLAIM]) == OTHER_CLAIM


def test_no_peer_is_asked_unless_its_filter_matches(cluster: GrantingCluster) -> None:
    peer = cluster.add_node()
    _claim(peer, OTHER_CLAIM)

    assert cluster.add_node().claims.find([CLAIM]) is None
    assert peer.questions == []


def test_a_false_match_of_a_filter_confirms_nothing(cluster: GrantingCluster) -> None:
    peer = cluster.add_node()
    peer.matches_everything = True
    _claim(peer, OTHER_CLAIM)

    assert cluster.add_node().claims.find([CLAIM]) is None
    assert len(peer.questions) == 1


def test_false_matches_neither_hide_nor_delay_the_peer_with_the_claim(cluster: GrantingCluster) -> None:
    for _ in range(20):
        cluster.add_node().matches_everything = True
    _claim(cluster.add_node(), CLAIM)
    asker = cluster.add_node()

    with gevent.Timeout(0.1):
        assert asker.claims.find([CLAIM]) == CLAIM


def test_one_confirmation_is_enough(cluster: GrantingCluster) -> None:
    for _ in range(5):
        _claim(cluster.add_node(), CLAIM)

    assert cluster.add_node().claims.find([CLAIM]) == CLAIM
    assert sum(len(node.questions) for node in cluster.nodes) == 1


def test_a_message_does_not_show_the_claim(cluster: GrantingCluster) -> None:
    """A listener could test guesses of a password against its hash."""
    peer = cluster.add_node()
    _claim(peer, OTHER_CLAIM)

    cluster.add_node().claims.find([OTHER_CLAIM])

    (question,) = peer.questions
    assert b"5f4dcc3b" not in question + peer.reply(question)


# -- withdrawing a claim --


def test_a_claim_that_is_replaced_leaves_the_filter(cluster: GrantingCluster) -> None:
    peer = cluster.add_node()
    _claim(peer, CLAIM)

    _claim(peer)

    assert peer.filter.keys == {}


def test_a_withdrawn_claim_is_not_confirmed_while_it_is_still_in_the_filter(cluster: GrantingCluster) -> None:
    """A real filter loses a key only when it is rebuilt."""
    peer = cluster.add_node()
    peer.matches_everything = True
    _claim(peer, CLAIM, OTHER_CLAIM)

    _claim(peer, OTHER_CLAIM)

    asker = cluster.add_node()
    assert asker.claims.find([CLAIM]) is None
    assert asker.claims.find([OTHER_CLAIM]) == OTHER_CLAIM


def test_replacing_the_claims_of_one_subject_keeps_those_of_others(cluster: GrantingCluster) -> None:
    peer = cluster.add_node()
    _claim(peer, CLAIM, subject="first")

    _claim(peer, OTHER_CLAIM, subject="second")

    assert cluster.add_node().claims.find([CLAIM]) == CLAIM


def test_a_claim_of_two_subjects_lasts_until_both_have_withdrawn_it(cluster: GrantingCluster) -> None:
    peer = cluster.add_node()
    asker = cluster.add_node()
    for subject in "first", "second":
        _claim(peer, CLAIM, subject=subject)

    _claim(peer, subject="first")
    assert asker.claims.find([CLAIM]) == CLAIM

    _claim(peer, subject="second")
    assert peer.filter.keys == {}


# -- peers that fail --


def test_dead_peers_cost_a_moment_each_and_not_their_timeout(cluster: GrantingCluster) -> None:
    holders = [cluster.add_node() for _ in range(9)]
    for holder in holders:
        _claim(holder, CLAIM)
    for holder in holders[1:]:
        holder.die()
    askers = [cluster.add_node() for _ in range(5)]  # each asks the holders in another order

    for asker in askers:
        with gevent.Timeout(2.5):  # a dead peer's timeout is 10 s
            assert asker.claims.find([CLAIM]) == CLAIM

    assert any(holder.questions for holder in holders[1:])


def test_the_only_peer_with_the_claim_may_be_slow(cluster: GrantingCluster) -> None:
    """All nodes may be pulling the image from it."""
    peer = cluster.add_node()
    _claim(peer, CLAIM)
    reply_at_once = peer.reply

    def reply_late(body: bytes) -> bytes:
        cluster.pass_time(5)
        return reply_at_once(body)

    peer.reply = reply_late
    for _ in range(3):
        cluster.add_node().matches_everything = True

    assert cluster.add_node().claims.find([CLAIM]) == CLAIM


def test_the_filter_of_a_dead_peer_confirms_nothing(cluster: GrantingCluster) -> None:
    peer = cluster.add_node()
    _claim(peer, CLAIM)
    peer.die()

    assert cluster.add_node().claims.find([CLAIM]) is None


@pytest.mark.parametrize(
    "reply",
    [
        pytest.param(b"", id="empty"),
        pytest.param(b"true", id="no reply of this kind"),
        pytest.param(ClaimReply(("0" * 64,)).to_json(), id="another claim"),
    ],
)
def test_only_a_reply_that_names_the_claim_confirms_it(cluster: GrantingCluster, reply: bytes) -> None:
    peer = cluster.add_node()
    _claim(peer, CLAIM)
    peer.reply = lambda _body: reply

    assert cluster.add_node().claims.find([CLAIM]) is None


def test_a_peer_that_refuses_the_question_confirms_nothing(cluster: GrantingCluster) -> None:
    def refuse(_body: bytes) -> bytes:
        raise Declined("peer", 404, "does not answer")

    peer = cluster.add_node()
    _claim(peer, CLAIM)
    peer.reply = refuse

    assert cluster.add_node().claims.find([CLAIM]) is None


@pytest.mark.parametrize(
    "body",
    [pytest.param(b"[", id="no JSON"), pytest.param(ClaimQuery(("0",) * 100).to_json(), id="too many claims")],
)
def test_an_invalid_question_is_refused(cluster: GrantingCluster, body: bytes) -> None:
    with pytest.raises(BadMessage):
        cluster.add_node().claims.answer("ClaimQuery", body, "peer")


# -- the cluster's keys --


@pytest.mark.parametrize(
    ("askers_keys", "holders_keys", "found"),
    [
        pytest.param([b"old"], [b"old", b"new"], CLAIM, id="only the holder has added the new key"),
        pytest.param([b"old", b"new"], [b"old"], CLAIM, id="only the asker has added it"),
        pytest.param([b"old", b"new"], [b"new", b"old"], CLAIM, id="only the holder has put it first"),
        pytest.param([b"new", b"old"], [b"old", b"new"], CLAIM, id="only the asker has put it first"),
        pytest.param([b"new", b"old"], [b"new"], CLAIM, id="only the holder has removed the old key"),
        pytest.param([b"new"], [b"new", b"old"], CLAIM, id="only the asker has removed it"),
        pytest.param([b"new"], [b"old"], None, id="no common key"),
        pytest.param([], [], CLAIM, id="open mirrors without keys"),
    ],
)
def test_claims_are_found_at_each_step_of_a_key_rotation(
    cluster: GrantingCluster, askers_keys: list[bytes], holders_keys: list[bytes], found: str | None
) -> None:
    _claim(cluster.add_node(keys=holders_keys), CLAIM)

    assert cluster.add_node(keys=askers_keys).claims.find([CLAIM]) == found
