"""Tests that the same seed gives the same run of a simulated cluster, so that a failure can be repeated.

A run's *trace* is a hash of everything that its nodes did. Python gives strings other hash values in each process,
which changes the order of sets. So the test also compares the traces of separate processes.
"""

import os
import subprocess
import sys
from pathlib import Path

from tests.simulation.cluster import Cluster

ROOT = Path(__file__).resolve().parents[2]


def trace_of_an_eventful_run(seed: int) -> str:
    """Return the trace of twenty nodes with losses, a broadcast, a crash, a leaving node and a partition."""
    cluster = Cluster(20, seed=seed, loss=0.05)
    cluster.simulation.traced = True
    cluster.wait_until_complete(timeout_s=30)

    cluster.nodes["n1"].broadcast("topic", b"payload")
    cluster.kill("n2")
    cluster.nodes["n3"].set_tags({"zone": "b", "role": "x"})
    cluster.nodes["n4"].begin_leave(timeout_s=5.0, on_done=lambda _in_time: None)
    cluster.cut_off(["n5", "n6", "n7"])
    cluster.simulation.run(40)

    cluster.simulation.network.heal()
    cluster.simulation.run(20)
    return cluster.simulation.trace()


def trace_in_another_process(*, seed: int, python_hash_seed: int) -> str:
    program = f"import tests.simulation.test_determinism as module; print(module.trace_of_an_eventful_run({seed}))"
    environment = {**os.environ, "PYTHONHASHSEED": str(python_hash_seed), "PYTHONPATH": str(ROOT)}
    return subprocess.check_output([sys.executable, "-c", program], env=environment, cwd=ROOT, text=True).strip()


def test_the_trace_depends_on_the_seed_but_not_on_the_process() -> None:
    trace = trace_of_an_eventful_run(seed=7)
    assert len(trace) == 32  # hexadecimal digits

    assert trace_in_another_process(seed=7, python_hash_seed=1) == trace
    assert trace_in_another_process(seed=7, python_hash_seed=2) == trace
    assert trace_of_an_eventful_run(seed=8) != trace
