"""The operator's client: the commands that ask running mirrors, as `kubectl rykte` or as `rykte`.

It also runs on systems other than Linux, and the mirror never imports it. Each command has a module of its name.

- `api.py` sends their requests. `kubectl.py` reaches a mirror from outside its cluster, and `pods.py` compares the
  mirrors with their pods.
- `terminal.py`, `wording.py` and `waterfall.py` print the results.
- `measure.py` makes the download of `rykte explain --measure`, and `sleepers.py` the pods of `rykte pre-pull`.
"""
