"""The fault matrix: pulls with real containerds while something breaks.

  scene.py   an image on its holders, a node that pulls it, and the ways to break something
  rows.py    the faults, with the allowed results
  table.py   runs a row, checks its result, and prints the table

`python -m lab.faults` tests all rows and prints the table. `tests/integration/test_faults.py` tests only the most
important rows.
"""
