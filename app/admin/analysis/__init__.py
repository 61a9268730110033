"""Answers an operator's questions about nodes, images and pulls.

- `node_list.py`, `image_list.py` and `pull_list.py` merge the nodes' reports into the API's responses. `ended_runs.py`
  adds what mirrors have counted before they ended.
- `lost_images.py` finds the layers that are on no node, for the list of images and for the doctor.
- `air_gap_faults.py` finds the imports that differ or lack pins, for the doctor of the whole cluster.
- `causes/` finds out why a pull was slow or has failed, and `rollouts.py` groups the pulls of one image.
- `explain.py` predicts a future pull for the command `rykte explain`. `availability.py` asks the peers for it.
- `starts.py` judges many such pulls, each with a pod's secrets, for an outage.

Many functions here take `entries`, the result of `Collector.collect`: one for each node, this node first.
"""
