"""Keeps the mirror's 404 out of containerd's error, and so out of the pod's events. Pure.

containerd reports one error of all its hosts, and the mirror's 404 can hide that of the registry:

| Request | containerd reports |
| --- | --- |
| HEAD, version 1.x | the registry's error |
| HEAD, version 2 | any other status before a 404, and a 404 before a failure of the login or the connection |
| GET | the error of the first host |

A pull would then read "not found" although the image exists, and programs that read this text would not retry it. So
the mirror responds to these requests with a redirect to `rykte:HINT` instead of a 404. containerd can't follow it, and
goes on to the registry. It shows the hint only if the registry fails too.

An error status with the hint as its reason phrase would read better. But containerd 2 would report that status instead
of the registry's, and the mirror can't supply the registry's: its checks have no credential, so they end at the login.
A rate limit or a wrong tag would then be reported as a missing pull secret.

A hint is sent before the registry is asked, and containerd logs it also for pulls that work. So it states only what
an earlier check has seen, and otherwise names possible causes, in the words that programs and people search for. It
never contains text that a registry has chosen, and reveals only what anybody can learn there without a login.
"""

from app.upstream.result import CheckReport, CheckResult


def resolve_hint(registry: str, last_check: CheckReport | None) -> str:
    """Return the target of the redirect for a name that the registry must resolve."""
    if last_check is None or not last_check.error:
        return _unknown(registry, "login, certificate, proxy or timeout", "log")
    seen = f"rykte: fell back to {registry}, whose last check"
    if last_check.result is CheckResult.DENIES:
        # A check has no credential, so it can't tell a wrong pull secret from a login that fails for everybody.
        causes = "the pull secret or the name may be wrong, or the login temporarily unavailable"
        return f"{seen} without a login got {last_check.error}; {causes} (see containerd's log)"
    return f"{seen} failed ({last_check.error})"


def download_hint(registry: str, *, is_manifest: bool) -> str:
    """Return the target of the redirect for content that the registry must send.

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
