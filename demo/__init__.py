"""The demonstrations: `make run`, `make demo`, and the picture of `make screenshots`."""
