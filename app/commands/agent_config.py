"""`rykte agent-config`: gives a Serf agent the key that encrypts the cluster's gossip.

Mirrors find each other by gossip. They normally run that protocol themselves, but can leave it to HashiCorp's Serf
agent, which reads its key from a JSON file. Serf reveals that key to all members, so it gets only a derived one.
"""

import json
import os
from functools import partial
from pathlib import Path

import click

from app.access.key_file import KeyFileError, read_gossip_keys

_FILE_PATH = click.Path(dir_okay=False, path_type=Path)
_OWNER_ONLY_MODE = 0o600


@click.command("agent-config")
@click.option("--key-file", type=_FILE_PATH, required=True, metavar="FILE", help="The key file of `rykte serve`.")
@click.argument("output", type=_FILE_PATH)
def agent_config(key_file: Path, output: Path) -> None:
    """Write the gossip key to the file OUTPUT, for `serf agent -config-file`. Only you can read the file.

    The gossip key is derived from the first key of the key file. Never give an agent a key of the file itself: agents
    tell their keys to every member.
    """
    try:
        gossip_key = read_gossip_keys(key_file)[0]
        _write_private_file(output, json.dumps({"encrypt_key": gossip_key.text()}))
    except KeyFileError as error:
        raise click.ClickException(str(error)) from error
    except OSError as error:
        raise click.ClickException(f"can't write '{output}' ({error.strerror}): name another file") from error


def _write_private_file(path: Path, text: str) -> None:
    """Write a file that only its owner can read. It has that mode before the text goes in."""
    with open(path, "w", opener=partial(os.open, mode=_OWNER_ONLY_MODE)) as file:
        os.fchmod(file.fileno(), _OWNER_ONLY_MODE)  # `os.open` sets the mode only if it creates the file
        file.write(text)
