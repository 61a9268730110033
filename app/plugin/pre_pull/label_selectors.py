"""Converts a label selector from kubectl's text, such as `pool=gpu,zone in (a,b)`, into a node affinity."""

import re

from app.plugin.pre_pull.daemon_set import Spec, node_affinity

#: A comma separates two requirements, unless it is inside parentheses.
_REQUIREMENT_SEPARATOR = re.compile(r",(?![^(]*\))")
_KEY = r"[\w./-]+"
#: `gpu` or `!gpu`
_EXISTENCE = re.compile(rf"(?P<negation>!?)(?P<key>{_KEY})")
#: `pool=gpu`, `pool==gpu` or `pool!=gpu`
_EQUALITY = re.compile(rf"(?P<key>{_KEY})\s*(?P<operator>==?|!=)\s*(?P<values>[\w.-]*)")
#: `zone in (a,b)` or `zone notin (a,b)`
_MEMBERSHIP = re.compile(rf"(?P<key>{_KEY})\s+(?P<operator>in|notin)\s*\((?P<values>[\w.,\s-]*)\)")


def spec_for_selector(selector: str) -> Spec:
    """Return the spec of a pod that runs on the nodes with these labels, also on tainted ones. Raises `ValueError`."""
    expressions = [_parse_requirement(text) for text in _REQUIREMENT_SEPARATOR.split(selector)]
    return {
        "affinity": node_affinity([{"matchExpressions": expressions}]),
        "tolerations": [{"operator": "Exists", "effect": "NoSchedule"}],
    }


def _parse_requirement(text: str) -> Spec:
    """Return one requirement as an item of `matchExpressions`."""
    requirement = text.strip()

    existence = _EXISTENCE.fullmatch(requirement)
    if existence:
        operator = "DoesNotExist" if existence["negation"] else "Exists"
        return {"key": existence["key"], "operator": operator}

    # A node affinity has no operator for equality, so `pool=gpu` becomes `pool in (gpu)`.
    comparison = _EQUALITY.fullmatch(requirement) or _MEMBERSHIP.fullmatch(requirement)
    if comparison:
        operator = "NotIn" if comparison["operator"] in ("!=", "notin") else "In"
        values = [value.strip() for value in comparison["values"].split(",")]
        return {"key": comparison["key"], "operator": operator, "values": values}

    raise ValueError(f"{text!r} is no label selector: write one such as pool=gpu, or 'zone in (a,b)'")
