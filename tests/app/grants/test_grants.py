"""Tests for `Grants`, which knows to whom a registry has given an image, so that an outage opens it to nobody else.

A grant is for one `repository@digest`, and for one *grantee*: `EVERYBODY`, the pods of the node's pool (`NODE`), or
those with one pull secret. `test_logins.py` and `test_public_images.py` show how a node earns one.
"""

import re
from dataclasses import replace

import pytest

from app.content.values import PullSecret
from app.grants.grantees import EVERYBODY, NODE, grantee_of
from app.hosts.exchange import GRANTS_FILE
from app.hosts.kubelet import KubeletGrant
from app.oci.admission import Admission
from app.oci.key import Key
from app.oci.secret_hash import hash_secret
from lab.fakes.permissive import make_admission
from lab.images import build_image, build_index
from tests.app.grants.granting_cluster import (
    IMAGE,
    OTHER_IMAGE,
    POLL_S,
    REPOSITORY,
    GrantingCluster,
    GrantingNode,
    key_of,
)

KEY = key_of(IMAGE)
SECRET = PullSecret("id", "shop", "swordfish")
WITH_SECRET = grantee_of(SECRET, KEY)
EACH_GRANTEE = pytest.mark.parametrize("grantee", [EVERYBODY, NODE, WITH_SECRET], ids=["everybody", "pool", "secret"])


def _give_image_with_grant(node: GrantingNode, grantee: str) -> GrantingNode:
    node.grants.record(node.store_image(IMAGE), grantee)
    return node


def _finds(node: GrantingNode, grantee: str, image: Key = KEY) -> bool:
    return node.grants.find(image, [grantee]) == grantee


# -- what a grant covers --


@EACH_GRANTEE
def test_the_holder_and_its_peers_find_a_grant(cluster: GrantingCluster, grantee: str) -> None:
    holder = _give_image_with_grant(cluster.add_node(), grantee)

    assert _finds(holder, grantee)
    assert _finds(cluster.add_node(), grantee)


@EACH_GRANTEE
@pytest.mark.parametrize(
    "repository",
    [
        pytest.param("a.test/shop/admin", id="another repository"),
        pytest.param("b.test/shop/web", id="another registry"),
        pytest.param("a.test:5000/shop/web", id="another port"),
        pytest.param("A.test/shop/web", id="another spelling"),
    ],
)
def test_a_grant_does_not_cover_the_same_digest_in_another_repository(
    cluster: GrantingCluster, repository: str, grantee: str
) -> None:
    holder = _give_image_with_grant(cluster.add_node(), grantee)

    elsewhere = holder.store_image(IMAGE, repository)

    assert not _finds(holder, grantee, elsewhere)
    assert not _finds(cluster.add_node(), grantee, elsewhere)


@EACH_GRANTEE
def test_a_grant_does_not_cover_another_image_of_the_repository(cluster: GrantingCluster, grantee: str) -> None:
    holder = _give_image_with_grant(cluster.add_node(), grantee)

    other = holder.store_image(OTHER_IMAGE)

    assert not _finds(holder, grantee, other)
    assert not _finds(cluster.add_node(), grantee, other)


@pytest.mark.parametrize(
    "grantee",
    [
        pytest.param(EVERYBODY, id="everybody"),
        pytest.param(NODE, id="the pool"),
        pytest.param(grantee_of(replace(SECRET, password="wrong"), KEY), id="another password"),
        pytest.param(grantee_of(replace(SECRET, username="other"), KEY), id="another user"),
    ],
)
def test_the_grant_of_a_secret_covers_nobody_else(cluster: GrantingCluster, grantee: str) -> None:
    holder = _give_image_with_grant(cluster.add_node(), WITH_SECRET)
    holder.matches_everything = True

    assert not _finds(holder, grantee)
    assert not _finds(cluster.add_node(), grantee)


def test_identity_tokens_are_told_apart() -> None:
    first = PullSecret("id", identity_token="first")
    second = PullSecret("id", identity_token="second")

    assert grantee_of(first, KEY) != grantee_of(second, KEY)


