"""Makes up the objects of Kubernetes that the tests of this folder need, all in the namespace `shop`."""

import base64
import json
from collections.abc import Mapping, Sequence
from typing import Any

from tests.app.plugin.fake_kubectl import Json


def pod_spec(*images: str, secrets: Sequence[str] = (), policy: str = "IfNotPresent", **fields: Any) -> Json:
    containers = [{"image": image, "imagePullPolicy": policy} for image in images]
    return {"containers": containers, "imagePullSecrets": [{"name": name} for name in secrets], **fields}


def metadata(name: str, owner: str = "") -> Json:
    """`owner` is such as `ReplicaSet/web-1`."""
    kind, _, owner_name = owner.partition("/")
    owners = [{"kind": kind, "name": owner_name, "controller": True}] if owner else []
    return {"namespace": "shop", "name": name, "ownerReferences": owners}


def pod(name: str, spec: Json, *, node: str = "node-0", owner: str = "") -> Json:
    return {"metadata": metadata(name, owner), "spec": spec | {"nodeName": node}}


def workload(name: str, spec: Json, *, owner: str = "", status: Json | None = None, **fields: Any) -> Json:
    """`fields` are further ones of its spec."""
    return {"metadata": metadata(name, owner), "spec": {"template": {"spec": spec}, **fields}, "status": status or {}}


def pull_secret(name: str, auths: Mapping[str, Any]) -> Json:
    data = {".dockerconfigjson": in_base64(json.dumps({"auths": auths}))}
    return {"metadata": metadata(name), "type": "kubernetes.io/dockerconfigjson", "data": data}


def in_base64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()
