"""The first lines of `rykte doctor`: which registries are down, which pulls are refused, and what starts their pods."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from app.admin.documents import DiagnosisInfo, Outage, RefusedPulls
from app.doctor.diagnosis import join_names
from app.plugin.findings import describe_outage, outage_blocks
from app.plugin.terminal import Block, Paragraph
from app.plugin.wording import counted

#: The line of a fix names this many repositories. If there are more, it names their whole registry.
_MAX_REPOSITORIES_IN_FIX = 10


class _Advice(NamedTuple):
    #: The cause in a few words, and the chart's value that opens such pulls. Both are for the first line.
    cause: str
    value: str
    #: A sentence, which has `{}` in place of the repositories.
    fix: str


#: By `RefusedPulls.cause`.
_ADVICE = {
    "no_grant": _Advice(
        cause="no grant",
        value="sharedRegistries",
        fix="add {} to sharedRegistries (--shared-registry). In an outage, every pod can then get these images.",
    ),
    "tag_moved": _Advice(
        cause="the tag's new image is on no running node",
        value="staleTags",
        fix="if a stopped node has the new image, start it. Or let staleTags (--stale-tags) match {}, for the old one.",
    ),
}
_HANG_ADVICE = (
    "The registry hangs, so each pull waits for a timeout. A kubelet that pulls one image at a time, as by default, may"
    " then start only two pods a minute. If yours do, set `serializeImagePulls: false` in their configuration."
)


def outage_report(diagnoses: Sequence[DiagnosisInfo]) -> Iterator[Block]:
    """Yield a line for each registry that is down or has refused pulls, with its advice. The latter come first."""
    outages = Outage.merge((diagnosis.outages, diagnosis.unreachable) for diagnosis in diagnoses)
    outage_by_registry = {outage.registry: outage for outage in outages if outage.has_worked}
    hanging = {registry for diagnosis in diagnoses for registry in diagnosis.hanging}

    refused_by_registry = defaultdict(list)
    for diagnosis in diagnoses:
        for refused in diagnosis.refused:
            refused_by_registry[refused.registry].append(refused)

    # With `--stale-tags`, pulls are also refused while their registry is not down, as after a rate limit.
    registries = dict.fromkeys([*outage_by_registry, *sorted(refused_by_registry)])
    for registry in sorted(registries, key=lambda registry: -_count_pulls(refused_by_registry[registry])):
        outage = outage_by_registry.get(registry)
        state = describe_outage(outage) if outage else f"{registry} has failed"
        yield from _registry_blocks(registry, state, refused_by_registry[registry])
        if registry in hanging:
            yield Paragraph(_HANG_ADVICE, indent=2)

    yield from outage_blocks([outage for outage in outages if not outage.has_worked])


def _registry_blocks(registry: str, state: str, refusals: Sequence[RefusedPulls]) -> Iterator[Block]:
    if not refusals:
        yield Paragraph(state, "bold yellow")
        return

    repositories_by_cause = defaultdict(set)
    for refused in refusals:
        repositories_by_cause[refused.cause].add(refused.repository)

    clauses = []
    fixes = []
    for cause, repositories in sorted(repositories_by_cause.items()):
        names = join_names(list(repositories))
        if advice := _ADVICE.get(cause):
            clauses.append(f"{names} ({advice.cause}; {advice.value} opens them)")
            fixes.append(advice.fix.format(_names_for_fix(registry, sorted(repositories))))
        else:  # a later version's
            clauses.append(f"{names} ({cause})")

    pull_count = _count_pulls(refusals)
    verb = "was" if pull_count == 1 else "were"
    yield Paragraph(f"{state}, and {counted(pull_count, 'pull')} {verb} refused: {'; '.join(clauses)}", "bold red")
    for fix in fixes:
        yield Paragraph(f"Fix: {fix}", indent=2)
    yield Paragraph("`rykte pulls --cluster` lists each attempt, with its node and its image.", indent=2)


def _count_pulls(refusals: Sequence[RefusedPulls]) -> int:
    return sum(refused.pulls for refused in refusals)


def _names_for_fix(registry: str, repositories: Sequence[str]) -> str:
    if len(repositories) > _MAX_REPOSITORIES_IN_FIX:
        return f"all of {registry}"
    return ", ".join(f"{registry}/{repository}" for repository in repositories)
