"""What each node reports about itself, and how the reports reach the node that an operator asks.

Making this node's reports:

- `reports.py` puts them together, from `own_pulls.py`, `own_images.py`, `own_traffic.py` and `new_nodes.py`.
- `progress.py` describes a single pull, and `status.py` the node's settings and components.

Exchanging them:

- `collector.py` asks the peers for their reports, while somebody uses the API.
- `pull_history.py` gives this node's traffic and latest pulls to its neighbours, so that they outlive the mirror.
- `bounds.py` limits the size of the reports, and of the responses that are made from them.
"""
