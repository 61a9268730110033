"""Knows who may have an image while its registry can't say so.

A *grant* is a holder's note that the registry has given an image to everybody, to equal nodes, or to one secret.

Begin with `grants.py`, which keeps and finds them. `logins.py` and `public_images.py` earn grants, and `claims.py`
finds those of a peer.
"""
