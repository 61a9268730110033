"""The fault matrix: does a pull with real containerds survive when something breaks, and how long does it take?

Each *row* of the matrix is one fault, such as a peer that is killed in the middle of a layer. A *trial* runs one row on
three nodes: up to two *holders* have an image, and the *puller* pulls it while the fault happens.

  rows.py     the rows, each with the results that it allows
  actions.py  what the rows do: each action causes a fault and pulls
  trial.py    sets up the nodes for a row, and has the tools that the actions use
  table.py    runs a row, judges its result, and formats the table

`python -m lab.faults` runs all rows and prints the table. `tests/integration/test_faults.py` runs only the most
important rows.
"""
