"""Writes records as the kubelet does."""

import hashlib
import json
from pathlib import Path
from typing import Any

IMAGE_ID = f"sha256:{'1' * 64}"
#: The credentials of a pull without a pod's secret. The kubelet really writes this `null`.
FOR_ALL_PODS = {"kubernetesSecrets": None, "nodePodsAccessible": True}


def for_secrets(*hashes: str) -> dict[str, Any]:
    secrets = [{"uid": "1", "namespace": "team", "name": "pull", "credentialHash": each} for each in hashes]
    return {"kubernetesSecrets": secrets}


def write_record(kubelet_dir: Path, credentials_by_name: Any, image_id: str = IMAGE_ID, **changed_fields: Any) -> Path:
    record = {
        "kind": "ImagePulledRecord",
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "lastUpdatedTime": "2026-01-01T00:00:00Z",
        "imageRef": image_id,
        "credentialMapping": credentials_by_name,
    }
    file = kubelet_dir / "image_manager/pulled" / f"sha256-{hashlib.sha256(image_id.encode()).hexdigest()}"
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(json.dumps(record | changed_fields))
    return file
