"""The hosts.toml with which containerd *checks* whether one host is down. Pure.

Before the mirror resolves a tag in the registry's place, it has containerd check whether the registry is really down
(`app/outages/check.py`). But containerd reports only one error for all hosts of a hosts.toml, and one of them is the
mirror itself. So a check asks each host separately. For that, `checks.py` gives each host a directory of its own, which
containerd reads in place of its `config_path`:

    .rykte-checks/LABEL/_default/hosts.toml       the host with its options and headers, and no mirror
    .rykte-checks/LABEL/127.0.0.1:0/hosts.toml    shows that containerd reads this directory; see `CONTROL_REGISTRY`

The first file looks like this. Its `server` is there only to fail at once; see `DEAD_END`.

    server = "http://127.0.0.1:0/rykte-check"
    [host."https://cache.test/v2"]
    ca = "../../../a.test/ca.crt"
    override_path = true
"""

import hashlib
from collections.abc import Mapping, Sequence

import tomli_w

from app.hosts.schema import PATH_OPTIONS, HostOptions, connection_options, rebase_paths

CHECKS_DIRECTORY = ".rykte-checks"
#: If containerd ignored a check's directory, it would ask other hosts than we think. To find that out, the mirror has
#: it pull from this made-up registry, as the control of an experiment. No process can listen on port 0, so the pull
#: fails at once, and its error names `DEAD_END` only if containerd has read the directory.
CONTROL_REGISTRY = "127.0.0.1:0"
#: The `server` of a check's files. containerd repeats requests to the host that it asks last, which would triple a
#: check's time if that were the real one.
DEAD_END = f"http://{CONTROL_REGISTRY}/rykte-check"

#: The `registry.headers` of containerd's configuration: the values of each header field, which all hosts get.
type RegistryHeaders = Mapping[str, Sequence[str]]
NO_HEADERS: RegistryHeaders = {}


def label_of(check_file: str) -> str:
    """Return the name of this file's directory. It is a hash, so that a directory never has outdated settings."""
    return hashlib.sha256(check_file.encode()).hexdigest()[:32]


def check_file_text(api_url: str | None, options: HostOptions, directory: str) -> str:
    """Return a hosts.toml with only this host. `directory` is the name of the one that its options come from."""
    # It gets no `dial_timeout`, or a slow connection would count as an outage. `api_url` is complete already.
    kept = connection_options(options) | {"override_path": True}
    for name in kept.keys() & PATH_OPTIONS:
        kept[name] = rebase_paths(kept[name], f"../../{directory}")
    kept = dict(sorted(kept.items()))  # so that the same options give the same label

    # If we don't know the registry's URL, containerd has to find it, as it does for a file without `server`.
    if api_url is None:
        return tomli_w.dumps({**kept, "host": {}})
    return tomli_w.dumps({"server": DEAD_END, "host": {api_url: kept}})


def with_headers(options: HostOptions, headers: RegistryHeaders) -> HostOptions:
    """Return a host's options with these header fields too. Their values come before the host's own, as in a pull.

    A check could pass them to containerd with its request instead. But containerd would not send those to the
    registry's token service, as it does in a pull. If a gateway there demanded them, each check would fail, and the
    mirror would see an outage. It would then resolve tags in the registry's place, and so give a private image to a pod
    that has no secret for it.
    """
    merged = dict(options.get("header", {}))
    for name, values in headers.items():
        own_values = merged.get(name, [])
        if isinstance(own_values, str):
            own_values = [own_values]
        merged[name] = [*values, *own_values]
    return {**options, "header": merged}
