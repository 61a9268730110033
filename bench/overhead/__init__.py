"""Measures what a mirror costs: when it is idle, when its page is open, and when no peer has the image."""
