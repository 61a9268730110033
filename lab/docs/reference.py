"""Generates pages of the docs from the code: `make reference`."""

import inspect
import json
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path

import click

from app.admin.http.openapi import openapi_document
from app.cli import cli
from app.doctor.diagnosis import FAULTS
from app.telemetry.metrics import Metrics
from lab.docs.formatting import formatted
from lab.profiles.profile import PROFILES

FOLDER = Path(__file__).parents[2] / "docs/reference"
_DISTRIBUTIONS = FOLDER.parent / "how-to/distributions.md"


def commands() -> Iterator[str]:
    """Yield the paragraphs of the page about the commands."""
    yield "# Commands"
    yield "<!-- Made by `make reference` from app/plugin and app/commands: edit there. -->"
    yield (
        "For a Kubernetes cluster, [install the commands](../how-to/watch.md) on your machine, and run them as "
        "`kubectl rykte status`. They also work in a mirror's pod: `kubectl -n rykte exec POD -- rykte status`."
    )
    root = click.Context(cli, info_name="rykte", terminal_width=1000, **cli.context_settings)
    contexts = list(_leaves(root, re.findall(r"^  (\S+)  ", root.get_help().partition("Commands:")[2], re.MULTILINE)))
    uses = Counter(row for context in contexts for row in _options(context))
    common = [row for row, count in uses.items() if count >= 3]
    yield "Several commands have these options:"
    yield _table(("Option", "Meaning"), common)
    for context in contexts:
        yield from _command(context, common)


def _leaves(parent: click.Context, names: Iterable[str]) -> Iterator[click.Context]:
    """Yield a context for each of these commands, or for its subcommands if it has some."""
    for name in names:
        context = click.Context(parent.command.get_command(parent, name), parent, name)
        if isinstance(context.command, click.Group):
            yield from _leaves(context, context.command.list_commands(context))
        elif not context.command.hidden:
            yield context


def _options(context: click.Context) -> list[tuple[str, str]]:
    records = [each.get_help_record(context) for each in context.command.params if isinstance(each, click.Option)]
    usages = [(re.sub(r" (FLOAT|INTEGER) RANGE", " NUMBER", usage), text) for usage, text in filter(None, records)]
    return [(f"`{usage.replace('|', ' or ')}`", text) for usage, text in usages]


def _command(context: click.Context, common: list[tuple[str, str]]) -> Iterator[str]:
    command = context.command
    arguments = [each for each in command.collect_usage_pieces(context) if each != command.options_metavar]
    yield f"## `{' '.join([context.command_path, *arguments])}`"
    if command.name == "serve":
        yield "Run the mirror of this node. [Its options](options.md) have a page of their own."
        return
    yield inspect.cleandoc(command.help or "")
    options = _options(context)
    if shared := [row[0] for row in options if row in common]:
        yield f"Common options: {', '.join(shared)}."
    if own := [row for row in options if row not in common]:
        yield _table(("Option", "Meaning"), own)


def api() -> Iterator[str]:
    """Yield the paragraphs of the page about the JSON API."""
    openapi = openapi_document()
    yield "# JSON API"
    yield "<!-- Made by `make reference` from the OpenAPI document of app/admin: edit there. -->"
    yield openapi["info"]["description"]
    yield "```sh\ncurl 'http://127.0.0.1:7951/api/v1/pulls?scope=cluster'\n```"
    yield "`/api/v1/openapi.json` is the OpenAPI document, with the type and the meaning of the fields."
    requests, parameters = [], {}
    for path, methods in openapi["paths"].items():
        operation = methods["get"]
        response = operation["responses"]["200"]["content"]["application/json"]["schema"]["$ref"].rpartition("/")[2]
        names = [each["name"] for each in operation["parameters"]]
        fields = openapi["components"]["schemas"][response]["properties"]
        requests.append((f"`GET {path}`", operation["summary"], _names(names), _names(fields)))
        for each in operation["parameters"]:
            values = _names(each["schema"].get("enum", ())) or each["schema"]["type"]
            default = "required" if each["required"] else f"`{json.dumps(each['schema']['default'])}`"
            row = (f"`{each['name']}`", each["description"], values)
            parameters.setdefault(row, {}).setdefault(default, operation["operationId"])
    yield _table(("Request", "Returns", "Parameters", "Fields"), requests)
    rows = [(*row, _defaults(defaults)) for row, defaults in parameters.items()]
    yield _table(("Parameter", "Meaning", "Values", "Default"), rows)


