"""Measures what a mirror costs: when it is idle, and when no peer has the image."""
