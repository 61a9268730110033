"""Simulations of the real code in virtual time: `gossip/` for membership and directory, `pulls/` for whole mirrors."""
