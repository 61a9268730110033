"""Tests for the client on an operator's own machine, which runs no mirror and may not run Linux."""

import json
import subprocess
import sys

import pytest

from app import __version__
from app.plugin.outcome import ExitCode
from tests.app.plugin.fake_kubectl import run_plugin
from tests.app.plugin.node_api import CLOSED_PORT, run
from tests.requirements import metadata, names

NO_API = ""


def test_ui_with_an_address_prints_the_url_and_ends(api: str) -> None:
    """Without kubectl, there is no forwarded port to keep open."""
    assert run(api, "ui", "--no-browser").stdout == f"The web UI is at http://{api}/\n"


def test_version_shows_the_clients_version_even_without_a_mirror() -> None:
    result = run(CLOSED_PORT, "version", "--json")

    assert json.loads(result.stdout) == {"client": __version__, "mirrors": {}}
    assert "connection refused" in result.stderr
    assert result.exit_code == ExitCode.OK


@pytest.mark.parametrize("command", ["init-secret", "init-sleeper", "uninstall"])
def test_the_help_hides_commands_that_only_the_chart_runs(command: str) -> None:
    assert command not in run(NO_API, "--help").stdout


def test_only_the_help_of_the_plugin_hides_the_commands_for_a_node() -> None:
    assert "  serve " in run(NO_API, "--help").stdout
    assert "  serve " not in run_plugin("--help").stdout


def test_serve_on_another_system_gives_a_sentence_and_no_import_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "platform", "darwin")

    assert "runs only on Linux" in run(NO_API, "serve").stderr


PORTABLE_COMMANDS = [
    "app.plugin.status",
    "app.plugin.pulls",
    "app.plugin.images",
    "app.plugin.explain",
    "app.plugin.doctor",
    "app.plugin.pre_pull",
    "app.plugin.ui",
    "app.plugin.version",
    "app.commands.keygen",
    "app.commands.token",
    "app.commands.agent_config",
]
OUR_LINUX_MODULES = ["app.server", "app.transfer", "app.hosts"]
MODULES_THAT_WINDOWS_LACKS = ["fcntl", "grp", "pwd", "resource", "termios"]


def _modules_installed_only_on_linux() -> list[str]:
    requirements = metadata()["options"]["install_requires"].splitlines()
    packages = names("\n".join(line for line in requirements if "linux" in line))
    module_of_package = {"grpcio": "grpc", "protobuf": "google.protobuf"}
    others = [package.replace("-", "_") for package in packages - module_of_package.keys()]
    return [*others, *module_of_package.values()]


def test_the_portable_commands_import_nothing_that_needs_linux() -> None:
    forbidden = [*_modules_installed_only_on_linux(), *OUR_LINUX_MODULES, *MODULES_THAT_WINDOWS_LACKS]
    script = f"""
import os, signal, socket, sys
sys.modules.update(dict.fromkeys({forbidden!r}))  # None makes each import fail
del os.splice, os.sendfile, os.O_DIRECTORY, signal.SIGHUP, socket.AF_UNIX
import {", ".join(PORTABLE_COMMANDS)}
"""

    process = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=False)

    assert process.stderr == ""
