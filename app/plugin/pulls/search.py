"""Finds the pulls of an image, for `rykte pulls IMAGE` and `rykte pulls TYPE/NAME`.

People type `web` or `shop/web:1.9`, while a pull has the full name `registry.example/shop/web:1.9`. We fetch all pulls
that the mirrors remember, and match the names here.

A user who finds no pull wants to know why. Perhaps the node had the image already, or pulled it before its mirror had
started. So for one node, the explanation also says what containerd knows about the image.
"""

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import lru_cache

import click
from msgspec.structs import replace

from app.admin.analysis.rollouts import start_of
from app.admin.documents import Explanation, ImageInfo, ImageList, NodeList, PullInfo, PullList
from app.admin.units import format_span
from app.doctor.diagnosis import join_names
from app.oci.key import Digest, InvalidName, Key, parse_typed_name
from app.plugin.api import ApiClient, ApiError
from app.plugin.pulls.workload_pod import inspect_pods, take_workload_namespace
from app.plugin.terminal import printable
from app.plugin.wording import counted, short_name
from app.plugin.workloads import parse_object_name

#: The highest limit that the API allows.
_MAX_PULLS_SEARCHED = 100_000
_TAG_OR_DIGEST_SUFFIX = re.compile("[:@][^/]*$")
_UNLISTED_PULLS_HINT = (
    "A pull is listed only once its mirror sees a download. `kubectl describe pod` shows earlier errors."
)


def prepare_search(api: ApiClient, subject: str) -> list[str]:
    """Return the names to search for, given an image, a pod or a workload. For a pod, also point `api` at its node."""
    object_name = parse_object_name(subject)
    if object_name is not None:
        if api.tunnel is None:
            raise click.UsageError(
                f"{subject} needs a kubeconfig: use `kubectl rykte` without --api, or give the image"
            )
        return inspect_pods(api.tunnel, object_name)

    try:
        parse_typed_name(subject)  # only to validate it: the full name would no longer match other registries
    except InvalidName as error:
        raise click.UsageError(str(error)) from error
    ignore_workload_namespace(api)
    return [subject]


def ignore_workload_namespace(api: ApiClient) -> None:
    """Say that `-n` has no effect if it is not the mirrors' namespace. Neither an image nor a pull has a namespace."""
    if api.tunnel is not None and take_workload_namespace(api.tunnel):
        click.echo("note: -n selects nothing here, since the pulls of a node serve all namespaces", err=True)


def search_pulls(api: ApiClient, images: Sequence[str], *, cluster: bool) -> PullList:
    """Return the pulls of any of these images."""
    all_pulls = api.collect("/api/v1/pulls", PullList, cluster=cluster, limit=str(_MAX_PULLS_SEARCHED))
    running = [pull for pull in all_pulls.running if _is_pull_of_any(pull, images)]
    finished = [pull for pull in all_pulls.finished if _is_pull_of_any(pull, images)]
    lost = [pull for pull in all_pulls.lost if _is_pull_of_any(pull, images)]
    return replace(all_pulls, running=running, running_total=len(running), finished=finished, lost=lost)


def is_known_to_be_empty(found: PullList) -> bool:
    # A node whose report is missing may have a pull, so we can't claim that there is none.
    return not (found.running or found.finished or found.lost or found.unknown_nodes)


def explain_empty_search(api: ApiClient, images: Sequence[str], found: PullList, *, cluster: bool) -> str:
    """Return the possible reasons why no pull of these images is known."""
    if not images:
        return "no image has a valid name, so nothing is pulled."

    if cluster:
        where = "in the cluster"
        why = "The mirrors keep only their latest pulls: `rykte images` shows which nodes have an image."
    else:
        where = f"on {printable(found.node)}"
        why = printable(" ".join(_describe_stored_images(api, images)))
    reasons = [*_air_gap_problems(api, images, cluster=cluster), why, _UNLISTED_PULLS_HINT]
    return f"no recent pull of {', '.join(images)} is known {where}. {' '.join(reasons)}"


