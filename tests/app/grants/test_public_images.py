"""Tests for `PublicImages`, which asks a registry for the node's images without a secret: a *check*.

If a check works, the image gets a grant, so that pods without a secret can have it in an outage. The checks must be
few, or the registry would take them for an attack. Each test begins at midnight, and `registry.checks` lists them all.
"""

from collections import Counter

import pytest

from app.content.values import Image
from app.grants.grantees import EVERYBODY, NODE
from app.oci.key import Key
from lab.fakes.permissive import make_admission
from lab.images import TestImage, build_image
from tests.app.grants.granting_cluster import (
    CHECK_S,
    DAY_S,
    IMAGE,
    OTHER_IMAGE,
    PLAIN_HOSTS_TOML,
    REPOSITORY,
    GrantingCluster,
    GrantingNode,
    key_of,
)
from tests.app.outages.fake_containerd import Reply

KEY = key_of(IMAGE)
WITH_HEADER = 'server = "https://a.test"\nheader = {X-Token = "blue"}\n[host."https://a.test".header]\nX-Token = "blue"'
WITH_CERTIFICATE = 'server = "https://a.test"\nclient = "n.pem"\n[host."https://a.test"]\nclient = "n.pem"'
#: A cache that gets a header, and behind it the registry, which gets none.
CACHE_WITH_HEADER = '[host."https://cache.test".header]\nX-Token = "blue"'
OPEN_CACHE = '[host."https://cache.test"]'
#: containerd asks this cache for digests, but not for tags.
CACHE_FOR_DIGESTS = f'{OPEN_CACHE}\ncapabilities = ["pull"]'
#: Long enough for all checks that are due in a cluster of up to 50 nodes.
SETTLED_S = 120.0


def _add_holders(cluster: GrantingCluster, count: int, *images: TestImage, **options: object) -> list[GrantingNode]:
    """Add nodes that have had these images before the install, and start their checks at the same moment."""
    holders = [cluster.add_node(**options) for _ in range(count)]
    for holder in holders:
        holder.grants.stop()  # its poll would only make a simulated day slow
        for image in images:
            holder.store_image(image)
        holder.public_images.start()
    return holders


def _images(count: int) -> list[TestImage]:
    return [build_image([f"layer {number}".encode()]) for number in range(count)]


def _checked_images(cluster: GrantingCluster) -> list[Key]:
    return [check.image for check in cluster.registry.checks]


def _asked_hosts(cluster: GrantingCluster) -> list[str]:
    return list(dict.fromkeys(check.host for check in cluster.registry.checks))


# -- what a check earns --


@pytest.mark.parametrize("reply", list(Reply))
def test_only_a_check_that_gets_the_digest_earns_a_grant(cluster: GrantingCluster, reply: Reply) -> None:
    cluster.registry.reply = reply
    (holder,) = _add_holders(cluster, 1, IMAGE)

    cluster.pass_time(SETTLED_S)

    assert _checked_images(cluster) == [KEY]  # by its digest, since the tag may have moved to a public image
    assert holder.grants.own_grantees(KEY) == ({EVERYBODY} if reply is Reply.DIGEST else set())


@pytest.mark.parametrize("hosts_toml", [WITH_HEADER, WITH_CERTIFICATE], ids=["header", "client certificate"])
def test_a_check_with_a_credential_of_the_node_earns_a_grant_only_for_its_pool(
    cluster: GrantingCluster, hosts_toml: str
) -> None:
    (holder,) = _add_holders(cluster, 1, IMAGE, hosts_toml=hosts_toml)

    cluster.pass_time(3 * DAY_S)

    assert holder.grants.own_grantees(KEY) == {NODE}
    assert len(cluster.registry.checks) == 1  # no later check could show more


