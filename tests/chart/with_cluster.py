"""Renders the chart as `helm upgrade` does: with an API server that the templates can look into. That is a fake."""

import json
import os
import subprocess
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

import yaml
from gevent.pywsgi import WSGIServer

from lab.fakes.kubernetes import FakeKubernetes
from lab.kubernetes.helm import CHART, MINIMAL_VALUES, NEWEST, set_options
from lab.programs import program
from tests.chart.manifests import Objects, Spec

#: The kinds of the chart, by their API version, if the values turn off the cluster-wide ones.
_KINDS = {
    "v1": ("ConfigMap", "Pod", "Secret", "Service", "ServiceAccount"),
    "apps/v1": ("DaemonSet",),
    "batch/v1": ("Job",),
    "rbac.authorization.k8s.io/v1": ("Role", "RoleBinding"),
}
_ONLY_THESE_KINDS = {"topology.poolFromAPI": False, "networkPolicy.enabled": False}


def _discovery_documents() -> dict[str, Spec]:
    """Return the responses from which Helm learns the cluster's version and kinds, by their paths."""
    major, minor, _patch = NEWEST.split(".")
    groups = []
    documents: dict[str, Spec] = {
        "/version": {"major": major, "minor": minor, "gitVersion": f"v{NEWEST}"},
        "/api": {"kind": "APIVersions", "versions": ["v1"]},
        "/apis": {"kind": "APIGroupList", "groups": groups},
    }
    for api_version, kinds in _KINDS.items():
        group, _, version = api_version.rpartition("/")
        resources = [{"name": f"{kind.lower()}s", "kind": kind, "namespaced": True, "verbs": ["get"]} for kind in kinds]
        path = f"/apis/{api_version}" if group else f"/api/{api_version}"
        documents[path] = {"kind": "APIResourceList", "groupVersion": api_version, "resources": resources}
        if group:
            groups.append({"name": group, "versions": [{"groupVersion": api_version, "version": version}]})
    return documents


def render_upgrade(values: Mapping[str, Any], mirrors: Spec | None, directory: Path) -> Objects:
    """Render the release `rykte` for a cluster that has this DaemonSet of mirrors. Helm writes into `directory`."""
    api_server = FakeKubernetes()
    api_server.objects = _discovery_documents()
    api_server.objects["/api/v1/namespaces/mirrors/secrets"] = {"apiVersion": "v1", "kind": "SecretList", "items": []}
    if mirrors is not None:
        api_server.objects["/apis/apps/v1/namespaces/mirrors/daemonsets/rykte"] = mirrors

    # Helm sends no token without TLS, so `FakeKubernetes.wsgi` would refuse it.
    def respond(environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        status, document = api_server.answer("GET", environ["PATH_INFO"])
        start_response(f"{status} X", [("Content-Type", "application/json")])
        return [json.dumps(document).encode()]

    server = WSGIServer(("127.0.0.1", 0), respond, log=None)
    server.start()
    try:
        command = [program("helm"), "template", "rykte", CHART, "--namespace=mirrors", "--is-upgrade"]
        command += ["--dry-run=server", "--disable-openapi-validation"]
        command += [f"--kube-apiserver=http://127.0.0.1:{server.server_port}"]
        command += set_options({**MINIMAL_VALUES, **_ONLY_THESE_KINDS, **values})
        environment = os.environ | {"KUBECACHEDIR": str(directory)}
        result = subprocess.run(command, capture_output=True, text=True, check=False, env=environment)
    finally:
        server.stop()

    assert result.returncode == 0, result.stderr
    return [document for document in yaml.load_all(result.stdout, yaml.CSafeLoader) if document]
