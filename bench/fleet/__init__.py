"""Simulates rollouts on large fleets, with the real mirrors. docs/explanation/fleets.md shows the results."""
