"""Shows the progress of a pre-pull: as a bar on a terminal, and as lines in a pipeline's log."""

from collections.abc import Iterator
from dataclasses import dataclass

from app.doctor.diagnosis import join_names
from app.plugin.pre_pull.pod_status import PullStatus, Stage
from app.plugin.pre_pull.progress import PrePullState
from app.plugin.terminal import Block, Bullet, Paragraph, Redraw, Terminal
from app.plugin.wording import counted

_BAR_WIDTH = 30
#: Errors that name a node's own address differ on each of thousands of nodes.
_MAX_REASONS_SHOWN = 5


@dataclass(frozen=True)
class ProgressBar:
    """Shows each state in the place of the one before, with a bar and the time since the start."""

    redraw: Redraw

    def show(self, state: PrePullState, elapsed_s: float) -> None:
        filled_width = _BAR_WIDTH * state.done_count // (state.node_count or 1)
        bar = ("█" * filled_width).ljust(_BAR_WIDTH, "░")
        minutes, seconds = divmod(int(elapsed_s), 60)
        self.redraw([Paragraph(f"{bar} {minutes}:{seconds:02} {_count_sentence(state)}"), *_reason_bullets(state)])


class ProgressLog:
    """Prints a state only if it reads differently from the one before, since a log needs no line for each poll."""

    def __init__(self, terminal: Terminal) -> None:
        self._terminal = terminal
        self._printed_blocks: list[Block] = []

    def show(self, state: PrePullState, _elapsed_s: float) -> None:
        blocks: list[Block] = [Paragraph(_count_sentence(state)), *_reason_bullets(state)]
        if blocks != self._printed_blocks:
            self._terminal.show(blocks)
            self._printed_blocks = blocks


def _count_sentence(state: PrePullState) -> str:
    return f"the images are on {state.done_count:,} of {counted(state.node_count or 0, 'node')}"


def _reason_bullets(state: PrePullState) -> Iterator[Bullet]:
    """Yield why nodes lack the images. Nodes with the same stage and reason share a line."""
    nodes_by_status: dict[PullStatus, list[str]] = {}
    for node, status in state.lacking_nodes.items():
        nodes_by_status.setdefault(status, []).append(node)

    # Pull errors come first, because the command refers to them when it fails.
    statuses = sorted(nodes_by_status, key=_pull_errors_first)
    for status in statuses[:_MAX_REASONS_SHOWN]:
        reason = f"{status.stage} ({status.reason})" if status.reason else status.stage
        yield Bullet(f"{join_names(nodes_by_status[status])}: {reason}")
    if state.pod_refusal:
        yield Bullet(state.pod_refusal)


def _pull_errors_first(status: PullStatus) -> int:
    if status.stage is Stage.FAILED:
        return 0
    return 1 if status.is_retrying else 2
