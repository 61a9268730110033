"""`rykte token`: prints the password that a mirror demands from its clients.

The password, also called the *token*, comes from an *HTTP key*, which is derived from a key in the cluster's key file.
containerd finds the password in its hosts.toml, but a person who uses another client needs this command.
So does the boot script of a new node, which also needs the certificates of `--ca`.
"""

from pathlib import Path

import click

from app.access.access import client_token
from app.access.client_tls import trusted_certificates
from app.access.key_file import KeyFileError, read_http_keys
from app.commands.serve import serve_option


@click.command()
@serve_option("--key-file", type=click.Path(path_type=Path), required=True)
@click.option(
    "--ca",
    is_flag=True,
    help="Print the certificates by which a client verifies the mirrors instead, one for each key. They are no secret.",
)
def token(key_file: Path, *, ca: bool) -> None:
    """Print the password with which skopeo, podman and other clients log in to a mirror. Any user name works.

    It is containerd's token. With it, a client can read the cluster's images on all nodes, until the key is replaced.
    """
    try:
        http_keys = read_http_keys(key_file)
    except KeyFileError as error:
        raise click.ClickException(str(error)) from error

    if ca:
        click.echo(trusted_certificates(http_keys), nl=False)
        return

    current_key = http_keys[0]  # the file has further keys while the cluster changes its key
    click.echo(client_token(current_key))
