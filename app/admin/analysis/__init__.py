"""Answers an operator's questions about nodes, images and pulls.

- `overview.py` merges the nodes' reports into the API's responses.
- `causes.py` finds the cause of a slow or failed pull, and `rollouts.py` that of a rollout.
- `explain.py` predicts a pull from what this node knows, and from a few requests for content.
"""
