"""Builds the docs site (`make docs`), and generates the reference pages from the code (`make reference`)."""
