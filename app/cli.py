"""The command `rykte`, which also runs as the kubectl plugin `kubectl rykte`.

Each subcommand has a module of its own, which is imported only when that subcommand runs. Otherwise gunicorn's master,
which `rykte serve` becomes, would keep the libraries of all commands in memory, and `rykte mirror add` would wait for
Flask to load. For the same reason, the lines of `rykte --help` stand here and not in those modules.

The exit code is 0 for success, 1 for a failure, and 2 for invalid arguments. `app/plugin/outcome.py` has more.
"""

import sys
from importlib import import_module
from typing import NoReturn

import click

from app import __version__

#: The program's name when kubectl runs it.
PLUGIN_NAME = "kubectl rykte"
#: The commands that ask running mirrors, with their lines in `--help`. Their modules are in `app/plugin`.
_CLUSTER_COMMANDS = {
    "status": "Show whether the nodes are healthy, and how much traffic they save.",
    "pulls": "Show the running and the latest pulls, or why one of them was slow.",
    "images": "List the images, and how many nodes have each.",
    "explain": "Show whether an image would come from peers, and if not, why.",
    "doctor": "Look for known faults around the mirrors, and name the fixes.",
    "pre-pull": "Pull images to the nodes of a workload before its update.",
    "ui": "Open the web UI that shows the whole cluster.",
    "version": "Show the versions of this command and of the mirrors.",
}
#: The commands that set up and run a node. Their modules are in `app/commands`.
_NODE_COMMANDS = {
    "serve": "Run the mirror of this node.",
    "mirror": "Let containerd ask the mirror first, by its hosts.toml files.",
    "keygen": "Print a new random key for the mirrors' key file.",
    "token": "Print the password for skopeo, podman and other clients of a mirror.",
    "agent-config": "Write the gossip key into a configuration file for a Serf agent.",
}
#: Only the Helm chart runs these, so `--help` does not list them. Their modules are in `app/commands` too.
_CHART_COMMANDS = ("init-secret", "init-sleeper", "next-image", "uninstall", "untaint")
#: These need packages that setup.cfg installs only on Linux.
_LINUX_ONLY_COMMANDS = ("serve", "mirror", *_CHART_COMMANDS)


class _LazyCommandGroup(click.Group):
    """A group that imports a command when it is needed, and can print its help without importing any."""

    def list_commands(self, _context: click.Context) -> list[str]:
        return [*_CLUSTER_COMMANDS, *_NODE_COMMANDS, *_CHART_COMMANDS]

    def get_command(self, context: click.Context, name: str) -> click.Command | None:
        if name not in self.list_commands(context):
            return None
        if name in _LINUX_ONLY_COMMANDS and sys.platform != "linux":
            raise click.UsageError(f"`rykte {name}` runs only on Linux: run it on a node")

        # For example, `pre-pull` is the function `pre_pull` of the package `app.plugin.pre_pull`.
        package = "app.plugin" if name in _CLUSTER_COMMANDS else "app.commands"
        python_name = name.replace("-", "_")
        module = import_module(f"{package}.{python_name}")
        command: click.Command = getattr(module, python_name)
        return command

    def format_commands(self, context: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl(list(_CLUSTER_COMMANDS.items()))
        if context.info_name != PLUGIN_NAME:
            with formatter.section("Commands to set up a node"):
                formatter.write_dl(list(_NODE_COMMANDS.items()))


@click.group(
    cls=_LazyCommandGroup,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100, "show_default": True},
)
# Users of kubectl write these options before the command as often as after it.
@click.option("--kubeconfig", hidden=True)
@click.option("--context", hidden=True)
@click.option("--namespace", "-n", hidden=True)
@click.version_option(__version__, prog_name="rykte", message="%(prog)s %(version)s")
def cli(**kubectl_options: str | None) -> None:
    """Rykte, a registry mirror that lets the nodes of a cluster serve each other the images they hold.

    The commands ask the mirror of this machine. If there is none, or as `kubectl rykte`, they use kubectl to find a
    mirror in the cluster of your kubeconfig.
    """
    context = click.get_current_context()

    # Options that stand before the command become the defaults of the command's own options.
    given_options = {name: value for name, value in kubectl_options.items() if value}
    context.default_map = dict.fromkeys(_CLUSTER_COMMANDS, given_options)

    # As a kubectl plugin, a command must ask the cluster even if this machine has a mirror. It reads that from `obj`.
    is_kubectl_plugin = context.info_name == PLUGIN_NAME
    context.obj = is_kubectl_plugin


def main(name: str = "rykte") -> NoReturn:
    cli(prog_name=name)
    raise AssertionError("click ends the process")


def plugin() -> NoReturn:
    """Run as `kubectl-rykte`, which kubectl finds in the PATH."""
    main(PLUGIN_NAME)
