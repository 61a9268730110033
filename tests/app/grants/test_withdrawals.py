"""Tests for `Withdrawals`, by which all nodes end a secret's grant for an image when the registry has refused it.

`_refuse` tells one node of a refusal. The gossip takes `GOSSIP_S`, and reaches each node whose mirror runs.
"""

from dataclasses import replace

import pytest

from app.content.values import PullSecret
from app.grants.grantees import EVERYBODY, NODE, grantee_of
from app.hosts.kubelet import KubeletGrant
from app.names.withdrawals import TOPIC
from app.oci.key import Key, parse_image_name
from app.oci.secret_hash import hash_secret
from app.outages.result import CheckReport, CheckResult
from lab.images import TestImage
from tests.app.grants.granting_cluster import (
    GOSSIP_S,
    IMAGE,
    OTHER_IMAGE,
    POLL_S,
    REPOSITORY,
    GrantingCluster,
    GrantingNode,
    key_of,
)
from tests.app.outages.fake_containerd import Reply

KEY = key_of(IMAGE)
TAG = parse_image_name(f"{REPOSITORY}:main")
SECRET = PullSecret("id", "shop", "swordfish")
OTHER_SECRET = replace(SECRET, password="marlin")
DENIAL = CheckReport(CheckResult.DENIES)
#: By then, a node has sent a refusal, and all others have withdrawn the grant.
SPREAD_S = 3.0


def _pull(node: GrantingNode, image: TestImage = IMAGE, secret: PullSecret = SECRET) -> GrantingNode:
    node.cluster.pass_time(0.1)  # so that the pull comes after all earlier steps
    node.grants.record(node.store_image(image), grantee_of(secret, KEY))
    return node


def _refuse(node: GrantingNode, name: Key = KEY, secret: PullSecret = SECRET, report: CheckReport = DENIAL) -> None:
    node.cluster.pass_time(0.1)
    node.withdrawals.record_refusal(name, secret, report)
    node.cluster.pass_time(SPREAD_S)


def _has_grant(node: GrantingNode, image: Key = KEY, secret: PullSecret = SECRET) -> bool:
    return node.grants.find(image, [grantee_of(secret, image)]) is not None


# -- what a refusal withdraws --


@pytest.mark.parametrize("name", [TAG, KEY], ids=["by tag", "by digest"])
@pytest.mark.parametrize("is_at_holder", [False, True], ids=["on another node", "on a holder"])
def test_a_refusal_withdraws_the_grant_on_all_nodes(cluster: GrantingCluster, name: Key, is_at_holder: bool) -> None:
    """The holders have the image under other tags, which must not keep it open."""
    cluster.digests_by_tag[TAG] = IMAGE.digest
    holders = [_pull(cluster.add_node()) for _ in range(3)]
    other = cluster.add_node()

    _refuse(holders[0] if is_at_holder else other, name)

    assert [_has_grant(node) for node in cluster.nodes] == [False] * 4


@pytest.mark.parametrize(
    ("reply_for_digest", "keeps_grant"),
    [(Reply.DIGEST, True), (Reply.NO_CONNECTION, True), (Reply.HTTP_404, False), (Reply.HTTP_401, False)],
)
def test_a_tags_404_counts_only_if_its_digest_is_refused_too(
    cluster: GrantingCluster, reply_for_digest: Reply, keeps_grant: bool
) -> None:
    cluster.digests_by_tag[TAG] = IMAGE.digest
    cluster.registry.replies[KEY] = reply_for_digest
    holder = _pull(cluster.add_node())

    _refuse(cluster.add_node(), TAG, report=CheckReport(CheckResult.LACKS))

    assert _has_grant(holder) is keeps_grant


def test_a_filter_that_matches_by_mistake_hides_no_withdrawn_grant(cluster: GrantingCluster) -> None:
    holder = _pull(cluster.add_node())
    other = cluster.add_node()
    _refuse(other)

    other.matches_everything = True

    assert holder.grants.images_with_withdrawn_grant() == [KEY]


