"""Tests for how `RegistryChecker` checks a registry when it can't make a transfer.

The checker prefers a *transfer*, with which containerd 2 asks one host for the real name and downloads nothing. The
fallback is an ordinary *pull*, but of a random name in the same repository. A healthy registry responds to that with
404, which does not show whether the real name works. So `rykte doctor` warns of the fallback, with the text of
`find_problem`.

A false "down" would give pods outdated images, so a check has `NO_RESULT` if it may differ from a pod's pull.
The node's containerd has version 2 unless a test says otherwise, and records the `transfers` and `pulls`.
"""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from app.content.values import PullSecret
from app.hosts.check_file import CHECKS_DIRECTORY
from app.hosts.lookup import read_routes
from app.hosts.routes import Routes
from app.oci.key import Digest, Key
from app.outages.result import CheckResult
from lab.fakes.upstream import MIRROR_ADDRESS
from tests.app.outages.check_results import (
    GOT_5XX,
    GOT_404_FOR_RANDOM_NAME,
    NO_RESULT,
)
from tests.app.outages.checking_node import ONLY_REGISTRY, WITH_CACHE, CheckingNode
from tests.app.outages.fake_containerd import CACHE_API, REGISTRY_API, SECRET, TAG, Reply

# -- a transfer is made only if it asks the host just as a real pull would --
# containerd reads the host's settings for a transfer from `CHECKS_DIRECTORY`, which `rykte mirror add` has written.
# `node.routes` is what the mirror knows of containerd's hosts.toml files, and of the directory that holds them.


def _assert_check_falls_back_to_a_pull(node: CheckingNode, *, secret: PullSecret | None = None) -> None:
    node.containerd.reply_for_random_name = Reply.HTTP_404

    result = node.check(secret=secret)

    assert node.containerd.transfers == []
    assert len(node.containerd.pulls) == 1
    assert result is GOT_404_FOR_RANDOM_NAME


@pytest.mark.parametrize(
    "option", [f'server = "{CACHE_API}"', 'server = "http://a.test"', 'header.K = "v"', 'ca = "a"']
)
def test_no_transfer_is_made_if_containerd_cannot_read_the_host_options(tmp_path: Path, option: str) -> None:
    """containerd ignores a missing directory, and would send the secret to the host in the image's name."""
    node = CheckingNode(tmp_path, f"{option}\n{ONLY_REGISTRY}")
    missing_on_the_node = tmp_path / "only in the pod"
    node.routes = replace(node.routes, certs_dir=str(missing_on_the_node))

    _assert_check_falls_back_to_a_pull(node, secret=SECRET)
    assert f"a.test in {CHECKS_DIRECTORY}" in node.checker.find_problem(containerd_major=2)


@pytest.mark.parametrize(
    ("hosts_toml", "result"),
    [
        pytest.param(ONLY_REGISTRY, GOT_5XX, id="alone, so its 502 is the result"),
        pytest.param(WITH_CACHE, NO_RESULT, id="beside a cache that cannot be asked and may work"),
    ],
)
def test_a_registry_without_options_gets_its_transfer_without_a_directory(
    tmp_path: Path, hosts_toml: str, result: CheckResult
) -> None:
    node = CheckingNode(tmp_path, hosts_toml)
    node.containerd.replies_for_tag[REGISTRY_API] = Reply.HTTP_502
    shutil.rmtree(tmp_path / CHECKS_DIRECTORY)

    assert node.check() is result

    assert node.containerd.transfers == [(REGISTRY_API, None)]
    assert node.containerd.pulls == []


def test_no_transfer_is_made_if_the_headers_of_config_toml_are_unknown(tmp_path: Path) -> None:
    """A real pull sends these headers, and a gateway might respond 502 to a request without them."""
    node = CheckingNode(tmp_path)
    node.forget_headers_of_config_toml()

    _assert_check_falls_back_to_a_pull(node)
    assert "registry.headers" in node.checker.find_problem(containerd_major=2)
    assert node.checker.find_problem(containerd_major=1) is None  # version 1 makes no transfers anyway


def test_no_transfer_is_made_if_the_checks_directory_lacks_a_new_header(tmp_path: Path) -> None:
    """The operator has added a header to config.toml since `rykte mirror add` wrote the directory."""
    node = CheckingNode(tmp_path)
    new_headers_of_config_toml = {"X-Gateway": ["key"]}
    hosts_with_new_header = read_routes(tmp_path, new_headers_of_config_toml)
    node.routes = replace(node.routes, by_directory=hosts_with_new_header)

    _assert_check_falls_back_to_a_pull(node)
    assert CHECKS_DIRECTORY in node.checker.find_problem(containerd_major=2)


def test_no_host_is_asked_if_the_mirror_knows_no_hosts_toml(tmp_path: Path) -> None:
    node = CheckingNode(tmp_path)
    node.routes = Routes()

    assert node.check() is NO_RESULT

    assert node.containerd.transfers == []
    assert node.containerd.pulls == []
    assert "no hosts.toml" in node.checker.find_problem(containerd_major=1)


# -- pulls of a random name: the only way for containerd 1 --


@pytest.mark.parametrize("key", [TAG, replace(TAG, reference=Digest.of(b""))], ids=["tag", "digest"])
@pytest.mark.parametrize(
    ("reply", "result"),
    [
        (Reply.HTTP_502, GOT_5XX),
        (Reply.HTTP_404, GOT_404_FOR_RANDOM_NAME),
        (Reply.NO_CONNECTION_TO_MIRROR, NO_RESULT),  # says nothing about the registry
    ],
)
def test_each_check_pulls_a_new_random_name_in_the_same_repository(
    tmp_path: Path, key: Key, reply: Reply, result: CheckResult
) -> None:
    node = CheckingNode(tmp_path, major_version=1)
    node.containerd.reply_for_random_name = reply

    assert node.check(key) is result
    assert node.check(key) is result

    first_name, second_name = (name for name, _secret in node.containerd.pulls)
    assert len({key, first_name, second_name}) == 3  # all differ
    assert first_name.repository_name == key.repository_name
    assert type(first_name.reference) is type(key.reference)  # a tag for a tag, a digest for a digest
    assert not node.checker.recognize_own_request(second_name, MIRROR_ADDRESS)  # its check is over


# -- an unreachable registry gives no result if the pull's error may have another cause --


def _node_with_containerd_1_and_no_registry(certs_dir: Path, hosts_toml: str) -> CheckingNode:
    node = CheckingNode(certs_dir, hosts_toml, major_version=1)
    node.containerd.reply_for_random_name = Reply.NO_CONNECTION
    return node


def test_a_pull_gives_no_result_for_several_hosts(tmp_path: Path) -> None:
    """containerd reports one error for all hosts, so a dead cache could hide a registry that works."""
    node = _node_with_containerd_1_and_no_registry(tmp_path, WITH_CACHE)

    assert node.check() is NO_RESULT


def test_containerd_1_without_cri_gives_no_result(tmp_path: Path) -> None:
    node = _node_with_containerd_1_and_no_registry(tmp_path, ONLY_REGISTRY)
    node.containerd.has_cri = False

    assert node.check() is NO_RESULT


def test_a_pull_that_bypasses_the_mirror_gives_no_result(tmp_path: Path) -> None:
    """The known hosts.toml lists the mirror first, so containerd must have used another file, with unknown hosts."""
    node = _node_with_containerd_1_and_no_registry(tmp_path, ONLY_REGISTRY)
    node.pulls_reach_mirror = False

    assert node.check() is NO_RESULT
