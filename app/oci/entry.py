"""Tells apart the *entries* of the mirror: the places at which containerd's hosts.toml names it.

containerd asks the hosts of a hosts.toml in order, and goes to the next one only if a request has failed. The mirror
wants to serve content before the registry is asked, but normally resolves a tag only after the registry has failed.
A request does not say what has happened to it before, so the file names the mirror twice, with different paths:

    [host."https://127.0.0.1:5000"]            # Entry.PLAIN: requests arrive at /v2/…
    [host."https://registry.example"]
    [host."https://127.0.0.1:5000/last/v2"]    # Entry.LAST: requests arrive at /last/v2/…

`app/hosts/layouts.py` writes such files.
"""

from enum import Enum
from typing import NamedTuple

#: By this header, an entry says for which registry its hosts.toml was written. `app/hosts/plan.py` says which entries
#: have it, and `app/registry/wrong_file.py` what the mirror does with it.
WRITTEN_FOR_HEADER = "Rykte-Written-For"


class EntryPath(NamedTuple):
    """The path of a request, taken apart."""

    entry: Entry
    api_path: str  # the path without the entry's prefix


class EntryUrl(NamedTuple):
    """The URL of a host in a hosts.toml, taken apart."""

    entry: Entry
    address: str  # the URL without the entry's path, so it is the same for all entries of one mirror


class Entry(Enum):
    """One of the mirror's entries. Its value is the prefix that comes before `/v2` in a path."""

    #: Comes before the registry, and serves content. Other mirrors, and clients such as skopeo, use this path too.
    PLAIN = ""
    #: Follows all other hosts, so a request that arrives here has failed at the registry. It is there to resolve tags:
    #: `PLAIN` has usually searched for the content already (but see `app/names/manifests.py`).
    LAST = "/last"
    #: Takes the place of `PLAIN` on a node that can't have a last entry, so the mirror knows that none follows.
    #: That is the case on Bottlerocket, which sorts the hosts by name, so that we can't choose their order. It is also
    #: the case if containerd downloads layers in chunks (`app/hosts/layouts.py`).
    SINGLE = "/single"

    @classmethod
    def of_path(cls, path: str) -> EntryPath:
        """Split a request's path: `/last/v2/app/…` gives `LAST` and `/v2/app/…`. An unknown prefix stays in place."""
        prefix, api_root, rest = path.partition("/v2/")
        if api_root and prefix in _ENTRY_BY_PREFIX:
            return EntryPath(_ENTRY_BY_PREFIX[prefix], api_root + rest)
        return EntryPath(cls.PLAIN, path)

    @classmethod
    def of_url(cls, url: str) -> EntryUrl:
        """Invert `Entry.url`: `http://127.0.0.1:5000/last/v2` gives `LAST` and `http://127.0.0.1:5000`.

        Any other URL gives `PLAIN` and stays as it is, since a plain entry looks like the host of any registry.
        """
        # containerd adds `/v2` if it is missing, so the URL may be written with or without it.
        url_without_api = url.removesuffix("/").removesuffix("/v2")
        address, _, last_segment = url_without_api.rpartition("/")

        # The mirror's prefix is the whole path. So `http://a.test/team/last` belongs to somebody else.
        scheme, _, authority = address.partition("://")
        may_be_mirror = scheme in ("http", "https") and "/" not in authority
        entry = _ENTRY_BY_PREFIX.get(f"/{last_segment}")
        if may_be_mirror and entry is not None:
            return EntryUrl(entry, address)
        return EntryUrl(cls.PLAIN, url)

    def url(self, mirror: str) -> str:
        """Return this entry's URL for a hosts.toml. `mirror` is an address such as `http://127.0.0.1:5000`."""
        if self is Entry.PLAIN:
            return mirror
        return f"{mirror}{self.value}/v2"


_ENTRY_BY_PREFIX = {entry.value: entry for entry in Entry}
