"""Runs the user's kubectl. We use it in place of a client library, so that every cloud's login works.

A login may talk to the user: it prints a device code on kubectl's stderr and waits, or asks for a password on stdin. So
kubectl always gets our stdin, and its stderr is passed on while it runs. We keep that text too, because only it tells
an API server's refusal from a kubectl that does not work.

kubectl writes to files, and not to pipes. A browser that a login has started would inherit a pipe, and we would wait
for its end until the user closes the browser.
"""

import json
import os
import re
import shlex
import shutil
import subprocess
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from typing import NamedTuple, TextIO, TypeVar

import click
import msgspec

from app.plugin.kubernetes_objects import KubernetesNode, Pod, Secret, ServiceAccount, Workload
from app.plugin.workloads import ObjectName

#: The user sees what kubectl prints on stderr at most this late.
_RELAY_INTERVAL_S = 0.02
_WARNING_LINES = re.compile(r"^[Ww]arning: .*\n", re.MULTILINE)
_FORBIDDEN_LINES = re.compile(r"^Error from server \(Forbidden\).*\n", re.MULTILINE)
#: Kubernetes lets a pod name a Secret by any text, but kubectl fails at one that no object can have.
_VALID_NAME = re.compile(r"[a-z0-9][a-z0-9.-]*")
_ANY_TEXT = re.compile(r".+", re.DOTALL)
#: How kubectl reports an error of the API server: a refusal, but also a timeout or an internal error.
_REFUSAL_TEXT = re.compile(r"^(Error from server|The .* is invalid)", re.MULTILINE)

_ObjectT = TypeVar("_ObjectT")


class KubectlError(click.ClickException):
    """kubectl has failed, or has reached no mirror."""

    exit_code = 3  # `ExitCode.NO_ANSWER`


class ApiServerRefusal(KubectlError):
    """kubectl works, and the API server has refused the request, or has failed at it."""

    def __init__(self, stderr: str) -> None:
        super().__init__("kubectl has failed, see above")
        self.stderr = stderr


class _ObjectList[ObjectT](msgspec.Struct):
    items: list[ObjectT]


class NamespacedName(NamedTuple):
    namespace: str
    name: str


class _FinishedCall(NamedTuple):
    has_failed: bool
    stdout: bytes
    stderr: str

    def output(self) -> bytes:
        """Return stdout, or raise `KubectlError` if kubectl has failed."""
        if not self.has_failed:
            return self.stdout
        if _REFUSAL_TEXT.search(self.stderr):
            raise ApiServerRefusal(self.stderr)
        raise KubectlError("kubectl has failed, see above. Check --context and your login")


