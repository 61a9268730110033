"""Kubernetes' words for pods and workloads, so that all commands understand the same ones. It does no I/O.

A *workload* is an object that makes pods, such as a Deployment or a Job. `deploy/web` could also be the name of an
image, but we take it for a workload. To mean the image, the user adds its tag or its registry.
"""

import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from app.oci.key import InvalidName, parse_typed_name

#: The kubelet's reasons for a failed pull that another attempt may overcome, and for one that it can't.
RETRIED_PULL_ERRORS = ("ErrImagePull", "ImageInspectError", "RegistryUnavailable", "SignatureValidationFailed")
PERMANENT_PULL_ERRORS = ("InvalidImageName", "ErrImageNeverPull")

_SPELLINGS_BY_KIND = {
    "deployment": re.compile(r"deploy(ments?)?(\.apps)?"),
    "daemonset": re.compile(r"(daemonsets?|ds)(\.apps)?"),
    "statefulset": re.compile(r"(statefulsets?|sts)(\.apps)?"),
    "replicaset": re.compile(r"(replicasets?|rs)(\.apps)?"),
    "job": re.compile(r"jobs?(\.batch)?"),
    "cronjob": re.compile(r"(cronjobs?|cj)(\.batch)?"),
    "pod": re.compile(r"pods?|po"),
}
_OBJECT_NAME = re.compile(r"(?P<type>[a-z.]+)/((?P<namespace>[a-z0-9-]+)/)?(?P<name>[a-z0-9.-]+)", re.IGNORECASE)
_TEXT_BY_OPERATOR = {
    "In": "{key} in ({values})",
    "NotIn": "{key} notin ({values})",
    "Exists": "{key}",
    "DoesNotExist": "!{key}",
}


class ObjectName(NamedTuple):
    """A pod or a workload that the user has named."""

    #: In lower case and in the singular, such as `daemonset`.
    kind: str
    #: Empty unless the user has written `TYPE/NAMESPACE/NAME`.
    namespace: str
    name: str

    @property
    def is_pod(self) -> bool:
        return self.kind == "pod"

    @property
    def with_namespace(self) -> str:
        return f"{self.kind}/{self.namespace}/{self.name}"

    @property
    def namespace_flags(self) -> list[str]:
        """The arguments that make kubectl look in its namespace."""
        return [f"--namespace={self.namespace}"] if self.namespace else []

    def __str__(self) -> str:
        return f"{self.kind}/{self.name}"


def parse_object_name(text: str) -> ObjectName | None:
    """Parse a name such as `deploy/web`, `daemonset.apps/agent` or `pod/shop/web`. Return None for any other text."""
    parts = _OBJECT_NAME.fullmatch(text)
    if parts is None:
        return None

    for kind, spellings in _SPELLINGS_BY_KIND.items():
        if spellings.fullmatch(parts["type"].lower()):
            return ObjectName(kind, parts["namespace"] or "", parts["name"])
    return None


def full_image_names(images: Iterable[str]) -> list[str]:
    """Return the full names of the images in pods' specs, each once."""
    full_names = []
    for image in dict.fromkeys(images):
        with suppress(InvalidName):  # no kubelet pulls such an image, and the pod's status says so
            full_names.append(parse_typed_name(image).image_name)
    return list(dict.fromkeys(full_names))


def is_pull_error(waiting_reason: str) -> bool:
    """Return whether a container that waits for this reason has failed to get its image."""
    # A reason is usually one word. But if the kubelet can't parse a pull secret, it gives the text of that error.
    is_error_text = " " in waiting_reason
    return is_error_text or waiting_reason in (*RETRIED_PULL_ERRORS, *PERMANENT_PULL_ERRORS, "ImagePullBackOff")


def selector_text(selector: Mapping[str, Any]) -> str:
    """Return a workload's `spec.selector` as kubectl takes it."""
    requirements = [f"{key}={value}" for key, value in selector.get("matchLabels", {}).items()]
    for expression in selector.get("matchExpressions", ()):
        template = _TEXT_BY_OPERATOR[expression["operator"]]
        values = ",".join(expression.get("values", ()))
        requirements.append(template.format(key=expression["key"], values=values))
    return ",".join(requirements)
