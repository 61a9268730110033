"""Tests for how a pull earns a *grant*, with which the pods that have the same secret get its image in an outage.

When containerd requests a manifest, the mirror demands a login, and so learns the pod's secret. That counts only if
this very pull gets the image from the registry. A pull without a secret earns the grant for the node's pool, `NODE`.
"""

from dataclasses import replace

import pytest

from app.content.values import Image
from app.grants.grantees import NODE, grantee_of
from app.oci.key import Key, parse_image_name
from lab.images import TestImage, build_index
from tests.app.names.pulling_node import AMD64, ARM64, INDEX, ContainerdPull
from tests.app.names.resolving_node import (
    NO_PASSWORD,
    OLD_IMAGE,
    TAG,
    MakeNode,
    Pod,
    ResolvingNode,
    TagOutcome,
)

NAME = parse_image_name("docker.io/library/nginx:new")
OWNER = "the owner's password"
TENANT = "a tenant's password"


@pytest.fixture
def node(make_node: MakeNode) -> ResolvingNode:
    return make_node(shared_prefixes=())


def _granted(node: ResolvingNode, image: TestImage, name: Key = NAME) -> set[str]:
    """Return the image's grantees, with the password in place of a secret's hash."""
    key = replace(name, reference=image.digest)
    passwords = {grantee_of(Pod(password).ask_for_secret(), key): password for password in (OWNER, TENANT)}
    return {passwords.get(grantee, grantee) for grantee in node.grants.own_grantees(key)}


def _pull(node: ResolvingNode, pod: Pod, *, is_by_cri: bool = True) -> None:
    """Pull `AMD64` as `NAME`, from the beginning to the end."""
    pull = ContainerdPull(node, NAME, pod)
    pull.download(AMD64)
    pull.store(AMD64, is_by_cri=is_by_cri)
    pull.end()


# -- one pull --


@pytest.mark.parametrize("name", [NAME, replace(NAME, reference=INDEX.digest)], ids=["by tag", "by digest"])
def test_a_pull_earns_a_grant_for_its_secret_when_it_stores_the_image(node: ResolvingNode, name: Key) -> None:
    pull = ContainerdPull(node, name, Pod(OWNER))
    pull.download(INDEX, AMD64)
    assert _granted(node, INDEX) == set()

    pull.store(INDEX)

    assert _granted(node, INDEX) == {OWNER}


def test_a_login_counts_although_the_store_reports_the_image_after_the_end_of_the_pull(node: ResolvingNode) -> None:
    pull = ContainerdPull(node, NAME, Pod(OWNER))
    pull.download(AMD64)
    record = Image(NAME.image_name, AMD64.target, updated_at=node.clock.now)
    pull.end()

    node.store_record(NAME, record)

    assert _granted(node, AMD64) == {OWNER}


def test_the_login_at_the_index_counts_for_the_manifest_too(node: ResolvingNode) -> None:
    """containerd logs in only once in a pull, so the later requests can't be asked."""
    pod = Pod(OWNER)
    pull = ContainerdPull(node, NAME, pod)
    pull.download(INDEX)
    pod.mirror_address = ""

    pull.download(AMD64)
    pull.store(INDEX)

    assert _granted(node, INDEX) == {OWNER}


def test_a_pull_that_downloads_no_manifest_earns_nothing(node: ResolvingNode) -> None:
    _pull(node, Pod(OWNER))
    pull = ContainerdPull(node, NAME, Pod(TENANT))

    pull.hold(AMD64)
    pull.store(AMD64)

    assert _granted(node, AMD64) == {OWNER}


def test_an_unreadable_secret_does_not_count_as_none(node: ResolvingNode) -> None:
    _pull(node, Pod(NO_PASSWORD, is_unreadable=True))

    assert _granted(node, AMD64) == set()


