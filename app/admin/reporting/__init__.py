"""What each node reports about itself, and how the reports reach other nodes.

- Each node makes reports about its state (`reports.py`, `status.py`) and its pulls (`progress.py`).
- The node that is asked collects those of its peers while somebody looks (`collector.py`).
- `bounds.py` limits the size of the reports, and of the responses that are made from them.
- `pull_history.py` gives the figures and latest pulls to neighbours, so that they outlive the mirror.
- `new_nodes.py` finds out whether new nodes pull before their mirror runs.
"""
