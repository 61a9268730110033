"""Tests for `RegistryChecker`, which finds out whether a registry works by letting containerd ask it for an image.

A hosts.toml may list a cache before the registry. The checker then makes one *transfer* for each of the two hosts: a
request through containerd 2 that resolves the image's name at that host, and downloads nothing. It combines the two
replies into one result, such as `GOT_DIGEST` or `GOT_5XX`.

While a registry fails, pods may get outdated images from other nodes. So a doubtful check must not count as a failure.

`test_check_fallback.py` has the checks that can't use a transfer, and `test_check_secrets.py` those with a pull secret.
"""

from math import inf
from pathlib import Path
from random import Random

import gevent
import pytest

from app.access.access import bearer_header
from app.deadline.delivery import DeliveryChecks
from app.hosts.files import HostsFiles
from app.hosts.lookup import read_routes
from app.hosts.mirrors import Mirrors
from app.hosts.registries import Registry
from app.hosts.routes import Routes
from app.outages.check import RegistryChecker
from app.outages.registries import Registries
from app.outages.result import CheckResult
from lab.fakes.clock import FakeClock
from lab.fakes.store import FakeStore
from lab.fakes.upstream import MIRROR_ADDRESS
from tests.app.outages.check_results import (
    GOT_5XX,
    GOT_401,
    GOT_404,
    GOT_429,
    GOT_DIGEST,
    GOT_NO_CONNECTION,
    NO_RESULT,
    TIMED_OUT,
)
from tests.app.outages.checking_node import ONLY_REGISTRY, TIMEOUT_S, WITH_CACHE, CheckingNode
from tests.app.outages.fake_containerd import BY_DIGEST, CACHE_API, REGISTRY_API, SECRET, TAG, Reply

# -- which hosts are asked, and whose reply counts --


def _check_cache_and_registry(certs_dir: Path, *, cache: Reply, registry: Reply) -> CheckResult:
    node = CheckingNode(certs_dir, WITH_CACHE)
    node.containerd.replies_for_tag = {CACHE_API: cache, REGISTRY_API: registry}
    return node.check()


@pytest.mark.parametrize(("cache", "registry"), [(Reply.DIGEST, Reply.HTTP_502), (Reply.HTTP_401, Reply.DIGEST)])
def test_a_digest_from_either_host_wins(tmp_path: Path, cache: Reply, registry: Reply) -> None:
    assert _check_cache_and_registry(tmp_path, cache=cache, registry=registry) is GOT_DIGEST


@pytest.mark.parametrize(("cache", "registry"), [(Reply.HTTP_401, Reply.HTTP_502), (Reply.HTTP_502, Reply.HTTP_401)])
def test_a_401_from_either_host_wins_over_a_502(tmp_path: Path, cache: Reply, registry: Reply) -> None:
    """The host that responds 401 may still serve a pod that has the right secret."""
    assert _check_cache_and_registry(tmp_path, cache=cache, registry=registry) is GOT_401


@pytest.mark.parametrize(
    ("cache", "registry", "result"),
    [
        (Reply.HTTP_404, Reply.HTTP_502, GOT_5XX),
        (Reply.HTTP_502, Reply.HTTP_502, GOT_5XX),
        (Reply.HTTP_502, Reply.HTTP_404, GOT_404),
    ],
)
def test_between_a_404_and_a_502_the_status_of_the_registry_decides(
    tmp_path: Path, cache: Reply, registry: Reply, result: CheckResult
) -> None:
    assert _check_cache_and_registry(tmp_path, cache=cache, registry=registry) is result


@pytest.mark.parametrize(
    ("cache", "result"),
    [
        (Reply.HTTP_404, GOT_404),
        (Reply.HTTP_429, GOT_429),
        (Reply.HTTP_502, GOT_5XX),
        (Reply.NO_CONNECTION, GOT_NO_CONNECTION),
    ],
)
def test_the_cache_decides_if_the_registry_is_unreachable(tmp_path: Path, cache: Reply, result: CheckResult) -> None:
    """A firewall may block the registry on purpose, so that all pulls use the cache."""
    assert _check_cache_and_registry(tmp_path, cache=cache, registry=Reply.NO_CONNECTION) is result


def test_a_digest_from_the_registry_ends_the_check_while_the_cache_hangs(tmp_path: Path) -> None:
    node = CheckingNode(tmp_path, WITH_CACHE)
    node.containerd.replies_for_tag[REGISTRY_API] = Reply.DIGEST
    node.containerd.hanging_hosts = {CACHE_API}

    result = node.check()
    gevent.idle()  # the check of the cache ends

    assert result is GOT_DIGEST


def test_the_server_in_hosts_toml_replaces_the_host_in_the_image_name(tmp_path: Path) -> None:
    node = CheckingNode(tmp_path, f'server = "{CACHE_API}"\n{ONLY_REGISTRY}')
    node.containerd.replies_for_tag[CACHE_API] = Reply.HTTP_502

    assert node.check(secret=SECRET) is GOT_5XX

    assert node.containerd.transfers == [(CACHE_API, SECRET)]
    assert node.containerd.pulls == []  # the checker has not fallen back to an ordinary pull
    assert node.checker.find_problem(containerd_major=2) is None  # no warning for `rykte doctor`


