"""The script examples/set-config-path.sh sets `config_path` in each kind of file, or leaves the node as it is.

containerd uses a mirror only if `config_path` in its config.toml names the directory of the hosts.toml files. The
script sets this path and restarts containerd. A mistake there could stop all pods of a node from starting, so the tests
run it with a real containerd in a `Sandbox`.

A *drop-in* is a further file that config.toml imports, and whose settings can override the path. The script must then
give up, and `rykte doctor` must name the drop-in.
"""

import os
import shutil
import subprocess
import tomllib
from pathlib import Path
from typing import Any

import pytest

from app.doctor import containerd_files
from app.doctor.config_path import overriding_drop_in
from app.doctor.containerd import parse_version
from app.doctor.containerd_files import merge_documents, read_with_imports
from lab.constants import set_constant
from lab.docs.blocks import ROOT
from lab.nodes.command import run
from lab.nodes.containerd import Release

CERTS = "/etc/containerd/certs.d"
#: The plugin that has the setting `config_path`, in version 2 and in version 3 of config.toml's format.
PLUGIN_IN_VERSION_2 = "io.containerd.grpc.v1.cri"
PLUGIN_IN_VERSION_3 = "io.containerd.cri.v1.images"
#: The start of a table's name in the tests' files, which have version 2 because every release reads that.
CRI = f'plugins."{PLUGIN_IN_VERSION_2}"'
#: Early releases of 1.7 ignore relative patterns. So `write_files` replaces $ETC by a path that the doctor can read.
CONFIG_WITH_IMPORTS = 'version = 2\nimports = ["$ETC/conf.d/*.toml"]\n'

#: Runs a command with the directory $1 as /etc/containerd. All that containerd writes elsewhere is in memory.
ENTER_SANDBOX = """
for directory in /run /var/lib /opt; do mount -t tmpfs none $directory; done
mkdir /run/upper /run/work
mount -t overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work none /etc
mount --bind --mkdir "$1" /etc/containerd
shift
exec "$@"
"""
#: Stands in for `systemctl restart containerd`. It logs its call, starts the real containerd, and fails if that ends.
FAKE_SYSTEMCTL = """#!/bin/sh
echo "$*" >>"$0.log"
if [ -e /run/pid ]; then kill "$(cat /run/pid)"; while [ -e /proc/"$(cat /run/pid)"/exe ]; do sleep 0.05; done; fi
rm -f /run/containerd/containerd.sock
containerd >>"$0.containerd.log" 2>&1 &
echo $! >/run/pid
until [ -e /run/containerd/containerd.sock ]; do [ -e /proc/$!/exe ] || exit 1; sleep 0.05; done
"""


