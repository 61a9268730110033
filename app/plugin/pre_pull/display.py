"""Shows the progress of a pre-pull."""

from collections.abc import Iterator

from app.doctor.diagnosis import join_names
from app.plugin.pre_pull.progress import PrePullState
from app.plugin.terminal import Block, Bullet, Paragraph
from app.plugin.wording import counted

_BAR_WIDTH = 30
#: Errors that name a node's own address differ on each of thousands of nodes.
_MAX_REASONS_SHOWN = 5


def _blocks(state: PrePullState, elapsed_s: float | None) -> Iterator[Block]:
    """With `elapsed_s`, begin with a bar for a terminal."""
    line = f"the images are on {state.done:,} of {counted(state.total or 0, 'node')}"
    if elapsed_s is not None:
        filled = _BAR_WIDTH * state.done // (state.total or 1)
        line = f"{'█' * filled}{'░' * (_BAR_WIDTH - filled)} {elapsed_s // 60:.0f}:{int(elapsed_s % 60):02} {line}"
    yield Paragraph(line)
    nodes: dict[str, list[str]] = {}
    for node, (stage, reason) in state.lacks.items():
        nodes.setdefault(f"{stage} ({reason})" if reason else stage, []).append(node)
    for reason in list(nodes)[:_MAX_REASONS_SHOWN]:
        yield Bullet(f"{join_names(nodes[reason])}: {reason}")
    if state.refusal:
        yield Bullet(state.refusal)
