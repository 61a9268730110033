"""Measures the speed of downloads: beside Go and nginx (`make bench NAME=data`), and from several holders at once."""
