"""`kubectl rykte pre-pull`: brings images to a workload's nodes before its update, which then need not wait for them.

The command asks no mirror. Only a kubelet has all credentials for a pull, so we let the kubelets pull: we create a
DaemonSet with one container for each image, wait until its pods have their images, and delete it
(docs/decisions/0015-pre-pull.md).

Pipelines run `pre-pull && update`. So the command fails only for what would break the update too: a kubelet that can't
pull an image. A full node, a lost node or a quota gives a warning. Read the files in this order:

1. `command.py` chooses the nodes, and decides the exit code. `label_selectors.py` helps it with `--selector`.
2. `daemon_set.py` builds the DaemonSet and the patches for it.
3. `run.py` creates, polls and deletes the DaemonSet, through `namespace.py`.
4. `pod_status.py` reads from a pod how far its node has got, and `progress.py` decides when the run ends.
5. `display.py` prints the progress.
"""

from app.plugin.pre_pull.command import pre_pull

__all__ = ["pre_pull"]
