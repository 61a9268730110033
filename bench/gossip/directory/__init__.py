"""Measures the directory in several cluster sizes: lookups, blocking of the web hub, and how fast changes spread.

A node's *directory* says which members may hold a layer or a manifest. Each such piece of content has a *key*, a number
of 64 bits, and the directory has a Bloom *filter* of each member's keys. A node announces its new keys by gossip, in
*deltas*. Gossip can get lost, so now and then two nodes also compare their directories by HTTP.

The directory shares one thread, the *web hub*, with the HTTP server, so no request is served while it computes.

Method:

* `lookup`: the filters have 1,000 keys each. The figure is the fastest of seven rounds of 300 lookups, in
  microseconds. As in a pull, a lookup returns at most 24 members. `nobody` is a key that no filter has, `three` is in
  three filters, and `all` in all of them.
* `longest blocking step`: 5,000 members have 1,000 keys each. The figure is the longest time for which the directory
  blocks other work, in milliseconds of CPU time: for the first request of a new node, and for a comparison after half
  of the filters have changed. There is a figure for the node that asks and one for the node that responds.
* `spreading`: an idle cluster is simulated, with a latency of 0.2 to 1 ms and seed 1. `one key` is the time in seconds
  until 50 % and 99 % of the nodes know a new key of one node, as the median of five. In `same`, all nodes get the same
  15 keys within 30 s. Each node begins at a random time, and gets its keys within 6 s. In `other`, each node gets 15
  keys of its own instead.

For `same` and `other`, the columns are: the number of deltas that all nodes sent; the kB per second that a node sent by
gossip (packets, and push/pulls on streams) and by HTTP; the longest time until 99 % of the nodes knew one of the keys;
living members that were marked as failed; and the seconds from the last key until all directories were equal.

With more than 500 nodes, only a sample of 20 has a directory, because memory grows with the square of the number of
directories. The other nodes only announce their new keys. The times are then until all 20 nodes know a key.

Usage: python -m bench.gossip.directory [--loss SHARE] [--other] [SIZE ...]
"""
