"""The *grantees*: those to whom a registry can have given an image. Pure."""

import hashlib
from enum import StrEnum
from typing import NewType

from app.content.values import PullSecret
from app.hosts.kubelet import hash_secret
from app.oci.key import Key


class Pods(StrEnum):
    """The grantees that need no pull secret. Their values stand in labels and claims."""

    #: Not "everybody", which 0.1.0-rc.5 also gives to a private image if a host responds 200 to every request. We
    #: ignore its labels and claims with that name, and leave the labels for a rollback.
    EVERYBODY = "anybody"
    #: All pods of the nodes that have this node's identity at the registry.
    NODE = "node"


EVERYBODY = Pods.EVERYBODY
NODE = Pods.NODE

#: The pods with one pull secret, as a `short_hash` of that secret and the repository.
SecretGrantee = NewType("SecretGrantee", str)

type Grantee = Pods | SecretGrantee

_HASH_DIGITS = 32


def grantee_of(secret: PullSecret, image: Key) -> SecretGrantee:
    """Return the grantee of the pods with this secret, which must not be empty."""
    return grantee_of_hash(hash_secret(secret.username, secret.password or secret.identity_token), image)


def grantee_of_hash(secret_hash: str, image: Key) -> SecretGrantee:
    """Return the grantee of the pods whose secret has this `hash_secret`."""
    # With the repository in it, the labels don't show which repositories have the same secret.
    return SecretGrantee(short_hash(f"{image.repository_name} {secret_hash}"))


def parse_grantee(text: str) -> Grantee | None:
    """Return the grantee that a label names, or None if it names none that this release knows."""
    if text in Pods:
        return Pods(text)
    return SecretGrantee(text) if len(text) == _HASH_DIGITS else None


def short_hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:_HASH_DIGITS]
