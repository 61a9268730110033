"""Finds known faults around a node. Each file checks one topic, and `node_check` runs all checks."""
