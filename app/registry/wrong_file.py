"""Ends a pull for which containerd has read the hosts.toml of another registry. Pure.

Our blocks in `a.test/hosts.toml` name `https://a.test` as a host (`app/hosts/layouts.py`). If an operator copies or
links that directory to `b.test`, containerd asks a.test for the images of b.test, and sends it the pod's login. So
the mirror's entries in such a file have a header that names a.test, and a pull from b.test begins with this request:

    HEAD /v2/app/manifests/v1?ns=b.test
    Rykte-Written-For: a.test

containerd would go on to a.test after any 4xx or 5xx, and would follow a redirect. But a 300 without a `Location` ends
the pull. The kubelet repeats it, and by then `rykte mirror add --watch` has usually rewritten the file.

Source: `Resolve` in containerd's package `remotes/docker`.
"""

from app.access.headers import wsgi_key
from app.oci.entry import WRITTEN_FOR_HEADER
from app.oci.key import InvalidName, canonical_registry, parse_registry
from app.registry.oci import OciResponse
from app.registry.parsing import Environ
from app.source import Query

_WRITTEN_FOR_KEY = wsgi_key(WRITTEN_FOR_HEADER)


def wrong_file_response(query: Query, environ: Environ) -> OciResponse | None:
    """Return the response that ends this pull, or None unless its hosts.toml was written for another registry."""
    if not query.begins_pull or _WRITTEN_FOR_KEY not in environ:
        return None

    # The value goes into the status line, so it must be no more than a registry's name.
    try:
        written_for = parse_registry(environ[_WRITTEN_FOR_KEY])
    except InvalidName:
        return None

    # A copy for another spelling, such as `a.test:443`, leads to the right registry.
    registry = query.key.registry
    if canonical_registry(written_for) == canonical_registry(registry):
        return None

    reason = (
        f"rykte: the hosts.toml for {registry} was copied or linked from {written_for}, and would send this pull there;"
        " run rykte mirror add again, or wait for watch-hosts"
    )
    return OciResponse(f"300 {reason}", [("Content-Length", "0")])
