"""Compares the built-in gossip with Serf. `__main__.py` explains the method."""
