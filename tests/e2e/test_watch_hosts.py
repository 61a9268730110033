"""The chart's container `watch-hosts`, which adds the mirror to a node's hosts.toml files until its pod stops.

`watch-hosts` edits the hosts.toml files in certs.d so that containerd first asks the mirror. The files belong to the
node's operator, so they must be restored exactly, whoever owns them: by the container after a SIGTERM, or by Helm's
uninstall hook after a kill.

The tests run the container's command from this checkout as process 1 of a PID namespace, with only the capabilities
that the chart gives it. There is no cluster, so a test can choose the moment of a signal.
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
from tests.file_snapshots import CA_FILE, FileState, snapshot_files

#: A user and group other than root.
OTHER_OWNER = 1000
#: The mirror tells `watch-hosts` that the node has images of this registry, which has no hosts.toml yet.
USED_REGISTRY = "used.test"


def pod_spec_of(daemon_set: str) -> dict[str, Any]:
    """Return the pod of one of the chart's DaemonSets, with the default values."""
    objects = filter(None, yaml.safe_load_all(rendered({})))
    (found,) = (item for item in objects if item["kind"] == "DaemonSet" and item["metadata"]["name"] == daemon_set)
    return found["spec"]["template"]["spec"]


def prefix_to_run_as(container: dict[str, Any]) -> list[str]:
    """Return a prefix that runs a command as process 1, with this container's capabilities."""
    capabilities = ["-all", *(f"+{name.lower()}" for name in container["securityContext"]["capabilities"]["add"])]
    return [
        *("unshare", "--pid", "--kill-child"),
        *("setpriv", f"--bounding-set={','.join(capabilities)}", "--inh-caps=-all"),
        *("env", f"PATH={COMMAND.parent}:{os.defpath}"),
    ]


@contextmanager
def running_watch_hosts(directory: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run the container, with certs.d and all its other files in this directory. Yields the process of `unshare`."""
    (container,) = (item for item in pod_spec_of("rykte")["containers"] if item["name"] == "watch-hosts")
    (directory / "keys").write_text(new_key())
    save_registries(directory, [USED_REGISTRY])

    # These options come last, and so replace the chart's paths.
    own_paths = [
        f"--certs-dir={directory}/certs.d",
        f"--containerd-config={directory}/config.toml",
        f"--key-file={directory}/keys",
        f"--exchange-dir={directory}",
        f"--kubelet-dir={directory}/kubelet",
        "--node-name=n1",
        "--pool-of=",  # there is no API server
    ]
    command = [*prefix_to_run_as(container), *container["command"], *container["args"], *own_paths]
    with subprocess.Popen(command) as unshare:
        try:
            yield unshare
        finally:
            unshare.kill()


def signal_process_1(unshare: subprocess.Popen[bytes], signal_number: signal.Signals) -> None:
    only_child = Path(f"/proc/{unshare.pid}/task/{unshare.pid}/children").read_text()
    os.kill(int(only_child), signal_number)


def test_an_early_sigterm_ends_the_container_before_any_file_is_written(tmp_path: Path) -> None:
    """Process 1 ignores each signal for which it has no handler yet, so it could go on until it is killed."""
    # The command reads containerd's configuration first, and a pipe in its place holds the command there.
    config = tmp_path / "config.toml"
    os.mkfifo(config)

    with running_watch_hosts(tmp_path) as unshare:
        # This `open` fails until the pipe has a reader.
        pipe = wait_until(
            "the command opens the pipe", lambda: os.open(config, os.O_WRONLY | os.O_NONBLOCK), timeout_s=30
        )
        try:
            signal_process_1(unshare, signal.SIGTERM)
            wait_until("the container has an exit code", unshare.poll, satisfies=lambda code: code is not None)
        finally:
            os.close(pipe)

    assert not (tmp_path / "certs.d").exists()


@pytest.fixture
def other_users_certs_dir(tmp_path: Path) -> Path:
    """A certs.d with a private file `_default/hosts.toml`. All belongs to another user, as after `rsync -a`."""
    certs_dir = tmp_path / "certs.d"
    hosts_toml = certs_dir / "_default/hosts.toml"
    hosts_toml.parent.mkdir(parents=True)
    hosts_toml.write_text('[host."https://cache.test"]\n')

    for path, mode in {certs_dir: 0o755, hosts_toml.parent: 0o700, hosts_toml: 0o600}.items():
        path.chmod(mode)
        os.chown(path, OTHER_OWNER, OTHER_OWNER)
    return certs_dir


def add_mirror_and_end_with(signal_number: signal.Signals, certs_dir: Path) -> None:
    """Run `watch-hosts` until it has written its files, check them, and end it with this signal."""
    directory = certs_dir.parent
    with running_watch_hosts(directory) as unshare:
        wait_until("watch-hosts has written its last file", (directory / ROUTES_FILE).exists, timeout_s=30)
        assert "127.0.0.1" in (certs_dir / "_default/hosts.toml").read_text()  # the mirror's address
        # A registry's own file hides `_default`, so it needs a copy of the user's host.
        assert "cache.test" in (certs_dir / USED_REGISTRY / "hosts.toml").read_text()

        signal_process_1(unshare, signal_number)
        unshare.wait(60)


def assert_only_the_ca_file_is_new(certs_dir: Path, original_files: dict[Path, FileState]) -> None:
    files = snapshot_files(certs_dir)
    del files[certs_dir / CA_FILE]
    assert files == original_files


def test_a_pod_that_stops_restores_the_files_of_another_user(other_users_certs_dir: Path) -> None:
    original_files = snapshot_files(other_users_certs_dir)

    add_mirror_and_end_with(signal.SIGTERM, other_users_certs_dir)

    assert_only_the_ca_file_is_new(other_users_certs_dir, original_files)


def test_after_a_kill_the_uninstall_hook_restores_the_files_of_another_user(other_users_certs_dir: Path) -> None:
    original_files = snapshot_files(other_users_certs_dir)
    add_mirror_and_end_with(signal.SIGKILL, other_users_certs_dir)

    (hook,) = pod_spec_of("rykte-uninstall")["initContainers"]
    remove_mirror = ["rykte", "mirror", "remove", f"--certs-dir={other_users_certs_dir}"]
    subprocess.run([*prefix_to_run_as(hook), *remove_mirror], check=True)

    assert_only_the_ca_file_is_new(other_users_certs_dir, original_files)
