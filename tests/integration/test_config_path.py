"""The script in docs/how-to/config-path.md sets `config_path` in each kind of file, or leaves the node as it is."""

import os
import subprocess
import tomllib
from pathlib import Path
from typing import Any

import pytest

from app.doctor.config_path import overriding_drop_in
from app.doctor.containerd import parse_version
from lab.docs.blocks import shell_blocks
from lab.nodes.command import run
from lab.nodes.containerd import Release

CERTS = "/etc/containerd/certs.d"
OLD_PLUGIN, NEW_PLUGIN = "io.containerd.grpc.v1.cri", "io.containerd.cri.v1.images"
CRI = f'plugins."{OLD_PLUGIN}"'
#: Early releases of 1.7 ignore relative patterns. `Machine.write` inserts a path that the doctor can read too.
IMPORTS = 'version = 2\nimports = ["$ETC/conf.d/*.toml"]\n'

#: Runs a command with the node's directory as /etc/containerd. All that containerd writes elsewhere is in memory.
_ENTER = """
for directory in /run /var/lib /opt; do mount -t tmpfs none $directory; done
mkdir /run/upper /run/work
mount -t overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work none /etc
mount --bind --mkdir "$1" /etc/containerd
shift
exec "$@"
"""
#: Stands in for `systemctl restart containerd`. It starts the real containerd, and fails if that ends.
_SYSTEMCTL = """#!/bin/sh
echo "$*" >>"$0.log"
if [ -e /run/pid ]; then kill "$(cat /run/pid)"; while [ -e /proc/"$(cat /run/pid)"/exe ]; do sleep 0.05; done; fi
rm -f /run/containerd/containerd.sock
containerd >>"$0.containerd.log" 2>&1 &
echo $! >/run/pid
until [ -e /run/containerd/containerd.sock ]; do [ -e /proc/$!/exe ] || exit 1; sleep 0.05; done
"""


