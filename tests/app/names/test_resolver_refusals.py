"""Tests for which of the registry's responses to a pod's secret withdraw that secret's grant.

The node has `OLD_IMAGE` under `TAG`, with a grant for the password `right`. `tests/app/grants/test_withdrawals.py`
shows how the other nodes learn of a refusal.
"""

from dataclasses import replace

import gevent
import pytest

from app.grants.grantees import grantee_of
from app.names.decision import ends_grant
from app.names.policy import Policy
from app.oci.key import Key
from app.outages.error_texts import make_report, read_result
from app.outages.result import CheckReport, CheckResult, combine_hosts
from tests.app.names.resolving_node import OLD_IMAGE, TAG, MakeNode, Pod, TagOutcome
from tests.app.outages.check_results import GOT_401

DIGEST = replace(TAG, reference=OLD_IMAGE.digest)
UNREACHABLE = "dial tcp 192.0.2.1:443: connect: connection refused"
NOT_FOUND = "a.test/shop/web:1: not found"
UNTRUSTED = "x509: certificate signed by unknown authority"


@pytest.mark.parametrize("name", [TAG, DIGEST], ids=["tag", "digest"])
@pytest.mark.parametrize(
    ("refused_password", "outcome"),
    [
        pytest.param("right", TagOutcome.LEFT_TO_REGISTRY, id="the secret was revoked"),
        pytest.param("wrong", TagOutcome.RESOLVED_IN_OUTAGE, id="another secret was refused"),
        pytest.param("", TagOutcome.RESOLVED_IN_OUTAGE, id="a pod without a secret was refused"),
    ],
)
def test_an_outage_repeats_the_registrys_last_word_for_the_secret(
    make_node: MakeNode, name: Key, refused_password: str, outcome: TagOutcome
) -> None:
    node = make_node(shared_prefixes=())
    node.names.withdrawals.start()
    node.grants.record(DIGEST, grantee_of(Pod("right").ask_for_secret(), DIGEST))
    node.grants.advertise(OLD_IMAGE.digest)
    node.upstream.result = GOT_401
    node.pull_with_registry_error(name, pod=Pod(refused_password))
    gevent.sleep(0.01)  # a lone node has no random delay

    node.upstream.begin_outage(found_by_pull_of=TAG)

    assert node.pull_with_registry_error(name, pod=Pod("right")) is outcome


def _report_of(response: int | str) -> CheckReport:
    cause = response if isinstance(response, str) else f"unexpected status from HEAD request to a.test: {response} Text"
    error = f"failed to resolve image: {cause}"
    return make_report(read_result(error), error, secret=None)


@pytest.mark.parametrize(
    ("responses", "by_default", "for_stale_tag"),
    [
        pytest.param([401], True, True, id="401"),
        pytest.param([403], True, True, id="403"),
        pytest.param([NOT_FOUND], True, False, id="404, behind which some registries hide a repository"),
        pytest.param([412], True, False, id="a policy's 412"),
        pytest.param([451], True, False, id="451"),
        pytest.param([429], False, False, id="a rate limit"),
        pytest.param([400], False, False, id="a status that we don't know"),
        pytest.param([503], False, False, id="a failure"),
        pytest.param([UNTRUSTED], False, False, id="an unknown CA"),
        pytest.param([NOT_FOUND, 401], True, True, id="a cache lacks it, and the registry denies it"),
        pytest.param([401, UNREACHABLE], True, False, id="a cache denies it, and the registry may be blocked"),
        pytest.param([401, UNTRUSTED], True, True, id="beside a host that containerd can never use"),
        pytest.param([401, 503], False, False, id="a cache denies it while the registry fails"),
        pytest.param([401, 429], False, False, id="a cache denies it while the registry limits the rate"),
        pytest.param([NOT_FOUND, UNREACHABLE], False, False, id="a cache lacks it while the registry is away"),
        pytest.param([UNREACHABLE, NOT_FOUND], False, False, id="the registry lacks it while a cache is away"),
    ],
)
def test_only_the_last_word_of_all_hosts_ends_a_grant(
    responses: list[int | str], by_default: bool, for_stale_tag: bool
) -> None:
    report = combine_hosts([_report_of(response) for response in responses])

    assert ends_grant(Policy.DEFAULT, report) is by_default
    assert ends_grant(Policy.SHARED, report) is by_default
    assert ends_grant(Policy.STALE, report) is for_stale_tag
    assert ends_grant(Policy.SHARED_AND_STALE, report) is for_stale_tag


def test_the_404_for_a_random_name_ends_no_grant() -> None:
    assert not ends_grant(Policy.DEFAULT, CheckReport(CheckResult.RESPONDS))


@pytest.mark.parametrize("policy", [Policy.STRICT, Policy.EXCLUDED, Policy.AIR_GAP, Policy.IMMUTABLE])
def test_a_denial_ends_no_grant_if_no_outage_decides_about_the_name(policy: Policy) -> None:
    assert not ends_grant(policy, _report_of(401))
