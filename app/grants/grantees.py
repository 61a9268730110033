"""The *grantees*: those to whom a registry can have given an image. Pure."""

import hashlib
from enum import StrEnum
from typing import NewType, TypeGuard

from app.content.values import PullSecret
from app.oci.key import Key
from app.oci.secret_hash import hash_secret


class Pods(StrEnum):
    """The grantees that need no pull secret. Their values stand in labels and claims."""

    #: Not "everybody", which 0.1.0-rc.5 also gives to a private image if a host responds 200 to every request. We
    #: ignore its labels and claims with that name, and leave the labels for a rollback.
    EVERYBODY = "anybody"
    #: All pods of this node, and of the others in its pool if it has one.
    NODE = "node"


EVERYBODY = Pods.EVERYBODY
NODE = Pods.NODE

#: The pods with one pull secret, as a `short_hash` of that secret and the repository.
SecretGrantee = NewType("SecretGrantee", str)

#: All pods of the nodes that have no pool, and one node login (`app/hosts/routes.py`).
LoginGrantee = NewType("LoginGrantee", str)

_LOGIN_PREFIX = "login-"
#: A node needs no login for the image, so this stands for all nodes without a pool.
NO_LOGIN = LoginGrantee(f"{_LOGIN_PREFIX}none")
#: We don't know which login the image needs, so this stands only for the node that has the grant.
UNKNOWN_LOGIN = LoginGrantee(f"{_LOGIN_PREFIX}unknown")

type Grantee = Pods | SecretGrantee | LoginGrantee

_HASH_DIGITS = 32


def grantee_of(secret: PullSecret, image: Key) -> SecretGrantee:
    """Return the grantee of the pods with this secret, which must not be empty."""
    return grantee_of_hash(hash_secret(secret.username, secret.password or secret.identity_token), image)


def grantee_of_hash(secret_hash: str, image: Key) -> SecretGrantee:
    """Return the grantee of the pods whose secret has this `hash_secret`."""
    # With the repository in it, the labels don't show which repositories have the same secret.
    return SecretGrantee(short_hash(f"{image.repository_name} {secret_hash}"))


def grantee_of_login(node_login: frozenset[str] | None, image: Key) -> LoginGrantee:
    """Return the grantee of the nodes with this `Routes.node_login`."""
    if node_login is None:
        return UNKNOWN_LOGIN
    if not node_login:
        return NO_LOGIN
    return LoginGrantee(_LOGIN_PREFIX + short_hash(" ".join([image.repository_name, *sorted(node_login)])))


def is_login(text: str) -> TypeGuard[LoginGrantee]:
    return text.startswith(_LOGIN_PREFIX)


def is_secret(grantee: Grantee) -> TypeGuard[SecretGrantee]:
    return not isinstance(grantee, Pods) and not is_login(grantee)


def parse_grantee(text: str) -> Grantee | None:
    """Return the grantee that a label names, or None if it names none that this release knows."""
    if is_login(text):
        return text
    if text in Pods:
        return Pods(text)
    return SecretGrantee(text) if len(text) == _HASH_DIGITS else None


def short_hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:_HASH_DIGITS]
