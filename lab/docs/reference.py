"""Generates the pages of the docs that only repeat what the code knows: `make reference`.

The pages about the commands and the API are generated as a whole. Those about the metrics, the findings and the
distributions are written by hand, except for one table or list, which this module replaces in the existing file.
`options.py` and `chart_readme.py` generate two more pages.
"""

import inspect
import json
import re
from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator
from pathlib import Path
from typing import Any

import click
from prometheus_client import Metric

from app.admin.documents import CauseKind, NodeState
from app.admin.http.openapi import openapi_document
from app.cli import cli
from app.doctor.diagnosis import FAULTS
from app.plugin.outcome import ExitCode
from app.telemetry.metrics import Metrics
from lab.docs.formatting import formatted
from lab.profiles.profile import PROFILES, Profile

_DOCS = Path(__file__).parents[2] / "docs"
_METRICS_PAGE = _DOCS / "reference/metrics.md"
_FINDINGS_PAGE = _DOCS / "reference/findings.md"
_DISTRIBUTIONS_PAGE = _DOCS / "how-to/distributions.md"

#: An option that so many commands have is explained once, at the top of the page.
_MIN_COMMANDS_OF_A_COMMON_OPTION = 3

#: The cells of one line of a table.
Row = tuple[str, ...]

#: What the user of `kubectl rykte` must be allowed to do. The help of `pre-pull` names its own rights.
_KUBERNETES_RIGHTS = [
    ("asking a mirror", "`get` and `list` on `pods`, and `create` on `pods/portforward`, in the mirrors' namespace"),
    ("finding `blocked` nodes", "`list` on `nodes`"),
    ("`pulls pod/NAME`", "`get` on `pods` in that pod's namespace"),
    ("`pulls` of a workload", "`get` on the workload and `list` on `pods`, and for a CronJob also on `jobs`"),
    (
        "`doctor`, for the workloads",
        "`list` in all namespaces on `deployments`, `statefulsets`, `daemonsets`, `cronjobs`, `jobs`, `replicasets`, "
        "`replicationcontrollers` and `pods`",
    ),
    (
        "`explain` of a workload",
        "`get` on the workload, and `list` on `pods`, `replicasets` and `jobs` in its namespace",
    ),
    (
        "both, if an image needs a pull secret's grant",
        "`get` on the Secrets and the ServiceAccounts that those pods name, and `create` on `pods/exec` in the "
        "mirrors' namespace, for `rykte token`",
    ),
]


# -- Markdown -----------------------------------------------------------------


def _page(paragraphs: Iterable[str]) -> str:
    return formatted("\n\n".join(paragraphs))


