"""The pulls of this node's containerd: what they download, from where, and how they end.

- `record.py`: a pull and its parts
- `resolve.py`: the first request of a pull, and whether its leases show that it has received a digest
- `leases.py`: the table of containerd's leases
- `table.py`: the running and the latest finished pulls. It matches requests and events to them, and uses:
  - `manifests.py`: which parts a pull has
  - `names.py`: which name it has
  - `counter.py`: how many bytes have come from where
  - `ends.py`: when a pull is over, and whether it has succeeded
  - `unseen.py`: pulls that have passed by the mirror
  - `metrics.py`: the metrics and the log line of a finished pull
- `monitor.py`: keeps the table up to date while pulls are running
- `settings.py`: the limits of this package
"""