class Machine:
    """A machine with only containerd. Its processes end with each command."""

    def __init__(self, release: Release, home: Path) -> None:
        self.release = release
        self.etc = home / "etc"
        self.etc.mkdir()
        self._home = home
        (home / "systemctl").write_text(_SYSTEMCTL)
        (home / "systemctl").chmod(0o755)
        (home / "systemctl.log").touch()

    def write(self, files: dict[str, str]) -> None:
        for name, text in files.items():
            (self.etc / name).parent.mkdir(exist_ok=True)
            (self.etc / name).write_text(text.replace("$ETC", str(self.etc)))

    def files(self) -> dict[str, str]:
        return {str(path.relative_to(self.etc)): path.read_text() for path in self.etc.rglob("*") if path.is_file()}

    def restarts(self) -> int:
        return (self._home / "systemctl.log").read_text().count("restart containerd\n")

    def run_script(self) -> subprocess.CompletedProcess[str]:
        """Save the page's script, and give it to a shell as `ssh` does."""
        (save,) = shell_blocks("docs/how-to/config-path.md", "Save the script")
        return self._run(f"{save}sh <set-config-path.sh")

    def settings(self) -> dict[str, Any]:
        """Return all settings as containerd reads them. It lists its imports in random order, so they are left out."""
        file = "/etc/containerd/config.toml" if "config.toml" in self.files() else "/dev/null"
        done = self._run(f"containerd --config {file} config dump")
        assert done.returncode == 0, done.stderr
        return tomllib.loads(done.stdout) | {"imports": None}

    def _run(self, script: str) -> subprocess.CompletedProcess[str]:
        alone = ["unshare", "--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
        command = [*alone, "sh", "-ec", _ENTER, "sh", str(self.etc), "sh", "-c", script]
        path = f"{self._home}:{self.release.binary.parent}:{os.environ['PATH']}"
        return subprocess.run(command, cwd=self._home, env={"PATH": path}, capture_output=True, text=True, check=False)


@pytest.fixture
def machine(release: Release, tmp_path: Path) -> Machine:
    return Machine(release, tmp_path)


def default_file(machine: Machine) -> str:
    return run(str(machine.release.binary), "config", "default")


def assert_sets_the_path(machine: Machine) -> None:
    """The script changes only `config_path`, and containerd starts. A second run changes and restarts nothing."""
    wanted = machine.settings()
    plugin = OLD_PLUGIN if machine.release.config_version() == 2 else NEW_PLUGIN
    wanted["plugins"][plugin]["registry"]["config_path"] = CERTS
    before = machine.files()
    done = machine.run_script()
    assert (done.returncode, done.stdout) == (0, "config_path is set\n"), done.stderr
    assert machine.settings() == wanted
    after = machine.files()
    assert after["config.toml.old"] == before.get("config.toml", "")

    done = machine.run_script()
    assert (done.returncode, machine.restarts(), machine.files()) == (0, 1, after), done.stderr


def assert_refuses(machine: Machine, reason: str, restarts: int = 0) -> None:
    """The script fails with this reason, and all files are as before."""
    before = machine.files()
    done = machine.run_script()
    assert (done.returncode, machine.restarts(), machine.files()) == (1, restarts, before), done.stderr
    assert reason in done.stderr


def test_the_default_file(machine: Machine) -> None:
    """The output of `containerd config default` has the table already, and other settings with the same name."""
    machine.write({"config.toml": default_file(machine)})
    assert_sets_the_path(machine)


@pytest.mark.parametrize(
    "files",
    [
        pytest.param({}, id="missing"),
        pytest.param({"config.toml": ""}, id="empty"),
        pytest.param({"config.toml": f'version = 2\n[{CRI}.cni]\nbin_dir = "/usr/lib/cni"'}, id="no table"),
        pytest.param({"config.toml": f'version = 2\n[{CRI}.registry]\nconfig_path = "{CERTS}:/b"'}, id="list"),
        pytest.param({"config.toml": f'version = 2\n[{CRI}.registry.configs.a.auth]\nusername = "a"'}, id="login"),
        pytest.param({"config.toml": IMPORTS, "conf.d/a.toml": "version = 2\noom_score = 1"}, id="imports"),
    ],
)
def test_other_files(machine: Machine, files: dict[str, str]) -> None:
    """The script also works without a file, with a file that lacks the table, and with imports."""
    machine.write(files)
    assert_sets_the_path(machine)


def test_a_drop_in_that_resets_the_path(machine: Machine) -> None:
    """If a tool has saved all settings as a drop-in, the script stops, and the doctor names that file."""
    drop_in = "".join(line for line in default_file(machine).splitlines(keepends=True) if "imports =" not in line)
    version = tomllib.loads(drop_in)["version"]
    machine.write(
        {"config.toml": IMPORTS.replace("version = 2", f"version = {version}"), "conf.d/99-gpu.toml": drop_in}
    )
    assert_refuses(machine, "an imported file may override it")
    blamed = overriding_drop_in(machine.etc / "config.toml", parse_version(machine.release.check()), Path(CERTS))
    assert blamed == machine.etc / "conf.d/99-gpu.toml"


def test_a_drop_in_with_a_runtime(machine: Machine) -> None:
    """In containerd 1.x, any setting of the CRI plugin in a drop-in resets the path. Script and doctor agree."""
    drop_in = f'version = 2\n[{CRI}.containerd.runtimes.runc]\nruntime_type = "io.containerd.runc.v2"'
    machine.write({"config.toml": IMPORTS, "conf.d/a.toml": drop_in})
    version = parse_version(machine.release.check())
    blamed = overriding_drop_in(machine.etc / "config.toml", version, Path(CERTS))
    assert (blamed is not None) == (version[0] == 1)
    if blamed is not None:
        assert_refuses(machine, "an imported file may override it")
        machine.write({"conf.d/a.toml": f'{drop_in}\n[{CRI}.registry]\nconfig_path = "{CERTS}"'})
    assert_sets_the_path(machine)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        pytest.param(f"[{CRI}.registry]\n[{CRI}.registry]", "is not valid", id="table twice"),
        pytest.param(f'[{CRI}.registry]\nconfig_path = "/etc/containerd/hosts.d"', "another directory", id="elsewhere"),
        pytest.param(f'[{CRI}.registry.mirrors."docker.io"]\nendpoint = ["https://a.test"]', "exclude", id="mirrors"),
    ],
)
def test_a_file_that_needs_a_person(machine: Machine, text: str, reason: str) -> None:
    """The script leaves a file alone that is broken, names another directory, or has mirrors in the old format."""
    machine.write({"config.toml": f"version = 2\n{text}\n"})
    assert_refuses(machine, reason)


def test_containerd_does_not_work_after_the_restart(machine: Machine) -> None:
    """If a valid file keeps the CRI plugin from starting, the script restores the old one, and restarts again."""
    machine.write({"config.toml": f'version = 2\n[{CRI}.containerd]\nsnapshotter = "none"\nruntimes.runc = {{}}\n'})
    assert_refuses(machine, "the old file is back", restarts=2)