@pytest.mark.parametrize("grantee", [EVERYBODY, NODE])
def test_a_withdrawal_is_not_listed_if_its_pods_still_get_the_image(cluster: GrantingCluster, grantee: str) -> None:
    holder = _pull(cluster.add_node())
    _refuse(cluster.add_node())

    holder.grants.record(KEY, grantee)

    assert holder.grants.images_with_withdrawn_grant() == []


def test_a_grant_from_the_kubelets_record_is_withdrawn_too(cluster: GrantingCluster) -> None:
    holder = cluster.add_node()
    holder.store_image(IMAGE)
    holder.replace_kubelet_records(KubeletGrant(REPOSITORY, str(IMAGE.config.digest), hash_secret("shop", "swordfish")))
    assert _has_grant(holder)

    _refuse(cluster.add_node())

    assert not _has_grant(holder)


def test_a_withdrawal_outlasts_a_restart(cluster: GrantingCluster) -> None:
    holder = _pull(cluster.add_node())
    _refuse(cluster.add_node())

    holder.restart_mirror()

    assert not _has_grant(holder)


def test_a_refusal_reaches_the_nodes_in_the_middle_of_a_change_of_the_key(cluster: GrantingCluster) -> None:
    holder = _pull(cluster.add_node(keys=(b"new", b"old")))

    _refuse(cluster.add_node(keys=(b"old", b"new")))

    assert not _has_grant(holder)


# -- what it leaves alone --


def test_other_images_and_other_secrets_keep_their_grants(cluster: GrantingCluster) -> None:
    holder = _pull(cluster.add_node())
    _pull(holder, OTHER_IMAGE)
    _pull(holder, secret=OTHER_SECRET)
    elsewhere = holder.store_image(IMAGE, "a.test/shop/admin")
    holder.grants.record(elsewhere, grantee_of(SECRET, elsewhere))
    node = cluster.add_node()

    _refuse(node)

    assert not _has_grant(node)
    assert _has_grant(node, key_of(OTHER_IMAGE))
    assert _has_grant(node, secret=OTHER_SECRET)
    assert _has_grant(node, elsewhere)


@pytest.mark.parametrize("grantee", [EVERYBODY, NODE])
def test_the_grants_that_need_no_secret_stay(cluster: GrantingCluster, grantee: str) -> None:
    holder = _pull(cluster.add_node())
    holder.grants.record(KEY, grantee)
    node = cluster.add_node()

    _refuse(node)

    assert node.grants.find(KEY, [grantee]) == grantee


def test_a_wrong_secret_harms_no_grant_and_causes_no_message(cluster: GrantingCluster) -> None:
    holder = _pull(cluster.add_node())

    _refuse(cluster.add_node(), secret=OTHER_SECRET)

    assert cluster.broadcasts == []
    assert holder.questions == []
    assert _has_grant(holder)


def test_the_refusal_of_an_image_that_the_secret_never_had_causes_no_broadcast(cluster: GrantingCluster) -> None:
    _pull(cluster.add_node())

    _refuse(cluster.add_node(), key_of(OTHER_IMAGE))

    assert cluster.broadcasts == []


def test_a_tag_that_no_node_has_withdraws_nothing(cluster: GrantingCluster) -> None:
    holder = _pull(cluster.add_node())

    _refuse(cluster.add_node(), TAG)

    assert cluster.broadcasts == []
    assert _has_grant(holder)


def test_a_member_without_the_key_cannot_withdraw_a_grant(cluster: GrantingCluster) -> None:
    holder = _pull(cluster.add_node())
    stranger = _pull(cluster.add_node(keys=(b"guessed",)))

    _refuse(stranger)

    assert [topic for topic, _ in cluster.broadcasts] == [TOPIC]
    assert _has_grant(holder)


@pytest.mark.parametrize("payload", [b"", b"\xff" * 27, b"\xff" * 28, b"\xff" * 29])
def test_a_damaged_broadcast_changes_nothing(cluster: GrantingCluster, payload: bytes) -> None:
    holder = _pull(cluster.add_node())

    holder.withdrawals.receive(TOPIC, payload)
    cluster.pass_time(SPREAD_S)

    assert _has_grant(holder)


