"""Tests for how `RegistryChecker` uses a pod's pull secret.

A registry may fail only after the login, so some checks carry the secret of the pod whose pull has failed. That has two
dangers: the secret could leak, and a pod could fake an outage with a wrong secret, to get a private image from other
nodes.

containerd 2 checks with a *transfer*, which asks one host for the real name. The other way, and the only one for
containerd 1, is an ordinary *pull* of a random name.
"""

from dataclasses import replace
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from app.content.values import PullSecret
from app.outages.result import CheckResult
from lab.fakes.upstream import MIRROR_ADDRESS
from tests.app.outages.check_results import (
    GOT_5XX,
    GOT_401,
    GOT_NO_CONNECTION,
    GOT_UNCLEAR_ERROR,
    NO_RESULT,
    TIMED_OUT,
)
from tests.app.outages.checking_node import ONLY_REGISTRY, TIMEOUT_S, CheckingNode
from tests.app.outages.fake_containerd import REGISTRY_API, SECRET, TAG, Reply

#: What containerd hands over for a pod without a pull secret: an ID, but no user and no password.
NO_CREDENTIALS = PullSecret("id")


# -- a pod without a secret --


@pytest.mark.parametrize(
    ("reply_to_pull", "result"),
    [
        pytest.param(Reply.HTTP_502, GOT_5XX, id="the pull's 502 counts"),
        pytest.param(Reply.NO_CONNECTION_TO_MIRROR, GOT_401, id="no result, so the transfer's 401 counts"),
    ],
)
def test_a_pull_is_preferred_to_a_transfer_for_a_pod_without_a_secret(
    tmp_path: Path, reply_to_pull: Reply, result: CheckResult
) -> None:
    """Such a pod uses the credentials of config.toml, which containerd sends only in a pull."""
    node = CheckingNode(tmp_path)
    node.containerd.replies_for_tag[REGISTRY_API] = Reply.HTTP_401
    node.containerd.reply_for_random_name = reply_to_pull

    assert node.check(secret=NO_CREDENTIALS) is result

    secrets_of_pulls = [secret for _name, secret in node.containerd.pulls]
    assert secrets_of_pulls == [NO_CREDENTIALS]


# -- a 5xx, a timeout and a failed connection count towards an outage, but a 401 or an unclear error does not --

#: Errors whose meaning does not depend on the password, with their results.
CLEAR_ERRORS = {
    Reply.HTTP_502: GOT_5XX,
    Reply.HTTP_401: GOT_401,
    Reply.NO_HEADERS_IN_TIME: TIMED_OUT,
}
#: Errors that a wrong password may have caused, with their results in a check without a secret.
AMBIGUOUS_ERRORS = {
    Reply.TOKEN_SERVICE_502: GOT_5XX,
    Reply.CHECK_TIMED_OUT: TIMED_OUT,
    Reply.BROKEN_CONNECTION: GOT_NO_CONNECTION,
    Reply.MALFORMED_HEADER: GOT_UNCLEAR_ERROR,
}
with_both_versions = pytest.mark.parametrize("major_version", [1, 2])


def _node_that_always_gets(reply: Reply, certs_dir: Path, major_version: int) -> CheckingNode:
    node = CheckingNode(certs_dir, major_version=major_version)
    node.containerd.replies_for_tag[REGISTRY_API] = reply
    node.containerd.reply_for_random_name = reply
    return node


@with_both_versions
@pytest.mark.parametrize(("reply", "result"), CLEAR_ERRORS.items())
def test_a_clear_error_means_the_same_with_and_without_a_secret(
    tmp_path: Path, major_version: int, reply: Reply, result: CheckResult
) -> None:
    node = _node_that_always_gets(reply, tmp_path, major_version)

    assert node.check(secret=SECRET) is result
    assert node.check(secret=None) is result


@with_both_versions
@pytest.mark.parametrize(("reply", "result_without_secret"), AMBIGUOUS_ERRORS.items())
def test_an_ambiguous_error_is_no_outage_in_a_check_with_a_secret(
    tmp_path: Path, major_version: int, reply: Reply, result_without_secret: CheckResult
) -> None:
    """Some token services respond 500 to a wrong password, and some proxies hang up."""
    node = _node_that_always_gets(reply, tmp_path, major_version)

    assert node.check(secret=SECRET) is GOT_UNCLEAR_ERROR
    assert node.check(secret=None) is result_without_secret


@with_both_versions
@pytest.mark.parametrize("reply", [*CLEAR_ERRORS, *AMBIGUOUS_ERRORS])
def test_the_password_appears_in_no_log_line_and_no_report(tmp_path: Path, major_version: int, reply: Reply) -> None:
    """The texts of several of these errors quote the password."""
    node = _node_that_always_gets(reply, tmp_path, major_version)

    with capture_logs() as lines:
        report = node.checker(TAG, TIMEOUT_S, SECRET)

    assert lines
    assert SECRET.password not in repr((lines, report, SECRET))


@pytest.mark.parametrize(("secret", "is_logged"), [(None, True), (SECRET, False)], ids=["no secret", "with a secret"])
def test_the_log_has_containerds_error_only_for_a_check_without_a_secret(
    tmp_path: Path, secret: PullSecret | None, is_logged: bool
) -> None:
    node = _node_that_always_gets(Reply.HTTP_500, tmp_path, major_version=2)

    with capture_logs() as lines:
        node.check(secret=secret)

    assert (Reply.HTTP_500.value in repr(lines)) is is_logged


# -- a secret must not leave the node --
# hosts.toml lists the mirror again behind the registry, with a loopback address. Only at this *last entry* may the
# mirror ask containerd for the secret.


@pytest.mark.parametrize(
    ("address", "may_receive_secret"),
    [
        pytest.param(MIRROR_ADDRESS, True, id="the last entry of hosts.toml"),
        pytest.param("127.0.0.1:30021", False, id="another port"),
        pytest.param("10.0.0.2:7950", False, id="another node's mirror"),
        pytest.param("", False, id="unknown"),
    ],
)
def test_a_secret_may_go_only_to_the_address_of_the_last_entry(
    tmp_path: Path, address: str, may_receive_secret: bool
) -> None:
    checker = CheckingNode(tmp_path, hosts_toml=f'ca = "a.crt"\n{ONLY_REGISTRY}').checker

    assert checker.may_receive_secret(TAG, address) is may_receive_secret


@pytest.mark.parametrize(
    ("registry", "mirror_address"),
    [
        pytest.param("a.test", "10.0.0.2:7950", id="not on loopback"),
        pytest.param("other.test", MIRROR_ADDRESS, id="no file of its own"),
    ],
)
def test_no_secret_is_used_without_a_last_entry_on_loopback(tmp_path: Path, registry: str, mirror_address: str) -> None:
    """The secret would leave the node. A registry without a hosts.toml of its own has no last entry at all."""
    node = CheckingNode(tmp_path, mirror_address=mirror_address)
    key = replace(TAG, registry=registry)

    assert not node.checker.may_receive_secret(key, mirror_address)
    assert node.check(key, secret=SECRET) is NO_RESULT
    assert node.containerd.transfers == []
    assert node.containerd.pulls == []
