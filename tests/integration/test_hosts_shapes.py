"""Rykte adds its mirror to an operator's hosts.toml of any shape, and the file must keep its meaning.

An operator's file may already name caches, certificates and capabilities, in any form that TOML allows. Rykte puts the
mirror before all these hosts. Usually it names the mirror again behind them, as the *last entry*, where a request tells
the mirror that they have all failed.

Comparing texts would not show what containerd makes of a file, so `Judge.check` asks a real containerd. After the
mirror, containerd must ask the same hosts as before, in the same order and with the same options, and only then the
last entry. A `Case` is the operator's file. tests/versions tries many more generated files.
"""

from collections.abc import Iterator
from contextlib import closing

import pytest

from lab.nodes.containerd import Release
from tests.integration.hosts_shapes import REGISTRY, Case, generate_case
from tests.integration.judge import Judge

CACHE_TABLE = '[host."https://cache.test"]\n'
REGISTRY_TABLE = f'[host."https://{REGISTRY}"]\n'
#: Shapes that need special care. Options at the top of a file belong to its `server`, which is the registry by default.
TRICKY_FILES = {
    "top capabilities without a server": Case(f'capabilities = ["pull"]\n{CACHE_TABLE}'),
    "top override_path without a server": Case(f"override_path = true\n{CACHE_TABLE}"),
    "an inline host behind a table": Case(f'{CACHE_TABLE}[host]\n"bare.test" = {{}}\n', needs_last_entry=False),
    "an inline host with skip_verify": Case(
        '[host]\n"bare.test" = {ca = "ca.pem", skip_verify = true}\n', needs_last_entry=False
    ),
    "the server as a host that can't pull": Case(
        f'{REGISTRY_TABLE}capabilities = ["resolve"]\n', needs_last_entry=False
    ),
    "the server as a host, as k3s writes it": Case(f'server = "https://{REGISTRY}"\n{REGISTRY_TABLE}'),
    "a learned copy with relative paths": Case(
        f'ca = "ca.pem"\n{CACHE_TABLE}client = "client.pem"', directory="_default", is_learned=True
    ),
    "only certificate files": Case(text="", beside=("ca.crt", "client.cert")),
}


@pytest.fixture(scope="module")
def judge(release: Release, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Judge]:
    with closing(Judge(release, tmp_path_factory.mktemp("judge"))) as judge:
        yield judge


@pytest.mark.parametrize("name", TRICKY_FILES)
def test_a_tricky_file_keeps_its_meaning(judge: Judge, name: str) -> None:
    judge.check(TRICKY_FILES[name])


@pytest.mark.parametrize("seed", range(20))
def test_a_generated_file_keeps_its_meaning(judge: Judge, seed: int) -> None:
    judge.check(generate_case(seed, needs_host_table=judge.is_version_1))
