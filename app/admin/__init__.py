"""What operators see: the JSON API and the web UI, with data of this node and of the whole cluster.

- `documents.py` has the responses, `api.py` the operations, and `openapi.py` describes both. `views.py` is the HTTP.
- Each node makes reports about itself (`reports.py`, `progress.py`). The node that is asked collects those of its peers
  while somebody looks (`collector.py`), and merges them (`overview.py`). `bounds.py` limits their size.
- `causes.py` finds the cause of a slow or failed pull, and `rollouts.py` that of a rollout. `units.py` formats numbers.
- `pull_history.py` gives the figures and latest pulls to neighbours, so that they outlive the mirror.
- `new_nodes.py` finds out whether new nodes pull before their mirror runs.
- `status.py` and `explain.py` answer from what this node knows, and from a few requests for content.
"""
