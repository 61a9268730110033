"""Which request heads take the fast path."""

import pytest

from app.server.plain_head import base_environ, parse_known_fields, parse_plain_head

BASE = base_environ(("10.0.0.2", 40000), ("10.0.0.1", 5000))
DIGEST = f"sha256:{'0' * 64}"
CONTAINERD = (
    f"GET /v2/library/nginx/blobs/{DIGEST}?ns=docker.io HTTP/1.1\r\nHost: 127.0.0.1:5000\r\n"
    "User-Agent: containerd/2.1.9\r\nAccept: application/vnd.oci.image.layer.v1.tar+gzip, */*\r\n"
    "Accept-Encoding: zstd;q=1.0, gzip;q=0.8, deflate;q=0.5\r\nRange: bytes=0-\r\n\r\n"
)
MIRROR = (
    f"HEAD /v2/library/nginx/manifests/{DIGEST}?ns=r.test%3A5000 HTTP/1.1\r\nHost: 10.0.0.1:5000\r\n"
    "Accept: */*\r\nRykte-Placed: 1\r\nRykte-Forwarded-By: node-2\r\n\r\n"
)


@pytest.mark.parametrize("head", [CONTAINERD, MIRROR, "GET /v2/ HTTP/1.1\r\nHost: t\r\n\r\n"])
def test_requests_of_a_pull(head: str) -> None:
    """The requests of containerd and of mirrors take the fast path."""
    assert parse_plain_head(head.encode(), BASE) is not None


def test_wsgi_environment() -> None:
    """The environment has the names of PEP 3333."""
    environ = parse_plain_head(CONTAINERD.encode(), BASE)
    assert environ is not None
    assert (environ["REQUEST_METHOD"], environ["QUERY_STRING"]) == ("GET", "ns=docker.io")
    assert environ["PATH_INFO"] == f"/v2/library/nginx/blobs/{DIGEST}"
    assert (environ["HTTP_RANGE"], environ["HTTP_USER_AGENT"]) == ("bytes=0-", "containerd/2.1.9")
    assert (environ["REMOTE_ADDR"], environ["SERVER_PORT"]) == ("10.0.0.2", "5000")
    assert "HTTP_RANGE" not in BASE


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("GET", "POST"),
        ("HTTP/1.1", "HTTP/1.0"),
        ("/v2/", "/_rykte/"),
        ("library", "%6cibrary"),
        ("Accept:", "Connection:"),
        ("Accept:", "Content-Length:"),
        ("Accept:", "Transfer-Encoding:"),
        ("Accept:", "Expect:"),
        ("Accept:", "Cookie:"),
        ("Accept:", "Host:"),
        ("Accept: ", "Accept : "),
        ("bytes=0-\r\n", "bytes=0-\r\n more\r\n"),
        ("bytes=0-\r\n", "bytes=0-\n"),
        ("bytes=0-\r\n\r\n", "bytes=0-\r\n"),
        ("bytes=0-\r\n\r\n", "bytes=0-\r\n\r\nGET"),
    ],
)
def test_other_requests(old: str, new: str) -> None:
    """Heads that are not simple are left to gunicorn's parser."""
    assert parse_plain_head(CONTAINERD.replace(old, new, 1).encode(), BASE) is None


def test_peek_with_an_unknown_field() -> None:
    """The header that containerd sends on AKS does not hide who connects."""
    head = CONTAINERD.replace("Range:", "X-Meta-Source-Client: azure/aks\r\nAuthorization: Bearer x\r\nRange:")
    environ = parse_known_fields(head.encode(), BASE)
    assert environ is not None
    assert environ["HTTP_AUTHORIZATION"] == "Bearer x"
