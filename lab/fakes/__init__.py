"""Stand-ins for one part of Rykte or its surroundings, such as containerd's store or the Kubernetes API.

To keep a fake true to life, `tests/contracts` runs the same tests against some fakes and against their originals.
"""
