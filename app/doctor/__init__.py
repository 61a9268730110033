"""Finds known faults around a node. Each file inspects one topic, and `inspection` runs them all."""