@pytest.mark.parametrize(
    ("checks_with_secret", "mirror_address"),
    [
        pytest.param(False, "127.0.0.1:7950", id="--no-check-with-secret"),
        pytest.param(True, "10.0.0.1:7950", id="the secret would leave the loopback"),
        pytest.param(True, "", id="the client can't log in"),
    ],
)
def test_a_pull_whose_secret_is_off_limits_earns_nothing(
    make_node: MakeNode, checks_with_secret: bool, mirror_address: str
) -> None:
    node = make_node(shared_prefixes=(), checks_with_secret=checks_with_secret)
    pod = Pod(OWNER, mirror_address)

    _pull(node, pod)

    assert not pod.was_asked
    assert _granted(node, AMD64) == set()


# -- pulls that fail --


@pytest.mark.parametrize("password", [TENANT, NO_PASSWORD], ids=["with a secret", "without"])
def test_a_failed_pull_earns_nothing_when_its_image_comes_by_another_way(node: ResolvingNode, password: str) -> None:
    """The mirror does not see the requests of each client, for example of a `ctr` without hosts.toml."""
    refused = ContainerdPull(node, NAME, Pod(password))
    refused.request(AMD64)
    refused.end()
    node.clock.now += 1

    node.store.put_blob(AMD64.top.content, sources=())
    node.store_record(NAME, Image(NAME.image_name, AMD64.target, node.clock.now, is_new_from_cri=True))

    assert _granted(node, AMD64) == set()


@pytest.mark.parametrize(
    ("owners_pod", "granted"),
    [
        pytest.param(Pod(OWNER), {OWNER}, id="the owner logs in"),
        pytest.param(Pod(NO_PASSWORD, is_unreadable=True), set(), id="the owner's secret is unreadable"),
    ],
)
def test_a_refused_request_earns_nothing_when_the_next_pull_gets_the_manifest(
    node: ResolvingNode, owners_pod: Pod, granted: set[str]
) -> None:
    """All happens between two polls, so that the refused pull's lease still counts as alive."""
    refused = ContainerdPull(node, NAME, Pod(TENANT))
    owners = ContainerdPull(node, NAME, owners_pod)
    refused.request(AMD64)
    refused.fail_unnoticed()

    owners.download(AMD64)
    owners.store(AMD64)

    assert _granted(node, AMD64) == granted


@pytest.mark.parametrize("index", [INDEX, build_index({"linux/amd64": INDEX})], ids=["index", "nested index"])
def test_a_secret_that_may_read_only_the_index_earns_nothing_beside_the_owners_pull(
    node: ResolvingNode, index: TestImage
) -> None:
    tenants = ContainerdPull(node, NAME, Pod(TENANT))
    owners = ContainerdPull(node, NAME, Pod(OWNER))
    tenants.download(index, INDEX)
    owners.hold(index)

    owners.download(AMD64)
    owners.store(index)

    assert _granted(node, index) == {OWNER}


# -- pulls that overlap --


def test_two_pulls_of_one_repository_each_earn_a_grant_for_their_own_image(node: ResolvingNode) -> None:
    other_name = parse_image_name("docker.io/library/nginx:other")
    owners = ContainerdPull(node, NAME, Pod(OWNER))
    tenants = ContainerdPull(node, other_name, Pod(TENANT))
    tenants.download(ARM64)
    owners.download(AMD64)

    owners.store(AMD64)
    tenants.store(ARM64)

    assert _granted(node, AMD64) == {OWNER}
    assert _granted(node, ARM64) == {TENANT}


def test_a_login_in_another_repository_earns_nothing_for_the_same_digest(node: ResolvingNode) -> None:
    """A tenant can push a copy of a manifest to a repository of their own."""
    copy = parse_image_name("docker.io/tenant/copy:1")
    tenants = ContainerdPull(node, copy, Pod(TENANT))
    owners = ContainerdPull(node, NAME, Pod(OWNER))
    tenants.download(AMD64)
    owners.hold(AMD64)

    owners.store(AMD64)

    assert _granted(node, AMD64) == set()


