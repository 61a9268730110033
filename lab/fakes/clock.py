"""A clock for tests."""


class FakeClock:
    """Returns the time that the test has set."""

    def __init__(self) -> None:
        self.now = 100.0

    def __call__(self) -> float:
        return self.now