def test_a_grantee_does_not_show_that_two_repositories_have_the_same_secret() -> None:
    assert grantee_of(SECRET, KEY) != grantee_of(SECRET, key_of(IMAGE, "a.test/shop/admin"))


def test_a_public_image_makes_only_its_own_repository_public(cluster: GrantingCluster) -> None:
    node = _give_image_with_grant(cluster.add_node(), EVERYBODY)

    private = node.store_image(IMAGE, "a.test/shop/admin")

    assert node.grants.has_public_image_in(REPOSITORY)
    assert not node.grants.has_public_image_in(private.repository_name)


# -- pools; `test_without_pool.py` has the nodes that lack one --


@pytest.mark.parametrize(
    ("holders_pool", "askers_pool", "is_found"),
    [
        pytest.param("blue", "blue", True, id="the same pool"),
        pytest.param("blue", "green", False, id="another pool"),
        pytest.param("", "blue", False, id="only the asker has a label"),
        pytest.param("blue", "", False, id="only the holder has a label"),
        pytest.param("", None, False, id="the asker's pool is unknown"),
        pytest.param(None, "", False, id="the holder's pool is unknown"),
        pytest.param(None, None, False, id="both are unknown"),
    ],
)
def test_the_grant_of_a_pool_is_found_only_in_that_pool(
    cluster: GrantingCluster, holders_pool: str | None, askers_pool: str | None, is_found: bool
) -> None:
    _give_image_with_grant(cluster.add_node(pool=holders_pool), NODE)

    assert cluster.add_node(pool=askers_pool).grants.find(KEY, [NODE]) == (NODE if is_found else None)


@pytest.mark.parametrize("grantee", [EVERYBODY, WITH_SECRET], ids=["everybody", "secret"])
def test_other_grants_do_not_depend_on_the_pool(cluster: GrantingCluster, grantee: str) -> None:
    _give_image_with_grant(cluster.add_node(pool=None), grantee)

    assert _finds(cluster.add_node(pool="green"), grantee)
    assert _finds(cluster.add_node(pool=None), grantee)


def test_a_grant_serves_its_own_node_at_once_and_the_pool_when_that_is_known(cluster: GrantingCluster) -> None:
    holder = _give_image_with_grant(cluster.add_node(pool=None), NODE)
    assert _finds(holder, NODE)

    holder.write_pool("blue")
    cluster.pass_time(POLL_S)

    assert _finds(cluster.add_node(pool="blue"), NODE)


# -- the kubelet's records, which name an image by the digest of its config --


def _record(secret: PullSecret | None, repository: str = REPOSITORY) -> KubeletGrant:
    secret_hash = None if secret is None else hash_secret(secret.username, secret.password)
    return KubeletGrant(repository, str(IMAGE.config.digest), secret_hash)


@pytest.mark.parametrize(
    ("record", "grantees"),
    [
        pytest.param(_record(None), {NODE}, id="all pods of the node"),
        pytest.param(_record(SECRET), {WITH_SECRET}, id="a secret"),
        pytest.param(_record(None, "a.test/shop/admin"), set(), id="another repository"),
        pytest.param(KubeletGrant(REPOSITORY, str(OTHER_IMAGE.config.digest), None), set(), id="another image"),
    ],
)
def test_a_record_of_the_kubelet_is_a_grant(cluster: GrantingCluster, record: KubeletGrant, grantees: set[str]) -> None:
    holder = cluster.add_node()
    holder.store_image(IMAGE)

    holder.replace_kubelet_records(record)

    for node in holder, cluster.add_node():
        assert {grantee for grantee in (EVERYBODY, NODE, WITH_SECRET) if _finds(node, grantee)} == grantees


def test_a_secret_that_was_recorded_for_a_pull_by_the_pools_grant_opens_nothing(cluster: GrantingCluster) -> None:
    """The kubelet takes any secret for a valid one if the pull has worked, although the registry has not seen it."""
    holder = cluster.add_node()
    holder.grants.record(holder.store_image(IMAGE), NODE)
    puller = cluster.add_node()
    cluster.pass_time(POLL_S)
    puller.grants.record_admission(KEY, NODE)

    puller.store_image(IMAGE)
    puller.replace_kubelet_records(_record(SECRET))

    assert puller.grants.own_grantees(KEY) == {NODE}