def test_the_pull_of_one_platforms_manifest_earns_nothing_for_the_index_above_it(node: ResolvingNode) -> None:
    tenants = ContainerdPull(node, replace(NAME, reference=AMD64.digest), Pod(TENANT))
    owners = ContainerdPull(node, NAME, Pod(OWNER))
    tenants.download(AMD64)
    owners.download(INDEX)
    owners.hold(AMD64)

    owners.store(INDEX)

    assert _granted(node, INDEX) == set()


def test_a_download_earns_nothing_for_another_image_that_its_lease_holds(node: ResolvingNode) -> None:
    """A client can pull several images under one lease."""
    tenants = ContainerdPull(node, NAME, Pod(TENANT))
    tenants.hold(OLD_IMAGE)
    tenants.download(AMD64)

    tenants.store(OLD_IMAGE)

    assert _granted(node, OLD_IMAGE) == set()


def test_a_request_that_fits_two_pulls_counts_for_neither(node: ResolvingNode) -> None:
    owners = ContainerdPull(node, NAME, Pod(OWNER))
    tenants = ContainerdPull(node, NAME, Pod(TENANT))
    owners.hold(AMD64)

    tenants.request(AMD64)
    node.store.put_blob(AMD64.top.content, sources=())
    owners.store(AMD64)

    assert _granted(node, AMD64) == set()


# -- an empty login: `ctr` and nerdctl make one too, and give their secret only to the registry --


@pytest.mark.parametrize(
    ("is_by_cri", "granted"), [pytest.param(True, {NODE}, id="the kubelet"), pytest.param(False, set(), id="ctr")]
)
def test_an_empty_login_earns_the_grant_of_the_pool_only_in_a_pull_by_cri(
    node: ResolvingNode, is_by_cri: bool, granted: set[str]
) -> None:
    _pull(node, Pod(NO_PASSWORD), is_by_cri=is_by_cri)

    assert _granted(node, AMD64) == granted


@pytest.mark.parametrize("is_ctr_first", [True, False], ids=["ctr begins first", "the kubelet begins first"])
def test_the_empty_login_of_ctr_earns_nothing_beside_a_pull_by_cri(node: ResolvingNode, is_ctr_first: bool) -> None:
    if is_ctr_first:
        ctr = ContainerdPull(node, NAME, Pod(NO_PASSWORD))
        kubelets = ContainerdPull(node, NAME, Pod(OWNER))
    else:
        kubelets = ContainerdPull(node, NAME, Pod(OWNER))
        ctr = ContainerdPull(node, NAME, Pod(NO_PASSWORD))
    ctr.download(AMD64)
    kubelets.hold(AMD64)

    kubelets.store(AMD64, is_by_cri=True)

    assert _granted(node, AMD64) == set()


@pytest.mark.parametrize("pause_s", [0.0, 60.0], ids=["at once", "later"])
def test_the_empty_login_of_ctr_earns_nothing_when_the_kubelet_pulls_the_image_next(
    node: ResolvingNode, pause_s: float
) -> None:
    _pull(node, Pod(NO_PASSWORD), is_by_cri=False)
    node.clock.now += pause_s
    kubelets = ContainerdPull(node, replace(NAME, reference=AMD64.digest), Pod(OWNER))

    kubelets.hold(AMD64)
    kubelets.store(AMD64, is_by_cri=True)

    assert _granted(node, AMD64) == set()


def test_the_empty_login_of_ctr_earns_nothing_from_a_later_pull_that_bypasses_the_mirror(node: ResolvingNode) -> None:
    _pull(node, Pod(NO_PASSWORD), is_by_cri=False)
    node.clock.now += 60
    by_digest = replace(NAME, reference=AMD64.digest)

    node.store_record(by_digest, Image(by_digest.image_name, AMD64.target, node.clock.now, is_new_from_cri=True))

    assert _granted(node, AMD64) == set()