def test_the_refusal_of_a_host_without_a_credential_does_not_pause_one_with_it(cluster: GrantingCluster) -> None:
    cluster.registry.replies_by_host["cache.test"] = Reply.HTTP_404
    hosts_toml = f'{OPEN_CACHE}\n[host."https://a.test".header]\nX-Token = "blue"'
    blue, green = (
        _add_holders(cluster, 1, *_images(3), hosts_toml=hosts_toml, pool=pool)[0] for pool in ("blue", "green")
    )

    cluster.pass_time(SETTLED_S)

    assert blue.grants.images_without_grant() == []
    assert green.grants.images_without_grant() == []
    # The open cache gets two requests for its 404 on the way to each grant, and at most one more from each node.
    assert sum(not check.has_credential for check in cluster.registry.checks) <= 2 * 6 + 2


def test_the_holders_of_a_pool_share_one_check_at_a_cache_with_a_credential(cluster: GrantingCluster) -> None:
    holders = _add_holders(cluster, 1, IMAGE, hosts_toml=CACHE_WITH_HEADER)
    cluster.pass_time(SETTLED_S)

    holders += _add_holders(cluster, 5, IMAGE, hosts_toml=CACHE_WITH_HEADER)
    cluster.pass_time(3 * DAY_S)

    assert [holder.grants.own_grantees(KEY) for holder in holders] == [{NODE}] * 6
    assert len(cluster.registry.checks) == 1


def test_a_node_of_another_pool_does_not_copy_the_grant_of_a_pool(cluster: GrantingCluster) -> None:
    _add_holders(cluster, 1, IMAGE, hosts_toml=WITH_HEADER, pool="blue")
    cluster.pass_time(SETTLED_S)
    cluster.registry.accepts_credentials = False

    (same_pool,) = _add_holders(cluster, 1, IMAGE, hosts_toml=WITH_HEADER, pool="blue")
    (other_pool,) = _add_holders(cluster, 1, IMAGE, hosts_toml=WITH_HEADER, pool="green")
    cluster.pass_time(SETTLED_S)

    assert same_pool.grants.own_grantees(KEY) == {NODE}
    assert other_pool.grants.own_grantees(KEY) == set()


def test_the_refusal_of_one_pool_does_not_pause_the_checks_of_another(cluster: GrantingCluster) -> None:
    cluster.registry.accepts_credentials = False
    _add_holders(cluster, 1, IMAGE, hosts_toml=WITH_HEADER, pool="green")
    cluster.pass_time(SETTLED_S)
    cluster.registry.accepts_credentials = True

    (holder,) = _add_holders(cluster, 1, IMAGE, hosts_toml=WITH_HEADER, pool="blue")
    cluster.pass_time(SETTLED_S)

    assert holder.grants.own_grantees(KEY) == {NODE}


# -- a host that responds 200 must also refuse a digest that can't exist --

with_and_without_credential = pytest.mark.parametrize(
    ("hosts_toml", "grantee"),
    [pytest.param(PLAIN_HOSTS_TOML, EVERYBODY, id="no credential"), pytest.param(WITH_HEADER, NODE, id="a header")],
)


@with_and_without_credential
@pytest.mark.parametrize("control_reply", list(Reply))
def test_a_digest_counts_only_from_a_host_that_refuses_an_unknown_one(
    cluster: GrantingCluster, hosts_toml: str, grantee: str, control_reply: Reply
) -> None:
    cluster.registry.reply = Reply.DIGEST
    cluster.registry.reply_for_unknown_digest = control_reply
    (holder,) = _add_holders(cluster, 1, IMAGE, hosts_toml=hosts_toml)

    cluster.pass_time(SETTLED_S)

    is_refusal = control_reply in (Reply.HTTP_404, Reply.HTTP_401)
    assert holder.grants.own_grantees(KEY) == ({grantee} if is_refusal else set())


