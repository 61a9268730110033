"""Any path and any `Range` header of a pull is parsed into a valid value, or refused with an `OciError`.

containerd pulls from a mirror as from a registry, for example `/v2/library/nginx/manifests/1.27?ns=docker.io`. The
parameter `ns` names the real registry. `parse_path` gets what follows `/v2/`, and all values of `ns`. It returns the
*kind* (manifest or blob), and the *key*: the registry, the repository, and the tag or digest.
"""

import json

from hypothesis import example, given
from hypothesis import strategies as st

from app.oci.key import Digest, Key
from app.registry.oci import OciError, parse_path, requested_span

CONTENT_DIGEST = Digest.of(b"content")
WORDS_AND_SEPARATORS = [
    "/",
    "//",
    "..",
    "manifests",
    "blobs",
    "library",
    "nginx",
    "latest",
    "A",
    "_",
    ":",
    "@",
    "%2F",
    "\x00",
    "ü",
    " ",
]
DIGEST_TEXTS = [f"sha256:{'0' * 64}", f"sha512:{'f' * 128}", "sha256:", "sha256:0"]
PIECES = st.sampled_from([*WORDS_AND_SEPARATORS, *DIGEST_TEXTS])
PATHS = st.one_of(st.text(), st.lists(PIECES, max_size=8).map("".join), st.lists(PIECES, max_size=8).map("/".join))
NS_PARAMETERS = st.lists(
    st.one_of(st.text(), st.sampled_from(["docker.io", "r.test:5000", "[::1]", "a/b", "a:b:c", ""])), max_size=3
)
NUMBERS = st.integers(min_value=0, max_value=10**20).map(str)
RANGES = st.one_of(
    st.text(),
    st.builds("bytes={}-{}".format, st.one_of(st.just(""), NUMBERS), st.one_of(st.just(""), NUMBERS)),
    st.lists(st.builds("{}-{}".format, NUMBERS, NUMBERS), min_size=1, max_size=3).map(",".join).map("bytes={}".format),
)


def assert_is_client_error_with_json_body(error: OciError) -> None:
    (body,) = error.response().body
    assert 400 <= error.fault.status < 500
    assert json.loads(body)["errors"][0]["code"] == error.fault.code


@given(path=PATHS, ns=NS_PARAMETERS)
@example(path=f"a/manifests/sha256:{'0' * 64}", ns=[])
@example(path="A/nginx/manifests/latest", ns=[])
@example(path="a/blobs/../../etc/passwd", ns=["docker.io"])
def test_a_path_names_content_or_is_refused(path: str, ns: list[str]) -> None:
    try:
        kind, key = parse_path(path, ns, default_registry="docker.io")
    except OciError as error:
        assert_is_client_error_with_json_body(error)
        return

    # The key is valid, and its repository can't lead out of a directory.
    assert Key.parse(key.registry, key.repository, str(key.reference)) == key
    assert set(key.repository.split("/")).isdisjoint({"..", "", "."})

    # The key has all of the path. Without `ns`, the path may begin with the registry.
    path_of_key = f"{key.repository}/{kind.value}/{key.reference}"
    if ns:
        assert path == path_of_key
    else:
        assert path in (path_of_key, f"{key.registry}/{path_of_key}")


@given(header=RANGES, if_range=st.one_of(st.none(), st.text()), size=st.integers(min_value=0, max_value=10**7))
@example(header="bytes=-0", if_range=None, size=0)
@example(header="bytes=0-0", if_range=None, size=0)
def test_an_accepted_range_is_a_non_empty_part_of_the_content(header: str, if_range: str | None, size: int) -> None:
    try:
        span = requested_span(header, if_range, CONTENT_DIGEST, size)
    except OciError:
        return

    if span is not None:  # None means that the header is ignored, and all content is sent
        assert 0 <= span.start < span.stop <= size
