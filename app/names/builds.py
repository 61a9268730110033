"""Decides what a tag means in an air gap, where the operator's imports stand in for a registry.

An import counts as a confirmation (`app/tags/imports.py`), so the usual comparison applies. But a
registry has one image for a tag, and importers can differ. k3s ships an archive for each architecture, all with the
same tags, and a node that is set up again imports last month's archive. So we read each of the tag's images:

1. The platform decides first. An image for this node beats one that only also runs here, and both beat any other.
2. Then the latest confirmation wins.
3. If a running importer has another build for that platform, we refuse the tag. The later import may be an update, a
   rollback or a mistake, and only the operator knows which.

For example, a and b have imported Monday's build, and a now imports Tuesday's. Pulls are refused until b has it too, or
is gone. The copies of Monday's build on other nodes don't count.

We read the images here, since a holder may have only another platform of an index.
"""

from dataclasses import replace
from math import inf

from app.content.builds import BUILD_ID_DIGITS, Build
from app.fetch.search.finder import Presence
from app.fetch.search.reader import ImageReader
from app.fetch.search.tag_comparison import TagComparison
from app.oci.key import Digest, Key
from app.oci.platform import own_platform, runnable_platforms
from app.peers.probe import Hit
from app.peers.tags import node_name_of
from app.source import BuildUnknown, TagRefusal

#: A refusal names this many nodes for each build at most, and this many builds.
_MAX_NAMED = 4
_IMPORTER_IS_GONE = TagRefusal(
    "another build was imported later, and no running mirror has it", fix="import the build that you want"
)


def choose_leader(reader: ImageReader, tag: Key, comparison: TagComparison) -> tuple[Build, TagRefusal | None]:
    """Make the right build the leader of a finished comparison, and return it, with any reason to refuse it.

    Reads the images from this node and its peers. Raises `BuildUnknown`.
    """
    hits = _hits_by_node(reader, comparison)
    builds = _read_builds(reader, tag, comparison, is_native=any(hit.tag_state.is_native for _, hit in hits))
    worst_platform_first = [None, *reversed(runnable_platforms())]
    now = reader.finder.clock()

    def rank(digest: Digest) -> tuple[int, float]:
        age_s = comparison.age_s_of(digest, now)
        return worst_platform_first.index(builds[digest].platform), -inf if age_s is None else -age_s

    best_first = sorted(builds, key=rank, reverse=True)
    best = builds[best_first[0]]

    # One build can have several digests, for example from `docker save` and from an OCI archive. They have the same
    # config, so any will do. An incomplete one would fail each pull, however often the other is imported again.
    # This node's own comes first, since another digest would turn its import into a copy.
    winner = best_first[0]
    same_build = [digest for digest in best_first if best.config and builds[digest].config == best.config]
    if len(same_build) > 1:
        own_digest = comparison.own_hit and comparison.own_hit.descriptor.digest
        same_build.sort(key=lambda digest: digest != own_digest)
        winner = next((digest for digest in same_build if _is_complete(reader, tag, builds[digest])), winner)
    comparison.set_leader(winner)

    refusal = _describe_dissent(hits, builds, best)
    if refusal is None and comparison.is_outdated(best_first[0]):
        refusal = _IMPORTER_IS_GONE
    return builds[winner], refusal


def _hits_by_node(reader: ImageReader, comparison: TagComparison) -> list[tuple[str, Hit]]:
    hits = [(node_name_of(member), hit) for member, hit in comparison.hits]
    if comparison.own_hit is not None:
        hits.append((node_name_of(reader.finder.directory.membership.local()), comparison.own_hit))
    return hits


def _read_builds(reader: ImageReader, tag: Key, comparison: TagComparison, *, is_native: bool) -> dict[Digest, Build]:
    if comparison.has_conflict:
        return {digest: reader.read_build(tag, digest) for digest in comparison.digests}

    # There is no choice, so only the platform matters. Reading it would triple the requests at a lone importer.
    # Case: `test_a_lone_native_image_is_not_read`.
    digest = comparison.leader.digest
    try:
        return {digest: Build(own_platform()) if is_native else reader.read_build(tag, digest)}
    except BuildUnknown:
        return {digest: Build(own_platform())}  # containerd may as well try it


def _is_complete(reader: ImageReader, tag: Key, build: Build) -> bool:
    """Return whether this node or some peer has each part. Stops asking at the first one that is missing."""
    for digest in build.parts:
        if digest not in reader.store.contents:
            blob = replace(tag, reference=digest)
            if reader.finder.probe_for_blob(blob, reader.finder.rank_candidates(blob)) is not Presence.CONFIRMED:
                return False
    return True


def _describe_dissent(hits: list[tuple[str, Hit]], builds: dict[Digest, Build], best: Build) -> TagRefusal | None:
    """Return the refusal if an importer has another build than the best one, for the same platform."""
    importers: dict[Digest | None, list[str]] = {}
    copiers: list[str] = []
    for node, hit in hits:
        build = builds[hit.descriptor.digest]
        if build.platform == best.platform and hit.tag_state.is_import:
            importers.setdefault(build.config, []).append(node)
        elif build.config == best.config:
            copiers.append(node)
    if importers.keys() <= {best.config}:
        return None

    # The importers of the best build may be away, and the message must still show two builds.
    nodes_by_config = {best.config: copiers[:1]} | importers
    groups = [_describe_group(nodes, config) for config, nodes in nodes_by_config.items() if nodes and config]
    listed = ", ".join(sorted(groups[:_MAX_NAMED]))
    return TagRefusal(f"nodes differ on this tag ({listed})", fix="import the build that you want on each of these")


def _describe_group(nodes: list[str], config: Digest) -> str:
    """Name a build by its config, which `crictl images` shows as its ID."""
    names = sorted(nodes)[:_MAX_NAMED]
    if len(nodes) > _MAX_NAMED:
        names.append(f"{len(nodes) - _MAX_NAMED} more")
    return f"{' and '.join(names)} {'has' if len(nodes) == 1 else 'have'} {config.hex[:BUILD_ID_DIGITS]}"
