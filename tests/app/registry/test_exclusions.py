"""Recording the doctor's test requests."""

from app.oci.key import DOCTOR_REGISTRY, Key
from app.registry.doctor import DOCTOR_REPOSITORY
from lab.fakes.permissive import make_exclusions


def _test_key(number: int) -> Key:
    return Key.parse(DOCTOR_REGISTRY, DOCTOR_REPOSITORY, f"sha256:{number:064x}")


def test_request_for_the_test_image() -> None:
    """The doctor's test request is recorded and refused, even if all registries are admitted."""
    exclusions = make_exclusions()
    exclusions.record_if_test_request(_test_key(1))
    assert exclusions.refusal_reason(_test_key(1), True) is not None
    assert list(exclusions.test_requests) == [f"sha256:{1:064x}"]


def test_other_requests() -> None:
    """Requests for other images than the doctor's are checked by the admission rules, and not recorded."""
    exclusions = make_exclusions(lambda key, _: None if key.registry == "docker.io" else "not wanted")
    assert exclusions.refusal_reason(Key.parse("docker.io", "library/nginx", "1"), True) is None
    assert exclusions.refusal_reason(Key.parse("ghcr.io", "a/b", "1"), True) == "not wanted"
    exclusions.record_if_test_request(Key.parse("ghcr.io", "a/b", "1"))
    assert list(exclusions.test_requests) == []


def test_notes_are_bounded() -> None:
    """Only the latest 64 test requests are remembered."""
    exclusions = make_exclusions()
    for number in range(100):
        exclusions.record_if_test_request(_test_key(number))
    assert len(exclusions.test_requests) == 64
    assert exclusions.test_requests[-1] == f"sha256:{99:064x}"
