"""Plays an operator who edits a node's hosts.toml files while `watch-hosts` keeps the mirror in them. For the soak.

The operator makes each change twice: in the node's directory, and in a *control* directory that Rykte never sees. After
`rykte mirror remove`, both must be equal. A difference means that Rykte has lost a change, or left something behind.
"""

import random
import re
import shutil
from pathlib import Path

from app.hosts.lookup import HOSTS_FILE
from app.hosts.registries import DEFAULT
from lab.nodes import command
from lab.nodes.node import Node
from lab.nodes.rykte import COMMAND, REGISTRY_PORT
from lab.nodes.upstream import NAME
from lab.waiting import wait_until_equal


class HostsOperator:
    """Changes the hosts.toml files of one node, and in the same way those of a control without Rykte.

    Pulls work after each change, also before `watch-hosts` has seen it. While the registry has no directory of the
    operator's, `_default` leads to it, and it gets a learned file.
    """

    def __init__(self, node: Node, rng: random.Random) -> None:
        self._node = node
        self._rng = rng
        self._certs = node.containerd.certs
        self._control = self._certs.with_name("control.d")
        self._revision = 0
        for root in self._certs, self._control:
            self._replace(root / DEFAULT / HOSTS_FILE)

    def change(self) -> str:
        """Make one change, and return its kind."""
        self._revision += 1
        name = self._rng.choice((DEFAULT, NAME, NAME, "other.test"))  # the registry in use changes most often
        edits = {"file replaced": self._replace}
        if (self._control / name).exists():
            edits |= {"host appended": self._append, "file edited": self._substitute}
            if name != DEFAULT:
                edits["directory deleted"] = self._delete

        kind = self._rng.choice(list(edits))
        for root in self._certs, self._control:
            edits[kind](root / name / HOSTS_FILE)
        return kind

    def uninstall(self) -> list[str]:
        """Wait until all files name the mirror, and run `mirror remove`. Return what is wrong afterwards."""
        wait_until_equal(
            f"the files of {self._node.name} without the mirror", self._files_without_mirror, [], timeout_s=90
        )
        command.run(str(COMMAND), "mirror", "remove", f"--certs-dir={self._certs}")
        self._node.rykte.watch_hosts.stop()

        ours = _read_tree(self._certs)
        control = _read_tree(self._control)
        token = self._node.rykte.token.removeprefix("Bearer ")
        faults = [f"{path} has the token" for path, (_, text) in ours.items() if token in text]
        differing_paths = {path for path, _ in ours.items() ^ control.items()}
        for path in sorted(differing_paths):
            faults.append(f"{path} is {ours.get(path)}, and without Rykte {control.get(path)}")
        return [f"{self._node.name}: {fault}" for fault in faults]

    def _files_without_mirror(self) -> list[Path]:
        return [file for file in self._certs.glob(f"*/{HOSTS_FILE}") if f":{REGISTRY_PORT}" not in file.read_text()]

    def _replace(self, file: Path) -> None:
        file.parent.mkdir(parents=True, exist_ok=True)
        self._write(file, f'server = "http://{NAME}"\nheader.X-Revision = "{self._revision}"\n[host]\n', 0o644)

    def _append(self, file: Path) -> None:
        """Append a cache that refuses connections, as `cat >>` does."""
        with file.open("a") as opened:
            opened.write(f'[host."http://127.0.0.1:1/cache-{self._revision}"]\n')

    def _substitute(self, file: Path) -> None:
        """Change a value as `sed -i` does, which also changes Rykte's copies of it."""
        text = re.sub(r'X-Revision = "\d+"', f'X-Revision = "{self._revision}"', file.read_text())
        self._write(file, text, file.stat().st_mode)

    def _delete(self, file: Path) -> None:
        # Move the directory away first, because `watch-hosts` may be writing into it.
        moved = file.parent.rename(self._certs.with_name("deleted"))
        shutil.rmtree(moved)

    def _write(self, file: Path, text: str, mode: int) -> None:
        new = self._certs.with_name("new.toml")
        new.write_text(text)
        new.chmod(mode)
        new.rename(file)


def _read_tree(root: Path) -> dict[str, tuple[str, str]]:
    """Return the mode and the text of everything below a directory, by its relative path."""
    return {
        str(path.relative_to(root)): (oct(path.stat().st_mode), path.read_text() if path.is_file() else "")
        for path in root.rglob("*")
    }
