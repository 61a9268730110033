"""The command `rykte`. Exit codes: 0 for success, 1 for a failure, 2 for invalid arguments; see `plugin/outcome.py`.

A command's module is imported when the command is used. So gunicorn's master, which is made by `rykte serve`, needs
little memory, and `rykte mirror add` does not wait for Flask.
"""

import sys
from importlib import import_module
from typing import NoReturn

import click

from app import __version__

#: The name of the kubectl plugin.
PLUGIN = "kubectl rykte"
#: The commands with what `rykte --help` says of them. Each has a module of its name in `app/plugin`.
_FOR_CLUSTERS = {
    "status": "Show whether the nodes are healthy, and how much traffic they save.",
    "pulls": "Show the running and the latest pulls, or why one of them was slow.",
    "images": "List the images, and how many nodes have each.",
    "explain": "Show whether an image would come from peers, and if not, why.",
    "doctor": "Look for known faults around the mirrors, and name the fixes.",
    "pre-pull": "Pull images to the nodes of a workload before its update.",
    "ui": "Open the web UI that shows the whole cluster.",
    "version": "Show the versions of this command and of the mirrors.",
}
#: These and the chart's commands have their modules in `app/commands`.
_FOR_NODES = {
    "serve": "Run the mirror of this node.",
    "mirror": "Let containerd ask the mirror first, by its hosts.toml files.",
    "keygen": "Print a new random key for the mirrors' key file.",
    "token": "Print the password for skopeo, podman and other clients of a mirror.",
    "agent-config": "Write the gossip key into a configuration file for a Serf agent.",
}
#: Only the chart runs these, so `--help` does not list them.
_FOR_THE_CHART = ("init-secret", "init-sleeper", "uninstall", "untaint")
#: These need packages that setup.cfg installs only on Linux.
_FOR_LINUX = ("serve", "mirror", *_FOR_THE_CHART)


class _Commands(click.Group):
    def list_commands(self, _context: click.Context) -> list[str]:
        return [*_FOR_CLUSTERS, *_FOR_NODES, *_FOR_THE_CHART]

    def get_command(self, context: click.Context, name: str) -> click.Command | None:
        if name not in self.list_commands(context):
            return None
        if name in _FOR_LINUX and sys.platform != "linux":
            raise click.UsageError(f"`rykte {name}` runs only on Linux: run it on a node")
        module = name.replace("-", "_")
        package = "app.plugin" if name in _FOR_CLUSTERS else "app.commands"
        command: click.Command = getattr(import_module(f"{package}.{module}"), module)
        return command

    def format_commands(self, context: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl(list(_FOR_CLUSTERS.items()))
        if context.info_name != PLUGIN:
            with formatter.section("Commands to set up a node"):
                formatter.write_dl(list(_FOR_NODES.items()))


@click.group(
    cls=_Commands,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100, "show_default": True},
)
# Users of kubectl write these options before the command as often as after it.
@click.option("--kubeconfig", hidden=True)
@click.option("--context", hidden=True)
@click.option("--namespace", "-n", hidden=True)
@click.version_option(__version__, prog_name="rykte", message="%(prog)s %(version)s")
def cli(**given: str | None) -> None:
    """Rykte, a registry mirror that lets the nodes of a cluster serve each other the images they hold.

    The commands ask the mirror of this machine. If there is none, or as `kubectl rykte`, they use kubectl to find a
    mirror in the cluster of your kubeconfig.
    """
    root = click.get_current_context()
    root.default_map = {each: {name: value for name, value in given.items() if value} for each in _FOR_CLUSTERS}
    root.obj = root.info_name == PLUGIN  # whether to use kubectl in any case


def main(name: str = "rykte") -> NoReturn:
    cli(prog_name=name)
    raise AssertionError("click ends the process")


def plugin() -> NoReturn:
    """Run as `kubectl-rykte`, which kubectl finds in the PATH."""
    main(PLUGIN)