@pytest.mark.parametrize(
    ("control_reply", "pause_s"),
    [
        pytest.param(Reply.DIGEST, DAY_S, id="a website"),
        pytest.param(Reply.HTTP_429, 15 * 60, id="429"),
        pytest.param(Reply.HTTP_502, 15 * 60, id="502"),
        pytest.param(Reply.CHECK_TIMED_OUT, 15 * 60, id="timeout"),
        pytest.param(Reply.MALFORMED_HEADER, 15 * 60, id="an unknown error"),
    ],
)
def test_a_control_that_proves_nothing_causes_only_the_short_pause(
    cluster: GrantingCluster, control_reply: Reply, pause_s: float
) -> None:
    cluster.registry.reply = Reply.DIGEST
    cluster.registry.reply_for_unknown_digest = control_reply
    (holder,) = _add_holders(cluster, 1, IMAGE)
    cluster.pass_time(SETTLED_S)
    cluster.registry.reply_for_unknown_digest = Reply.HTTP_404

    cluster.pass_time(pause_s - 2 * SETTLED_S)
    assert holder.grants.own_grantees(KEY) == set()

    cluster.pass_time(2 * SETTLED_S)
    assert holder.grants.own_grantees(KEY) == {EVERYBODY}


@pytest.mark.parametrize(
    ("for_digest", "for_tag", "grantees"),
    [
        pytest.param(Reply.HTTP_500, Reply.HTTP_404, {EVERYBODY}, id="distribution 2.8 as a cache"),
        pytest.param(Reply.HTTP_500, Reply.DIGEST, set(), id="a website that has failed once"),
        pytest.param(Reply.HTTP_502, Reply.HTTP_404, set(), id="another failure"),
    ],
)
def test_only_after_a_500_the_refusal_of_an_unknown_tag_is_enough(
    cluster: GrantingCluster, for_digest: Reply, for_tag: Reply, grantees: set[str]
) -> None:
    cluster.registry.reply = Reply.DIGEST
    cluster.registry.reply_for_unknown_digest = for_digest
    cluster.registry.reply_for_tag = for_tag
    (holder,) = _add_holders(cluster, 1, IMAGE)

    cluster.pass_time(SETTLED_S)

    assert holder.grants.own_grantees(KEY) == grantees


# -- no host hears of an image that its pull has not reached --


@pytest.mark.parametrize(
    ("hosts_toml", "grantee"),
    [pytest.param(OPEN_CACHE, EVERYBODY, id="open"), pytest.param(CACHE_WITH_HEADER, NODE, id="with a header")],
)
@pytest.mark.parametrize("reply_of_cache", [reply for reply in Reply if reply is not Reply.HTTP_404])
def test_any_reply_of_a_cache_but_404_ends_the_check(
    cluster: GrantingCluster, hosts_toml: str, grantee: str, reply_of_cache: Reply
) -> None:
    cluster.registry.replies_by_host = {"cache.test": reply_of_cache, "a.test": Reply.DIGEST}
    (holder,) = _add_holders(cluster, 1, IMAGE, hosts_toml=hosts_toml)

    cluster.pass_time(SETTLED_S)

    assert _asked_hosts(cluster) == ["cache.test"]
    assert holder.grants.own_grantees(KEY) == ({grantee} if reply_of_cache is Reply.DIGEST else set())


@pytest.mark.parametrize("hosts_toml", [OPEN_CACHE, CACHE_WITH_HEADER], ids=["open", "with a header"])
def test_the_check_goes_on_after_a_404_that_every_pull_gets(cluster: GrantingCluster, hosts_toml: str) -> None:
    cluster.registry.replies_by_host = {"cache.test": Reply.HTTP_404, "a.test": Reply.DIGEST}
    (holder,) = _add_holders(cluster, 1, IMAGE, hosts_toml=hosts_toml)

    cluster.pass_time(SETTLED_S)

    assert _asked_hosts(cluster) == ["cache.test", "a.test"]
    assert holder.grants.own_grantees(KEY) == {EVERYBODY}


