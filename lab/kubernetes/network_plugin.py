"""A minimal network plugin, which gives each node a route to the pods of each other node, like flannel's host-gw.

A node's number is the last byte of its address, and the third byte of its pods' addresses. So the node 10.77.0.12 has
the pods 10.214.12.0/24. The routes for all possible numbers are added at once, and nobody needs to watch for new nodes.
"""

import json
from typing import Any

from lab.kubernetes.registry import SYSTEM_REGISTRY
from lab.nodes.network import CUBIC

IMAGE = f"{SYSTEM_REGISTRY}/network:1"
NODE_NUMBERS = range(11, 41)
_POD_PREFIX = "10.214"
POD_SUBNET = f"{_POD_PREFIX}.0.0/16"
_CONFIG_DIRECTORY = "/etc/cni/net.d"


def route_to_pods(node_number: int | str, node_address: str) -> str:
    """Return the arguments of `ip route add` for the pods of a node. `CUBIC` sets the route's congestion control."""
    return f"{_POD_PREFIX}.{node_number}.0/24 via {node_address} {CUBIC}"


def daemon_set() -> dict[str, Any]:
    container = {
        "name": "network",
        "image": IMAGE,
        "command": ["sh", "-ec", _setup_script()],
        "env": [{"name": "HOST_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.hostIP"}}}],
        "securityContext": {"capabilities": {"add": ["NET_ADMIN"]}},
        "volumeMounts": [{"name": "config", "mountPath": _CONFIG_DIRECTORY}],
    }
    pod = {
        "hostNetwork": True,
        "priorityClassName": "system-node-critical",
        "tolerations": [{"operator": "Exists"}],
        "containers": [container],
        "volumes": [{"name": "config", "hostPath": {"path": _CONFIG_DIRECTORY, "type": "DirectoryOrCreate"}}],
    }
    labels = {"app": "network"}
    spec = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}
    return {"metadata": {"name": "network"}, "spec": spec}


def _setup_script() -> str:
    """Return the script that adds the routes on a node, and writes its CNI configuration."""
    # The script has the configuration in single quotes. We interrupt them, so that the shell fills in the number.
    own_pods = f"{_POD_PREFIX}.'$own_number'.0/24"
    address_management = {"type": "host-local", "subnet": own_pods, "routes": [{"dst": "0.0.0.0/0"}]}
    plugins = [{"type": "ptp", "ipam": address_management}, {"type": "portmap", "capabilities": {"portMappings": True}}]
    cni_config = json.dumps({"cniVersion": "1.0.0", "name": "test", "plugins": plugins})

    all_numbers = " ".join(map(str, NODE_NUMBERS))
    route = route_to_pods("$number", node_address="${HOST_IP%.*}.$number")
    return f"""\
own_number=${{HOST_IP##*.}}
for number in {all_numbers}; do
  [ $number = $own_number ] || echo route replace {route}
done | ip -batch -
echo '{cni_config}' >{_CONFIG_DIRECTORY}/10-test.conflist
exec sleep infinity
"""
