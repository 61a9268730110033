"""Tests for the grants of nodes without a known pool, which may have different cloud identities.

Such nodes share a grant only if it has needed no more than the *node login*, which containerd adds by itself.
"""

import re

import pytest

from app.content.values import PullSecret
from app.grants.grantees import EVERYBODY, NODE, grantee_of
from app.hosts.kubelet import KubeletGrant
from app.oci.secret_hash import hash_secret
from tests.app.grants.granting_cluster import IMAGE, POLL_S, REPOSITORY, GrantingCluster, GrantingNode, key_of
from tests.app.outages.fake_containerd import Reply

KEY = key_of(IMAGE)
FOR_ALL_PODS = KubeletGrant(REPOSITORY, str(IMAGE.config.digest), None)
NO_LOGIN = ""
UNREADABLE = None
#: Long enough for a few nodes to make their checks.
SETTLED_S = 30.0


def _with_header(token: str) -> str:
    return f'header.X-Token = "{token}"\n[host."https://a.test".header]\nX-Token = "{token}"'


def _pull_without_secret(node: GrantingNode) -> GrantingNode:
    node.grants.record(node.store_image(IMAGE), NODE)
    return node


def _is_open(node: GrantingNode) -> bool:
    """Return whether a pod without a secret gets the image on this node in an outage."""
    return node.grants.find(KEY, [EVERYBODY, NODE]) is not None


def _admit_pod(node: GrantingNode) -> None:
    grantee = node.grants.find(KEY, [EVERYBODY, NODE])
    assert grantee is not None
    node.grants.record_admission(KEY, grantee)
    node.store_image(IMAGE)


# -- an empty login --


@pytest.mark.parametrize(
    ("holders_login", "askers_login", "is_open"),
    [
        pytest.param(NO_LOGIN, NO_LOGIN, True, id="neither has a login"),
        pytest.param(NO_LOGIN, "a", True, id="only the asker has one"),
        pytest.param(NO_LOGIN, UNREADABLE, True, id="the image needs none, and the asker's is unreadable"),
        pytest.param("a", "a", True, id="the same login"),
        pytest.param("a", "b", False, id="another login"),
        pytest.param("a", NO_LOGIN, False, id="only the holder has one"),
        pytest.param("a", UNREADABLE, False, id="the asker's is unreadable"),
        pytest.param(UNREADABLE, NO_LOGIN, False, id="the holder's is unreadable"),
        pytest.param(UNREADABLE, UNREADABLE, False, id="both are unreadable"),
    ],
)
def test_an_empty_login_counts_on_the_nodes_that_have_what_it_has_needed(
    cluster: GrantingCluster, holders_login: str | None, askers_login: str | None, is_open: bool
) -> None:
    holder = _pull_without_secret(cluster.add_node(pool="", password=holders_login))

    assert _is_open(holder)
    assert _is_open(cluster.add_node(pool="", password=askers_login)) is is_open


def test_a_grant_stays_with_the_login_that_has_earned_it(cluster: GrantingCluster) -> None:
    holder = _pull_without_secret(cluster.add_node(pool="", password="a"))

    holder.password = NO_LOGIN
    holder.restart_mirror()

    assert not _is_open(cluster.add_node(pool=""))
    assert _is_open(cluster.add_node(pool="", password="a"))


def test_a_login_that_was_unreadable_does_not_count_as_the_later_one(cluster: GrantingCluster) -> None:
    holder = _pull_without_secret(cluster.add_node(pool="", password=UNREADABLE))

    holder.password = NO_LOGIN
    holder.restart_mirror()

    assert not _is_open(cluster.add_node(pool=""))


@pytest.mark.parametrize(("pool", "other_pool"), [("", "blue"), ("blue", "")], ids=["no pool", "a pool"])
def test_a_grant_from_before_the_pool_is_known_follows_it(cluster: GrantingCluster, pool: str, other_pool: str) -> None:
    holder = _pull_without_secret(cluster.add_node(pool=None))

    holder.write_pool(pool)
    cluster.pass_time(POLL_S)

    assert _is_open(cluster.add_node(pool=pool))
    assert not _is_open(cluster.add_node(pool=other_pool))


def test_the_label_of_a_login_is_valid_in_containerd_and_differs_by_repository(cluster: GrantingCluster) -> None:
    holder = _pull_without_secret(cluster.add_node(pool="", password="swordfish"))

    holder.grants.record(holder.store_image(IMAGE, "a.test/shop/admin"), NODE)

    first, second = holder.store.contents[IMAGE.digest].grants
    assert re.fullmatch(r"[0-9a-f]{32}\.login-[0-9a-f]{32}", first)
    assert first.partition(".")[2] != second.partition(".")[2]


# -- the kubelet's record --


