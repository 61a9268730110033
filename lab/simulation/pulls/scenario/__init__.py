"""Describes a simulated run (`Scenario`), what is measured in it (`Outcome`), and how a seed chooses a scenario.

- `inputs.py`: the hosts, images, pulls and faults that go into a run. Start here.
- `outcome.py`: what has happened to each pull, and what the mirrors have reported.
- `broken_pods.py`: adds a pod that can never start to a scenario.
- `seeds.py`: turns a number into a random scenario, with the help of the `random_*.py` files.

Tests and the rest of the simulation import all of this from here.
"""

from lab.simulation.pulls.scenario.broken_pods import Mistake, with_broken_pod
from lab.simulation.pulls.scenario.inputs import (
    BACK_OFF_S,
    BREAKS_BODIES,
    IMMUTABLE_DIGESTS,
    IMMUTABLE_TAGS,
    MB,
    NEW_CONTAINERD,
    NO_DEADLINE,
    OLD_CONTAINERD,
    ONE_UPLOAD_SLOT,
    PLATFORMS,
    REAL_LAYER_ORDERS,
    SHARED_REGISTRIES,
    STALE_TAGS,
    STALLS_BODY,
    STOPS_MIRROR,
    TINY_SAMPLE,
    Fault,
    Host,
    Image,
    Import,
    Layout,
    Mishap,
    Pull,
    RegistryFault,
    Removal,
    Revocation,
    Scenario,
    Secret,
)
from lab.simulation.pulls.scenario.outcome import (
    AppliedFault,
    Attempt,
    Check,
    Ending,
    Listing,
    NameChange,
    Outcome,
    PullResult,
    promised_s,
    repository_of,
)
from lab.simulation.pulls.scenario.seeds import scenario_of

__all__ = [
    "BACK_OFF_S",
    "BREAKS_BODIES",
    "IMMUTABLE_DIGESTS",
    "IMMUTABLE_TAGS",
    "MB",
    "NEW_CONTAINERD",
    "NO_DEADLINE",
    "OLD_CONTAINERD",
    "ONE_UPLOAD_SLOT",
    "PLATFORMS",
    "REAL_LAYER_ORDERS",
    "SHARED_REGISTRIES",
    "STALE_TAGS",
    "STALLS_BODY",
    "STOPS_MIRROR",
    "TINY_SAMPLE",
    "AppliedFault",
    "Attempt",
    "Check",
    "Ending",
    "Fault",
    "Host",
    "Image",
    "Import",
    "Layout",
    "Listing",
    "Mishap",
    "Mistake",
    "NameChange",
    "Outcome",
    "Pull",
    "PullResult",
    "RegistryFault",
    "Removal",
    "Revocation",
    "Scenario",
    "Secret",
    "promised_s",
    "repository_of",
    "scenario_of",
    "with_broken_pod",
]
