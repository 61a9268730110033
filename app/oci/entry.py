"""The mirror's entries in a hosts.toml. Pure.

containerd asks the hosts of a hosts.toml in order, and goes to the next one only if a request has failed. So an entry
behind the registry tells the mirror that the registry has failed. The entries differ in the start of their path.
`app/hosts/layouts.py` puts them in order.
"""

from enum import Enum


class Entry(Enum):
    """The value comes before `/v2` in the path."""

    #: Comes before the registry, and serves content. Other mirrors and other clients use this path too.
    PLAIN = ""
    #: Follows all other hosts. It resolves names, but `PLAIN` has had its turn for the content. The exception is a
    #: manifest that `PLAIN` has declined for the sake of a lazy cache (`app/upstream/lazy_caches.py`).
    LAST = "/last"
    #: Like `PLAIN`, on a node whose files can't have a last entry. Bottlerocket sorts their hosts by name.
    SINGLE = "/single"

    @classmethod
    def of_path(cls, path: str) -> tuple["Entry", str]:
        """Return the entry of a request's path, and the path without it."""
        prefix, api, rest = path.partition("/v2/")
        return (_BY_PREFIX[prefix], api + rest) if api and prefix in _BY_PREFIX else (cls.PLAIN, path)

    @classmethod
    def of_url(cls, url: str) -> tuple["Entry", str]:
        """Return the entry of a host in a hosts.toml, and the mirror's address. Any other host is `PLAIN`."""
        address, _, name = url.removesuffix("/").removesuffix("/v2").rpartition("/")
        is_entry = name and f"/{name}" in _BY_PREFIX and address.startswith("http://") and address.count("/") == 2
        return (_BY_PREFIX[f"/{name}"], address) if is_entry else (cls.PLAIN, url)

    def url(self, mirror: str) -> str:
        """Return the host's name in a hosts.toml."""
        return mirror if self is Entry.PLAIN else f"{mirror}{self.value}/v2"


_BY_PREFIX = {each.value: each for each in Entry}
