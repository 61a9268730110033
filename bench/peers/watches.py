"""Waits until `watch-hosts` has finished the work of its start, which a rollout in a real cluster would not meet.

`watch-hosts`, the *watch*, is the second container of Rykte's pod. It keeps containerd's hosts.toml files up to date.
The watch runs `rykte mirror add` when it starts, when the mirror lists a new registry, and again after each run that
has changed a file. That goes on for about 25 s, with pauses in between. A benchmark that began in such a pause would
charge the later runs to its pulls.
"""

import time
from collections.abc import Sequence

from app.hosts.watch import HOSTS_POLL_INTERVAL_S, URGENT_POLL_INTERVAL_S
from bench.dataplane.measure import process_tree
from lab.process_stat import ProcessStat

#: A watch acts on a change at its second poll at the latest. So after a longer pause, no run is pending.
_MIN_QUIET_S = 2 * HOSTS_POLL_INTERVAL_S + 2 * URGENT_POLL_INTERVAL_S
_TIMEOUT_S = 180.0
_POLL_INTERVAL_S = 0.2


def wait_for_quiet_watches(pids: Sequence[int]) -> None:
    """Return when none of these watches has run a command for longer than any pause between two runs."""
    began_at = time.monotonic()
    active_at = began_at
    earlier_cpu_s: list[float] = []

    while time.monotonic() - active_at < _MIN_QUIET_S:
        if time.monotonic() - began_at > _TIMEOUT_S:
            raise SystemExit(f"watch-hosts still runs `rykte mirror add` after {_TIMEOUT_S:g} s; see its log")

        # A run that begins and ends between two polls shows in the CPU time of the ended children.
        is_running = any(len(process_tree(pid)) > 1 for pid in pids)
        cpu_s = [ProcessStat.read(pid).ended_children_cpu_s for pid in pids]
        if is_running or cpu_s != earlier_cpu_s:
            active_at = time.monotonic()
        earlier_cpu_s = cpu_s

        time.sleep(_POLL_INTERVAL_S)
