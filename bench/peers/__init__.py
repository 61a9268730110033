"""Runs the same pulls with no mirror, a cache, Spegel, Dragonfly and Rykte. Writes the table and plot for the docs.

docs/explanation/comparison.md explains the method. The raw results are in results.json. A case that is measured
replaces its earlier results, and the other cases keep theirs. The results are saved after each run, so you can stop
with Ctrl-C. Needs root and an idle machine.
"""
