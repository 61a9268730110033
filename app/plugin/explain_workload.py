"""`rykte explain TYPE/NAME`: would this workload start if its registries failed now? It is the doctor's verdict."""

from collections.abc import Iterator
from typing import NoReturn

import msgspec

from app.plugin.api import ApiClient, InvalidArgument
from app.plugin.findings import each_finding_blocks, skipped_blocks
from app.plugin.kubernetes_objects import Pod, Workload
from app.plugin.outcome import ExitCode, print_and_exit
from app.plugin.starts.next_pods import list_next_pods_of
from app.plugin.starts.survey import StartSurvey
from app.plugin.starts.verdicts import StartReport
from app.plugin.terminal import BLANK, Block, Fields, Paragraph
from app.plugin.wording import PEERS_STYLE, REGISTRY_STYLE
from app.plugin.workloads import ObjectName


def explain_workload(api: ApiClient, subject: ObjectName, *, as_json: bool) -> NoReturn:
    tunnel = api.tunnel
    if tunnel is None:
        raise InvalidArgument(f"{subject} needs a kubeconfig: run `kubectl rykte`. To mean an image, add its tag")

    subject = tunnel.give_namespace_to(subject)
    found: Pod | Workload = (
        tunnel.kubectl.get_named(Pod, subject) if subject.is_pod else tunnel.kubectl.get_named(Workload, subject)
    )
    subject = subject._replace(namespace=found.namespace)

    listing = list_next_pods_of(tunnel.kubectl, subject)
    pods = listing.pods
    if tunnel.node:
        pods = [pod._replace(spec=msgspec.structs.replace(pod.spec, node_name=tunnel.node)) for pod in pods]

    nodes = api.list_all_nodes().nodes
    verdicts = list(StartSurvey(tunnel, nodes, api.kubernetes_nodes).judge(pods))
    report = StartReport.of(verdicts, listing.gap)

    would_start = None if report.unknown or report.diagnosis.skipped else True
    if report.failing:
        would_start = False

    images = sorted({each.verdict.image for each in verdicts})
    document = {
        "workload": subject.with_namespace,
        "images": images,
        "would_start": would_start,
        "findings": report.diagnosis.findings,
        "skipped": report.diagnosis.skipped,
    }
    code = ExitCode.of(has_fault=would_start is False, is_incomplete=would_start is None)
    print_and_exit(document, _blocks(subject, images, report), code, as_json=as_json)


def _blocks(subject: ObjectName, images: list[str], report: StartReport) -> Iterator[Block]:
    yield Fields([("workload", subject.with_namespace), *(("image", image) for image in images)])
    yield BLANK

    diagnosis = report.diagnosis
    if diagnosis.findings or diagnosis.skipped:
        yield from each_finding_blocks(diagnosis.findings)
        yield from skipped_blocks(diagnosis)
        yield BLANK

    where = "on a node that lacks its images"
    if report.failing:
        yield Paragraph(f"Without its registry, it would not start {where}.", f"bold {REGISTRY_STYLE}")
    elif report.unknown or diagnosis.skipped:
        yield Paragraph("Whether it would start without its registry is unknown.", "bold")
    elif not images:
        reasons = "it starts no further pod, is a static pod, or has `imagePullPolicy: Never`"
        yield Paragraph(f"It needs no image on another node: {reasons}.", "bold")
    else:
        yield Paragraph(f"Even without its registry, it would start {where}.", f"bold {PEERS_STYLE}")
