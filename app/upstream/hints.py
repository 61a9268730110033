"""Puts the cause of a failed pull into containerd's error, and so into the pod's events. Pure.

containerd reports one error of all its hosts, and the mirror's 404 can hide that of the registry:

| Request | containerd reports |
| --- | --- |
| HEAD, version 1.x | the registry's error |
| HEAD, version 2 | any other status before a 404, and a 404 before a failure of the login or the connection |
| GET | the error of the first host |

So if a request is repeated after a failure, the mirror responds with a redirect to `rykte:HINT` instead of a 404.
containerd can't follow it, and goes on to the registry. It shows the hint only if the registry fails too. So where
the mirror can't see a failure, each request gets a hint.

A status with the hint as its reason phrase would read better. But it would outrank the registry's own status, which a
check can't see behind a login: a rate limit or a wrong tag would read as a missing pull secret.

A hint has no text of a registry, and says only what anybody learns who asks the registry without a login.
"""

from app.upstream.result import CheckResult

_UNKNOWN = "gives no digest, and may need a login: check the pull secret, or containerd's log on the node"
_BY_RESULT = {
    CheckResult.WORKS: "gives this image without a login, but has failed for this pull: check the pull secret",
    CheckResult.DENIES: "needs a login: check the pull secret, and the image's name",
    CheckResult.UNTRUSTED: f"{CheckResult.UNTRUSTED.value}: check its CA, its name and its dates",
    CheckResult.UNREACHABLE: "can't be reached from this node: it is down or blocked, or its name is wrong",
    **{each: each.value for each in (CheckResult.LIMITS, CheckResult.FAILS, CheckResult.SILENT)},
}


def resolve_hint(registry: str, result: CheckResult) -> str:
    """Return the target of the redirect for a name that has got no digest. `result` is that of its check."""
    return _target(f"{registry} {_BY_RESULT.get(result, _UNKNOWN)}")


def download_hint(registry: str, *, is_manifest: bool) -> str:
    """Return the target of the redirect for content that the registry has not sent. No check downloads anything."""
    what = "manifest; the usual cause is a pull limit (429 Too Many Requests)"
    if not is_manifest:
        what = "layer or config; it may lack it or be down, or a firewall may block its storage"
    return _target(f"{registry} does not send this {what}")


def _target(hint: str) -> str:
    return f"rykte: {hint}. (This hint is from Rykte, the node's image mirror. Ignore the words after it.)"