def test_a_record_covers_the_index_above_its_config(cluster: GrantingCluster) -> None:
    holder = cluster.add_node()
    index = holder.store_image(build_index({"linux/amd64": IMAGE, "linux/arm64": OTHER_IMAGE}))

    holder.replace_kubelet_records(_record(SECRET))

    assert _finds(cluster.add_node(), WITH_SECRET, index)


def test_a_record_may_come_before_its_image(cluster: GrantingCluster) -> None:
    holder = cluster.add_node()
    holder.replace_kubelet_records(_record(SECRET))
    asker = cluster.add_node()
    assert not _finds(asker, WITH_SECRET)

    holder.store_image(IMAGE)

    assert _finds(asker, WITH_SECRET)


def test_a_grant_ends_when_the_kubelet_replaces_its_record(cluster: GrantingCluster) -> None:
    holder = cluster.add_node()
    holder.store_image(IMAGE)
    holder.replace_kubelet_records(_record(SECRET))
    rotated = replace(SECRET, password="rotated")

    holder.replace_kubelet_records(_record(rotated))

    for node in holder, cluster.add_node():
        assert not _finds(node, WITH_SECRET)
        assert _finds(node, grantee_of(rotated, KEY))


def test_records_that_can_not_be_read_grant_nothing(cluster: GrantingCluster) -> None:
    holder = cluster.add_node()
    holder.store_image(IMAGE)
    holder.replace_kubelet_records(_record(None))

    (holder.exchange_dir / GRANTS_FILE).unlink()
    cluster.pass_time(POLL_S)

    assert not _finds(holder, NODE)
    assert not _finds(cluster.add_node(), NODE)


# -- how long a grant lasts --


@EACH_GRANTEE
def test_a_grant_outlasts_a_restart_of_the_mirror(cluster: GrantingCluster, grantee: str) -> None:
    holder = _give_image_with_grant(cluster.add_node(), grantee)

    holder.restart_mirror()

    assert _finds(holder, grantee)
    assert _finds(cluster.add_node(), grantee)


def test_a_label_is_valid_in_containerd_and_does_not_have_the_kubelets_hash(cluster: GrantingCluster) -> None:
    holder = _give_image_with_grant(cluster.add_node(), WITH_SECRET)

    (label,) = holder.store.contents[IMAGE.digest].grants

    assert re.fullmatch(r"[0-9a-z.]{1,100}", label)
    assert hash_secret(SECRET.username, SECRET.password)[:16] not in label


def test_a_grant_waits_until_the_image_is_stored_in_its_own_repository(cluster: GrantingCluster) -> None:
    holder = cluster.add_node()
    asker = cluster.add_node()
    holder.grants.record(KEY, EVERYBODY)
    holder.store_image(IMAGE, "a.test/shop/admin")
    assert not _finds(holder, EVERYBODY)

    holder.store_image(IMAGE)

    assert _finds(asker, EVERYBODY)


def test_a_grant_is_withdrawn_with_the_last_name_in_its_repository(cluster: GrantingCluster) -> None:
    holder = _give_image_with_grant(cluster.add_node(), EVERYBODY)
    elsewhere = holder.store_image(IMAGE, "a.test/shop/admin")
    holder.grants.record(elsewhere, EVERYBODY)

    holder.remove_name(KEY)

    asker = cluster.add_node()
    assert not _finds(asker, EVERYBODY)
    assert _finds(asker, EVERYBODY, elsewhere)


def test_a_grant_is_deleted_with_its_manifest(cluster: GrantingCluster) -> None:
    holder = _give_image_with_grant(cluster.add_node(), EVERYBODY)

    holder.store.drop_blob(IMAGE.digest)
    assert holder.filter.keys == {}

    holder.store_image(IMAGE)
    assert not _finds(holder, EVERYBODY)


