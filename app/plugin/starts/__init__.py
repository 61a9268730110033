"""Finds the workloads that would not start if their registries failed now, for `doctor` and `explain TYPE/NAME`.

No mirror can tell that alone. Suppose that a team rotates its pull secret. Its pods keep running, and their node still
has a grant, but that is the old secret's. Only Kubernetes knows which secret the next pod would bring, and which images
a CronJob needs that has not run for a month. And only the mirrors know the layers and the grants. So we join the two:

1. `next_pods.py` lists the pods that the workloads would start, and `placement.py` finds the pools of their nodes.
2. `survey.py` asks one mirror of each pool about these images (`app/admin/analysis/starts.py`), at first without
   secrets. Most images need none.
3. For the rest, `pull_secrets.py` reads the Secrets that those pods name, and `keyring.py` chooses the logins as the
   kubelet does. The mirror gets their hashes, together with its token.
4. `verdicts.py` puts the result into findings.

An air gap is the same case: its registry has always failed.
"""
