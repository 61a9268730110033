"""Simulates the gossip protocol and the directory on thousands of nodes. `simulate.py` is the place to begin."""