# -- a pull that has not failed may never get past the cache, so the registry must not learn its name from a check --


@pytest.mark.parametrize(
    ("cache", "has_login", "asked_hosts", "result"),
    [
        pytest.param(Reply.DIGEST, False, {CACHE_API}, GOT_DIGEST, id="the cache has it"),
        pytest.param(Reply.HTTP_401, True, {CACHE_API}, GOT_401, id="it may accept the pull's secret"),
        pytest.param(Reply.HTTP_404, True, {CACHE_API}, GOT_401, id="it may hide the image"),
        pytest.param(Reply.NO_CONNECTION_TO_DEAD_END, False, {CACHE_API}, NO_RESULT, id="it can't be checked"),
        pytest.param(Reply.HTTP_404, False, {CACHE_API, REGISTRY_API}, GOT_429, id="it lacks the image"),
        pytest.param(Reply.HTTP_502, False, {CACHE_API, REGISTRY_API}, GOT_429, id="it fails"),
        pytest.param(Reply.NO_HEADERS_IN_TIME, False, {CACHE_API, REGISTRY_API}, GOT_429, id="it hangs"),
    ],
)
def test_a_check_in_order_goes_on_only_where_every_pull_would(
    tmp_path: Path, cache: Reply, has_login: bool, asked_hosts: set[str], result: CheckResult
) -> None:
    node = CheckingNode(tmp_path, WITH_CACHE)
    node.containerd.replies_for_tag = {CACHE_API: cache, REGISTRY_API: Reply.HTTP_429}
    node.containerd.hosts_with_login = {CACHE_API} if has_login else set()

    report = node.checker.check_in_order(TAG, TIMEOUT_S)

    assert {host for host, _secret in node.containerd.transfers} == asked_hosts
    assert report.result is result


@pytest.mark.parametrize("cache", [Reply.HTTP_404, Reply.HTTP_502, Reply.NO_CONNECTION, Reply.NO_HEADERS_IN_TIME])
@pytest.mark.parametrize("registry", [Reply.DIGEST, Reply.HTTP_502, Reply.NO_CONNECTION, Reply.NO_HEADERS_IN_TIME])
def test_a_check_in_order_sees_the_same_outages(tmp_path: Path, cache: Reply, registry: Reply) -> None:
    node = CheckingNode(tmp_path, WITH_CACHE)
    node.containerd.replies_for_tag = {CACHE_API: cache, REGISTRY_API: registry}

    assert node.checker.check_in_order(TAG, TIMEOUT_S).result is node.check()


def test_a_check_in_order_believes_the_404_of_the_last_host_even_behind_a_login(tmp_path: Path) -> None:
    node = CheckingNode(tmp_path)
    node.containerd.replies_for_tag[REGISTRY_API] = Reply.HTTP_404
    node.containerd.hosts_with_login = {REGISTRY_API}

    assert node.checker.check_in_order(TAG, TIMEOUT_S).result is GOT_404


@pytest.mark.parametrize(
    ("transfers_left", "result"),
    [
        pytest.param(1, NO_RESULT, id="before the cache is asked"),
        pytest.param(2, GOT_401, id="after its 404"),
        pytest.param(3, GOT_401, id="before it shows whether it has a login"),
    ],
)
def test_a_check_in_order_stays_at_the_cache_if_containerd_stops(
    tmp_path: Path, transfers_left: int, result: CheckResult
) -> None:
    """Before each question to a host, one more transfer tries out its settings."""
    node = CheckingNode(tmp_path, WITH_CACHE)
    node.containerd.replies_for_tag[CACHE_API] = Reply.HTTP_404
    node.containerd.transfers_left = transfers_left

    assert node.checker.check_in_order(TAG, TIMEOUT_S).result is result


def test_the_check_for_a_slow_pull_stays_at_the_cache_that_has_the_image(tmp_path: Path) -> None:
    node = CheckingNode(tmp_path, WITH_CACHE)
    node.containerd.replies_for_tag[CACHE_API] = Reply.DIGEST
    registries = Registries(node.checker, FakeClock(), Random(0), FakeStore())

    registries.check_unresolved_pull(TAG, began_at=0.0)

    assert node.containerd.transfers == [(CACHE_API, None)]


def test_the_check_before_a_fallback_stays_at_the_cache_that_has_the_image(tmp_path: Path) -> None:
    node = CheckingNode(tmp_path, WITH_CACHE)
    node.containerd.replies_for_tag[CACHE_API] = Reply.DIGEST
    clock = FakeClock()
    delivery = DeliveryChecks(Registries(node.checker, clock, Random(0), FakeStore()), clock)

    delivery.check_delivery(TAG, resolved_at=-inf)
    gevent.idle()

    assert delivery.check_delivery(TAG, resolved_at=-inf)
    assert node.containerd.transfers == [(CACHE_API, None)]


