"""The mirror ends a pull whose hosts.toml was written for another registry, and no other pull."""

from collections.abc import Iterator

import pytest

from app.oci.entry import WRITTEN_FOR_HEADER, Entry
from tests.app.registry.registry_port import RegistryPort, Response


@pytest.fixture
def port() -> Iterator[RegistryPort]:
    port = RegistryPort()
    yield port
    port.stop()


def begin_pull(port: RegistryPort, *, registry: str, written_for: str, entry: Entry = Entry.PLAIN) -> Response:
    headers = {WRITTEN_FOR_HEADER: written_for}
    return port.request(entry, "manifests/v1", "HEAD", ns=registry, containerd_major=2, **headers)


@pytest.mark.parametrize("entry", Entry)
@pytest.mark.parametrize("registry", ["b.test", "a.test:5000", "docker.io"])
def test_a_pull_with_the_file_of_another_registry_is_ended(port: RegistryPort, entry: Entry, registry: str) -> None:
    response = begin_pull(port, registry=registry, written_for="a.test", entry=entry)

    assert response.status == 300
    assert response.location is None
    assert f"the hosts.toml for {registry} was copied or linked from a.test" in response.reason


@pytest.mark.parametrize(
    ("registry", "written_for"),
    [
        pytest.param("a.test:5000", "a.test:5000", id="the same"),
        pytest.param("A.Test", "a.test", id="capitals in the image"),
        pytest.param("a.test", "A.Test", id="capitals in the file"),
        pytest.param("a.test:443", "a.test", id="the default port in the image"),
        pytest.param("a.test", "a.test:443", id="the default port in the file"),
        pytest.param("registry-1.docker.io", "docker.io", id="Docker Hub's API"),
        pytest.param("docker.io", "index.docker.io", id="Docker Hub's old name"),
        pytest.param("[fd00::7]:5000", "[FD00::7]:5000", id="IPv6"),
        pytest.param("b.test", "a.test, b.test", id="no registry in the header"),
        pytest.param("b.test", "", id="an empty header"),
    ],
)
def test_other_pulls_get_the_same_response_as_without_the_header(
    port: RegistryPort, registry: str, written_for: str
) -> None:
    response = begin_pull(port, registry=registry, written_for=written_for)

    assert response == port.request(Entry.PLAIN, "manifests/v1", ns=registry)
