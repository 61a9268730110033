"""Keeps the layers that containerd would discard after unpacking (docs/decisions/0014-keeping-layers.md).

- `retention.py`: links the layers to their manifest, and removes the links
- `room.py`: how much room the disk has for them, and which go first
"""
