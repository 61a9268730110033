"""Recording the doctor's test requests."""

from app.oci.key import PROBE_REGISTRY, Key
from app.registry.probes import PROBE_REPOSITORY
from lab.fakes.permissive import make_probes


def _probe(number: int) -> Key:
    return Key.parse(PROBE_REGISTRY, PROBE_REPOSITORY, f"sha256:{number:064x}")


def test_request_for_the_test_image() -> None:
    """The doctor's test request is recorded and refused, even if all registries are admitted."""
    probes = make_probes()
    assert probes.exclusion(_probe(1), True) is not None
    assert list(probes.noted) == [f"sha256:{1:064x}"]


def test_other_requests() -> None:
    """Requests for other images than the doctor's are checked by the admission rules, and not recorded."""
    probes = make_probes(lambda key, _: None if key.registry == "docker.io" else "not wanted")
    assert probes.exclusion(Key.parse("docker.io", "library/nginx", "1"), True) is None
    assert probes.exclusion(Key.parse("ghcr.io", "a/b", "1"), True) == "not wanted"
    assert list(probes.noted) == []


def test_notes_are_bounded() -> None:
    """Only the latest 64 test requests are remembered."""
    probes = make_probes()
    for number in range(100):
        probes.exclusion(_probe(number), True)
    assert len(probes.noted) == 64
    assert probes.noted[-1] == f"sha256:{99:064x}"
