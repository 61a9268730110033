"""`Exclusions` decides which requests the mirror refuses: those that the operator has excluded, and *test requests*.

`rykte doctor` finds out whether containerd really uses the mirror. It makes containerd pull an invented digest from an
invented registry, and then asks the mirror whether that test request has arrived. So the mirror must remember such
requests, and must not search the cluster for them.

`make_exclusions()` admits everything. Its argument is the operator's rule, which returns a reason to refuse, or None.
"""

from app.oci.key import DOCTOR_REGISTRY, Key
from app.registry.doctor import DOCTOR_REPOSITORY
from lab.fakes.permissive import make_exclusions


def _test_request(number: int) -> Key:
    return Key.parse(DOCTOR_REGISTRY, DOCTOR_REPOSITORY, f"sha256:{number:064x}")


def _admit_only_docker_hub(key: Key, _is_manifest: bool) -> str | None:
    return None if key.registry == "docker.io" else "not wanted"


def test_a_test_request_is_recorded_and_refused() -> None:
    exclusions = make_exclusions()

    exclusions.record_if_test_request(_test_request(1))

    assert exclusions.refusal_reason(_test_request(1), is_manifest=True) is not None
    assert list(exclusions.test_requests) == [f"sha256:{1:064x}"]


def test_other_requests_follow_the_operators_rule_without_being_recorded() -> None:
    exclusions = make_exclusions(_admit_only_docker_hub)
    assert exclusions.refusal_reason(Key.parse("docker.io", "library/nginx", "1"), is_manifest=True) is None
    assert exclusions.refusal_reason(Key.parse("ghcr.io", "a/b", "1"), is_manifest=True) == "not wanted"

    exclusions.record_if_test_request(Key.parse("ghcr.io", "a/b", "1"))
    assert list(exclusions.test_requests) == []


def test_only_the_latest_64_test_requests_are_remembered() -> None:
    """Any client can send test requests, so their list must not grow without end."""
    exclusions = make_exclusions()

    for number in range(100):
        exclusions.record_if_test_request(_test_request(number))

    assert len(exclusions.test_requests) == 64
    assert exclusions.test_requests[-1] == f"sha256:{99:064x}"
