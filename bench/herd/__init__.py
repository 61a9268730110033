"""Many nodes pull the same new image at the same time: measures how often it is downloaded, and how long it takes.

Such nodes are a *herd*. Their mirrors choose one node, the *root*, which downloads the image from the registry and
passes it on. Ideally the registry sends one copy, and the herd is done almost as soon as a single node would be.

Method: real containerds run in network namespaces. The registry sends 200 Mbit/s. Each case runs with a single node
(`alone`, unless an earlier case had the same) and with the mirrors (`herd`). Times are in seconds. The columns:

  uplink    the number of bytes from the registry, divided by the size of the images
  on disk   the time until the last node has the last blob
  done      the time until the last pull has ended
  late      the longest pull of those that started later than the first one
  still     the longest time in which no node got a part of a layer
  idle      the share of the machine's CPU time that nothing used

All nodes share this machine's CPUs. If little is idle, the CPUs limit the speed. Then use `--scale 4`: it divides all
sizes and speeds by four, so the links need the same time, and the CPUs a quarter. Much smaller layers would distort the
result, since nodes pass them on in pieces of 1 MiB. `--ideal` shows what the containerds alone need on this machine:
there are no mirrors, and each node has an uplink of its own. If the nodes start together, compare the herd with that.

The round trip to the registry takes 20 ms (lab/nodes/latency.py), and up to 100 ms more while its link is full. A
registry without a speed limit has no latency.

Usage: python -m bench.herd [CASE...] [--containerd LABEL] [--rounds 1] [--scale 1]; needs root and `make setup`.
"""
