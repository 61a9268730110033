"""How a path or a host's name shows which of the mirror's entries it is."""

import pytest

from app.oci.entry import Entry


@pytest.mark.parametrize("mirror", ["http://127.0.0.1:7950", "http://[fd00::1]:7950", "http://last"])
@pytest.mark.parametrize("entry", Entry)
def test_an_entry_is_recognized(entry: Entry, mirror: str) -> None:
    """Each entry is found again in its host's name, and in the paths that containerd requests there."""
    url = entry.url(mirror)
    assert Entry.of_url(url) == (entry, mirror)
    api = url.removeprefix(mirror) or "/v2"
    assert Entry.of_path(f"{api}/app/manifests/v1") == (entry, "/v2/app/manifests/v1")


@pytest.mark.parametrize("url", ["http://a.test/single", "http://a.test/single/", "http://a.test/single/v2/"])
def test_other_spellings(url: str) -> None:
    """containerd adds `/v2` by itself, so a file that is written by hand may leave it out."""
    assert Entry.of_url(url) == (Entry.SINGLE, "http://a.test")


@pytest.mark.parametrize(
    "url",
    ["https://a.test/last/v2", "http://a.test/v2/last", "http://a.test/x/last/v2", "http://a.test/v2", "last", ""],
)
def test_other_hosts(url: str) -> None:
    """A host with TLS or with another path is no further entry, and keeps its name."""
    assert Entry.of_url(url) == (Entry.PLAIN, url)


@pytest.mark.parametrize("path", ["/v2/last/v2/app/blobs/x", "/last", "/last/_rykte/v1/x", "//last/v2/", "/x/v2/"])
def test_other_paths(path: str) -> None:
    """Only the start of a path chooses the entry, so an image's name can't."""
    assert Entry.of_path(path) == (Entry.PLAIN, path)
