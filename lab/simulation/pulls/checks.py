"""How the simulated containerd responds when Rykte uses it to *check* whether a registry is down.

Rykte lets containerd begin a download that must fail, and reads in the error what the registry has responded. So the
texts here are those of the real releases. Rykte can ask in two ways:

- by a pull over CRI, the API that the kubelet uses. It asks the servers of containerd's usual hosts.toml.
- by a request to containerd's transfer service, which reads the hosts.toml files of a directory that Rykte names.
"""

from collections.abc import Sequence
from contextlib import closing

import gevent

from lab.simulation.pulls import registry
from lab.simulation.pulls.client import HostClient
from lab.simulation.pulls.hosts import HostEntry, read_entries
from lab.simulation.pulls.scenario import Host, Secret
from lab.simulation.pulls.store import ModelStore


class ModelChecks:
    """Runs the checks of one containerd. `servers` are those of its usual hosts.toml."""

    def __init__(self, host: Host, servers: Sequence[HostEntry], store: ModelStore) -> None:
        self._host = host
        self._servers = servers
        self._store = store
        #: The checks of the registry so far, and those of them that had a pod's secret.
        self.count = 0
        self.count_with_secret = 0

    def check_by_pull(self, name: str, secret: Secret) -> str:
        """Pull a check's random name over CRI, and return the error. `tests/integration/test_check.py` pins it."""
        with self._store.new_lease():
            digest, error = self._resolve(name, self._servers, secret)
        assert not digest, f"a check would download {name}"
        return f'failed to pull and unpack image "{name}": failed to resolve reference "{name}": {error}'

    def check_by_transfer(self, name: str, host_dir: str, secret: Secret) -> str:
        """Return the error of a transfer that can unpack no platform. It uses its caller's lease."""
        assert self._host.release >= (2, 0), "containerd 1.x has no transfers that read `host_dir`"
        servers = read_entries(host_dir, name.partition("/")[0])
        digest, error = self._resolve(name, servers, secret)
        if not digest:
            return f"failed to resolve image: {error}"

        # The name exists. An image verifier, if there is one, rejects it before the transfer gets to the unpacking.
        if self._host.verifies_s:
            gevent.sleep(self._host.verifies_s)
            reason = "dial tcp: lookup signatures.test: no such host"
            return f"image verifier bindir blocked pull of {name} with digest {digest} for reason: {reason}"
        return "unable to initialize unpacker: no unpack platforms defined: invalid argument"

    def _resolve(self, name: str, servers: Sequence[HostEntry], secret: Secret) -> tuple[str, str]:
        """Resolve a check's name. Return the digest and the error, one of which is empty."""
        asks_registry = name.startswith(f"{registry.NAME}/")  # unlike the transfer that only tests a `host_dir`
        if asks_registry:
            self.count += 1
            if secret is not Secret.NONE:
                self.count_with_secret += 1

        response = None
        with closing(HostClient(self._host, servers, name, secret)) as client:
            for server, path in client.places_to_resolve():
                response = client.request(server, "HEAD", path)
                if response:
                    response.release()
                    break

        if asks_registry and self._host.check_error:
            return "", self._host.check_error
        if response is None:
            return "", client.error
        return response.header("Docker-Content-Digest"), ""
