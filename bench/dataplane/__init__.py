"""Measures the speed of downloads: beside Go and nginx (`make bench-data`), and from several holders at once."""
