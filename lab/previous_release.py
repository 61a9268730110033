"""Gets the source of Rykte's earlier releases from git's history, for the tests of upgrades and rollbacks.

Set `RYKTE_TEST_PREVIOUS` to use another commit as `PREVIOUS_PROTOCOL_COMMIT`.
"""

import os
from pathlib import Path

from lab.nodes.command import run
from lab.nodes.rykte import PYTHON

#: The last release with the previous protocol version, 0.1.0-rc.4.
PREVIOUS_PROTOCOL_COMMIT = os.environ.get("RYKTE_TEST_PREVIOUS") or "5227164bd242c51afc26e06cd3c63fc5f4f534ed"
#: 0.1.0-rc.5, which has today's protocol version.
RC5_COMMIT = "51aec48280a58cceaa87c027e295b4d90ae4f508"
_GIT = "git", "-C", str(Path(__file__).parents[1])


def export_source(commit: str, folder: Path) -> None:
    """Write all files of that commit into the folder."""
    is_shallow = run(*_GIT, "rev-parse", "--is-shallow-repository").strip() == "true"
    assert not is_shallow, "this test needs the history: run `git fetch --unshallow --tags`"
    run(*_GIT, "archive", f"--output={folder}/source.tar", commit)
    run("tar", "-xf", f"{folder}/source.tar", "-C", str(folder))


def make_launcher(commit: str, folder: Path) -> tuple[str, ...]:
    """Write the commit's source into the folder, and return what to put before `rykte` so that it runs that source."""
    export_source(commit, folder)
    launcher = ("env", f"PYTHONPATH={folder}")
    # `-P` keeps the current directory, which has today's code, off Python's path.
    imported_file = run(*launcher, str(PYTHON), "-Pc", "import app; print(app.__file__)")
    assert imported_file.startswith(str(folder)), "Python still imports today's code"
    return launcher