# -- whether an image is public: a check of its digest without a secret --


@pytest.mark.parametrize(
    ("has_login", "asked_hosts", "result"),
    [
        pytest.param(False, {CACHE_API, REGISTRY_API}, GOT_DIGEST, id="the cache lacks the image"),
        pytest.param(True, {CACHE_API}, GOT_404, id="it may hide the image"),
    ],
)
def test_a_check_without_a_secret_goes_on_after_a_404_only_where_every_pull_would(
    tmp_path: Path, has_login: bool, asked_hosts: set[str], result: CheckResult
) -> None:
    node = CheckingNode(tmp_path, WITH_CACHE)
    node.containerd.replies_for_tag = {CACHE_API: Reply.HTTP_404, REGISTRY_API: Reply.DIGEST}
    node.containerd.hosts_with_login = {CACHE_API} if has_login else set()

    _host, last_result = node.checker.check_without_secret(BY_DIGEST, node.checker.hosts_asked_for(BY_DIGEST))

    assert {host for host, _secret in node.containerd.transfers} == asked_hosts
    assert last_result is result


@pytest.mark.parametrize(
    ("transfers_left", "result"),
    [
        pytest.param(0, None, id="before the check"),
        pytest.param(1, None, id="before the host is asked"),
        pytest.param(2, NO_RESULT, id="before the host has refused a random digest"),
    ],
)
def test_no_image_is_public_if_containerd_stops_during_the_check(
    tmp_path: Path, transfers_left: int, result: CheckResult | None
) -> None:
    node = CheckingNode(tmp_path)
    node.containerd.replies_for_tag[REGISTRY_API] = Reply.DIGEST
    node.containerd.transfers_left = transfers_left
    (host,) = node.checker.hosts_asked_for(BY_DIGEST)

    outcome = node.checker.check_without_secret(BY_DIGEST, [host])

    assert outcome == (None if result is None else (host, result))


def test_checks_cannot_follow_a_pull_by_digest_past_a_host_that_resolves_no_tags(tmp_path: Path) -> None:
    """The pull may have ended there, so the registry's response says nothing about it."""
    checker = CheckingNode(tmp_path, f'{WITH_CACHE}\ncapabilities = ["pull"]').checker

    assert checker.hosts_asked_for(BY_DIGEST) == ()
    assert len(checker.hosts_asked_for(TAG)) == 1


# -- errors that the registry may not have caused --


@pytest.mark.parametrize(
    ("reply_for_random_name", "result"),
    [
        pytest.param(Reply.CHECK_TIMED_OUT, TIMED_OUT, id="the registry hangs"),
        pytest.param(Reply.HTTP_404, NO_RESULT, id="only the verifier hangs"),
    ],
)
def test_a_timeout_counts_only_if_a_random_name_times_out_too(
    tmp_path: Path, reply_for_random_name: Reply, result: CheckResult
) -> None:
    """containerd passes a resolved image to the node's image verifier, a plugin that can hang too.

    A random name resolves to nothing, so its transfer never reaches the verifier, and depends only on the registry.
    """
    node = CheckingNode(tmp_path)
    node.containerd.replies_for_tag[REGISTRY_API] = Reply.CHECK_TIMED_OUT
    node.containerd.reply_for_random_name = reply_for_random_name

    assert node.check() is result


def test_an_error_of_the_dead_end_is_not_blamed_on_the_registry(tmp_path: Path) -> None:
    """To keep a transfer from going on to other hosts, its settings end with a closed port, the "dead end"."""
    node = CheckingNode(tmp_path)
    node.containerd.replies_for_tag[REGISTRY_API] = Reply.NO_CONNECTION_TO_DEAD_END

    assert node.check() is NO_RESULT


# -- air gaps: in a cluster without a registry (`upstream=False`), there is nothing to check --


@pytest.mark.parametrize("token", ["", bearer_header(b"key")], ids=["open mirror", "with a token"])
@pytest.mark.parametrize("further_mirrors", [(), ("https://cache.test",)], ids=["alone", "before a cache"])
@pytest.mark.parametrize("directory", ["_default", "a.test"])
@pytest.mark.parametrize("has_upstream", [False, True], ids=["air gap", "with a registry"])
def test_the_checker_recognizes_an_air_gap_in_every_kind_of_hosts_toml(
    tmp_path: Path, token: str, further_mirrors: tuple[str, ...], directory: str, has_upstream: bool
) -> None:
    mirrors = Mirrors((f"http://{MIRROR_ADDRESS}", *further_mirrors), upstream=has_upstream, token=token)
    HostsFiles(tmp_path).add([Registry.parse(directory)], mirrors, with_checks=True)

    checker = RegistryChecker(FakeStore(), lambda: Routes(str(tmp_path), read_routes(tmp_path)))

    assert checker.has_registry(TAG) is has_upstream
