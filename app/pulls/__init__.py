"""The pulls of this node's containerd, and their deadline. Only this package writes to their records.

- `record.py`: a pull and its parts
- `start.py`: the first request of a pull, and whether its leases show that it has received a digest
- `leases.py`: the table of containerd's leases
- `table.py`: the running and the latest finished pulls. It matches requests and events to them, and uses:
  - `manifests.py`: which parts a pull has
  - `names.py`: which name it has
  - `counter.py`: how many bytes have come from where
  - `samples.py`: how fast the registry is
  - `ends.py`: when a pull is over, and whether it has succeeded
  - `unseen.py`: pulls that have passed by the mirror
  - `metrics.py`: the metrics and the log line of a finished pull
- `deadline.py`: the states of the deadline, which makes a late pull fall back to the registry
- `settings.py`: the limits of this package
- `lag.py`: how far a pull is behind, and how far it may be
- `attempts.py`: measures the waits for peers, and cancels the requests of a late pull
"""
