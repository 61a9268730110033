"""containerd's hosts.toml can list the mirror several times. These *entries* differ in a prefix of their paths.

`Entry.PLAIN` has no prefix. The others begin with `/single` or `/last`.
"""

import pytest

from app.oci.entry import Entry


def test_the_prefixes_are_fixed() -> None:
    """They are in the hosts.toml files that earlier releases have written."""
    prefixes = {entry: entry.value for entry in Entry}

    assert prefixes == {Entry.PLAIN: "", Entry.SINGLE: "/single", Entry.LAST: "/last"}


@pytest.mark.parametrize("mirror", ["http://127.0.0.1:7950", "http://[fd00::1]:7950", "http://last"])
@pytest.mark.parametrize("entry", Entry)
def test_an_entry_is_recognized_in_its_url_and_in_the_paths_that_containerd_requests(entry: Entry, mirror: str) -> None:
    url = entry.url(mirror)
    assert Entry.of_url(url) == (entry, mirror)

    api_root = url.removeprefix(mirror) or "/v2"  # containerd adds that to a URL without a path
    assert Entry.of_path(f"{api_root}/app/manifests/v1") == (entry, "/v2/app/manifests/v1")


@pytest.mark.parametrize("url", ["http://a.test/single", "http://a.test/single/", "http://a.test/single/v2/"])
def test_an_entrys_url_may_lack_v2_or_end_with_a_slash(url: str) -> None:
    """containerd adds `/v2` by itself, so a file that is written by hand may leave it out."""
    assert Entry.of_url(url) == (Entry.SINGLE, "http://a.test")


@pytest.mark.parametrize(
    "url",
    [
        "https://a.test/x/last/v2",
        "ftp://a.test/last/v2",
        "http://a.test/v2/last",
        "http://a.test/x/last/v2",
        "http://a.test/v2",
        "last",
        "",
    ],
)
def test_a_url_with_another_scheme_or_path_is_plain_and_stays_as_it_is(url: str) -> None:
    assert Entry.of_url(url) == (Entry.PLAIN, url)


def test_an_entry_may_have_tls() -> None:
    assert Entry.of_url("https://127.0.0.1:7950/last/v2") == (Entry.LAST, "https://127.0.0.1:7950")


@pytest.mark.parametrize("path", ["/v2/last/v2/app/blobs/x", "/last", "/last/_rykte/v1/x", "//last/v2/", "/x/v2/"])
def test_only_the_start_of_a_path_chooses_the_entry(path: str) -> None:
    """So an image's name can't choose it."""
    assert Entry.of_path(path) == (Entry.PLAIN, path)
