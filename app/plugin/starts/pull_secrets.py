"""Reads the pull secrets that pods name, with the user's own rights. It lists no Secrets, and keeps only hashes."""

from collections.abc import Collection
from typing import NamedTuple

from app.oci.key import Key
from app.plugin.kubectl import Kubectl, NamespacedName
from app.plugin.kubernetes_objects import Secret, ServiceAccount
from app.plugin.starts.keyring import Login, choose_hashes, read_logins
from app.plugin.starts.next_pods import SecretNames


class PodLogins(NamedTuple):
    """What a pod would bring to the pull of one image."""

    #: The names of all its pull secrets, also of those that don't exist, or are for other images.
    secret_names: tuple[str, ...]
    hashes: tuple[str, ...]
    #: Why it may have further logins, or "".
    gap: str


class PullSecrets:
    """Reads each object only once. An object that the user could not read is None in its tables."""

    def __init__(self, kubectl: Kubectl) -> None:
        self._kubectl = kubectl
        self._names_by_account: dict[NamespacedName, tuple[str, ...] | None] = {}
        self._logins_by_secret: dict[NamespacedName, list[Login] | None] = {}

    def load(self, sources: Collection[SecretNames]) -> None:
        """Read what `logins_for` needs for these pods, by two calls of kubectl at most. Raises `KubectlError`."""
        accounts = {NamespacedName(source.namespace, source.account) for source in sources if source.account}
        unread_accounts = accounts - self._names_by_account.keys()
        for name, account in self._kubectl.get_objects(ServiceAccount, "ServiceAccount", unread_accounts).items():
            self._names_by_account[name] = None if account is None else account.secret_names

        secrets = {NamespacedName(source.namespace, name) for source in sources for name in self._names_of(source)}
        unread_secrets = secrets - self._logins_by_secret.keys()
        for name, secret in self._kubectl.get_objects(Secret, "Secret", unread_secrets).items():
            self._logins_by_secret[name] = None if secret is None else read_logins(secret)

    def logins_for(self, source: SecretNames, image: Key) -> PodLogins:
        # The running pods may have secrets that the account has since replaced, so theirs would prove nothing.
        if source.account and self._names_by_account[NamespacedName(source.namespace, source.account)] is None:
            return PodLogins((), (), gap="kubectl could not get the ServiceAccount: you need `get` on it")

        names = self._names_of(source)
        logins_of_secrets = [self._logins_by_secret[NamespacedName(source.namespace, name)] for name in names]
        hashes = choose_hashes([login for logins in logins_of_secrets for login in logins or ()], image)
        gap = "kubectl could not get a pull secret: you need `get` on it" if None in logins_of_secrets else ""
        return PodLogins(names, tuple(hashes), gap)

    def _names_of(self, source: SecretNames) -> tuple[str, ...]:
        return self._names_by_account.get(NamespacedName(source.namespace, source.account)) or source.names
