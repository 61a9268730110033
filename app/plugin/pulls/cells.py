"""Columns and cells that several views of `rykte pulls` have."""

from collections.abc import Sequence

from app.admin.units import format_duration, format_span
from app.plugin.terminal import Column, Line, Styled
from app.plugin.wording import PEERS_STYLE, REGISTRY_STYLE, first_names

ID_COLUMN = Column("ID")
NODE_COLUMN = Column("NODE", "name")

#: For the states of pulls and of their parts. The other states have no colour.
_STATE_STYLES = {"failed": "bold red", "running": "cyan", "unpacking": "cyan", "waiting": "dim", "present": "dim"}


def state_style(state: str) -> str:
    return _STATE_STYLES.get(state, "")


def state_cell(state: str) -> Styled:
    return Styled(state, state_style(state))


def sources_cell(peers: Sequence[str], *, max_peers: int, fallback_name: str | None) -> Line:
    """Return who sends the bytes, such as `n2,n3,+4,registry`, in their colours. `fallback_name` ends the list."""
    unique_peers = list(dict.fromkeys(peers))
    peer_names = first_names(unique_peers, limit=max_peers)

    line = [Styled(peer_names, PEERS_STYLE)]
    if peer_names and fallback_name:
        line.append(Styled(","))
    if fallback_name:
        line.append(Styled(fallback_name, REGISTRY_STYLE))
    return line


def duration_cell(seconds: float | None) -> str | None:
    return None if seconds is None else format_duration(seconds)


def time_left(remaining_s: float) -> str:
    """Return the time in whole seconds. It is rounded up, so that half a second does not show as `0s`."""
    return format_span(remaining_s + 0.999)
