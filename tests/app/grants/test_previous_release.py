"""Tests for what 0.1.0-rc.5 has left in containerd's labels, and for what its mirrors claim during an upgrade."""

import pytest

from app.grants.grantees import EVERYBODY, NODE, short_hash
from tests.app.grants.granting_cluster import DAY_S, IMAGE, REPOSITORY, GrantingCluster, GrantingNode, key_of
from tests.app.outages.fake_containerd import Reply

KEY = key_of(IMAGE)
#: Long enough for a few nodes to make their checks.
SETTLED_S = 30.0


def _label(name: str) -> str:
    return f"{short_hash(REPOSITORY)}.{name}"


def _upgrade(node: GrantingNode, *old_labels: str) -> GrantingNode:
    """Give the node the image with these labels, and start its mirror anew."""
    node.store_image(IMAGE)
    for name in old_labels:
        node.store.save_grant(IMAGE.digest, _label(name))
    node.restart_mirror()
    return node


def _add_old_peer(cluster: GrantingCluster, claim: str) -> None:
    cluster.add_node().claims.replace("the previous release", {claim: None})


# -- its grant for everybody, which a website may have given --


def test_the_old_label_for_everybody_opens_nothing(cluster: GrantingCluster) -> None:
    holder = _upgrade(cluster.add_node(), "everybody")

    assert holder.grants.find(KEY, [EVERYBODY, NODE]) is None
    assert holder.filter.keys == {}
    assert holder.grants.images_without_grant() == [KEY]


@pytest.mark.parametrize(
    ("reply", "grantees"),
    [pytest.param(Reply.DIGEST, {EVERYBODY}, id="public"), pytest.param(Reply.HTTP_401, set(), id="private")],
)
def test_a_check_decides_anew_and_leaves_the_old_label_for_a_rollback(
    cluster: GrantingCluster, reply: Reply, grantees: set[str]
) -> None:
    cluster.registry.reply = reply
    holder = _upgrade(cluster.add_node(), "everybody")

    holder.public_images.start()
    cluster.pass_time(SETTLED_S)

    assert holder.grants.own_grantees(KEY) == grantees
    assert _label("everybody") in holder.store.contents[IMAGE.digest].grants


def test_an_old_peers_grant_for_everybody_opens_nothing(cluster: GrantingCluster) -> None:
    _add_old_peer(cluster, f"grant {KEY} everybody")

    assert cluster.add_node().grants.find(KEY, [EVERYBODY, NODE]) is None


def test_an_old_peer_does_not_make_a_repository_public(cluster: GrantingCluster) -> None:
    _add_old_peer(cluster, f"public {REPOSITORY}")

    assert not cluster.add_node().grants.has_public_image_in(REPOSITORY)


def test_an_old_peers_pause_does_not_hold_up_the_new_check(cluster: GrantingCluster) -> None:
    midnight = int(cluster.wall_clock()) + DAY_S
    _add_old_peer(cluster, f"pause {REPOSITORY} {DAY_S} {midnight} everybody")
    cluster.registry.reply = Reply.DIGEST
    holder = _upgrade(cluster.add_node())

    holder.public_images.start()
    cluster.pass_time(SETTLED_S)

    assert holder.grants.own_grantees(KEY) == {EVERYBODY}


# -- its grant for the pool "", which all nodes without a label had in common --

WITH_HEADER = 'header.X-Token = "a"\n[host."https://a.test".header]\nX-Token = "a"'


def _is_open(node: GrantingNode) -> bool:
    return node.grants.find(KEY, [NODE]) is not None


def test_an_old_peers_grant_for_nodes_without_a_label_opens_nothing(cluster: GrantingCluster) -> None:
    _add_old_peer(cluster, f"grant {KEY} pool ")

    assert not _is_open(cluster.add_node(pool=""))


def test_an_old_peers_grant_for_a_pool_still_counts(cluster: GrantingCluster) -> None:
    _add_old_peer(cluster, f"grant {KEY} pool blue")

    assert _is_open(cluster.add_node(pool="blue"))


@pytest.mark.parametrize("labels", [["node"], ["node", "unproved"]], ids=["earned", "copied"])
def test_the_old_label_still_counts_in_a_pool(cluster: GrantingCluster, labels: list[str]) -> None:
    _upgrade(cluster.add_node(pool="blue"), *labels)

    assert _is_open(cluster.add_node(pool="blue"))


@pytest.mark.parametrize(("password", "is_open_to_all"), [("", True), ("a", False)], ids=["no login", "a login"])
def test_the_old_label_of_an_empty_login_gets_the_nodes_login(
    cluster: GrantingCluster, password: str, is_open_to_all: bool
) -> None:
    holder = _upgrade(cluster.add_node(pool="", password=password), "node")

    holder.password = ""  # a later change must not widen the grant
    holder.restart_mirror()

    assert _is_open(cluster.add_node(pool="", password=password))
    assert _is_open(cluster.add_node(pool="")) is is_open_to_all
    assert _label("node") in holder.store.contents[IMAGE.digest].grants


def test_the_old_label_waits_until_the_login_can_be_read(cluster: GrantingCluster) -> None:
    holder = _upgrade(cluster.add_node(pool="", password=None), "node")
    asker = cluster.add_node(pool="")
    assert not _is_open(asker)

    holder.password = ""
    holder.restart_mirror()

    assert _is_open(asker)


def test_an_old_copy_for_a_pod_counts_only_on_its_node(cluster: GrantingCluster) -> None:
    holder = _upgrade(cluster.add_node(pool=""), "node", "unproved")

    assert _is_open(holder)
    assert not _is_open(cluster.add_node(pool=""))


@pytest.mark.parametrize("is_accepted", [True, False], ids=["accepted", "refused"])
def test_the_old_label_of_a_node_with_a_header_spreads_only_after_a_check(
    cluster: GrantingCluster, is_accepted: bool
) -> None:
    """That release has copied a peer's grant in place of the check, also if it came from a record."""
    cluster.registry.accepts_credentials = is_accepted
    holder = _upgrade(cluster.add_node(pool="", hosts_toml=WITH_HEADER), "node")
    asker = cluster.add_node(pool="", hosts_toml=WITH_HEADER)
    assert not _is_open(asker)

    holder.public_images.start()
    cluster.pass_time(SETTLED_S)

    assert _is_open(asker) is is_accepted