def find_latest_pull_id(api: ApiClient, images: Sequence[str], *, cluster: bool) -> str:
    """Return the ID of the pull of these images that began last. Raises `ApiError`."""
    found = api.without_deleted_nodes(search_pulls(api, images, cluster=cluster))
    if is_known_to_be_empty(found):
        raise ApiError(explain_empty_search(api, images, found, cluster=cluster))

    candidates = [*found.running, *found.finished]
    if candidates:
        return max(candidates, key=start_of).id

    if found.lost:
        nodes = printable(join_names(sorted({pull.node for pull in found.lost})))
        raise ApiError(f"the reports of {nodes} ended during the only recent pulls of {', '.join(images)}.")
    unknown_nodes = counted(found.unknown_nodes, "node")
    raise ApiError(f"no recent pull of {', '.join(images)} is known, but this leaves out {unknown_nodes}.")


def _air_gap_problems(api: ApiClient, images: Sequence[str], *, cluster: bool) -> Iterator[str]:
    """Yield why images can't be pulled in an air gap. A pull whose tag no node has never gets into the list."""
    # Without a tag or digest, the user means any of the repository, and not `latest`.
    for image in filter(_TAG_OR_DIGEST_SUFFIX.search, images):
        with suppress(ApiError):  # the user's question has its answer without this
            explanation = api.collect("/api/v1/explain", Explanation, cluster=cluster, image=image)
            if explanation.problem:
                yield printable(f"{explanation.image} can't be pulled now. {explanation.problem}")


def _describe_stored_images(api: ApiClient, images: Sequence[str]) -> Iterator[str]:
    """Yield a sentence for each image: whether the node has it, and since when."""
    stored_images = api.collect("/api/v1/images", ImageList, cluster=False).images
    node_list = api.collect("/api/v1/nodes", NodeList, cluster=False)
    mirror_started_at = node_list.nodes[0].started_at or 0

    has_pulled_before_mirror = False
    for image in images:
        name = short_name(image)
        matches = [stored for stored in stored_images if _is_stored_image(stored, image)]
        if not matches:
            yield f"The node does not have {name}."
            continue

        stored_at = max(stored.stored_at or 0 for stored in matches)
        if not stored_at:
            yield f"The node has {name}."
        elif stored_at < mirror_started_at:
            has_pulled_before_mirror = True
            head_start = format_span(mirror_started_at - stored_at)
            yield f"The node began to download {name} {head_start} before its mirror started."
        else:
            yield f"The node began to download {name} {format_span(node_list.now_at - stored_at)} ago."

    if has_pulled_before_mirror:
        yield "To let the pods of a new node wait for its mirror, see docs/how-to/autoscaled-clusters.md"


def _is_pull_of_any(pull: PullInfo, typed_names: Sequence[str]) -> bool:
    return any(_matches_typed_name(typed_name, pull.image, pull.digest) for typed_name in typed_names)


def _is_stored_image(stored: ImageInfo, typed_name: str) -> bool:
    return any(_matches_typed_name(typed_name, full_name, stored.digest) for full_name in stored.names)


@lru_cache(maxsize=_MAX_PULLS_SEARCHED)  # thousands of nodes pull the same few images
def _matches_typed_name(typed_name: str, full_name: str, digest: str | None) -> bool:
    """Return whether what the user has typed means the image with this full name and digest.

    The user may leave out the tag, the registry and the first folders. So `web`, `shop/web` and `web:1.9` all match
    `registry.example/shop/web:1.9`, but `eb` and `shop/web:1` don't. A bare digest matches in any repository.
    """
    typed = parse_typed_name(typed_name)

    # A digest identifies the image under any tag.
    if isinstance(typed.reference, Digest):
        _, _, digest_in_name = full_name.partition("@")
        if str(typed.reference) not in (digest, digest_in_name):
            return False

        name_before_digest, at_sign, _ = typed_name.partition("@")
        return not at_sign or _is_in_repository(full_name, typed, _TAG_OR_DIGEST_SUFFIX.sub("", name_before_digest))

    # The parser fills in `latest`, so we look at the text for a tag. A colon before a slash belongs to a port.
    has_tag = ":" in typed_name.rpartition("/")[2]
    if has_tag:
        return full_name == typed.image_name or full_name.endswith(f"/{typed_name}")
    return _is_in_repository(full_name, typed, typed_name)


def _is_in_repository(full_name: str, typed: Key, typed_repository: str) -> bool:
    """Return whether the name is in the repository that the user has typed, as that is parsed or by its end."""
    repository = _TAG_OR_DIGEST_SUFFIX.sub("", full_name)
    return repository == f"{typed.registry}/{typed.repository}" or repository.endswith(f"/{typed_repository}")