def _code_list(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def _table(head: Row, rows: Iterable[Row]) -> str:
    rule = ("--",) * len(head)
    lines = []
    for row in (head, rule, *rows):
        single_line_cells = [" ".join(cell.split()) for cell in row]
        lines.append(f"| {' | '.join(single_line_cells)} |")
    return "\n".join(lines)


def _page_with_new_rows(path: Path, head: Row, rows: Iterable[Row]) -> str:
    """Return the text of a hand-written page, in which the table with this `head` has these `rows`."""
    before_table, _, after_head = path.read_text().partition(_table(head, rows=[]))
    _old_rows, _, after_table = after_head.partition("\n\n")
    return _page([before_table.rstrip(), _table(head, rows), after_table.rstrip()])


# -- Commands -----------------------------------------------------------------


def commands_page() -> str:
    """Return a section for each command, with the texts of its `--help`, and then what their output means."""
    # A wide terminal keeps click from wrapping the help.
    root = click.Context(cli, info_name="rykte", terminal_width=1000, **cli.context_settings)
    commands = list(_runnable_commands(root, _command_names_in_help_order(root)))

    common_options = _common_options(commands)
    common_rows = [(*option, ", ".join(names)) for option, names in common_options.items()]

    paragraphs = [
        "# Commands",
        "<!-- Made by `make reference` from app/plugin, app/commands and app/admin/documents.py: edit there. -->",
        "For a Kubernetes cluster, [install the commands](../how-to/watch.md) on your machine, and run them as "
        "`kubectl rykte status`. They also work in a mirror's pod: `kubectl -n rykte exec POD -- rykte status`.",
        "Several commands have these options:",
        _table(("Option", "Meaning", "Commands"), common_rows),
    ]
    for command in commands:
        paragraphs += _command_section(command, common_options)
    paragraphs += [
        "## Exit codes",
        inspect.getdoc(ExitCode),
        "With `--json`, a command prints the response of the [JSON API](api.md). If it has no result, it prints "
        '`{"error": "…"}`, unless its arguments are invalid. Notes and the kubelets\' errors go to stderr.',
        "## States of a node",
        inspect.getdoc(NodeState),
        "## Causes of a slow or failed pull",
        "With `--json`, the `cause` of `rykte pulls ID` has the fields `headline`, `evidence`, `hint` and `kind`.",
        inspect.getdoc(CauseKind),
        "## Rights in Kubernetes",
        _table(("For", "You need"), _KUBERNETES_RIGHTS),
    ]
    return _page(paragraphs)


def _common_options(commands: Iterable[click.Context]) -> dict[Row, list[str]]:
    """Return the options that are explained at the top of the page, each with the names of its commands."""
    names_by_option: dict[Row, list[str]] = defaultdict(list)
    for command in commands:
        for option in _option_rows(command):
            names_by_option[option].append(command.command_path.removeprefix("rykte "))
    return {
        option: names for option, names in names_by_option.items() if len(names) >= _MIN_COMMANDS_OF_A_COMMON_OPTION
    }


def _command_names_in_help_order(root: click.Context) -> list[str]:
    """Return the commands that `rykte --help` lists, in lines such as `  status  Show the state…`."""
    _, _, command_list = root.get_help().partition("Commands:")
    return re.findall(r"^  (\S+)  ", command_list, re.MULTILINE)


def _runnable_commands(parent: click.Context, names: Iterable[str]) -> Iterator[click.Context]:
    """Yield a context for each visible command. A group, such as `mirror`, is replaced by its subcommands."""
    for name in names:
        command = parent.command.get_command(parent, name)
        context = click.Context(command, parent, info_name=name)
        if isinstance(command, click.Group):
            yield from _runnable_commands(context, command.list_commands(context))
        elif not command.hidden:
            yield context


def _option_rows(context: click.Context) -> list[Row]:
    """Return the usage and the meaning of each visible option of a command."""
    options = [parameter for parameter in context.command.params if isinstance(parameter, click.Option)]
    rows = []
    for option in options:
        help_record = option.get_help_record(context)
        if help_record is None:  # the option is hidden
            continue
        usage, meaning = help_record
        usage = re.sub(r" (FLOAT|INTEGER) RANGE", " NUMBER", usage)
        usage = usage.replace("|", " or ")  # a bar between choices would end the table's cell
        rows.append((f"`{usage}`", meaning))
    return rows


def _command_section(context: click.Context, common_options: Container[Row]) -> list[str]:
    command = context.command
    arguments = [piece for piece in command.collect_usage_pieces(context) if piece != command.options_metavar]
    heading = f"## `{' '.join([context.command_path, *arguments])}`"
    if command.name == "serve":
        return [heading, "Run the mirror of this node. [Its options](options.md) have a page of their own."]

    own_options = [row for row in _option_rows(context) if row not in common_options]

    paragraphs = [heading, inspect.cleandoc(command.help or "")]
    if own_options:
        paragraphs.append(_table(("Option", "Meaning"), own_options))
    return paragraphs


# -- JSON API -----------------------------------------------------------------


def api_page() -> str:
    """Return a summary of the OpenAPI document."""
    openapi = openapi_document()
    schemas = openapi["components"]["schemas"]
    operations = {
        f"{method.upper()} {path}": {"parameters": _body_fields(operation, schemas)} | operation
        for path, methods in openapi["paths"].items()
        for method, operation in methods.items()
    }
    return _page(
        [
            "# JSON API",
            "<!-- Made by `make reference` from the OpenAPI document of app/admin: edit there. -->",
            openapi["info"]["description"],
            "```sh\ncurl 'http://127.0.0.1:7951/api/v1/pulls?scope=cluster'\n```",
            "`/api/v1/openapi.json` is the OpenAPI document, with the type and the meaning of the fields.",
            "A POST has its parameters in a JSON object.",
            _request_table(operations, schemas),
            _parameter_table(operations.values()),
        ]
    )


def _schema_of(message: dict[str, Any], schemas: dict[str, Any]) -> Any:
    """Return the schema of a request's body, or of a response."""
    return schemas[message["content"]["application/json"]["schema"]["$ref"].removeprefix("#/components/schemas/")]


def _body_fields(operation: dict[str, Any], schemas: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the fields of the request's body, if it has one, in the form of parameters."""
    if "requestBody" not in operation:
        return []
    body = _schema_of(operation["requestBody"], schemas)
    return [
        {"name": name, "description": field["description"], "required": name in body["required"], "schema": field}
        for name, field in body["properties"].items()
    ]


def _request_table(operations: dict[str, Any], schemas: dict[str, Any]) -> str:
    rows = []
    for request, operation in operations.items():
        parameter_names = [parameter["name"] for parameter in operation["parameters"]]
        field_names = _schema_of(operation["responses"]["200"], schemas)["properties"]
        rows.append((f"`{request}`", operation["summary"], _code_list(parameter_names), _code_list(field_names)))
    return _table(("Request", "Returns", "Parameters", "Fields"), rows)


def _parameter_table(operations: Iterable[Any]) -> str:
    """Return one row for each parameter, even if several operations have it, perhaps with different defaults."""
    # For each parameter: its defaults, each with the first operation that has this default.
    defaults_by_parameter: dict[Row, dict[str, str]] = defaultdict(dict)
    for operation in operations:
        for parameter in operation["parameters"]:
            schema = parameter["schema"]
            allowed_values = _code_list(schema.get("enum", ())) or schema["type"]
            cells = (f"`{parameter['name']}`", parameter["description"], allowed_values)
            default = "required" if parameter["required"] else f"`{json.dumps(schema['default'])}`"
            defaults_by_parameter[cells].setdefault(default, operation["operationId"])

    rows = [(*cells, _defaults_cell(defaults)) for cells, defaults in defaults_by_parameter.items()]
    return _table(("Parameter", "Meaning", "Values", "Default"), rows)


def _defaults_cell(operation_by_default: dict[str, str]) -> str:
    if len(operation_by_default) == 1:
        (default,) = operation_by_default
        return default
    return ", ".join(f"{default} for {operation}" for default, operation in operation_by_default.items())


# -- Metrics ------------------------------------------------------------------


def metrics_page() -> str:
    families = sorted(_metrics_with_samples().registry.collect(), key=lambda family: family.name)
    rows = [_metric_row(family) for family in families]
    return _page_with_new_rows(_METRICS_PAGE, ("Metric", "Type", "Labels", "Meaning"), rows)


def _metrics_with_samples() -> Metrics:
    """Return metrics that each have a sample, since only a sample shows the labels.

    A label whose values are not known in advance, such as a registry's name, gets the empty value.
    """
    metrics = Metrics()
    metrics.create_request_series("")
    metrics.doctor_findings.labels("")
    metrics.outdated_containers.labels("")
    metrics.register_node_info(lambda: ("", "", ""))
    metrics.register_registry_states(lambda: {"": "up"})
    metrics.register_refused_pulls(lambda: {("", ""): 1})
    metrics.register_gossip_refusals(lambda: {"": 0})
    metrics.register_member_counts(lambda: [("", 0)])
    metrics.register_filter_statistics(lambda: ([], []))
    return metrics


def _metric_row(family: Metric) -> Row:
    exported_name = f"{family.name}_total" if family.type == "counter" else family.name

    labels = []
    for label in family.samples[0].labels:
        if label == "le":  # the upper bound of a histogram's bucket
            continue
        distinct_values = dict.fromkeys(sample.labels[label] for sample in family.samples)
        value_list = ", ".join(distinct_values)
        labels.append(f"`{label}` ({value_list})" if value_list else f"`{label}`")

    return f"`{exported_name}`", family.type, ", ".join(labels), family.documentation


# -- Findings -----------------------------------------------------------------


def findings_page() -> str:
    """Return the hand-written introduction, and then a section for each fault that `rykte doctor` can report."""
    introduction, heading, _old_sections = _FINDINGS_PAGE.read_text().partition("\n## Findings")
    paragraphs = [introduction + heading]
    for name, fault in sorted(FAULTS.items()):
        paragraphs += [f"### `{name}`", f"*{fault.severity.capitalize()}.* {fault.meaning}", f"**Fix.** {fault.fix}"]
    return _page(paragraphs)


# -- Distributions ------------------------------------------------------------


def distributions_page() -> str:
    """Return the page with a row for each file in lab/profiles, which has the settings of one distribution."""
    head = (
        "Distribution",
        "Works",
        "containerd",
        "Discards layers",
        "Pulls at once",
        "What to set",
        "Limit, and its finding",
    )
    profiles = sorted(PROFILES.values(), key=lambda profile: profile.title.lower())
    return _page_with_new_rows(_DISTRIBUTIONS_PAGE, head, [_distribution_row(profile) for profile in profiles])


def _distribution_row(profile: Profile) -> Row:
    limits = [
        f"{limit}: [`{finding}`](../reference/findings.md#{finding})" for finding, limit in profile.limits.items()
    ]
    return (
        f"[{profile.title}]({profile.sources[0]})",
        "after setup" if profile.needs_node_setup else "yes",
        profile.containerd,
        "yes" if profile.discards_layers else "no",
        str(profile.max_parallel_pulls),
        profile.setup,
        ". ".join(limits),
    )


#: Each page, and the function that returns its text.
GENERATORS: dict[Path, Callable[[], str]] = {
    _DOCS / "reference/commands.md": commands_page,
    _DOCS / "reference/api.md": api_page,
    _METRICS_PAGE: metrics_page,
    _FINDINGS_PAGE: findings_page,
    _DISTRIBUTIONS_PAGE: distributions_page,
}

if __name__ == "__main__":
    for path, generate in GENERATORS.items():
        path.write_text(generate())
