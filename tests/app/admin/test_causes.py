"""The sentence about a pull. `tests/clusters/test_seeing.py` has the causes that come from real mirrors."""

import pytest
from msgspec.structs import replace

from app.admin.causes import cause
from app.admin.documents import PartInfo, PullInfo, StretchInfo
from tests.app.admin.fakes import MB, fake_pull


def _pull(*layers: list[StretchInfo], node: str = "n1", resolving_s: float = 0, unpacking_s: float = 0) -> PullInfo:
    parts = [PartInfo("", "layer", 0, 0, "complete", wait_s=each[0].began_s, stretches=each) for each in layers]
    seconds = max(each[-1].ended_s for each in layers)
    times = {"resolving_s": resolving_s, "unpacking_s": unpacking_s, "took_s": resolving_s + seconds + unpacking_s}
    return replace(fake_pull(node, "app", 1), began_at=100, seconds=seconds, parts=parts, **times)


def _sent(peer: str, began_s: float, ended_s: float, megabytes: int, *, follows_failure: bool = False) -> StretchInfo:
    return StretchInfo("peers", began_s, ended_s, megabytes * MB, [peer], follows_failure)


_SENTENCES = {
    "13.0s of 17.0s went to unpacking, after the last byte had arrived.": _pull([_sent("n2", 0, 4, 8)], unpacking_s=13),
    "9.0s of 13.0s went to the tag, which the registry resolves.": _pull([_sent("n2", 0, 4, 8)], resolving_s=9),
    "7.0s of 8.0s went to waiting, longest for a layer from n2.": _pull([_sent("n2", 7, 8, 8)]),
    "20.0s of 20.0s went to the download: n2, n3 sent 60.0 MB at 3.0 MB/s; n3 took longest,"
    " with 20.0 MB at 1.0 MB/s.": (_pull([_sent("n2", 0, 1, 40)], [_sent("n3", 0, 20, 20)])),
    "n3 stopped sending after 4.0s; n2, 2.0s later, sent the layer's other 56.0 MB at 4.0 MB/s.": _pull(
        [_sent("n3", 0, 4, 20), _sent("n2", 6, 20, 56, follows_failure=True)]
    ),
    "40.0s of 44.0s went to unpacking, after the last byte had arrived. n3 stopped sending after 1.0s; n2 sent the"
    " layer's other 3.0 MB at 1.0 MB/s.": _pull(
        [_sent("n3", 0, 1, 20), _sent("n2", 1, 4, 3, follows_failure=True)], unpacking_s=40
    ),
}


@pytest.mark.parametrize("sentence", _SENTENCES)
def test_the_largest_cause_comes_first(sentence: str) -> None:
    """Layers that arrive at the same time count once. A failover is named even if it has cost little."""
    assert cause(_SENTENCES[sentence], []) == sentence


@pytest.mark.parametrize(("began_at", "is_named"), [(99, True), (80, False)])
def test_a_sender_that_was_pulling_too(began_at: float, is_named: bool) -> None:
    """The registry's speed is named only if the sender was downloading during the wait."""
    root = replace(_pull([StretchInfo("registry", 0, 8, 16 * MB)], node="n2"), began_at=began_at)
    assert ("the registry sent n2 16.0 MB at 2.0 MB/s" in cause(_pull([_sent("n2", 7, 8, 16)]), [root])) == is_named


def test_no_sentence_without_the_beginning() -> None:
    """Nothing is guessed about a pull that the mirror has seen only in part."""
    assert cause(replace(_pull([_sent("n2", 0, 4, 8)]), took_s=None), []) is None
