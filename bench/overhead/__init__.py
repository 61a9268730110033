"""Measures what a mirror costs: when it is idle, when its web UI is open, and when no peer has the image."""
