"""Runs the user's kubectl. We use it in place of a client library, so that every cloud's login works."""

import shlex
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import click

from app.plugin.kubernetes_objects import NODE_PATHS, KubernetesNode


class KubectlError(click.ClickException):
    """kubectl has failed, or has reached no mirror."""

    exit_code = 3  # `ExitCode.NO_ANSWER`


def kubectl_command(*arguments: str, **flags: str | None) -> list[str]:
    """Return a command line of kubectl, with those flags that have a value. Raises `KubectlError`."""
    program = shutil.which("kubectl")
    if program is None:
        raise KubectlError("kubectl is not in the PATH: install it. Commands that ask a mirror also work with --api")

    given_flags = [f"--{name}={value}" for name, value in flags.items() if value]
    return [program, *arguments, *given_flags]


@dataclass(frozen=True, slots=True)
class Kubectl:
    """kubectl for the cluster that the user has chosen. All methods but `has_context` raise `KubectlError`."""

    kubeconfig: str | None = None
    context: str | None = None

    def command(self, *arguments: str) -> list[str]:
        return kubectl_command(*arguments, kubeconfig=self.kubeconfig, context=self.context)

    def command_to_copy(self, *arguments: str) -> str:
        """Return a command line that the user can paste into a shell."""
        _program_path, *rest = self.command(*arguments)
        return shlex.join(["kubectl", *rest])

    def run(self, *arguments: str) -> str:
        """Return what kubectl prints. Its stderr stays ours, so the user sees its errors and a login's questions."""
        process = subprocess.run(self.command(*arguments), stdout=subprocess.PIPE, text=True, check=False)  # noqa: S603

        # `kubectl auth can-i` also exits with an error code if its answer is "no". We don't check the command, so any
        # output that begins with these letters passes.
        if process.returncode and not process.stdout.startswith("no"):
            raise KubectlError("kubectl has failed, see above. Check --context, or give a mirror's address by --api")
        return process.stdout

    def has_context(self) -> bool:
        """Return whether kubectl is installed, and knows a cluster."""
        try:
            command = self.command("config", "current-context")
        except KubectlError:
            return False
        return subprocess.run(command, capture_output=True, check=False).returncode == 0  # noqa: S603 - no shell

    def may_list(self, kind: str, flags: Sequence[str]) -> bool:
        return self.run("auth", "can-i", "list", kind, *flags).startswith("yes")

    def list_objects(self, kind: str, paths: Mapping[str, str], flags: Sequence[str] = ()) -> list[dict[str, str]]:
        """Return some fields of each object. `paths` has the name and the JSONPath of each field.

        A path that begins with a brace is a whole template, such as one with a `range`.

        kubectl prints a line for each object, with commas between the fields. So choose only fields in which Kubernetes
        allows no line break. Only the last field may contain commas.
        """
        line_template = ",".join(path if path.startswith("{") else "{" + path + "}" for path in paths.values())
        template = "{range .items[*]}" + line_template + r'{"\n"}{end}'
        output = self.run("get", kind, *flags, f"--output=jsonpath={template}")

        rows = [line.split(",", len(paths) - 1) for line in output.splitlines()]
        return [dict(zip(paths, row, strict=False)) for row in rows]

    def list_nodes(self) -> list[KubernetesNode]:
        """Return the cluster's Nodes, or warn and return none if the user may not list them."""
        if not self.may_list("nodes", ["--all-namespaces"]):
            click.echo("warning: the start-up taint was not checked: you need `list` on `nodes`", err=True)
            return []
        return [KubernetesNode(**fields) for fields in self.list_objects("nodes", NODE_PATHS)]
