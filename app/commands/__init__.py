"""The commands that set up and run a node, and those that the chart runs. Each has one module.

They import what they need when they run; see `app/cli.py`. The commands that ask running mirrors are in `app/plugin`.
"""