def _defaults(operations: dict[str, str]) -> str:
    """Return a parameter's default. If it has several, name the operation of each."""
    return ", ".join(f"{value} for {name}" if len(operations) > 1 else value for value, name in operations.items())


def metrics() -> Iterator[str]:
    """Yield the paragraphs of the page about the metrics. Only its first table is generated."""
    head = ("Metric", "Type", "Labels", "Meaning")
    before, _, rest = (FOLDER / "metrics.md").read_text().partition(_table(head, []))
    rows = []
    for family in sorted(_all_metrics().registry.collect(), key=lambda each: each.name):
        name = f"{family.name}_total" if family.type == "counter" else family.name
        labels = []
        for label in (each for each in family.samples[0].labels if each != "le"):
            values = ", ".join(dict.fromkeys(sample.labels[label] for sample in family.samples))
            labels.append(f"`{label}` ({values})" if values else f"`{label}`")
        rows.append((f"`{name}`", family.type, ", ".join(labels), family.documentation))
    yield from (before.rstrip(), _table(head, rows), rest.partition("\n\n")[2].rstrip())


def _all_metrics() -> Metrics:
    """Return metrics that all have a sample. A label whose values come from outside is empty."""
    found = Metrics()
    found.create_request_series("")
    found.doctor_findings.labels("")
    found.register_node_info(lambda: ("", "", ""))
    found.register_registry_states(lambda: {"": "up"})
    found.register_gossip_refusals(lambda: {"": 0})
    found.register_member_counts(lambda: [("", 0)])
    found.register_filter_statistics(lambda: ([], []))
    return found


def findings() -> Iterator[str]:
    """Yield the paragraphs of the page about the doctor. Only its list of findings is generated."""
    yield "".join((FOLDER / "findings.md").read_text().partition("\n## Findings")[:2])
    for name, fault in sorted(FAULTS.items()):
        yield from (f"### `{name}`", f"*{fault.severity.capitalize()}.* {fault.meaning}", f"**Fix.** {fault.fix}")


def distributions() -> Iterator[str]:
    """Yield the paragraphs of the page about the distributions. Only its first table is generated."""
    settings = "containerd", "Discards layers", "Pulls at once"
    head = ("Distribution", "Works", *settings, "What to set", "Limit, and its finding")
    before, _, rest = _DISTRIBUTIONS.read_text().partition(_table(head, []))
    rows = [
        (
            f"[{each.title}]({each.sources[0]})",
            "after setup" if each.needs_node_setup else "yes",
            each.containerd,
            "yes" if each.discards_layers else "no",
            str(each.max_parallel_pulls),
            each.setup,
            ". ".join(f"{text}: [`{name}`](../reference/findings.md#{name})" for name, text in each.limits.items()),
        )
        for each in sorted(PROFILES.values(), key=lambda each: each.title.lower())
    ]
    yield from (before.rstrip(), _table(head, rows), rest.partition("\n\n")[2].rstrip())


def _names(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def _table(head: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    lines = [head, ("--",) * len(head), *rows]
    return "\n".join("| " + " | ".join(" ".join(cell.split()) for cell in line) + " |" for line in lines)


def pages() -> dict[Path, str]:
    """Return the text of each generated page."""
    paths = {FOLDER / f"{page.__name__}.md": page for page in (commands, api, metrics, findings)}
    return {path: formatted("\n\n".join(page())) for path, page in (paths | {_DISTRIBUTIONS: distributions}).items()}


if __name__ == "__main__":
    for path, text in pages().items():
        path.write_text(text)
