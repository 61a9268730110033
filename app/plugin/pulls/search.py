"""Finds the pulls of an image."""

import re
from collections.abc import Iterator

import click
from msgspec.structs import replace

from app.admin.analysis.rollouts import start_of
from app.admin.documents import ImageList, NodeList, PullList
from app.admin.units import span
from app.oci.key import Digest, InvalidName, parse_typed_name
from app.plugin.api import ApiClient, ApiError
from app.plugin.terminal import (
    printable,
)
from app.plugin.wording import counted, short_name

#: A search looks at this many pulls: all that the API gives.
_MAX_SEARCHED = 100_000
_UNLISTED = "A pull is listed only once its mirror sees a download. `kubectl describe pod` shows earlier errors."


def _images_of(what: str, api: ApiClient) -> list[str]:
    """Return the names to search for. For a pod, `api` then leads to its node."""
    kind, _, pod = what.partition("/")
    try:
        if kind not in ("pod", "pods", "po") or not pod:
            parse_typed_name(what)
            return [what]
        if api.tunnel is None:
            raise click.UsageError(f"{what} needs a kubeconfig: use `kubectl rykte` without --api, or give the image")
        return [parse_typed_name(each).image_name for each in api.tunnel.select_pod(pod)]
    except InvalidName as error:
        raise click.UsageError(str(error)) from error


def _search(api: ApiClient, images: list[str], *, cluster: bool, may_be_empty: bool) -> PullList:
    known = api.collect("/api/v1/pulls", PullList, cluster=cluster, limit=str(_MAX_SEARCHED))
    running, finished = (
        [pull for pull in listed if any(_is_of(pull.image, pull.digest, each) for each in images)]
        for listed in (known.running, known.finished)
    )
    if not (running or finished or may_be_empty or known.unknown_nodes):
        where = "in the cluster" if cluster else f"on {printable(known.node)}"
        why = "The mirrors keep only their latest pulls: `rykte images` shows which nodes have an image."
        if not cluster:
            why = printable(" ".join(_unseen_pulls(api, images)))
        raise ApiError(f"no recent pull of {', '.join(images)} is known {where}. {why} {_UNLISTED}")
    return replace(known, running=running, running_total=len(running), finished=finished)


def _unseen_pulls(api: ApiClient, images: list[str]) -> Iterator[str]:
    """Yield what containerd knows about images of which the node's mirror has no pull."""
    held = api.collect("/api/v1/images", ImageList, cluster=False).images
    own = api.collect("/api/v1/nodes", NodeList, cluster=False)
    started_at = own.nodes[0].started_at or 0
    has_early_pull = False
    for image in dict.fromkeys(images):
        found = [each for each in held if any(_is_of(name, each.digest, image) for name in each.names)]
        stored_at = max((each.stored_at or 0 for each in found), default=0)
        name = short_name(image)
        if not found:
            yield f"The node does not have {name}."
        elif not stored_at:
            yield f"The node has {name}."
        elif stored_at < started_at:
            has_early_pull = True
            yield f"The node began to download {name} {span(started_at - stored_at)} before its mirror started."
        else:
            yield f"The node began to download {name} {span(own.now_at - stored_at)} ago."
    if has_early_pull:
        yield "To let the pods of a new node wait for its mirror, see docs/how-to/autoscaled-clusters.md"


def _is_of(name: str, digest: str | None, image: str) -> bool:
    """Return whether a full name and its digest mean `image`, which may lack its tag, registry and first folders."""
    key = parse_typed_name(image)
    if isinstance(key.reference, Digest):
        return str(key.reference) in (digest, name.partition("@")[2])
    if ":" in image.rpartition("/")[2]:
        return name == key.image_name or name.endswith(f"/{image}")
    repository = re.sub("[:@][^/]*$", "", name)
    return repository == f"{key.registry}/{key.repository}" or repository.endswith(f"/{image}")


def _latest_pull_id(api: ApiClient, images: list[str]) -> str:
    """Return the ID of the pull of these images that began last. After `--node` or a pod, only that node counts."""
    cluster = api.is_any_node or not api.tunnel
    known = _search(api, images, cluster=cluster, may_be_empty=False)
    latest = max([*known.running, *known.finished], key=start_of, default=None)
    if latest is None:
        missing = counted(known.unknown_nodes, "node")
        raise ApiError(f"no recent pull of {', '.join(images)} is known, but this leaves out {missing}.")
    return latest.id