def test_an_empty_login_counts_when_cri_creates_only_the_name_with_the_digest(node: ResolvingNode) -> None:
    """If the tag has moved, its record exists already. CRI then adds `repository@digest`, which is new."""
    pull = ContainerdPull(node, NAME, Pod(NO_PASSWORD))
    pull.download(AMD64)
    pull.store(AMD64, is_by_cri=False)
    pull.end()
    by_digest = replace(NAME, reference=AMD64.digest)

    node.store_record(by_digest, Image(by_digest.image_name, AMD64.target, node.clock.now, is_new_from_cri=True))

    assert _granted(node, AMD64) == {NODE}


def test_an_empty_login_counts_after_an_earlier_pull_and_beside_one_of_another_repository(node: ResolvingNode) -> None:
    ContainerdPull(node, NAME, Pod(TENANT)).end()
    ContainerdPull(node, parse_image_name("docker.io/library/redis:7"), Pod(OWNER))

    _pull(node, Pod(NO_PASSWORD))

    assert _granted(node, AMD64) == {NODE}


def _begin_more_pulls_than_the_mirror_remembers(node: ResolvingNode) -> None:
    node.clock.now += 0.1
    other_name = parse_image_name("docker.io/library/redis:7")
    for _ in range(5000):
        node.names.logins.record_pull_start(other_name)


def test_the_empty_login_of_ctr_earns_nothing_if_a_flood_hides_the_pull_by_cri(node: ResolvingNode) -> None:
    kubelets = ContainerdPull(node, NAME, Pod(OWNER))
    _begin_more_pulls_than_the_mirror_remembers(node)
    ContainerdPull(node, NAME, Pod(NO_PASSWORD)).download(AMD64)
    kubelets.hold(AMD64)

    kubelets.store(AMD64, is_by_cri=True)

    assert _granted(node, AMD64) == set()


def test_an_empty_login_still_counts_on_a_node_that_has_seen_many_pulls(node: ResolvingNode) -> None:
    _begin_more_pulls_than_the_mirror_remembers(node)

    _pull(node, Pod(NO_PASSWORD))

    assert _granted(node, AMD64) == {NODE}


# -- names that the cluster has resolved, so that the registry has never seen the secret --


@pytest.mark.parametrize("password", [TENANT, NO_PASSWORD], ids=["with a secret", "without"])
@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"immutable": ":main$", "shared_prefixes": ()}, id="--immutable-tags"),
        pytest.param({"shared_prefixes": ("",)}, id="--shared-registry in an outage"),
    ],
)
def test_a_pull_that_an_option_has_opened_earns_nothing(
    make_node: MakeNode, options: dict[str, object], password: str
) -> None:
    node = make_node(**options)
    node.upstream.begin_outage(found_by_pull_of=TAG)
    pod = Pod(password)
    pull = ContainerdPull(node, TAG, pod)
    assert pull.outcome is not TagOutcome.LEFT_TO_REGISTRY

    pull.download(OLD_IMAGE)
    pull.store(OLD_IMAGE)

    assert not pod.was_asked
    assert _granted(node, OLD_IMAGE) == set()


def test_a_pull_that_the_grant_of_the_pool_has_opened_earns_none_for_its_secret(node: ResolvingNode) -> None:
    """The secret would open the image in other pools too."""
    node.grants.record(replace(TAG, reference=OLD_IMAGE.digest), NODE)
    node.upstream.begin_outage(found_by_pull_of=TAG)
    pull = ContainerdPull(node, TAG, Pod(TENANT))
    assert pull.outcome is TagOutcome.RESOLVED_IN_OUTAGE

    pull.download(OLD_IMAGE)
    pull.store(OLD_IMAGE)

    assert _granted(node, OLD_IMAGE) == {NODE}
