"""Keeps the mirror's 404 out of containerd's error, and so out of the pod's events. Pure.

containerd reports one error of all its hosts, and the mirror's 404 can hide that of the registry:

| Request | containerd reports |
| --- | --- |
| HEAD, version 1.x | the first error that is no 404 |
| HEAD, version 2 | any other status before a 404, and a 404 before the first failure of a login or a connection |
| GET | the error of the first host |

A tag is redirected to the registry, so the first error is the registry's own. Other requests can't be: a peer may have
the content. With a 404, their pull would read "not found" although the image exists, and programs that read this text
would not retry it. So the mirror declines them by a redirect to `rykte:HINT`. containerd can't follow it, and goes on
to the next host. It shows the hint only if the registry fails too. `retries.py` then redirects the next attempt.

An error status with the hint as its reason phrase would read better. But containerd 2 would report that status instead
of the registry's.

containerd logs a hint also for pulls that work. So it states only what an earlier check has seen, and otherwise names
possible causes, in the words by which programs decide to retry. It never contains text that a registry has chosen, and
reveals only what anybody can learn there without a login.
"""

from app.upstream.result import CheckReport, CheckResult

#: For a request that the first entry will redirect at the next attempt.
NEXT_ATTEMPT_HINT = (
    "rykte: the next attempt shows the registry's error (maybe Too Many Requests, Service Unavailable or a timeout)"
)
#: For an entry whose error comes after another one, and so appears only in containerd's log.
NEXT_HOST_HINT = "rykte: try the next host"


def resolve_hint(registry: str, last_check: CheckReport | None) -> str:
    """Return the target of the redirect for a name that the registry must resolve, if it can't be redirected there."""
    if last_check is None or not last_check.error:
        return _unknown(registry, "login, certificate, proxy or timeout", "log")
    seen = f"rykte: fell back to {registry}, whose last check"
    if last_check.result is CheckResult.DENIES:
        # This check has no secret, so it can't tell a wrong pull secret from a login that fails for everybody.
        causes = "the pull secret or the name may be wrong, or the login temporarily unavailable"
        return f"{seen} without a login got {last_check.error}; {causes} (see containerd's log)"
    return f"{seen} failed ({last_check.error})"


def download_hint(registry: str, *, is_manifest: bool) -> str:
    """Return the target of the redirect for content that the registry must send, if no attempt can be redirected.

    Checks download nothing, so this hint can only list possible causes.
    """
    causes = "missing blob, 503 Service Unavailable, certificate or timeout"
    if is_manifest:
        causes = "429 Too Many Requests, a policy's 403 or 412, or an outage"
    # The hint points to the debug log, because containerd logs the error of a later host only for HEAD requests. For a
    # GET, the debug log shows the registry's response, but no error if there was no response.
    return _unknown(registry, causes, "debug log, or pull without the mirror")


def _unknown(registry: str, causes: str, log: str) -> str:
    return (
        f"rykte: fell back to {registry}; if that fails, the cause is unknown (maybe {causes}; see containerd's {log})"
    )