def test_a_404_behind_a_login_ends_the_check(cluster: GrantingCluster) -> None:
    """The cache may hide a private repository, and may have given the image to the pull's secret."""
    cluster.registry.replies_by_host["cache.test"] = Reply.HTTP_404
    cluster.registry.hosts_with_login.add("cache.test")
    _add_holders(cluster, 1, IMAGE, hosts_toml=OPEN_CACHE)

    cluster.pass_time(3 * DAY_S)

    assert _asked_hosts(cluster) == ["cache.test"]


def test_a_host_that_cannot_be_checked_ends_the_check(cluster: GrantingCluster) -> None:
    (holder,) = _add_holders(cluster, 1, IMAGE, hosts_toml=OPEN_CACHE)
    holder.hosts_without_directory.add("cache.test")

    cluster.pass_time(SETTLED_S)

    assert _asked_hosts(cluster) == []


def test_a_host_that_the_file_names_twice_is_asked_at_its_first_place(cluster: GrantingCluster) -> None:
    """The registry is the file's `server` too, which comes last."""
    _add_holders(cluster, 1, IMAGE, hosts_toml=f"{PLAIN_HOSTS_TOML}\n{OPEN_CACHE}")

    cluster.pass_time(SETTLED_S)

    assert _asked_hosts(cluster) == ["a.test"]


@pytest.mark.parametrize(
    ("hosts_toml", "names", "asked_hosts"),
    [
        pytest.param(CACHE_FOR_DIGESTS, [":v1", f"@{IMAGE.digest}"], ["a.test"], id="pulled by tag"),
        pytest.param(CACHE_FOR_DIGESTS, [f"@{IMAGE.digest}"], [], id="pulled by digest"),
        pytest.param(CACHE_FOR_DIGESTS, [f"@{IMAGE.digest}", ":v1"], [], id="pulled by digest, tagged by hand"),
        pytest.param(
            f"{PLAIN_HOSTS_TOML}\n{CACHE_FOR_DIGESTS}", [f"@{IMAGE.digest}"], ["a.test"], id="behind the registry"
        ),
    ],
)
def test_only_a_pull_by_tag_has_surely_passed_a_cache_for_digests(
    cluster: GrantingCluster, hosts_toml: str, names: list[str], asked_hosts: list[str]
) -> None:
    (holder,) = _add_holders(cluster, 1, hosts_toml=hosts_toml)
    holder.store.put_blob(IMAGE.top.content, sources=())
    holder.label_as_pulled(IMAGE, REPOSITORY)

    for created_at, name in enumerate(names):
        holder.store.inventory.put_image(Image(REPOSITORY + name, IMAGE.target, created_at, created_at))
    holder.store.report_changes()
    cluster.pass_time(SETTLED_S)

    assert _asked_hosts(cluster) == asked_hosts


@pytest.mark.parametrize("is_found_at_start", [False, True], ids=["new", "found at the start"])
@pytest.mark.parametrize("created_at", [pytest.param(300, id="added"), pytest.param(50, id="moved from an old image")])
@pytest.mark.parametrize("repository", ["b.test/shop/web", "a.test/shop/other", "a.test:5000/shop/web"])
def test_a_name_that_was_set_by_hand_is_not_checked(
    cluster: GrantingCluster, repository: str, created_at: float, is_found_at_start: bool
) -> None:
    cluster.registry.reply = Reply.DIGEST
    cluster.registry.images.add(key_of(IMAGE, repository))
    holder = cluster.add_node()
    holder.store.put_blob(IMAGE.top.content, sources=())
    holder.label_as_pulled(IMAGE, REPOSITORY, downloaded_at=100)
    holder.store.inventory.put_image(Image(f"{REPOSITORY}:v1", IMAGE.target, updated_at=101, created_at=101))
    holder.store.report_changes()
    if not is_found_at_start:
        holder.public_images.start()
        cluster.pass_time(SETTLED_S)

    holder.store.inventory.put_image(Image(f"{repository}:v1", IMAGE.target, updated_at=300, created_at=created_at))
    holder.store.report_changes()
    if is_found_at_start:
        holder.public_images.start()
    cluster.pass_time(SETTLED_S)

    assert _checked_images(cluster) == [KEY]


