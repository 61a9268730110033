"""The settings of each distribution, one NAME.toml for each; `profile.py` explains the fields.

`make profiles` runs `tests/profiles` on nodes with these settings, and `make reference` lists them in the docs.
"""