def test_grants_are_advertised_anew_when_the_keys_change(cluster: GrantingCluster) -> None:
    holder = _give_image_with_grant(cluster.add_node(keys=[b"old"]), EVERYBODY)

    holder.access.use([b"new"])
    cluster.pass_time(POLL_S)

    assert _finds(cluster.add_node(keys=[b"new"]), EVERYBODY)
    assert not _finds(cluster.add_node(keys=[b"old"]), EVERYBODY)


# -- what `rykte explain` predicts for a node that lacks the image --


@pytest.mark.parametrize("is_at_holder", [True, False], ids=["asked at the holder", "asked at a peer"])
@pytest.mark.parametrize(
    ("pool", "password", "repository", "is_found"),
    [
        pytest.param("blue", None, REPOSITORY, True, id="a pool, whatever its login"),
        pytest.param("", "a", REPOSITORY, True, id="no pool, but a known login"),
        pytest.param("", None, REPOSITORY, False, id="no pool, and an unreadable login"),
        pytest.param(None, "a", REPOSITORY, False, id="the pool is not known yet"),
        pytest.param("blue", "a", "localhost:5000/web", False, id="each node may have another registry"),
    ],
)
def test_the_prediction_for_a_new_node_is_what_such_a_node_finds(
    cluster: GrantingCluster,
    pool: str | None,
    password: str | None,
    repository: str,
    is_found: bool,
    is_at_holder: bool,
) -> None:
    holder, new = (cluster.add_node(pool=pool, password=password) for _ in range(2))
    image = holder.store_image(IMAGE, repository)
    holder.grants.record(image, NODE)

    predicted = (holder if is_at_holder else new).grants.find_for_new_node(image, [EVERYBODY, NODE])

    assert predicted != EVERYBODY
    assert (predicted is not None) is is_found
    assert (new.grants.find(image, [EVERYBODY, NODE]) is not None) is is_found


# -- what is advertised --


def test_the_other_grants_of_a_public_image_take_no_room_in_the_filter(cluster: GrantingCluster) -> None:
    holder = cluster.add_node()

    for grantee in NODE, WITH_SECRET, EVERYBODY:
        _give_image_with_grant(holder, grantee)

    assert holder.filter.keys.keys() == _give_image_with_grant(cluster.add_node(), EVERYBODY).filter.keys.keys()


@pytest.mark.parametrize(
    ("repository", "admission"),
    [
        pytest.param("localhost:5000/web", make_admission(), id="a registry on localhost"),
        pytest.param(REPOSITORY, make_admission(strict=("a.test/",)), id="a strict registry"),
        pytest.param(REPOSITORY, make_admission(filters=[re.compile("^a.test/")]), id="a filtered registry"),
    ],
)
def test_some_grants_are_neither_advertised_nor_sought_among_peers(
    cluster: GrantingCluster, repository: str, admission: Admission
) -> None:
    holder = cluster.add_node(admission=admission)
    holder.matches_everything = True
    image = holder.store_image(IMAGE, repository)

    holder.grants.record(image, EVERYBODY)

    assert holder.filter.keys == {}
    assert not _finds(cluster.add_node(admission=admission), EVERYBODY, image)
    assert holder.questions == []


# -- images without a grant --


def test_only_images_that_would_need_a_grant_are_listed_as_lacking_one(cluster: GrantingCluster) -> None:
    node = cluster.add_node(admission=make_admission(strict=("strict.test/",)))
    _give_image_with_grant(node, WITH_SECRET)
    node.store_image(build_image([b"strict"]), "strict.test/web")

    private = node.store_image(OTHER_IMAGE)

    assert node.grants.images_without_grant() == [private]


@pytest.mark.parametrize(
    ("grantees", "is_listed"),
    [
        pytest.param([WITH_SECRET], True, id="a secret"),
        pytest.param([WITH_SECRET, NODE], False, id="the pool too"),
        pytest.param([], False, id="no grant at all"),
    ],
)
def test_an_image_is_only_for_secrets_if_it_has_their_grants_and_no_other(
    cluster: GrantingCluster, grantees: list[str], is_listed: bool
) -> None:
    node = cluster.add_node()
    node.store_image(IMAGE)

    for grantee in grantees:
        node.grants.record(KEY, grantee)

    assert node.grants.images_only_for_secrets() == ([KEY] if is_listed else [])
