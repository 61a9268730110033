"""Answers an operator's questions about nodes, images and pulls.

- `node_list.py`, `image_list.py` and `pull_list.py` merge the nodes' reports into the API's responses. `ended_runs.py`
  adds what mirrors have counted before they ended.
- `causes/` finds out why a pull was slow or has failed, and `rollouts.py` groups the pulls of one image.
- `explain.py` predicts a pull, for which `availability.py` asks the peers what they have.

Many functions here take `entries`, the result of `Collector.collect`: one `NodeReport` for each node, this node first.
"""
