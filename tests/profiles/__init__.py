"""Nodes as the distributions ship them, with mirrors as the chart runs them: `make profiles`.

NAME.toml        one distribution; `profile.py` explains the fields
installation.py  the lab with a profile's files, and the containers of the rendered chart
test_story.py    what must hold on each of them
"""
