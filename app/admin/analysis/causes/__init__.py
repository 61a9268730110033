"""Tells an operator why a pull was slow or has failed, as a headline with evidence. Pure.

The obvious answer is to blame the slowest sender, but that often names a healthy node. In a rollout, one node downloads
the image from the registry, and the others copy it from each other while it arrives. If the registry is slow, every
peer then looks slow. So we read a pull's record together with those of the other nodes.

Each line of a cause's evidence is a whole sentence about something that a mirror has recorded. Guesses and advice go
into its hint. A slow transfer is named by both its ends, because the limit can be at either, or in the network.

Begin with `main_cause.py`, which chooses among the causes that these files find:

- `failures.py`: the step at which a failed pull has ended.
- `busy_mirror.py`, `slow_node.py`, `deadline.py`, `failovers.py`: trouble that can explain a whole download.
- `steps.py`: the step that took the most time, if there was no such trouble.
- `suppliers.py`, `registry.py`: where the peers got their bytes, and whether the registry was slower than usual.

They share `context.py` (the other pulls), `timeline.py` (times and speeds) and `evidence.py` (wording).

| Term | Meaning |
| --- | --- |
| segment | A stretch of time in which a part came from peers, or from the registry |
| fallback | The mirror declines a part, so containerd asks the registry. In an air gap, it asks a cache or nobody |
| failover | The mirror gives up one peer, and looks for another source |
| root | The node that downloads a part from the registry for all others |
| supplier | A pull on another node that this pull depends on, because it is still downloading the image |
| download slot | containerd downloads only `DOWNLOAD_SLOTS` parts at once. From version 2.1 on, its pulls share these |
"""

from app.admin.analysis.causes.evidence import fallback_name_of, registry_or_other_hosts
from app.admin.analysis.causes.failures import explain_failure
from app.admin.analysis.causes.main_cause import cause_of

__all__ = ["cause_of", "explain_failure", "fallback_name_of", "registry_or_other_hosts"]
