"""Adds mirrors to containerd's hosts.toml files, and restores the files byte for byte."""
