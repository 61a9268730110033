"""How fast the registries are. The deadline (`app/pulls`) compares each pull with that.

- `aggregator.py`: the rate that a node may expect of a registry, and which late nodes may try it
- `exchange.py`: the messages between the nodes and the aggregator
"""
