"""`rykte keygen`: makes the secret key that all mirrors of a cluster share."""

import base64
import secrets

import click

_KEY_BYTES = 32


def new_key() -> str:
    """Return a random key for AES-256, in base64 as the key file has it."""
    return base64.b64encode(secrets.token_bytes(_KEY_BYTES)).decode()


@click.command()
def keygen() -> None:
    """Print a new random key for the file of `rykte serve --key-file`."""
    click.echo(new_key())