def test_an_image_that_was_pulled_from_two_repositories_is_checked_in_both(cluster: GrantingCluster) -> None:
    (holder,) = _add_holders(cluster, 1, IMAGE)

    second = holder.store_image(IMAGE, "a.test/shop/other")
    cluster.pass_time(SETTLED_S)

    assert set(_checked_images(cluster)) == {KEY, second}


# -- public images take few checks --


def test_many_holders_make_about_two_checks_for_each_public_image(cluster: GrantingCluster) -> None:
    cluster.registry.reply = Reply.DIGEST
    cluster.gossip_delay_s = 0.5
    images = _images(8)
    holders = _add_holders(cluster, 25, *images)

    cluster.pass_time(SETTLED_S)

    assert len(cluster.registry.checks) <= 2.5 * len(images)
    for holder in holders:  # each has a copy of the grant, since the node that has checked may go
        assert holder.grants.images_without_grant() == []


def test_an_image_with_a_grant_is_not_checked_again_after_a_restart(cluster: GrantingCluster) -> None:
    cluster.registry.reply = Reply.DIGEST
    (holder,) = _add_holders(cluster, 1, IMAGE)
    cluster.pass_time(SETTLED_S)

    holder.restart_mirror()
    holder.public_images.start()
    holder.store_image(IMAGE)
    cluster.pass_time(SETTLED_S)

    assert len(cluster.registry.checks) == 1


def test_a_false_match_of_a_filter_makes_no_image_public(cluster: GrantingCluster) -> None:
    cluster.add_node().matches_everything = True
    (holder,) = _add_holders(cluster, 1, IMAGE)

    cluster.pass_time(SETTLED_S)

    assert holder.grants.own_grantees(KEY) == set()
    assert len(cluster.registry.checks) == 1  # nor does the match count as a pause


# -- private repositories get few refusals --


