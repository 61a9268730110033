"""Finds known faults in and around a node, and names their fixes. It repairs nothing.

A mirror that is set up wrongly rarely breaks a pull. containerd ignores an invalid hosts.toml and skips a host that
does not respond, so the pods still start, with images from the registry. The operator may learn only in the registry's
next outage that the mirror has never been used. So the doctor looks for such faults actively: it makes containerd pull
a test image, reads containerd's files, and sends requests to other mirrors.

**One diagnosis.** `rykte doctor` asks the node's API, which calls `NodeDoctor.refresh`. A running node also diagnoses
itself regularly. If the node does not respond, the command calls `inspection.diagnose` in its own process. Read the
files in this order:

1. `diagnosis.py` has the results, and `faults.toml` the name, meaning and fix of each fault.
2. `inspection.py` goes through the topics once. It uses these files:
   - `node.py` for what the node reports about itself, with `throttling.py` for its CPU limit.
   - `safety_settings.py` for options that are valid, but unlikely to be meant.
   - `grants.py` for what keeps a node from knowing who may have its private images.
   - `unconfirmed_images.py` for the pods that run an image which the cluster has chosen in an outage.
   - `testpull.py` to learn whether containerd asks the mirror at all.
   - `containerd.py` for containerd's version, and `docker.py` for Docker's configuration.
   - `containerd_files.py`, `containerd_settings.py` and `config_path.py` for containerd's configuration.
   - `hosts.py`, `hosts_strict.py`, `hosts_last_entry.py` and `hosts_upkeep.py` for the hosts.toml files. Begin with
     `hosts_file.py`, which reads them, and `hosts_mirrors.py`, which finds the mirrors among their hosts. `hosts_ca.py`
     reads the certificates by which containerd verifies those.
   - `peers.py` for the other mirrors. `network.py` sends the requests to them, and to the hosts of a hosts.toml.
3. `node_doctor.py` decides when a running node is inspected, confirms new faults, and logs them. `wiring.py` connects
   it with the other parts of the node.

Apart from diagnoses, `obstacles.py` tells `rykte explain` which faults affect the pulls from one registry.

To add a fault, describe it in `faults.toml`, yield a `Finding` with its name in the file that has the facts, and add a
test that plants it to `tests/app/doctor`. A new fact about the running node is a field of `InspectedNode`, which
`wiring.py` fills in.

**Terms.**

| Term | Meaning |
| --- | --- |
| mirror, peer | Rykte's server on a node, which containerd asks before the registry. A peer is that of another node |
| fault, finding | A fault is a kind of problem in `faults.toml`. A finding is one occurrence, with its details |
| inspection, diagnosis | One pass through all topics, and its result |
| judge | To produce the findings for one subject, which may take requests or reading files |
| hosts.toml | The file that lists the hosts which containerd asks, in order, for the images of one registry |
| certs directory | Has a directory with a hosts.toml for each registry, and `_default` for all others |
| `mirror add` | The command `rykte mirror add`, which inserts the mirror into these files |
| strict registry | Must approve each pull (`--strict-registry`), so the mirror does not serve its tags and manifests |
| registry check | A pull by which the mirror learns whether a registry is down. It belongs to `app/outages` |
| CRI plugin | The part of containerd that the kubelet talks to |
"""
