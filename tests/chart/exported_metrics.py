"""The metrics that a mirror exports. Alerts, dashboards and docs may name no others."""

from collections import defaultdict
from functools import cache

from app.telemetry.metrics import Metrics


@cache
def exported_metrics() -> dict[str, set[str]]:
    """Return each name that a query can use, such as `rykte_members`, with the names of its labels."""
    metrics = Metrics()
    metrics.register_member_counts(lambda: [("alive", 1)])
    metrics.register_gossip_refusals(lambda: {"foreign": 1})
    metrics.register_node_info(lambda: ("n1", "", "1"))
    metrics.register_registry_states(lambda: {"docker.io": "up"})
    metrics.register_refused_pulls(lambda: {("docker.io", "no_grant"): 1})

    # A metric with labels has no sample until it is used with some values. The labels' own names will do for that.
    for metric in vars(metrics).values():
        label_names = getattr(metric, "_labelnames", ())
        if label_names:
            metric.labels(*label_names)

    labels_by_name = defaultdict(set)
    for family in metrics.registry.collect():
        for sample in family.samples:
            labels_by_name[sample.name].update(sample.labels)
    return dict(labels_by_name)
