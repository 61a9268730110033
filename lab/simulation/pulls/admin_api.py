"""Reads the admin API of a simulated *mirror*, which is Rykte's process on one host.

The requests are direct calls of the mirror's WSGI application, so they need no connection. The code that responds is
the mirror's own, and may ask other hosts. So each function here must run in the mirror's simulated `process`.

Import this only after `kernel.install` and `network.install`.
"""

import json
import re
from typing import Any

from click.testing import CliRunner
from werkzeug.test import Client, TestResponse

from app.plugin.pulls import pulls as pulls_command
from lab.simulation.pulls.mirror import Mirror

#: A sample of the metric that counts failed pulls. The group is its value.
_FAILED_PULLS_SAMPLE = re.compile(r'^rykte_pulls_total{.*outcome="failed".*} (\S+)', re.MULTILINE)


def read_cluster_view(mirror: Mirror) -> dict[str, Any]:
    """Return what the mirror says about the nodes and the pulls of the whole cluster, merged into one document."""
    nodes = _get(mirror, "/api/v1/nodes?scope=cluster").json
    pulls = _get(mirror, "/api/v1/pulls?scope=cluster").json
    summaries = pulls["finished"]

    # A rollout shows how one image has reached all hosts. We take that of the latest pull that has a digest.
    rollout = {}
    latest_pull = next((pull for pull in summaries if pull["digest"]), None)
    if latest_pull is not None:
        rollout = {"rollout": _get(mirror, f"/api/v1/rollouts/{latest_pull['id']}").json}

    # The list has only a summary of each finished pull, so the view gets the details instead.
    details = [_get(mirror, f"/api/v1/pulls/{pull['id']}").json for pull in summaries]
    return {**nodes, **pulls, **rollout, "finished": details}


def read_mirror_view(mirror: Mirror) -> dict[str, Any]:
    """Return what the mirror says about itself."""
    return {
        "status": _get(mirror, "/api/v1/status").json,
        "doctor": _get(mirror, "/api/v1/doctor").json,
        "members": _get(mirror, "/api/v1/members").json["members"],
        "metrics": _get(mirror, "/metrics").text,
    }


def list_own_pulls(mirror: Mirror) -> list[dict[str, Any]]:
    """Return an entry for each running or finished pull of the mirror's own host."""
    pulls = _get(mirror, "/api/v1/pulls").json
    return pulls["running"] + pulls["finished"]


def count_failed_pulls(mirror: Mirror) -> float:
    """Return the number of failed pulls according to the mirror's metrics."""
    values = _FAILED_PULLS_SAMPLE.findall(_get(mirror, "/metrics").text)
    return sum(map(float, values))


def search_cluster_for_pull_ids(mirror: Mirror, image_name: str) -> set[str]:
    """Run the real command `rykte pulls NAME`, which asks all hosts. Return the ids of the finished pulls it shows."""
    with mirror.serving_admin_port():  # the command connects to the mirror
        result = CliRunner().invoke(pulls_command, [image_name, "--json"], catch_exceptions=False)

    if "no recent pull" in result.output:
        return set()
    return {entry["id"] for entry in json.loads(result.stdout)["finished"]}


def _get(mirror: Mirror, path: str) -> TestResponse:
    # The admin API serves only clients on the node itself.
    return Client(mirror.node.admin_app).get(path, environ_overrides={"REMOTE_ADDR": "127.0.0.1"})
