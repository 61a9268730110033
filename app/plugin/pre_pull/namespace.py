"""Runs kubectl in the namespace of a pre-pull."""

import json
import re
import subprocess
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

import click

from app.plugin.kubectl import KubectlError, kubectl_command
from app.plugin.pre_pull.daemon_set import Spec

#: How kubectl reports that the API server has refused a request.
_REFUSAL = re.compile(r"^(Error from server|The .* is invalid)", re.MULTILINE)
_KUBECTL_TIMEOUT_S = 120.0


class _Refused(KubectlError):
    """kubectl works, and the API server has refused the request."""


@dataclass(frozen=True)
class _Namespace:
    """Runs kubectl with the user's flags. The methods raise `KubectlError`."""

    flags: dict[str, str | None]

    def run(self, *words: str, manifest: Spec | None = None, is_quiet: bool = False) -> str:
        """`is_quiet`: print kubectl's errors, but not its warnings."""
        command = kubectl_command(*words, **self.flags)
        text = json.dumps(manifest) if manifest else None
        try:
            done = subprocess.run(  # noqa: S603 - no shell
                command, input=text, capture_output=True, encoding="utf-8", timeout=_KUBECTL_TIMEOUT_S, check=False
            )
        except subprocess.TimeoutExpired as error:
            raise KubectlError(f"`kubectl {' '.join(words[:2])}` has not responded") from error
        if done.returncode or not is_quiet:
            click.echo(done.stderr, nl=False, err=True)
        if "strict decoding error" in done.stderr and done.returncode:
            raise click.UsageError("--overrides has a field that pods don't have: see above")
        if done.returncode:
            raise (_Refused if _REFUSAL.search(done.stderr) else KubectlError)(f"`kubectl {words[0]}` has failed")
        return done.stdout

    def get(self, *words: str) -> Spec:
        return dict(json.loads(self.run("get", *words, "--output=json") or "{}"))

    def events(self, *reasons: str) -> list[Spec]:
        return [each for it in reasons for each in self.get("events", f"--field-selector=reason={it}")["items"]]

    def patch(self, name: str, change: Spec) -> None:
        with TemporaryDirectory() as directory:  # thousands of nodes don't fit into an argument
            file = Path(directory, "patch.json")
            file.write_text(json.dumps(change))
            self.run("patch", f"daemonset/{name}", "--type=merge", f"--patch-file={file}", is_quiet=True)

    def delete(self, selector: str) -> None:
        """Delete a DaemonSet and its pods. By force, or a pod on a lost node would wait for its kubelet for ever."""
        words = f"--selector={selector}", "--ignore-not-found", "--force", "--wait=false"
        self.run("delete", "daemonsets,pods", *words, is_quiet=True)
