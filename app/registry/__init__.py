"""The HTTP interface of the registry port: parses requests, and asks the sources in order.

A request passes `EntryLayer` (entries.py), `AccessLayer` (app/access/access.py), and then `FastLayer`, `MessageLayer`
and Flask (views.py), until one responds. Those for content end at `ContentHandler` (content.py).

The layers only return a `Body`. `Connection._run` in app/server/connection.py then calls its `send_to`.
"""