@pytest.mark.parametrize(("topic", "keeps_grant"), [(TOPIC, False), ("another topic", True)])
def test_a_refusal_counts_only_under_its_topic(cluster: GrantingCluster, topic: str, keeps_grant: bool) -> None:
    holder = _pull(cluster.add_node())
    holder.stop_mirror()  # so that it misses the broadcast
    _refuse(_pull(cluster.add_node()))
    holder.start_mirror()
    ((_, payload),) = cluster.broadcasts

    holder.withdrawals.receive(topic, payload)
    cluster.pass_time(SPREAD_S)

    assert _has_grant(holder) is keeps_grant


# -- the order of the registry's words --


def test_a_later_pull_on_a_node_that_lacks_the_image_earns_the_grant_again(cluster: GrantingCluster) -> None:
    holder = _pull(cluster.add_node())
    node = cluster.add_node()
    _refuse(node)

    _pull(node)
    cluster.pass_time(SPREAD_S)

    assert holder.grants.own_grantees(KEY) == set()
    assert _has_grant(holder)


def test_a_second_refusal_withdraws_the_grant_that_was_earned_again(cluster: GrantingCluster) -> None:
    _pull(cluster.add_node())
    node = cluster.add_node()
    _refuse(node)
    _pull(node)
    cluster.pass_time(10)

    _refuse(cluster.add_node())

    assert not _has_grant(node)


def test_a_pull_that_was_approved_before_the_refusal_earns_nothing_when_it_ends(cluster: GrantingCluster) -> None:
    _pull(cluster.add_node())
    slow = cluster.add_node()
    slow.store.put_blob(IMAGE.top.content, sources=(), committed_at=cluster.wall_clock())
    _refuse(cluster.add_node())

    _pull(slow)
    cluster.pass_time(SPREAD_S)

    assert not _has_grant(slow)


def test_a_clock_that_was_set_back_does_not_save_a_grant(cluster: GrantingCluster) -> None:
    holder = cluster.add_node()
    holder.store.put_blob(IMAGE.top.content, sources=(), committed_at=cluster.wall_clock() + 3600)
    _pull(holder)

    _refuse(cluster.add_node())

    assert not _has_grant(holder)


def test_a_manifest_of_unknown_age_does_not_save_a_grant(cluster: GrantingCluster) -> None:
    holder = cluster.add_node()
    holder.store.put_blob(IMAGE.top.content, sources=(), committed_at=None)
    _pull(holder)

    _refuse(cluster.add_node())

    assert not _has_grant(holder)


# -- the gossip --


def test_a_holder_that_has_missed_the_broadcast_hears_of_the_pods_next_attempt(cluster: GrantingCluster) -> None:
    _pull(cluster.add_node())
    away = _pull(cluster.add_node())
    node = cluster.add_node()
    away.stop_mirror()
    _refuse(node)
    away.start_mirror()
    cluster.pass_time(POLL_S)
    assert _has_grant(node)

    _refuse(node)

    assert not _has_grant(node)


def test_a_refusal_waits_for_the_gossips_budget(cluster: GrantingCluster) -> None:
    holder = _pull(cluster.add_node())
    cluster.has_gossip_budget = False
    _refuse(cluster.add_node())
    assert _has_grant(holder)

    cluster.has_gossip_budget = True
    cluster.pass_time(SPREAD_S)

    assert not _has_grant(holder)


@pytest.mark.parametrize("is_holder_old", [False, True], ids=["the holder withdraws", "an older mirror does not"])
def test_few_of_many_refused_nodes_send_a_broadcast(cluster: GrantingCluster, is_holder_old: bool) -> None:
    holder = _pull(cluster.add_node())
    if is_holder_old:
        holder.withdrawals.stop()
    nodes = [cluster.add_node() for _ in range(100)]

    for node in nodes:
        node.withdrawals.record_refusal(KEY, SECRET, DENIAL)
    cluster.pass_time(SPREAD_S + GOSSIP_S)

    assert 1 <= len(cluster.broadcasts) <= 10


def test_a_refusal_never_blocks_however_many_wait_for_their_broadcast(cluster: GrantingCluster) -> None:
    _pull(cluster.add_node())
    node = cluster.add_node()
    began_at = cluster.wall_clock()

    for _ in range(300):  # more than may wait
        node.withdrawals.record_refusal(KEY, SECRET, DENIAL)

    assert cluster.wall_clock() == began_at
