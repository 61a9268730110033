"""A clock for tests."""


class FakeClock:
    """Stands in for `time.monotonic` or `time.time`. The time stands still until a test changes `now`."""

    def __init__(self) -> None:
        self.now = 100.0

    def __call__(self) -> float:
        return self.now
