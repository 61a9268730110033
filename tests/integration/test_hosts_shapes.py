"""A real containerd judges whether our blocks keep the meaning of a hosts.toml. tests/versions tries many more."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from lab.nodes.containerd import Release
from tests.integration.hosts_shapes import REGISTRY, Case, generate_case
from tests.integration.judge import Judge

_CACHE = '[host."https://cache.test"]\n'
_KNOWN = {
    "top capabilities without a server": Case(f'capabilities = ["pull"]\n{_CACHE}'),
    "top override_path without a server": Case(f"override_path = true\n{_CACHE}"),
    "an inline host behind a table": Case(f'{_CACHE}[host]\n"bare.test" = {{}}\n', needs_last_entry=False),
    "an inline host with skip_verify": Case(
        '[host]\n"bare.test" = {ca = "ca.pem", skip_verify = true}\n', needs_last_entry=False
    ),
    "the server as a host that can't pull": Case(
        f'[host."https://{REGISTRY}"]\ncapabilities = ["resolve"]\n', needs_last_entry=False
    ),
    "the server as a host, as k3s writes it": Case(f'server = "https://{REGISTRY}"\n[host."https://{REGISTRY}"]\n'),
    "a learned copy with relative paths": Case(f'ca = "ca.pem"\n{_CACHE}client = "client.pem"', "_default", True),
    "only certificate files": Case("", beside=("ca.crt", "client.cert")),
}


@pytest.fixture(scope="module")
def judge(release: Release, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Judge]:
    with closing(Judge(release, tmp_path_factory.mktemp("judge"))) as judge:
        yield judge


@pytest.mark.parametrize("name", _KNOWN)
def test_a_known_file(judge: Judge, name: str) -> None:
    """With our blocks, containerd asks the operator's hosts as before, and the last entry only after them."""
    judge.check(_KNOWN[name])


@pytest.mark.parametrize("seed", range(20))
def test_a_generated_file(judge: Judge, seed: int) -> None:
    """The same holds for a valid file of any shape."""
    judge.check(generate_case(seed, needs_host_table=judge.is_version_1))
