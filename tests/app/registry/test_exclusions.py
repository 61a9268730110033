"""`Exclusions` refuses what the operator has excluded, and the test image of `rykte doctor`.

The doctor makes containerd pull an invented digest, and then asks whether that *test request* has reached the mirror.
"""

from app.oci.key import DOCTOR_REGISTRY, Key
from app.registry.doctor import DOCTOR_REPOSITORY
from lab.fakes.permissive import make_exclusions


def _doctors_key(number: int) -> Key:
    return Key.parse(DOCTOR_REGISTRY, DOCTOR_REPOSITORY, f"sha256:{number:064x}")


def test_a_test_request_is_recorded_and_refused_even_if_all_registries_are_admitted() -> None:
    exclusions = make_exclusions()

    exclusions.record_if_test_request(_doctors_key(1))

    assert exclusions.refusal_reason(_doctors_key(1), is_manifest=True) is not None
    assert list(exclusions.test_requests) == [f"sha256:{1:064x}"]


def test_other_requests_follow_the_operators_rules_and_are_not_recorded() -> None:
    exclusions = make_exclusions(lambda key, _: None if key.registry == "docker.io" else "not wanted")
    assert exclusions.refusal_reason(Key.parse("docker.io", "library/nginx", "1"), is_manifest=True) is None
    assert exclusions.refusal_reason(Key.parse("ghcr.io", "a/b", "1"), is_manifest=True) == "not wanted"

    exclusions.record_if_test_request(Key.parse("ghcr.io", "a/b", "1"))
    assert list(exclusions.test_requests) == []


def test_only_the_latest_64_test_requests_are_remembered() -> None:
    exclusions = make_exclusions()

    for number in range(100):
        exclusions.record_if_test_request(_doctors_key(number))

    assert len(exclusions.test_requests) == 64
    assert exclusions.test_requests[-1] == f"sha256:{99:064x}"
