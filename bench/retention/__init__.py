"""Measures what it costs to keep the layers that containerd discards."""
