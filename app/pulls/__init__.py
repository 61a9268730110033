"""The pulls of this node's containerd, and their deadline. Only this package writes to their records.

- `record.py`: a pull and its parts
- `start.py`: the first request of a pull, and whether its leases show that it has received a digest
- `leases.py`: the table of containerd's leases
- `table.py`: the running and the latest finished pulls, kept up to date from requests, leases and the store
- `deadline.py`: the states of the deadline, which makes a late pull fall back to the registry
- `settings.py`: the limits of this package
- `lag.py`: how far a pull is behind, and how far it may be
- `attempts.py`: measures the waits for peers, and cancels the requests of a late pull
"""
