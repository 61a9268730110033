"""Plays a human administrator, the *operator*, who edits a node's hosts.toml files during a long run (`lab/soak.py`).

containerd reads one hosts.toml for each registry from a directory named after it, or else from `_default`. Rykte's
`watch-hosts` keeps adding its mirror to these files, and must not lose what the operator writes meanwhile.

To check that, the operator makes each change twice: in the node's directory, and in a *control* directory that Rykte
never sees. After `rykte mirror remove`, both must be equal.
"""

import random
import re
import shutil
from pathlib import Path

from app.hosts.ca_file import CA_FILE
from app.hosts.lookup import HOSTS_FILE
from app.hosts.registries import DEFAULT as DEFAULT_DIRECTORY
from lab.nodes import command
from lab.nodes.node import Node
from lab.nodes.rykte import COMMAND as RYKTE_COMMAND
from lab.nodes.rykte import REGISTRY_PORT as MIRROR_PORT
from lab.nodes.upstream import REGISTRY
from lab.waiting import wait_until_equal


class HostsOperator:
    """Changes the hosts.toml files of one node, and in the same way those of a control without Rykte.

    Every file that the operator writes leads to the lab's registry, so pulls work after each change. That holds even
    when the registry's own directory is deleted: containerd then reads `_default`, until `watch-hosts` writes a new
    file for the registry.
    """

    def __init__(self, node: Node, rng: random.Random) -> None:
        self._node = node
        self._rng = rng
        self._node_directory = node.containerd.certs_dir
        self._control_directory = self._node_directory.with_name("control.d")
        self._revision = 0  # counts the changes, and goes into the files so that each change is visible
        for root in self._node_directory, self._control_directory:
            self._replace_file(root / DEFAULT_DIRECTORY / HOSTS_FILE)

    def change(self) -> str:
        """Make one change, and return its kind."""
        self._revision += 1
        # The lab's registry is listed twice, so that the file that the pulls use changes most often.
        name = self._rng.choice((DEFAULT_DIRECTORY, REGISTRY, REGISTRY, "other.test"))
        edits = {"file replaced": self._replace_file}
        if (self._control_directory / name).exists():
            edits |= {"host appended": self._append_host, "file edited": self._edit_file}
            if name != DEFAULT_DIRECTORY:
                edits["directory deleted"] = self._delete_directory_of

        kind = self._rng.choice(list(edits))
        for root in self._node_directory, self._control_directory:
            edits[kind](root / name / HOSTS_FILE)
        return kind

    def uninstall(self) -> list[str]:
        """Wait until all files name the mirror, and run `mirror remove`. Return what is wrong afterwards."""
        wait_until_equal(
            f"the files of {self._node.name} without the mirror", self._files_without_mirror, [], timeout_s=90
        )
        command.run(str(RYKTE_COMMAND), "mirror", "remove", f"--certs-dir={self._node_directory}")
        self._node.rykte.watch_hosts.stop()

        node_tree = _read_tree(self._node_directory)
        del node_tree[CA_FILE]  # the uninstall leaves it on purpose
        control_tree = _read_tree(self._control_directory)
        token = self._node.rykte.token.removeprefix("Bearer ")
        problems = [f"{path} has the token" for path, (_, text) in node_tree.items() if token in text]
        all_paths = node_tree.keys() | control_tree.keys()
        differing_paths = [path for path in all_paths if node_tree.get(path) != control_tree.get(path)]
        for path in sorted(differing_paths):
            problems.append(f"{path} is {node_tree.get(path)}, and without Rykte {control_tree.get(path)}")
        return [f"{self._node.name}: {problem}" for problem in problems]

    def _files_without_mirror(self) -> list[Path]:
        return [
            file for file in self._node_directory.glob(f"*/{HOSTS_FILE}") if f":{MIRROR_PORT}" not in file.read_text()
        ]

    def _replace_file(self, file: Path) -> None:
        file.parent.mkdir(parents=True, exist_ok=True)
        lines = [f'server = "http://{REGISTRY}"', f'header.X-Revision = "{self._revision}"', "[host]"]
        self._write_atomically(file, "\n".join(lines) + "\n", mode=0o644)

    def _append_host(self, file: Path) -> None:
        """Append a cache that refuses connections, as `cat >>` does."""
        with file.open("a") as opened:
            opened.write(f'[host."http://127.0.0.1:1/cache-{self._revision}"]\n')

    def _edit_file(self, file: Path) -> None:
        """Change the revision as `sed -i` does: everywhere in the file, also in lines that Rykte has copied."""
        text = re.sub(r'X-Revision = "\d+"', f'X-Revision = "{self._revision}"', file.read_text())
        self._write_atomically(file, text, file.stat().st_mode)

    def _delete_directory_of(self, file: Path) -> None:
        # Move the directory away first, because `watch-hosts` may be writing into it.
        moved = file.parent.rename(self._node_directory.with_name("deleted"))
        shutil.rmtree(moved)

    def _write_atomically(self, file: Path, text: str, mode: int) -> None:
        draft = self._node_directory.with_name("new.toml")
        draft.write_text(text)
        draft.chmod(mode)
        draft.rename(file)


def _read_tree(root: Path) -> dict[str, tuple[str, str]]:
    """Return the mode and the text of everything below a directory, by its relative path."""
    return {
        str(path.relative_to(root)): (oct(path.stat().st_mode), path.read_text() if path.is_file() else "")
        for path in root.rglob("*")
    }
