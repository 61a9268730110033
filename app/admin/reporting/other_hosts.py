"""Finds the hosts that may have sent the bytes which a pull counts as the registry's.

When the mirror declines a request, containerd tries the other hosts of the registry's hosts.toml in their order. The
mirror sees the bytes arrive, but not who sends them. So if the operator has put a cache there, "the registry sent 110
MB" may be wrong, and would send them to look for a slow download in the wrong place.
"""

import tomllib
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

from app.admin.documents import MAX_OTHER_HOSTS
from app.hosts.files import hosts_file
from app.hosts.layouts import MARK
from app.hosts.plan import Registry, has_token, mistakes
from app.oci.entry import Entry
from app.oci.key import api_host


def read_other_hosts(certs_dir: Path, registry: str) -> list[str]:
    """Return the hosts of a registry's hosts.toml, apart from the mirror and the registry itself, in their order.

    The list is empty if the file can't be read, or if containerd ignores it.
    """
    with suppress(OSError, ValueError, RecursionError):
        document = tomllib.loads(hosts_file(certs_dir, Registry(registry, None)).read_text())
        if any(mistakes(document)):
            return []

        tables = document.get("host", {})
        urls = list(tables)
        mirrors = [url for url in urls if has_token(tables[url]) or Entry.of_url(url)[0] is not Entry.PLAIN]
        # An open mirror has no token, so only its place shows it. Our copy of the server has the same mark.
        if urls and MARK in tables[urls[0]]:
            mirrors.append(urls[0])

        known = {*map(_host_of, mirrors), registry.removesuffix(":443"), api_host(registry)}
        hosts = dict.fromkeys(map(_host_of, filter(None, [*urls, document.get("server")])))
        return [host for host in hosts if host not in known][:MAX_OTHER_HOSTS]
    return []


def _host_of(url: str) -> str:
    """Return only the host and port. The rest of a URL may have a password, and reports go to anybody who asks."""
    authority = urlsplit(url if "://" in url else f"https://{url}").netloc
    return authority.rpartition("@")[2].removesuffix(":443")
