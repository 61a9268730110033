"""How the simulated containerd responds when its mirror (Rykte) uses it to *check* what a registry responds.

A check must download nothing. So the mirror begins a download that has to fail, and reads in the error what the
registry has responded. That is why the texts here are those of the real releases. There are two ways to fail:

- A *pull* goes through CRI, the API that the kubelet uses, and asks the same servers as a pod's pull. It fails because
  the mirror has made up a random name, which no image has.
- A *transfer* (containerd 2) asks the servers that are listed in `host_dir`, a directory of the mirror's choice. It may
  use the image's real name, and still fails, because the mirror names no platform to unpack.

The mirror also makes transfers from a made-up registry, only to learn whether containerd can read `host_dir`.
"""

from collections.abc import Sequence
from contextlib import closing

import gevent

from lab.simulation.pulls import registry
from lab.simulation.pulls.client import HostClient
from lab.simulation.pulls.hosts import HostEntry, read_entries
from lab.simulation.pulls.scenario import Check, Host, Secret
from lab.simulation.pulls.store import ModelStore


class ModelChecks:
    """Runs the checks of one containerd. `servers` are the entries of the hosts.toml that its pods' pulls use."""

    def __init__(self, host: Host, servers: Sequence[HostEntry], store: ModelStore) -> None:
        self._host = host
        self._servers = servers
        self._store = store
        #: The checks of the registry so far.
        self.history: list[Check] = []

    def check_by_pull(self, name: str, secret: Secret) -> str:
        """Pull a random name, and return the error."""
        # Like any pull, it holds a lease, which protects its blobs from garbage collection. The mirror watches those.
        with self._store.new_lease():
            digest, error = self._resolve(name, self._servers, secret)
        assert not digest, f"a check would download {name}"
        return f'failed to pull and unpack image "{name}": failed to resolve reference "{name}": {error}'

    def check_by_transfer(self, name: str, host_dir: str, secret: Secret) -> str:
        """Make a transfer, and return the error. Unlike a pull, it creates no lease of its own."""
        assert self._host.release >= (2, 0), "containerd 1.x has no transfers that read `host_dir`"
        registry_name = name.partition("/")[0]
        servers = read_entries(host_dir, registry_name)

        digest, error = self._resolve(name, servers, secret)
        if not digest:
            return f"failed to resolve image: {error}"

        # The name exists. A plug-in that verifies signatures ("bindir") would reject the image before it is unpacked.
        has_image_verifier = self._host.verifies_s > 0
        if has_image_verifier:
            gevent.sleep(self._host.verifies_s)
            reason = "dial tcp: lookup signatures.test: no such host"
            return f"image verifier bindir blocked pull of {name} with digest {digest} for reason: {reason}"
        return "unable to initialize unpacker: no unpack platforms defined: invalid argument"

    def _resolve(self, name: str, servers: Sequence[HostEntry], secret: Secret) -> tuple[str, str]:
        """Resolve a check's name. Return the digest and the error, one of which is empty."""
        is_real_registry = name.startswith(f"{registry.NAME}/")
        check = Check(name, secret)
        if is_real_registry:
            self.history.append(check)

        response = None
        with closing(HostClient(self._host, servers, name, secret)) as client:
            for server, path in client.places_to_resolve():
                response = client.request(server, "HEAD", path)
                if response:
                    response.release()
                    check.has_worked = True
                    break

        # A scenario may force an error on all checks. They still make their request, which takes its usual time.
        if is_real_registry and self._host.check_error:
            return "", self._host.check_error
        if response is None:
            return "", client.error
        return response.header("Docker-Content-Digest"), ""
