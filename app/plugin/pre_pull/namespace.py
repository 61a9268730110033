"""Runs kubectl in the namespace of a pre-pull.

Unlike the commands that ask a mirror, a pre-pull must know why kubectl has failed. If the API server refuses our
DaemonSet, for example by a policy, the update can still begin. If kubectl does not work, the command fails. Only
kubectl's error text tells these cases apart, so we capture it, and pass it on to the user.
"""

import json
import re
import subprocess
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

import click

from app.plugin.kubectl import KubectlError, kubectl_command
from app.plugin.pre_pull.daemon_set import Spec

#: How kubectl reports an error of the API server: a refusal, but also a timeout or an internal error.
_REFUSAL_TEXT = re.compile(r"^(Error from server|The .* is invalid)", re.MULTILINE)
_KUBECTL_TIMEOUT_S = 120.0


class ApiServerRefusal(KubectlError):
    """kubectl works, and the API server has refused the request, or has failed at it."""


@dataclass(frozen=True)
class NamespaceClient:
    """Reads and changes the objects of one namespace. The methods raise `KubectlError`."""

    #: The user's `--namespace`, `--context` and `--kubeconfig`.
    kubectl_flags: dict[str, str | None]

    def run(self, *arguments: str, manifest: Spec | None = None, hide_warnings: bool = False) -> str:
        """Run kubectl with `manifest` on its stdin, and return its stdout."""
        try:
            process = subprocess.run(  # noqa: S603 - no shell
                kubectl_command(*arguments, **self.kubectl_flags),
                input=json.dumps(manifest) if manifest else None,
                capture_output=True,
                encoding="utf-8",
                timeout=_KUBECTL_TIMEOUT_S,
                check=False,
            )
        except subprocess.TimeoutExpired as error:
            raise KubectlError(f"`kubectl {' '.join(arguments[:2])}` has not responded") from error

        has_failed = process.returncode != 0
        if has_failed or not hide_warnings:
            click.echo(process.stderr, nl=False, err=True)
        if has_failed:
            raise _classify_failure(verb=arguments[0], stderr=process.stderr)
        return process.stdout

    def get(self, *arguments: str) -> Spec:
        """Return the result of `kubectl get`, which is empty if `--ignore-not-found` has applied."""
        output = self.run("get", *arguments, "--output=json")
        return dict(json.loads(output or "{}"))

    def list_events(self, *reasons: str) -> list[Spec]:
        # A field selector has no "or", so each reason needs its own request.
        events = []
        for reason in reasons:
            events += self.get("events", f"--field-selector=reason={reason}")["items"]
        return events

    def patch_daemon_set(self, name: str, patch: Spec) -> None:
        # The names of thousands of nodes don't fit into an argument, and Windows has no /dev/stdin.
        with TemporaryDirectory() as directory:
            patch_file = Path(directory, "patch.json")
            patch_file.write_text(json.dumps(patch))
            self.run("patch", f"daemonset/{name}", "--type=merge", f"--patch-file={patch_file}", hide_warnings=True)

    def delete_daemon_set_and_pods(self, selector: str) -> None:
        # Without `--force`, a pod on a lost node would wait for its kubelet for ever.
        flags = f"--selector={selector}", "--ignore-not-found", "--force", "--wait=false"
        self.run("delete", "daemonsets,pods", *flags, hide_warnings=True)


def _classify_failure(*, verb: str, stderr: str) -> click.ClickException:
    # The API server does not know some field. Ours are known, so it is a typing error of the user, and not a policy.
    if "strict decoding error" in stderr:
        return click.UsageError("--overrides has a field that pods don't have: see above")

    message = f"`kubectl {verb}` has failed"
    if _REFUSAL_TEXT.search(stderr):
        return ApiServerRefusal(message)
    return KubectlError(message)
