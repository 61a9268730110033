"""Cells of several tables."""

from collections.abc import Sequence

from app.admin.documents import PullInfo
from app.admin.units import duration
from app.plugin.terminal import (
    Line,
    Styled,
)
from app.plugin.wording import PEERS, REGISTRY, some

_STATE_STYLES = {"failed": "bold red", "running": "cyan", "unpacking": "cyan", "waiting": "dim", "present": "dim"}


def _result(pull: PullInfo) -> Styled:
    return Styled(pull.state, _STATE_STYLES.get(pull.state, ""))


def _sources(peers: Sequence[str], *, registry: bool, shown: int) -> Line:
    names = some(list(dict.fromkeys(peers)), shown)
    line = [Styled(names, PEERS)]
    if names and registry:
        line.append(Styled(","))
    if registry:
        line.append(Styled("registry", REGISTRY))
    return line


def _optional(seconds: float | None) -> str | None:
    return None if seconds is None else duration(seconds)
