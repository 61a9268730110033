"""Converts label selectors. Pure."""

import re

from app.plugin.pre_pull.daemon_set import _REQUIRED, Spec

_REQUIREMENT = re.compile(r"(!?)([\w./-]+)(?:\s*(==?|!=)\s*([\w.-]*)|\s+(in|notin)\s*\(([\w.,\s-]*)\))?")


def spec_for_selector(selector: str) -> Spec:
    """Return the spec of a pod that runs on the nodes with these labels, also on tainted ones. Raises `ValueError`."""
    expressions = []
    for text in re.split(r",(?![^(]*\))", selector):
        found = _REQUIREMENT.fullmatch(text.strip())
        if found is None or (found[1] and (found[3] or found[5])):
            raise ValueError(f"{text!r} is no label selector: write one such as pool=gpu, or 'zone in (a,b)'")
        expression: Spec = {"key": found[2], "operator": "DoesNotExist" if found[1] else "Exists"}
        if operator := found[3] or found[5]:
            expression["operator"] = "NotIn" if operator in ("!=", "notin") else "In"
            expression["values"] = [each.strip() for each in (found[4] or found[6] or "").split(",")]
        expressions.append(expression)
    affinity = {"nodeAffinity": {_REQUIRED: {"nodeSelectorTerms": [{"matchExpressions": expressions}]}}}
    return {"affinity": affinity, "tolerations": [{"operator": "Exists", "effect": "NoSchedule"}]}


def selector_text(selector: Spec) -> str:
    """Return a workload's `spec.selector` as kubectl takes it."""
    forms = {"In": "{} in ({})", "NotIn": "{} notin ({})", "Exists": "{}", "DoesNotExist": "!{}"}
    texts = [f"{key}={value}" for key, value in selector.get("matchLabels", {}).items()]
    for each in selector.get("matchExpressions", ()):
        texts.append(forms[each["operator"]].format(each["key"], ",".join(each.get("values", ()))))
    return ",".join(texts)
