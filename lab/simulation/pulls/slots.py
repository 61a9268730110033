"""A fair semaphore. containerd limits its downloads with one, and their order decides which layer comes first."""

from collections import deque

from gevent.event import Event


class Slots:
    """Lets `count` greenlets into its `with` block at once. The others wait strictly in order, as they do in Go."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._waiting: deque[Event] = deque()
        self._free = count

    @property
    def is_free(self) -> bool:
        """Whether no slot at all is taken."""
        return self._free == self._count

    def __enter__(self) -> None:
        if self._free:
            self._free -= 1
            return

        turn = Event()
        self._waiting.append(turn)
        try:
            turn.wait()
        except BaseException:
            # The caller was killed. If it has just been given a slot, the next caller gets that slot.
            if turn.is_set():
                self.__exit__()
            else:
                self._waiting.remove(turn)
            raise

    def __exit__(self, *_: object) -> None:
        # A waiting caller gets the slot directly, so that no newcomer can take it first.
        if self._waiting:
            self._waiting.popleft().set()
        else:
            self._free += 1


class FairLock(Slots):
    """Lets one greenlet at a time into its `with` block, in the order of their arrival."""

    def __init__(self) -> None:
        super().__init__(count=1)
