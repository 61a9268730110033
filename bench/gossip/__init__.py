"""Measures the gossip and the directory: how fast changes spread, and how much traffic they cause."""