class Sandbox:
    """Plays a node that has only containerd. `etc` is its /etc/containerd. All processes end with each command."""

    def __init__(self, release: Release, home: Path) -> None:
        self.release = release
        self.etc = home / "etc"
        self.etc.mkdir()
        self._home = home
        (home / "systemctl").write_text(FAKE_SYSTEMCTL)
        (home / "systemctl").chmod(0o755)
        (home / "systemctl.log").touch()

    def write_files(self, text_by_name: dict[str, str]) -> None:
        for name, text in text_by_name.items():
            (self.etc / name).parent.mkdir(exist_ok=True)
            (self.etc / name).write_text(text.replace("$ETC", str(self.etc)))

    def read_files(self) -> dict[str, str]:
        return {str(path.relative_to(self.etc)): path.read_text() for path in self.etc.rglob("*") if path.is_file()}

    def count_restarts(self) -> int:
        return (self._home / "systemctl.log").read_text().count("restart containerd\n")

    def run_documented_script(self) -> subprocess.CompletedProcess[str]:
        """Give the script to a shell as `ssh` does."""
        shutil.copy(ROOT / "examples/set-config-path.sh", self._home)  # the sandbox may hide the checkout
        return self._run_shell("sh <set-config-path.sh")

    def effective_settings(self) -> dict[str, Any]:
        """Return all settings as containerd reads them. It lists its imports in random order, so they are left out."""
        file = "/etc/containerd/config.toml" if "config.toml" in self.read_files() else "/dev/null"
        dump = self._run_shell(f"containerd --config {file} config dump")
        assert dump.returncode == 0, dump.stderr
        return tomllib.loads(dump.stdout) | {"imports": None}

    def compare_setting(self, name: str) -> tuple[Any, Any]:
        """Return a top-level setting as containerd reads it without `--config`, and as we do. It is 0 by default."""
        # containerd 1.x runs with its defaults if it has no file, but refuses to dump them.
        has_only_defaults = self.release.config_version() == 2 and "config.toml" not in self.read_files()
        dump = self._run_shell("containerd config default" if has_only_defaults else "containerd config dump")
        assert dump.returncode == 0, dump.stderr

        usual_dir = containerd_files.DEFAULT_IMPORTS_DIR
        set_constant(containerd_files, "DEFAULT_IMPORTS_DIR", self.etc / usual_dir.relative_to("/etc/containerd"))
        try:
            files = read_with_imports(self.etc / "config.toml", parse_version(self.release.verified_version()))
        except containerd_files.UnreadableConfig:
            files = []
        finally:
            set_constant(containerd_files, "DEFAULT_IMPORTS_DIR", usual_dir)
        return tomllib.loads(dump.stdout)[name], merge_documents(file.document for file in files).get(name, 0)

    def drop_in_blamed_by_doctor(self) -> Path | None:
        return overriding_drop_in(self.etc / "config.toml", parse_version(self.release.verified_version()), Path(CERTS))

    def _run_shell(self, script: str) -> subprocess.CompletedProcess[str]:
        unshare = ["unshare", "--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
        command = [*unshare, "sh", "-ec", ENTER_SANDBOX, "sh", str(self.etc), "sh", "-c", script]
        path = f"{self._home}:{self.release.binary.parent}:{os.environ['PATH']}"
        return subprocess.run(command, cwd=self._home, env={"PATH": path}, capture_output=True, text=True, check=False)


@pytest.fixture
def sandbox(release: Release, tmp_path: Path) -> Sandbox:
    return Sandbox(release, tmp_path)


def default_config(release: Release) -> str:
    return run(str(release.binary), "config", "default")


def assert_script_sets_the_path(sandbox: Sandbox) -> None:
    """Run the script twice. The first run must change only `config_path`, and the second must do nothing."""
    expected_settings = sandbox.effective_settings()
    plugin = PLUGIN_IN_VERSION_2 if sandbox.release.config_version() == 2 else PLUGIN_IN_VERSION_3
    expected_settings["plugins"][plugin]["registry"]["config_path"] = CERTS
    old_config = sandbox.read_files().get("config.toml", "")

    first_run = sandbox.run_documented_script()
    assert first_run.returncode == 0, first_run.stderr
    assert first_run.stdout == "config_path is set\n"
    assert sandbox.effective_settings() == expected_settings
    files_after_first_run = sandbox.read_files()
    assert files_after_first_run["config.toml.old"] == old_config

    second_run = sandbox.run_documented_script()
    assert second_run.returncode == 0, second_run.stderr
    assert sandbox.count_restarts() == 1  # by the first run
    assert sandbox.read_files() == files_after_first_run


def assert_script_fails_and_changes_no_file(sandbox: Sandbox, reason: str, *, restarts: int = 0) -> None:
    files_before = sandbox.read_files()

    script = sandbox.run_documented_script()

    assert script.returncode == 1, script.stderr
    assert reason in script.stderr
    assert sandbox.count_restarts() == restarts
    assert sandbox.read_files() == files_before


@pytest.mark.parametrize(
    "main_file",
    [
        pytest.param({}, id="no main file"),
        pytest.param({"config.toml": "version = 2"}, id="no imports"),
        pytest.param({"config.toml": "version = 2\nimports = []"}, id="empty imports"),
        pytest.param({"config.toml": 'version = 2\nimports = ["$ETC/other.d/*.toml"]'}, id="other imports"),
    ],
)
def test_we_read_a_drop_in_that_no_file_names_only_if_containerd_does(
    sandbox: Sandbox, main_file: dict[str, str]
) -> None:
    sandbox.write_files({**main_file, "conf.d/a.toml": "version = 2\noom_score = 7"})

    containerds_value, our_value = sandbox.compare_setting("oom_score")

    assert our_value == containerds_value


# The script sets the path, and changes no other setting.


def test_the_path_is_set_in_containerds_default_file(sandbox: Sandbox, release: Release) -> None:
    """That file has the table already, and other settings that are also called `config_path`."""
    sandbox.write_files({"config.toml": default_config(release)})

    assert_script_sets_the_path(sandbox)


@pytest.mark.parametrize(
    "files",
    [
        pytest.param({}, id="missing"),
        pytest.param({"config.toml": ""}, id="empty"),
        pytest.param({"config.toml": f'version = 2\n[{CRI}.cni]\nbin_dir = "/usr/lib/cni"'}, id="no table"),
        pytest.param({"config.toml": f'version = 2\n[{CRI}.registry]\nconfig_path = "{CERTS}:/b"'}, id="list"),
        pytest.param({"config.toml": f'version = 2\n[{CRI}.registry.configs.a.auth]\nusername = "a"'}, id="login"),
        pytest.param({"config.toml": CONFIG_WITH_IMPORTS, "conf.d/a.toml": "version = 2\noom_score = 1"}, id="imports"),
    ],
)
def test_the_path_is_set_in_a_handwritten_or_missing_file(sandbox: Sandbox, files: dict[str, str]) -> None:
    sandbox.write_files(files)

    assert_script_sets_the_path(sandbox)


# If the path would have no effect, or the change is not safe, the script fails and leaves all files as they were.


def test_a_drop_in_with_all_settings_stops_the_script_and_is_blamed(sandbox: Sandbox, release: Release) -> None:
    """Some tools save containerd's whole configuration as a drop-in, which then resets the path."""
    default_lines = default_config(release).splitlines(keepends=True)
    drop_in = "".join(line for line in default_lines if "imports =" not in line)
    version = tomllib.loads(drop_in)["version"]
    config = CONFIG_WITH_IMPORTS.replace("version = 2", f"version = {version}")
    sandbox.write_files({"config.toml": config, "conf.d/99-gpu.toml": drop_in})

    assert_script_fails_and_changes_no_file(sandbox, "an imported file may override it")
    assert sandbox.drop_in_blamed_by_doctor() == sandbox.etc / "conf.d/99-gpu.toml"


def test_only_containerd_1_needs_the_path_repeated_in_a_drop_in(sandbox: Sandbox, release: Release) -> None:
    """In containerd 1.x, any setting of the CRI plugin in a drop-in resets the path. Script and doctor agree."""
    drop_in = f'version = 2\n[{CRI}.containerd.runtimes.runc]\nruntime_type = "io.containerd.runc.v2"'
    sandbox.write_files({"config.toml": CONFIG_WITH_IMPORTS, "conf.d/a.toml": drop_in})

    if parse_version(release.verified_version()) < (2, 0):
        assert sandbox.drop_in_blamed_by_doctor() is not None
        assert_script_fails_and_changes_no_file(sandbox, "an imported file may override it")
        sandbox.write_files({"conf.d/a.toml": f'{drop_in}\n[{CRI}.registry]\nconfig_path = "{CERTS}"'})
    else:
        assert sandbox.drop_in_blamed_by_doctor() is None

    assert_script_sets_the_path(sandbox)


@pytest.mark.parametrize(
    ("tables", "reason"),
    [
        pytest.param(f"[{CRI}.registry]\n[{CRI}.registry]", "is not valid", id="a table twice"),
        pytest.param(
            f'[{CRI}.registry]\nconfig_path = "/etc/containerd/hosts.d"', "another directory", id="another path is set"
        ),
        pytest.param(
            f'[{CRI}.registry.mirrors."docker.io"]\nendpoint = ["https://a.test"]',
            "exclude",
            id="mirrors in the old format, which exclude config_path",
        ),
    ],
)
def test_a_file_that_needs_a_persons_decision_is_left_alone(sandbox: Sandbox, tables: str, reason: str) -> None:
    sandbox.write_files({"config.toml": f"version = 2\n{tables}\n"})

    assert_script_fails_and_changes_no_file(sandbox, reason)


def test_the_old_file_is_restored_if_containerd_does_not_work_after_the_restart(sandbox: Sandbox) -> None:
    valid_but_unusable = f'version = 2\n[{CRI}.containerd]\nsnapshotter = "none"\nruntimes.runc = {{}}\n'
    sandbox.write_files({"config.toml": valid_but_unusable})

    # The script restarts containerd with the new file, and again with the old file.
    assert_script_fails_and_changes_no_file(sandbox, "the old file is back", restarts=2)
