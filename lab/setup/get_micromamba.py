"""Gets micromamba from conda-forge with rattler, the conda project's client library. `programs.sh` runs this.

Usage: get_micromamba.py SPEC DIRECTORY
"""

import asyncio
import sys

from rattler import Client, Config, Gateway, Platform, install


async def get(spec: str, directory: str) -> None:
    """Install the one package that matches. rattler checks its hash."""
    client = Client.from_config(Config.load_from_default_locations("rattler"), max_retries=6)
    [found] = await Gateway(client=client).query(["conda-forge"], [Platform.current()], [spec], recursive=False)
    if not found:
        sys.exit(f"conda-forge has no {spec}")
    await install(found, directory, client=client, show_progress=False)


asyncio.run(get(*sys.argv[1:]))
