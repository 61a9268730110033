"""Pieces of the texts with which containerd reports that it could not resolve an image's name."""

DNS_LOOKUP = "dial tcp: lookup a.test on [::1]:53"
UNEXPECTED_STATUS = "unexpected status from HEAD request to https://a.test/v2/app/manifests/v1"
ACCESS_DENIED = "pull access denied, repository does not exist or may require authorization"
INVALID_DATES = "x509: certificate has expired or is not yet valid: current time 2026-06-01T00:00:00Z"
#: The first steps in the text depend on the API that makes the check: containerd's transfer service, or a pull by CRI.
PREFIXES = ["failed to resolve image", 'failed to pull and unpack image "x": failed to resolve reference "x"']


def failed_request(tag: str = "v1") -> str:
    """Return the steps that stand before the cause of a failed request."""
    return f'failed to resolve reference "x": failed to do request: Head "https://a.test/v2/app/manifests/{tag}"'


def request_error(cause: str, tag: str = "v1") -> str:
    """Return containerd's whole text for a request that has failed with this cause."""
    return f"{failed_request(tag)}: {cause}"
