"""Real containerds judge hundreds of generated hosts.toml files; see tests/integration/judge.py."""

from contextlib import closing
from pathlib import Path

import pytest

from lab.nodes.containerd import Release
from tests.integration.hosts_shapes import generate_case
from tests.integration.judge import Judge

#: The presubmit has the seeds below 20. A file takes about 0.25 s.
_SEEDS = range(20, 420)
_BATCH = 50


@pytest.mark.containerd("containerd-1.7", "containerd-2")
@pytest.mark.parametrize("first", _SEEDS[::_BATCH])
def test_generated_files(release: Release, tmp_path: Path, first: int) -> None:
    """With our blocks, containerd asks the operator's hosts as before, and the last entry only after them."""
    with closing(Judge(release, tmp_path)) as judge:
        for seed in range(first, first + _BATCH):
            judge.check(generate_case(seed, needs_host_table=judge.is_version_1))
