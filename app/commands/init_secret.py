"""`rykte init-secret`: creates the cluster's key if the Helm chart could not.

The mirrors share a key, which is in a Secret. The chart normally looks for an existing key, and makes one if there is
none. But `helm template` renders the chart without access to the cluster, and so would make a new key each time. In
that case the chart leaves the Secret empty, and a Job runs this command.
"""

import base64
import os

import click

from app.commands.keygen import new_key
from app.kubernetes.api import KubernetesApi, KubernetesError, Resource, api_server_url, read_account_file

#: The entry of the Secret that the mirrors read as their key file.
_KEY_FILE_ENTRY = "keys"


@click.command()
@click.argument("name")
def init_secret(name: str) -> None:
    """Write a new key into the Secret NAME in this pod's namespace, unless it has a key."""
    try:
        secret = Resource("secrets", name, read_account_file("namespace"))
        is_new_key = add_key_if_missing(KubernetesApi(api_server_url(os.environ)), secret)
    except KubernetesError as error:
        raise click.ClickException(str(error)) from error

    outcome = "has a new key" if is_new_key else "keeps its key"
    click.echo(f"the Secret {name} {outcome}")


def add_key_if_missing(api: KubernetesApi, secret: Resource) -> bool:
    """Write a new key into a Secret that has none, and return whether we did. Raises `KubernetesError`."""
    document = api.get(secret)
    if document is None:
        raise KubernetesError(f"the Secret {secret.name} does not exist: apply all objects of the chart")

    entries = document.get("data") or {}
    if entries.get(_KEY_FILE_ENTRY):
        return False

    # Kubernetes wants each entry in base64, even if it is base64 already, as our key is.
    encoded_key = base64.b64encode(new_key().encode()).decode()
    new_entries = {**entries, _KEY_FILE_ENTRY: encoded_key}

    # The document has the resource version that we read. The API server refuses it if the Secret has changed since, so
    # we can't overwrite a key that somebody else has just written.
    api.replace(secret, {**document, "data": new_entries})
    return True