@dataclass(frozen=True, slots=True)
class Kubectl:
    """kubectl for the cluster that the user has chosen. All methods but `has_context` raise `KubectlError`."""

    kubeconfig: str | None = None
    context: str | None = None
    #: The namespace of all calls. If it is None, each call may name its own.
    namespace: str | None = None
    #: Time limit for each call.
    timeout_s: float = inf

    def command(self, *arguments: str) -> list[str]:
        program = shutil.which("kubectl")
        if program is None:
            raise KubectlError(
                "kubectl is not in the PATH: install it. Commands that ask a mirror also work with --api"
            )

        flags = {"namespace": self.namespace, "kubeconfig": self.kubeconfig, "context": self.context}
        own_flags = [f"--{name}={value}" for name, value in flags.items() if value]

        # What follows `--` is a pod's command. Behind it, `--context` would be lost, and kubectl use another cluster.
        end = arguments.index("--") if "--" in arguments else len(arguments)
        return [program, *arguments[:end], *own_flags, *arguments[end:]]

    def command_to_copy(self, *arguments: str) -> str:
        """Return a command line that the user can paste into a shell."""
        _program_path, *rest = self.command(*arguments)
        return shlex.join(["kubectl", *rest])

    def run(self, *arguments: str) -> bytes:
        """Return what kubectl prints, for a call that changes nothing."""
        return self._call(arguments).output()

    def change(self, *arguments: str, hide_warnings: bool = False) -> None:
        """Create, patch or delete objects, without the defaults of the user's kuberc file.

        Those could make `delete` ask a question, or turn it into a dry run. The flag against the question is missing
        in older kubectls. The file can also forbid a login's program, so call this only after a successful read.
        """
        self._call(arguments, hidden=_WARNING_LINES if hide_warnings else None, KUBERC="off").output()

    def get_object(self, object_type: type[_ObjectT], name: str, *flags: str) -> _ObjectT | None:
        """Return the object with a name such as `pod/web`, or None if it does not exist."""
        output = self.run("get", name, *flags, "--ignore-not-found", "--output=json")
        return _decode(output, object_type) if output.strip() else None

    def get_named[ObjectT: (Pod, Workload)](self, object_type: type[ObjectT], subject: ObjectName) -> ObjectT:
        """Return the pod or workload that the user has named. It is an error if that does not exist."""
        found = self.get_object(object_type, str(subject), *subject.namespace_flags)
        if found is None:
            place = f"the namespace {subject.namespace}" if subject.namespace else "the context's namespace"
            raise KubectlError(
                f"{place} has no {subject.kind} {subject.name!r}: give the {subject.kind}'s namespace by -n"
            )
        return found

    def get_objects[ObjectT: (Secret, ServiceAccount)](
        self, object_type: type[ObjectT], kind: str, names: Collection[NamespacedName]
    ) -> dict[NamespacedName, ObjectT | None]:
        """Get objects of many namespaces by one call, and without the right to list them.

        An object that does not exist is empty. If kubectl could not get some, all that it has not printed are None.
        """
        valid_names = [name for name in names if _VALID_NAME.fullmatch(name.name)]
        objects: dict[NamespacedName, ObjectT | None] = dict.fromkeys(names, object_type())
        if not valid_names:
            return objects

        # With only one file, kubectl would print nothing after the first error.
        with TemporaryDirectory(ignore_cleanup_errors=True) as directory:
            for number, name in enumerate(valid_names):
                reference = {"apiVersion": "v1", "kind": kind, "metadata": name._asdict()}
                Path(directory, f"{number}.json").write_text(json.dumps(reference))
            arguments = ["get", f"--filename={directory}", "--ignore-not-found", "--output=json"]
            call = self._call(arguments, hidden=_FORBIDDEN_LINES)

        found: list[ObjectT] = []
        if call.stdout.strip() and len(valid_names) == 1:
            found = [_decode(call.stdout, object_type)]
        elif call.stdout.strip():
            found = _decode(call.stdout, _ObjectList[object_type]).items  # type: ignore[valid-type]  # as below

        if call.has_failed:
            objects.update(dict.fromkeys(valid_names))
        return objects | {NamespacedName(each.namespace, each.name): each for each in found}

    def list_objects(self, object_type: type[_ObjectT], resource: str, *flags: str) -> list[_ObjectT]:
        output = self.run("get", resource, *flags, "--output=json")
        return _decode(output, _ObjectList[object_type]).items  # type: ignore[valid-type]  # msgspec needs the class

    def list_nodes(self) -> list[KubernetesNode] | None:
        """Return the cluster's Nodes, or None if the user may not list them."""
        if not self.may_list("nodes", "--all-namespaces"):
            return None
        return self.list_objects(KubernetesNode, "nodes")

    def may_list(self, resource: str, *flags: str) -> bool:
        call = self._call(["auth", "can-i", "list", resource, *flags])
        if call.stdout.startswith(b"no"):  # kubectl exits with an error code for this answer too
            return False
        return call.output().startswith(b"yes")

    def has_context(self) -> bool:
        """Return whether kubectl is installed, and knows a cluster."""
        try:
            return not self._call(["config", "current-context"], hidden=_ANY_TEXT).has_failed
        except KubectlError:
            return False

    def _call(self, arguments: Sequence[str], hidden: re.Pattern[str] | None = None, **variables: str) -> _FinishedCall:
        """Run kubectl with these further environment variables. The user sees its stderr, apart from `hidden`."""
        command = self.command(*arguments)

        # The output can have secrets, so its file has no name, and is gone even if we are killed.
        with TemporaryDirectory(ignore_cleanup_errors=True) as directory, TemporaryFile() as stdout:
            stderr_path = Path(directory, "stderr")
            with stderr_path.open("wb") as stderr:
                process = subprocess.Popen(command, stdout=stdout, stderr=stderr, env=os.environ | variables)  # noqa: S603

            with process, stderr_path.open(encoding="utf-8", errors="replace") as messages:
                try:
                    stderr_text = self._relay_until_exit(process, messages, hidden)
                finally:
                    process.kill()  # it still runs after a timeout or a signal
            stdout.seek(0)
            return _FinishedCall(process.returncode != 0, stdout.read(), stderr_text)

    def _relay_until_exit(
        self, process: subprocess.Popen[bytes], messages: TextIO, hidden: re.Pattern[str] | None
    ) -> str:
        """Print the messages as they arrive, and return them all."""
        deadline = time.monotonic() + self.timeout_s
        all_text = ""
        while process.returncode is None:
            if time.monotonic() > deadline:
                raise KubectlError(f"kubectl has not ended in {self.timeout_s:g} s: check the cluster and your login")
            with suppress(subprocess.TimeoutExpired):
                process.wait(_RELAY_INTERVAL_S)

            # We don't wait for the end of a line, since a login's question has none.
            text = messages.read()
            all_text += text
            if text:
                with suppress(OSError):  # a closed terminal must not end the call, which may be a clean-up
                    click.echo(hidden.sub("", text) if hidden else text, nl=False, err=True)
        return all_text


def _decode[ObjectT](output: bytes, output_type: type[ObjectT]) -> ObjectT:
    # msgspec skips the fields that the type lacks. As dictionaries, 5,000 pods would take hundreds of megabytes.
    try:
        return msgspec.json.decode(output, type=output_type)
    except msgspec.DecodeError as error:
        raise KubectlError(f"kubectl's output can't be read ({error}): check the `kubectl` in your PATH") from error