@pytest.mark.parametrize(
    "refusal", [pytest.param(Reply.HTTP_401, id="401"), pytest.param(Reply.HTTP_404, id="hidden behind a 404")]
)
def test_a_private_repository_gets_a_few_checks_a_day_from_the_whole_cluster(
    cluster: GrantingCluster, refusal: Reply
) -> None:
    cluster.registry.reply = refusal
    cluster.gossip_delay_s = 0.5
    _add_holders(cluster, 15, *_images(20))

    cluster.pass_time(3 * DAY_S - 60)

    checks_by_day = Counter(check.at // DAY_S for check in cluster.registry.checks)
    assert len(checks_by_day) == 3
    assert max(checks_by_day.values()) <= 5, checks_by_day


def test_new_images_of_a_private_repository_cause_no_further_check(cluster: GrantingCluster) -> None:
    holders = _add_holders(cluster, 5)

    for holder, image in zip(holders, _images(5), strict=True):
        holder.store_image(image, is_first_holder=True)
        cluster.pass_time(3600)

    assert len(cluster.registry.checks) == 1


def test_a_denial_pauses_a_repository_that_was_public_before(cluster: GrantingCluster) -> None:
    public, *private = _images(4)
    cluster.registry.replies[key_of(public)] = Reply.DIGEST
    (holder,) = _add_holders(cluster, 1, public)

    for image in private:
        cluster.pass_time(SETTLED_S)
        holder.store_image(image)
    cluster.pass_time(SETTLED_S)

    assert _checked_images(cluster) == [key_of(public), key_of(private[0])]


def test_a_refusal_does_not_pause_other_repositories(cluster: GrantingCluster) -> None:
    (holder,) = _add_holders(cluster, 1, IMAGE)
    cluster.pass_time(SETTLED_S)
    cluster.registry.reply = Reply.DIGEST

    public = holder.store_image(OTHER_IMAGE, "a.test/library/redis")
    cluster.pass_time(SETTLED_S)

    assert holder.grants.own_grantees(public) == {EVERYBODY}


@pytest.mark.parametrize(
    ("first_reply", "pause_s"),
    [
        pytest.param(Reply.HTTP_401, DAY_S, id="it was private"),
        pytest.param(Reply.HTTP_502, 15 * 60, id="the registry was down"),
        pytest.param(Reply.HTTP_429, 15 * 60, id="the registry has limited the rate"),
    ],
)
def test_an_image_is_checked_again_when_the_pause_ends(
    cluster: GrantingCluster, first_reply: Reply, pause_s: float
) -> None:
    cluster.registry.reply = first_reply
    (holder,) = _add_holders(cluster, 1, IMAGE)
    cluster.pass_time(SETTLED_S)
    cluster.registry.reply = Reply.DIGEST

    cluster.pass_time(pause_s - 2 * SETTLED_S)
    assert len(cluster.registry.checks) == 1
    (pause,) = holder.filter.keys

    cluster.pass_time(2 * SETTLED_S)
    assert holder.grants.own_grantees(KEY) == {EVERYBODY}
    assert pause not in holder.filter.keys


# -- digests that the registry has deleted --


def test_a_deleted_digest_does_not_hold_up_the_new_images_of_a_public_repository(cluster: GrantingCluster) -> None:
    public, deleted, new = _images(3)
    cluster.registry.reply = Reply.DIGEST
    cluster.registry.replies[key_of(deleted)] = Reply.HTTP_404
    (holder,) = _add_holders(cluster, 1, public)
    cluster.pass_time(SETTLED_S)
    holder.store_image(deleted)
    cluster.pass_time(SETTLED_S)

    holder.store_image(new)
    cluster.pass_time(SETTLED_S)

    assert holder.grants.images_without_grant() == [key_of(deleted)]
    assert _checked_images(cluster).count(key_of(deleted)) == 1


def test_deleted_digests_from_before_the_install_do_not_hold_up_the_current_image(cluster: GrantingCluster) -> None:
    *deleted, current = _images(6)
    cluster.registry.reply = Reply.HTTP_404
    cluster.registry.replies[key_of(current)] = Reply.DIGEST
    holders = [cluster.add_node() for _ in range(3)]
    for image in (*deleted, current):
        cluster.pass_time(1)
        for holder in holders:
            holder.store_image(image)

    for holder in holders:
        holder.public_images.start()
    cluster.pass_time(SETTLED_S)

    assert [holder.grants.own_grantees(key_of(current)) for holder in holders] == [{EVERYBODY}] * 3


def test_a_deleted_digest_on_one_node_does_not_hold_up_the_public_images_of_others(cluster: GrantingCluster) -> None:
    """The node with the deleted digest has no other image of the repository, so to it the repository looks private."""
    public, deleted, new = _images(3)
    cluster.registry.reply = Reply.DIGEST
    cluster.registry.replies[key_of(deleted)] = Reply.HTTP_404
    for image in public, deleted:
        _add_holders(cluster, 1, image)
        cluster.pass_time(SETTLED_S)

    (holder,) = _add_holders(cluster, 1, new)
    cluster.pass_time(SETTLED_S)

    assert holder.grants.own_grantees(key_of(new)) == {EVERYBODY}


# -- new images come first, since the next pods will need them --


def test_the_first_holder_of_an_image_checks_it_at_once(cluster: GrantingCluster) -> None:
    cluster.registry.reply = Reply.DIGEST
    holder, *_others = _add_holders(cluster, 50)

    holder.store_image(IMAGE, is_first_holder=True)
    cluster.pass_time(CHECK_S + 0.1)

    assert holder.grants.own_grantees(KEY) == {EVERYBODY}


def test_a_new_image_is_checked_before_the_old_ones_that_are_due(cluster: GrantingCluster) -> None:
    cluster.registry.reply = Reply.DIGEST
    (holder,) = _add_holders(cluster, 1)
    old_images = [holder.store_image(IMAGE, f"a.test/old-{number}") for number in range(100)]
    cluster.pass_time(2)

    new = holder.store_image(OTHER_IMAGE, is_first_holder=True)
    cluster.pass_time(2 * CHECK_S + 0.1)  # it waits for one running check

    assert holder.grants.own_grantees(new) == {EVERYBODY}
    assert len(holder.grants.images_without_grant()) > len(old_images) / 2


# -- containerd 1, which can't make such a check --


def test_containerd_1_earns_no_grant_and_is_asked_ever_more_rarely(cluster: GrantingCluster) -> None:
    cluster.registry.reply = Reply.DIGEST
    (holder,) = _add_holders(cluster, 1, IMAGE, containerd_major=1)

    cluster.pass_time(DAY_S)

    assert holder.grants.own_grantees(KEY) == set()
    assert 0 < holder.impossible_checks < 20


def test_containerd_1_pauses_no_other_node_and_copies_its_grant(cluster: GrantingCluster) -> None:
    cluster.registry.reply = Reply.DIGEST
    (old,) = _add_holders(cluster, 1, IMAGE, containerd_major=1)
    cluster.pass_time(10)

    _add_holders(cluster, 1, IMAGE)
    cluster.pass_time(SETTLED_S)

    assert old.grants.own_grantees(KEY) == {EVERYBODY}


# -- images that are not checked --


def test_an_image_that_is_removed_is_not_checked_any_more(cluster: GrantingCluster) -> None:
    (holder,) = _add_holders(cluster, 1, IMAGE)
    cluster.pass_time(SETTLED_S)

    holder.remove_name(KEY)
    cluster.pass_time(3 * DAY_S)

    assert len(cluster.registry.checks) == 1


@pytest.mark.parametrize("repository", ["localhost:5000/web", "strict.test/web"])
def test_an_image_that_the_cluster_never_resolves_is_not_checked(cluster: GrantingCluster, repository: str) -> None:
    (holder,) = _add_holders(cluster, 1, admission=make_admission(strict=("strict.test/",)))

    holder.store_image(IMAGE, repository)
    cluster.pass_time(SETTLED_S)

    assert cluster.registry.checks == []


def test_a_registry_does_not_learn_the_name_of_an_imported_image(cluster: GrantingCluster) -> None:
    (holder,) = _add_holders(cluster, 1)
    holder.store.put_blob(IMAGE.top.content, sources=())
    holder.label_as_pulled(IMAGE, REPOSITORY)  # as k3s does for its imports

    holder.store.inventory.put_image(Image(f"{REPOSITORY}:v1", IMAGE.target, cluster.wall_clock(), is_imported=True))
    holder.store.report_changes()
    cluster.pass_time(SETTLED_S)

    assert holder.grants.images_without_grant() == [KEY]
    assert cluster.registry.checks == []


def test_a_registry_does_not_learn_of_an_import_that_was_tagged_by_hand(cluster: GrantingCluster) -> None:
    (holder,) = _add_holders(cluster, 1)
    holder.store.put_blob(IMAGE.top.content, sources=())
    holder.label_as_pulled(IMAGE, REPOSITORY)  # as k3s does for its imports
    holder.store.inventory.put_image(Image(f"{REPOSITORY}:v1", IMAGE.target, 100, created_at=100, is_imported=True))

    holder.store.inventory.put_image(Image(f"{REPOSITORY}:latest", IMAGE.target, 200, created_at=200))
    holder.store.report_changes()
    cluster.pass_time(SETTLED_S)

    assert cluster.registry.checks == []
