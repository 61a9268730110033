"""A cluster on one machine: nodes in network namespaces, each with a real containerd and mirror, and a real registry.

  lab.py           the whole lab: nodes, registry, start and clean-up
  node.py          one node: pull and remove images, send requests to its mirror
  holders.py       waits until the mirrors know which node has some content
  herd.py          pulls on all nodes at once
  network.py       namespaces, and links that can be limited and cut
  process.py       a program in a namespace, and everything that it has started
  containerd.py, upstream.py, rykte.py    the three programs
  containerd_config.py    the texts of containerd's config.toml
  pusher.py        pushes images to the registry
  pacing.py        limits the speed of each connection of the registry
  docker.py        Docker Engine on a node's containerd
  cri.py           pulls and removes images like the kubelet; a separate program
  image.py         creates images of any size
  interception.py  breaks responses to other nodes (interceptor.py) and files on the disk (broken_file.py)
  clock_behind.py  runs a program with a wrong clock
  leftovers.py     cleans up after runs that were killed

Everything that a run creates on the machine contains its `RunName`. So several runs can work at the same time, and a
later run can clean up after a killed one.
"""
