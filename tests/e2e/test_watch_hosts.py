"""The chart's command for `watch-hosts`, as process 1 of a namespace and with the chart's capabilities.

There is no cluster, so a test can choose the moment of a signal. The command runs this checkout instead of the image.
"""

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import yaml

from app.commands.keygen import new_key
from app.hosts.exchange import ROUTES_FILE, save_registries
from lab.kubernetes.helm import rendered
from lab.nodes.rykte import COMMAND
from lab.waiting import wait_until

USER = 1000


@pytest.fixture(scope="module")
def pods() -> dict[str, Any]:
    """The pod of each DaemonSet, with the default values."""
    objects = filter(None, yaml.safe_load_all(rendered({})))
    return {
        each["metadata"]["name"]: each["spec"]["template"]["spec"] for each in objects if each["kind"] == "DaemonSet"
    }


def as_in(container: dict[str, Any]) -> list[str]:
    """Return a prefix that runs a command as process 1, with this container's capabilities."""
    added = [f"+{name.lower()}" for name in container["securityContext"]["capabilities"]["add"]]
    limited = ["setpriv", f"--bounding-set={','.join(['-all', *added])}", "--inh-caps=-all"]
    return ["unshare", "--pid", "--kill-child", *limited, "env", f"PATH={COMMAND.parent}:{os.defpath}"]


@contextmanager
def watch_hosts(pods: dict[str, Any], home: Path) -> Iterator["subprocess.Popen[bytes]"]:
    """Run the container's command, with its directories and files in `home`."""
    (container,) = (each for each in pods["rykte"]["containers"] if each["name"] == "watch-hosts")
    (home / "keys").write_text(new_key())
    save_registries(home, ["used.test"])

    # These come last, and so replace the chart's paths.
    places = [f"--certs-dir={home}/certs.d", f"--containerd-config={home}/config.toml"]
    places += [f"--key-file={home}/keys", f"--exchange-dir={home}"]
    with subprocess.Popen([*as_in(container), *container["command"], *container["args"], *places]) as process:
        try:
            yield process
        finally:
            process.kill()


def signal_process_1(unshare: "subprocess.Popen[bytes]", number: signal.Signals) -> None:
    os.kill(int(Path(f"/proc/{unshare.pid}/task/{unshare.pid}/children").read_text()), number)


def tree(root: Path) -> dict[Path, object]:
    found = {path: path.stat() for path in root.rglob("*")}
    return {path: (path.is_dir() or path.read_bytes(), it.st_mode, it.st_uid, it.st_gid) for path, it in found.items()}


def test_a_signal_while_python_starts(pods: dict[str, Any], tmp_path: Path) -> None:
    """A pod that is deleted before the watch handles signals ends, instead of writing files until it is killed."""
    # The command reads containerd's configuration first, and a pipe in its place holds it there.
    config = tmp_path / "config.toml"
    os.mkfifo(config)
    with watch_hosts(pods, tmp_path) as process:
        pipe = wait_until(
            "the command opens the pipe", lambda: os.open(config, os.O_WRONLY | os.O_NONBLOCK), timeout_s=30
        )
        try:
            signal_process_1(process, signal.SIGTERM)
            wait_until("the container has ended", lambda: process.poll() is not None)
        finally:
            os.close(pipe)
    assert not (tmp_path / "certs.d").exists()


@pytest.mark.parametrize("end", [signal.SIGTERM, signal.SIGKILL], ids=["stopped", "killed and uninstalled"])
def test_files_of_another_user(pods: dict[str, Any], tmp_path: Path, end: signal.Signals) -> None:
    """If `rsync -a` has given certs.d to a user, the files get the mirror, and are restored with their owner."""
    certs = tmp_path / "certs.d"
    file = certs / "_default/hosts.toml"
    file.parent.mkdir(parents=True)
    file.write_text('[host."https://cache.test"]\n')
    for path, mode in (certs, 0o755), (file.parent, 0o700), (file, 0o600):
        path.chmod(mode)
        os.chown(path, USER, USER)
    before = tree(certs)

    with watch_hosts(pods, tmp_path) as process:
        wait_until("the watch has written all files", (tmp_path / ROUTES_FILE).exists, timeout_s=30)
        assert "127.0.0.1" in file.read_text()
        assert "cache.test" in (certs / "used.test/hosts.toml").read_text()
        signal_process_1(process, end)
        process.wait(60)

    if end == signal.SIGKILL:
        (hook,) = pods["rykte-uninstall"]["initContainers"]
        subprocess.run([*as_in(hook), "rykte", "mirror", "remove", f"--certs-dir={certs}"], check=True)
    assert tree(certs) == before
