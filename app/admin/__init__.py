"""What operators see: the JSON API and the web UI, with data of this node and of the whole cluster.

Each of the three folders imports only from those after it:

- `http/` serves the metrics port.
- `analysis/` turns the nodes' reports into answers, such as why a pull was slow.
- `reporting/` makes this node's reports, and exchanges them with other nodes.

`documents.py` has the API's responses, and `units.py` formats numbers. The operator's client uses both too.
"""
