"""Reading how long a CPU limit has stopped the mirror."""

from pathlib import Path

import pytest

from app.doctor.throttling import ThrottlingHistory, read_throttled_s

_V1 = "nr_periods 90\nnr_throttled 40\nthrottled_time 3000000000\n"
_V2 = "usage_usec 9000000\nnr_throttled 40\nthrottled_usec 3000000\n"


@pytest.mark.parametrize(
    ("groups", "files", "seconds"),
    [
        pytest.param("0::/\n", {".": _V2}, 3, id="container, version 2"),
        pytest.param("0::/a/b:c\n", {"a/b:c": _V2, "a": "throttled_usec 0\n"}, 3, id="service, version 2"),
        pytest.param("0::/a/b\n", {"a/b": "usage_usec 5\n", "a": _V2}, 3, id="limit of the parent"),
        pytest.param("3:cpu,cpuacct:/pods/a\n", {"cpu": _V1}, 3, id="container, version 1"),
        pytest.param("2:cpuset:/b\n1:cpu:/a\n0::/\n", {"cpu/a": _V1}, 3, id="both versions"),
        pytest.param("2:cpuset:/b\n1:cpu:/a\n", {"cpu/b": _V1}, 0, id="another group"),
        pytest.param(None, {}, 0, id="no cgroups"),
    ],
)
def test_counters(tmp_path: Path, groups: str | None, files: dict[str, str], seconds: float) -> None:
    """The counter is found in each layout of cgroups."""
    if groups is not None:
        (tmp_path / "proc/self").mkdir(parents=True)
        (tmp_path / "proc/self/cgroup").write_text(groups)
    for group, text in files.items():
        (tmp_path / "sys/fs/cgroup" / group).mkdir(parents=True, exist_ok=True)
        (tmp_path / "sys/fs/cgroup" / group / "cpu.stat").write_text(text)
    assert read_throttled_s(tmp_path) == pytest.approx(seconds)


def test_only_the_last_hour_counts() -> None:
    """The start is ignored. Later throttling is reported for an hour, however often the node is checked."""
    throttling = ThrottlingHistory()
    assert throttling.record_reading(0, 20) == 0
    assert {throttling.record_reading(now, 25) for now in range(1, 3600)} == {5}
    assert throttling.record_reading(3700, 25) == 0
    assert throttling.record_reading(99_000, 25) == 0
