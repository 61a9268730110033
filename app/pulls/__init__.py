"""What this node's containerd is pulling, and whether the registry would be faster than the peers.

- `record.py`: a pull and its parts
- `table.py`: the running and the latest finished pulls, kept up to date from requests and from the store
- `deadline.py`: the rule that hands a pull back to the registry (docs/decisions/0016-deadline.md)
- `speeds.py` and `exchange.py`: how fast a registry is, and how the nodes tell each other
- `retention.py`: keeps the layers of a pull that containerd would discard
- `room.py`: how much room the disk has for them, and which go first
"""