def test_a_record_for_all_pods_counts_only_on_its_node(cluster: GrantingCluster) -> None:
    holder = cluster.add_node(pool="")
    holder.store_image(IMAGE)

    holder.replace_kubelet_records(FOR_ALL_PODS)

    assert _is_open(holder)
    assert not _is_open(cluster.add_node(pool=""))


def test_a_pod_that_a_record_has_admitted_does_not_open_the_image_elsewhere(cluster: GrantingCluster) -> None:
    holder = cluster.add_node(pool="")
    holder.store_image(IMAGE)
    holder.replace_kubelet_records(FOR_ALL_PODS)

    _admit_pod(holder)
    holder.restart_mirror()

    assert not _is_open(cluster.add_node(pool=""))


@pytest.mark.parametrize(
    ("pool", "records", "other_grant_at", "is_closed"),
    [
        pytest.param("", [FOR_ALL_PODS], None, True, id="only a record"),
        pytest.param("", [FOR_ALL_PODS], "holder", False, id="the node has earned a grant too"),
        pytest.param("", [FOR_ALL_PODS], "peer", False, id="a peer has earned a grant"),
        pytest.param("", [], None, False, id="no grant, so a pool would not help"),
        pytest.param(None, [FOR_ALL_PODS], None, False, id="the pool is not known yet"),
    ],
)
def test_an_image_is_listed_as_closed_only_if_the_lack_of_a_pool_closes_it(
    cluster: GrantingCluster, pool: str | None, records: list[KubeletGrant], other_grant_at: str | None, is_closed: bool
) -> None:
    holder = cluster.add_node(pool=pool)
    holder.store_image(IMAGE)
    holder.replace_kubelet_records(*records)

    if other_grant_at:
        _pull_without_secret(holder if other_grant_at == "holder" else cluster.add_node(pool=""))

    assert holder.grants.images_closed_to_other_nodes() == ([KEY] if is_closed else [])


# -- copies --


@pytest.mark.parametrize(("holders_login", "is_open_to_all"), [(NO_LOGIN, True), ("a", False)], ids=["none", "login"])
def test_a_copy_is_as_wide_as_its_original(cluster: GrantingCluster, holders_login: str, is_open_to_all: bool) -> None:
    holder = _pull_without_secret(cluster.add_node(pool="", password=holders_login))

    _admit_pod(cluster.add_node(pool="", password="a"))
    holder.remove_name(KEY)

    assert _is_open(cluster.add_node(pool="", password="a"))
    assert _is_open(cluster.add_node(pool="")) is is_open_to_all


def test_a_secret_that_was_recorded_for_a_pull_by_a_logins_grant_opens_nothing(cluster: GrantingCluster) -> None:
    _pull_without_secret(cluster.add_node(pool="", password="a"))
    puller = cluster.add_node(pool="", password="a")
    _admit_pod(puller)

    puller.replace_kubelet_records(KubeletGrant(REPOSITORY, str(IMAGE.config.digest), hash_secret("any", "thing")))

    assert cluster.add_node(pool="").grants.find(KEY, [grantee_of(PullSecret("id", "any", "thing"), KEY)]) is None


# -- checks --


def _check(cluster: GrantingCluster, hosts_toml: str, *records: KubeletGrant) -> GrantingNode:
    holder = cluster.add_node(pool="", hosts_toml=hosts_toml)
    holder.store_image(IMAGE)
    holder.replace_kubelet_records(*records)
    holder.public_images.start()
    cluster.pass_time(SETTLED_S)
    return holder


@pytest.mark.parametrize("records", [[], [FOR_ALL_PODS]], ids=["no record", "a record does not replace the check"])
def test_a_check_with_a_header_counts_on_the_nodes_with_that_header(
    cluster: GrantingCluster, records: list[KubeletGrant]
) -> None:
    _check(cluster, _with_header("a"), *records)

    assert _is_open(cluster.add_node(pool="", hosts_toml=_with_header("a")))
    assert not _is_open(cluster.add_node(pool="", hosts_toml=_with_header("b")))
    assert not _is_open(cluster.add_node(pool=""))


def test_a_node_with_the_same_header_copies_the_grant_and_makes_no_check(cluster: GrantingCluster) -> None:
    _check(cluster, _with_header("a"))

    second = _check(cluster, _with_header("a"))

    assert second.grants.shared_grantees(KEY) == {NODE}
    assert len(cluster.registry.checks) == 1


def test_the_refusal_of_one_login_does_not_pause_the_checks_of_another(cluster: GrantingCluster) -> None:
    cluster.registry.reply = Reply.HTTP_401
    cluster.registry.accepts_credentials = False
    _check(cluster, _with_header("a"))
    cluster.registry.accepts_credentials = True

    assert _is_open(_check(cluster, _with_header("b")))
